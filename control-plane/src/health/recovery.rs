//! The words for what a recovery has left to an operator.

use towline_control_core::state::recovery::RecoveryProblem;

/// Returns the end of a sentence that begins with "The cluster", and the next step.
pub(super) fn describe(problem: &RecoveryProblem) -> (String, String) {
    let (text, next_step) = match problem {
        RecoveryProblem::AwaitedNode(node) => (
            format!("was recovered, and node {node} has not reported what it has"),
            "Start its node agent, or run `tow node lost` if it is gone for good.",
        ),
        RecoveryProblem::AwaitedBucket => (
            "was recovered, and no node has read the records in the bucket".to_owned(),
            "Start a node that has the bucket, and look for a failure in its log.",
        ),
        RecoveryProblem::LostDisk(disk) => (
            format!("has no copy of the newest content of disk {disk}"),
            "Bring back the node that had it, or run `tow disk rm` if it was removed.",
        ),
        RecoveryProblem::LostCheckpoint(checkpoint) => (
            format!("has no copy of checkpoint {checkpoint}"),
            "Bring back the node that had it, or run `tow checkpoint rm` if it was removed.",
        ),
        RecoveryProblem::MissingSandbox(sandbox) => (
            format!("has found sandbox {sandbox} on no node"),
            "Run `tow rm --force` if it was removed after the backup, or else `tow restore`.",
        ),
        RecoveryProblem::Displaced { sandbox, node } => {
            let text = format!("has another disk of sandbox {sandbox} on node {node}, for a day");
            return (text, format!("Its owner keeps it with `tow checkpoint --displaced {node}`."));
        }
        RecoveryProblem::WithoutSecrets(sandbox) => (
            format!("has adopted sandbox {sandbox} without its secrets"),
            "Its owner replaces it with `tow checkpoint` and `tow create --from`.",
        ),
        RecoveryProblem::NoLongerWriter(sandbox) => (
            format!("has given sandbox {sandbox} a clone of the named disk that it wrote"),
            "Copy what it has written since, and remove it.",
        ),
        RecoveryProblem::KeptCheckpoint(checkpoint) => (
            format!("has checkpoint {checkpoint} of a sandbox that no node has"),
            "Its owner continues with `tow create --from`, and then removes the checkpoint.",
        ),
        RecoveryProblem::UnverifiedRights => (
            "has the rights of its backup, because no node had stored any".to_owned(),
            "Repeat every revocation, handover and policy change that was made after the backup.",
        ),
        RecoveryProblem::ClosedNetwork(sandbox) => (
            format!(
                "has closed the network of sandbox {sandbox}, because no node could say what it allows"
            ),
            "Its owner opens it again with `tow policy allow`, or with E2B's `update_network`.",
        ),
        RecoveryProblem::LostDocument(document) => (
            format!("has lost the latest version of policy or ceiling {document}"),
            "It allows nothing until you run `tow policy apply` or `tow policy ceiling set` again.",
        ),
        other => (format!("was recovered with a problem: {other:?}"), "Follow the runbook."),
    };
    (text, next_step.to_owned())
}
