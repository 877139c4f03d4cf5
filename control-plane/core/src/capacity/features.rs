//! The optional features of node agents, which some sandboxes need.

use towline_proto::v1::{self, NodeFeature};

use crate::refusal::Refusal;

/// Returns the features without which a node agent would ignore part of the spec.
pub(crate) fn needed_features(spec: &v1::SandboxSpec) -> Vec<NodeFeature> {
    let fills_disk = spec.disk_mounts().iter().any(|mount| !mount.source_digest.is_empty());
    let needs = [
        (spec.docker.is_some(), NodeFeature::Docker),
        (spec.service.is_some(), NodeFeature::Services),
        (spec.folder_from_image, NodeFeature::Jobs),
        (spec.submitted_folder, NodeFeature::SubmittedJobs),
        (spec.storage.is_some(), NodeFeature::Checkpoints),
        (spec.restriction.is_some(), NodeFeature::Restrictions),
        (spec.changed_revision != 0, NodeFeature::Changes),
        (fills_disk || !spec.read_only_mounts().is_empty(), NodeFeature::ReadOnlyDisks),
        (spec.docker.is_some_and(|docker| docker.disabled), NodeFeature::Changes),
        (
            spec.storage.as_ref().is_some_and(|storage| !storage.foreign_checkpoint.is_empty()),
            NodeFeature::ForeignCheckpoints,
        ),
    ];
    needs.into_iter().filter(|(is_needed, _)| *is_needed).map(|(_, feature)| feature).collect()
}

/// Returns the first of the wanted features that the node lacks.
pub(crate) fn missing(node: &v1::Node, wanted: &[NodeFeature]) -> Option<NodeFeature> {
    wanted.iter().copied().find(|feature| !node.features.contains(&i32::from(*feature)))
}

/// Returns a feature's name in messages.
pub(crate) fn name(feature: NodeFeature) -> &'static str {
    match feature {
        NodeFeature::Unspecified => "this sandbox",
        NodeFeature::Docker => "Docker",
        NodeFeature::Services => "services",
        NodeFeature::Jobs => "run sets",
        NodeFeature::SubmittedJobs => "jobs",
        NodeFeature::Checkpoints => "checkpoints and named disks",
        NodeFeature::ForeignCheckpoints => "the checkpoint of another folder",
        NodeFeature::Sleep => "sleep",
        NodeFeature::Inventory => "displaced disks",
        NodeFeature::RemovedDisks => "the disks of removed sandboxes",
        NodeFeature::Rights => "the recovery of rights",
        NodeFeature::Restrictions => "a restricted network",
        NodeFeature::Changes => "changes to a sandbox's settings",
        NodeFeature::ReadOnlyDisks => "read-only disks",
        NodeFeature::AwsKeys => "AWS keys",
        NodeFeature::ImageTickets => "tickets for one image",
        NodeFeature::DatabaseRefresh => "the refresh of the vulnerability database",
        NodeFeature::AdvisoryDetails => "`deadlines.exploited` and `count_from_fix`",
        NodeFeature::Bucket => "a bucket",
        NodeFeature::ProjectSelection => "images of a selected project",
        NodeFeature::ImageAdmission => "the `[images]` section of a policy or ceiling",
        NodeFeature::EventRules => "a policy's rules on events",
    }
}

/// Returns the refusal for a node that lacks a feature.
pub(crate) fn unsupported(node: &v1::Node, feature: NodeFeature) -> Refusal {
    Refusal::no_capacity(format!(
        "the node agent on `{}` does not support {}: upgrade it",
        node.name,
        name(feature)
    ))
}
