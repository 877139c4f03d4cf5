//! Explains why the scheduler placed a sandbox on its node.

use serde::Serialize;
use towline_diagnosis::why::placement_reason;
use towline_proto::labels;
use towline_proto::v1;
use towline_sdk::human::printable;

/// Formats the node and the reason as one line.
pub(super) fn line(node: &v1::Node, sandbox: &v1::Sandbox) -> String {
    let pool = match node.pool.as_str() {
        "" => String::new(),
        pool => format!(" of pool `{}`", printable(pool)),
    };
    format!("placed on node `{}`{pool}: {}", printable(&node.name), placement_reason(node, sandbox))
}

#[derive(Serialize)]
pub(super) struct ChoiceView {
    name: String,
    pool: String,
    labels: Vec<String>,
    because: String,
}

pub(super) fn view(node: &v1::Node, sandbox: &v1::Sandbox) -> ChoiceView {
    ChoiceView {
        name: node.name.clone(),
        pool: node.pool.clone(),
        labels: labels::of(node).map(str::to_owned).collect(),
        because: placement_reason(node, sandbox),
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::image_ref::Source;

    use super::*;

    #[test]
    fn the_line_names_the_node_and_the_requirements() {
        let node = v1::Node { name: "g1".into(), pool: "gpu".into(), ..Default::default() };
        let spec = v1::SandboxSpec {
            gpus: Some(v1::GpuRequest { models: vec!["h100".into()], ..Default::default() }),
            node_labels: vec!["zone=a".into()],
            ..Default::default()
        };
        let sandbox = v1::Sandbox { spec: Some(spec), ..Default::default() };
        let text = line(&node, &sandbox);
        let begin =
            "placed on node `g1` of pool `gpu`: it requested 1 × GPU (h100) and the label `zone=a`";
        assert!(text.starts_with(begin), "{text}");
        assert_eq!(view(&node, &sandbox).name, "g1");
        let any =
            line(&v1::Node { name: "n1".into(), ..Default::default() }, &v1::Sandbox::default());
        assert!(
            any.starts_with("placed on node `n1`: chosen among the nodes with capacity"),
            "{any}"
        );
        let image = v1::ImageRef { source: Some(Source::Local(v1::LocalImage::default())) };
        let spec = v1::SandboxSpec { image: Some(image), ..Default::default() };
        let sandbox = v1::Sandbox { spec: Some(spec), ..Default::default() };
        let own = v1::Node { embedded: true, ..Default::default() };
        assert!(line(&own, &sandbox).contains("it uses the local image of that machine"));
        assert!(
            !line(&node, &sandbox).contains("that machine"),
            "an exported local image runs on any node"
        );
    }
}
