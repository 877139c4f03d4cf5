//! `tow why` about a sandbox that is not there yet: node by node, whether it would fit, what is missing,
//! and what would help.

use serde_json::json;
use towline_proto::v1;
use towline_sdk::human;
use towline_sdk::session::RpcClient;

use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::folder::{FolderConfig, ProjectFolder};
use crate::spec::SpecArgs;
use crate::user;

/// Tells, for what `tow create` would ask for here with the same flags.
pub(super) async fn run(args: &SpecArgs, env: &Env) -> Outcome {
    let folder = ProjectFolder::find(&std::env::current_dir()?, user::home().as_deref()).ok();
    let config =
        folder.as_ref().map_or_else(|| Ok(FolderConfig::default()), ProjectFolder::config)?;
    let spec = args.to_spec(folder.as_ref(), &config)?;
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let request = v1::ExplainPlacementRequest { spec: Some(spec) };
    let call = |mut client: RpcClient| {
        let request = request.clone();
        async move { client.explain_placement(request).await }
    };
    let told = cluster.call(call).await?;
    match env.printer.json() {
        true => env.printer.object(&object(&told))?,
        false => lines(&told).iter().try_for_each(|line| env.printer.answer(line))?,
    }
    Ok(Exit::OK)
}

fn object(told: &v1::ExplainPlacementResponse) -> serde_json::Value {
    let node = |node: &v1::NodeVerdict| {
        let because = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        json!({
            "name": node.name, "fits": node.fits,
            "reason": because(&node.reason), "hint": because(&node.hint),
        })
    };
    json!({
        "schema": "towline.placement/1",
        "fits": told.refusal.is_empty(),
        "refusal": (!told.refusal.is_empty()).then_some(&told.refusal),
        "nodes": told.nodes.iter().map(node).collect::<Vec<_>>(),
    })
}

fn lines(told: &v1::ExplainPlacementResponse) -> Vec<String> {
    let mut all = vec![match (told.refusal.as_str(), told.nodes.first()) {
        ("", Some(node)) => format!("it would be placed on node {}", human::printable(&node.name)),
        (refusal, _) => human::printable(refusal),
    }];
    for node in &told.nodes {
        let name = human::printable(&node.name);
        all.push(match node.fits {
            true => format!("  {name} has room"),
            false => format!("  {name} {}", human::printable(&node.reason)),
        });
        if !node.hint.is_empty() {
            all.push(format!("    {}", human::printable(&node.hint)));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_says_what_it_lacks() {
        let node = |name: &str, reason: &str, hint: &str| v1::NodeVerdict {
            name: name.into(),
            fits: reason.is_empty(),
            reason: reason.into(),
            hint: hint.into(),
        };
        let short = node("b", "has 2 CPUs, and 8 are asked for", "ask for at most 2");
        let told = v1::ExplainPlacementResponse {
            nodes: vec![short.clone()],
            refusal: "no node has 8 CPUs".into(),
        };
        insta::assert_snapshot!(lines(&told).join("\n"), @r"
        no node has 8 CPUs
          b has 2 CPUs, and 8 are asked for
            ask for at most 2
        ");
        let nodes = vec![node("a", "", ""), short];
        let told = v1::ExplainPlacementResponse { nodes, refusal: String::new() };
        assert_eq!(lines(&told)[0], "it would be placed on node a");
        assert_eq!(object(&told)["nodes"][0]["fits"], true);
    }
}
