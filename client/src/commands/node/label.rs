//! `tow node label`: what operators say of a node, beside its own configuration.

use clap::Args;
use towline_proto::{labels, v1};
use towline_sdk::session::{RpcClient, new_key};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::operator::{Operator, OperatorArgs};
use crate::output::json;

/// Arguments of `tow node label`.
#[derive(Debug, Args)]
pub struct NodeLabelArgs {
    /// The node, as `tow node ls` names it
    #[arg(value_name = "NAME")]
    pub name: String,
    /// `zone=a` gives it a label, or another value; `zone-` takes the label away again
    #[arg(required = true, value_name = "LABEL", value_parser = change)]
    pub labels: Vec<Change>,
    /// Print the node as an object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// One thing to say of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A label that it has from now on.
    Given(String),
    /// The key of one that is taken away.
    Gone(String),
}

fn change(text: &str) -> Result<Change, String> {
    match text.strip_suffix('-') {
        Some(key) if !text.contains('=') => {
            labels::check_key(key).map(|()| Change::Gone(key.to_owned()))
        }
        _ => labels::check(text).map(|()| Change::Given(text.to_owned())),
    }
}

pub(super) async fn run(args: NodeLabelArgs, env: &Env) -> Outcome {
    let operator = Operator::open(env, &args.operator).await?;
    let mut request =
        v1::LabelNodeRequest { idempotency_key: new_key(), name: args.name, ..Default::default() };
    for change in args.labels {
        match change {
            Change::Given(label) => request.labels.push(label),
            Change::Gone(key) => request.removed_keys.push(key),
        }
    }
    let call = |mut client: RpcClient| {
        let request = request.clone();
        async move { client.label_node(request).await }
    };
    let node = operator.call(call).await?;
    if args.json {
        env.printer.object(&json::node(&node))?;
    }
    Ok(Exit::OK)
}

/// The labels of a node for a person, who sees which of them operators gave it.
pub(super) fn told(node: &v1::Node) -> String {
    let told = |label: &str| match node.operator_labels.iter().any(|given| given == label) {
        true => format!("{label} (operator)"),
        false => label.to_owned(),
    };
    let all: Vec<String> = labels::of(node).map(told).collect();
    if all.is_empty() { "-".to_owned() } else { all.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_is_given_or_taken_away() {
        assert_eq!(change("zone=a-"), Ok(Change::Given("zone=a-".into())));
        assert_eq!(change("zone-"), Ok(Change::Gone("zone".into())));
        for bad in ["zone", "-", "zone=", "a b-"] {
            assert!(change(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn people_and_programs_see_whose_labels_a_node_has() {
        let node = v1::Node {
            labels: vec!["disk=hdd".into(), "zone=a".into()],
            operator_labels: vec!["disk=nvme".into()],
            ..Default::default()
        };
        assert_eq!(told(&node), "disk=nvme (operator), zone=a");
        assert_eq!(told(&v1::Node::default()), "-");
        let object = json::node(&node);
        assert_eq!(object["labels"], serde_json::json!(["disk=nvme", "zone=a"]));
        assert_eq!(object["operator_labels"], serde_json::json!(["disk=nvme"]));
        assert_eq!(object["own_labels"], serde_json::json!(["disk=hdd", "zone=a"]));
    }
}
