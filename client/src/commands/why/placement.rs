//! `tow why --placement`: shows for each node whether a new sandbox would fit, and if not, why.

use towline_proto::v1;
use towline_sdk::human;
use towline_sdk::views::PlacementView;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::folder::{FolderConfig, ProjectFolder};
use towline_workspace::images::default;
use towline_workspace::user;

use crate::args::SpecArgs;
use crate::env::Env;
use crate::error::{Exit, Outcome};

/// Explains the placement of the sandbox that `tow create` would request with the same flags.
pub(super) async fn run(args: &SpecArgs, env: &Env) -> Outcome {
    let folder = ProjectFolder::find(&std::env::current_dir()?, user::home().as_deref()).ok();
    let config =
        folder.as_ref().map_or_else(|| Ok(FolderConfig::default()), ProjectFolder::config)?;
    let options = args.options();
    let mut spec = options.to_spec(folder.as_ref(), &config)?;
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    options.apply_origin(&cluster, &config, &mut spec).await?;
    default::complete(&cluster, &mut spec).await?;

    let placement = cluster.explain_placement(spec).await?;
    if env.printer.json() {
        env.printer.view(&PlacementView::from(&placement))?;
    } else {
        env.printer.answer_lines(&lines(&placement))?;
    }
    Ok(Exit::OK)
}

fn lines(placement: &v1::ExplainPlacementResponse) -> Vec<String> {
    let mut all = vec![match (placement.refusal.as_str(), placement.nodes.first()) {
        ("", Some(node)) => format!("it would be placed on node {}", human::printable(&node.name)),
        (refusal, _) => human::printable(refusal),
    }];

    for node in &placement.nodes {
        let name = human::printable(&node.name);
        if node.fits {
            all.push(format!("  {name} has room"));
        } else {
            all.push(format!("  {name} {}", human::printable(&node.reason)));
        }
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
    fn each_node_shows_its_unmet_requirement() {
        let node = |name: &str, reason: &str, hint: &str| v1::NodeVerdict {
            name: name.into(),
            fits: reason.is_empty(),
            reason: reason.into(),
            hint: hint.into(),
        };
        let short = node("b", "has 2 CPUs, and 8 are asked for", "ask for at most 2");
        let placement = v1::ExplainPlacementResponse {
            nodes: vec![short.clone()],
            refusal: "no node has 8 CPUs".into(),
        };
        insta::assert_snapshot!(lines(&placement).join("\n"), @r"
        no node has 8 CPUs
          b has 2 CPUs, and 8 are asked for
            ask for at most 2
        ");
        let nodes = vec![node("a", "", ""), short];
        let placement = v1::ExplainPlacementResponse { nodes, refusal: String::new() };
        assert_eq!(lines(&placement)[0], "it would be placed on node a");
        assert!(PlacementView::from(&placement).nodes[0].fits);
    }
}
