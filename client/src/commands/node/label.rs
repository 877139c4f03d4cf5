//! `tow node label`: sets operator labels, which override those in a node's configuration.

use clap::Args;
use towline_proto::{labels, v1};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::operator::OperatorArgs;
use crate::output::json;

/// Arguments of `tow node label`.
#[derive(Debug, Args)]
pub struct NodeLabelArgs {
    /// Name of the node, as shown by `tow node ls`
    #[arg(value_name = "NAME")]
    pub name: String,
    /// `KEY=VALUE` sets a label, `KEY-` removes it
    #[arg(required = true, value_name = "LABEL", value_parser = change)]
    pub labels: Vec<Change>,
    /// Print the node as JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

/// A change to a node's labels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Sets this `key=value` label.
    Given(String),
    /// Removes the label with this key.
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
    let admin = args.operator.connect(env).await?;
    let mut set = Vec::new();
    let mut removed_keys = Vec::new();
    for change in args.labels {
        match change {
            Change::Given(label) => set.push(label),
            Change::Gone(key) => removed_keys.push(key),
        }
    }

    let node = admin.label_node(&args.name, set, removed_keys).await?;
    if args.json {
        env.printer.object(&json::node(&node))?;
    }
    Ok(Exit::OK)
}

/// Formats a node's labels, marking those that an operator or the pool set.
pub(super) fn describe(node: &v1::Node) -> String {
    let mut descriptions = Vec::new();
    for label in labels::of(node) {
        if node.operator_labels.iter().any(|other| other == label) {
            descriptions.push(format!("{label} (operator)"));
        } else if node.pool_labels.iter().any(|other| other == label) {
            descriptions.push(format!("{label} (pool)"));
        } else {
            descriptions.push(label.to_owned());
        }
    }
    if descriptions.is_empty() { "-".to_owned() } else { descriptions.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_changes_are_parsed() {
        assert_eq!(change("zone=a-"), Ok(Change::Given("zone=a-".into())));
        assert_eq!(change("zone-"), Ok(Change::Gone("zone".into())));
        for bad in ["zone", "-", "zone=", "a b-"] {
            assert!(change(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn operator_labels_are_distinguished_in_text_and_json() {
        let node = v1::Node {
            labels: vec!["disk=hdd".into(), "zone=a".into()],
            operator_labels: vec!["disk=nvme".into()],
            ..Default::default()
        };
        assert_eq!(describe(&node), "disk=nvme (operator), zone=a");
        assert_eq!(describe(&v1::Node::default()), "-");
        let object = json::node(&node);
        assert_eq!(object["labels"], serde_json::json!(["disk=nvme", "zone=a"]));
        assert_eq!(object["operator_labels"], serde_json::json!(["disk=nvme"]));
        assert_eq!(object["own_labels"], serde_json::json!(["disk=hdd", "zone=a"]));
    }
}
