//! Machine-readable next steps for a refused request.
//!
//! A refusal's message describes the next step in terms that suit any client. Its remedy lets each
//! client add its own instructions, such as a command to paste. It travels in the `metadata` of a
//! `google.rpc.ErrorInfo`: the name under the key `remedy`, and each argument under its field name.

use std::collections::BTreeMap;

/// The metadata key of the remedy's wire name.
const NAME_KEY: &str = "remedy";

macro_rules! remedies {
    ($(
        $(#[$doc:meta])*
        $variant:ident $({ $($(#[$field_doc:meta])* $field:ident,)+ })? = $name:literal,
    )+) => {
        /// A suggested next step. Wire names and argument names never change, and new remedies may
        /// be added. Arguments come from the server, so escape them before display.
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Remedy {
            $($(#[$doc])* $variant $({ $($(#[$field_doc])* $field: String,)+ })?,)+
        }

        impl Remedy {
            /// The wire name of every remedy that this release knows.
            pub const NAMES: &[&str] = &[$($name),+];

            /// Returns the wire name, such as `RAISE_QUOTA`.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$variant { .. } => $name,)+
                }
            }

            /// Encodes the remedy as error metadata.
            pub fn to_metadata(&self) -> BTreeMap<String, String> {
                let mut metadata = BTreeMap::from([(NAME_KEY.to_owned(), self.name().to_owned())]);
                match self {
                    $(Self::$variant $({ $($field,)+ })? => {
                        $($(metadata.insert(stringify!($field).to_owned(), $field.clone());)+)?
                    })+
                }
                metadata
            }

            /// Decodes a remedy from error metadata. Returns `None` if there is none, if a newer
            /// release added it, or if an argument is missing.
            pub fn from_metadata(metadata: &BTreeMap<String, String>) -> Option<Self> {
                match metadata.get(NAME_KEY)?.as_str() {
                    $($name => Some(Self::$variant $({
                        $($field: metadata.get(stringify!($field))?.clone(),)+
                    })?),)+
                    _ => None,
                }
            }
        }
    };
}

remedies! {
    /// Check the health of the cluster.
    CheckStatus = "CHECK_STATUS",
    /// Look up the node's name or pool.
    ListNodes = "LIST_NODES",
    /// Look up the member's name.
    ListMembers = "LIST_MEMBERS",
    /// Look up the project's name.
    ListProjects = "LIST_PROJECTS",

    /// Look up the checkpoint's name.
    ListCheckpoints = "LIST_CHECKPOINTS",
    /// Delete checkpoints that are no longer needed.
    RemoveCheckpoints = "REMOVE_CHECKPOINTS",
    /// Look up the disk's name, or create the disk.
    ListDisks = "LIST_DISKS",
    /// Mount a private clone of the disk, which has a writer already.
    CloneDisk {
        /// The disk's name.
        disk,
    } = "CLONE_DISK",
    /// Restore the sandbox from one of its checkpoints.
    RestoreSandbox {
        /// The sandbox's name.
        sandbox,
    } = "RESTORE_SANDBOX",
    /// Wait for the sandbox's move or restore, or cancel it.
    CancelMove {
        /// The sandbox's name.
        sandbox,
    } = "CANCEL_MOVE",
    /// Finish or abort the sandbox's move between clusters, from its source.
    FinishTransit {
        /// The sandbox's name.
        sandbox,
    } = "FINISH_TRANSIT",

    /// Move the sandbox to a node that has room, because it cannot wake on its own.
    MoveSandbox {
        /// The sandbox's name.
        sandbox,
    } = "MOVE_SANDBOX",
    /// Look up the sandbox's previews, or revoke one.
    ListShares {
        /// The sandbox's name.
        sandbox,
    } = "LIST_SHARES",

    /// Start the sandbox first.
    StartSandbox {
        /// The sandbox's name.
        sandbox,
    } = "START_SANDBOX",
    /// Resume the paused sandbox first.
    ResumeSandbox {
        /// The sandbox's name.
        sandbox,
    } = "RESUME_SANDBOX",
    /// Stop the sandbox, resize it, and start it again.
    StopAndResize {
        /// The sandbox's name.
        sandbox,
    } = "STOP_AND_RESIZE",
    /// Remove the sandbox and create it again.
    RemoveSandbox {
        /// The sandbox's name.
        sandbox,
    } = "REMOVE_SANDBOX",
    /// Fetch the sandbox's files and remove it, or have an operator transfer it.
    LeaveSandbox {
        /// The sandbox, as `PROJECT/NAME`.
        sandbox,
    } = "LEAVE_SANDBOX",

    /// Specify a name for the sandbox.
    ChooseName = "CHOOSE_NAME",
    /// Specify an image.
    ChooseImage = "CHOOSE_IMAGE",
    /// Create the policy, or name one that exists.
    CreatePolicy = "CREATE_POLICY",
    /// Set the secret, or name one that exists.
    SetSecret = "SET_SECRET",
    /// Specify a node pool.
    ChoosePool = "CHOOSE_POOL",
    /// Do not specify a node pool.
    OmitPool = "OMIT_POOL",
    /// Do not require node labels.
    OmitNodeLabels = "OMIT_NODE_LABELS",
    /// Use VM isolation instead of process isolation.
    UseVmIsolation = "USE_VM_ISOLATION",
    /// Use a named image instead of the local system, or disable rescheduling on node loss.
    UseNamedImage = "USE_NAMED_IMAGE",
    /// Export the local system to the cluster, or use a named image.
    ExportLocalImage = "EXPORT_LOCAL_IMAGE",
    /// Use a named image, because no node can run the local system.
    AvoidLocalImage = "AVOID_LOCAL_IMAGE",
    /// Disable rescheduling on node loss.
    DisableRescheduling = "DISABLE_RESCHEDULING",
    /// Disable the timeout instead of setting a very long one.
    DisableTimeout = "DISABLE_TIMEOUT",

    /// Pull or import the image.
    AddImage = "ADD_IMAGE",
    /// Remove unused image names.
    RemoveImages = "REMOVE_IMAGES",
    /// Have an operator raise the project's quota.
    RaiseQuota {
        /// The project's name.
        project,
    } = "RAISE_QUOTA",

    /// Add a node to the cluster.
    AddNode = "ADD_NODE",
    /// Repeat the request with the same idempotency key until the pool has grown.
    WaitForNode = "WAIT_FOR_NODE",
    /// Remove the sandboxes that depend on the resource.
    RemoveSandboxes = "REMOVE_SANDBOXES",
    /// Cordon the node.
    CordonNode {
        /// The node's name.
        node,
    } = "CORDON_NODE",
    /// Uncordon the node.
    UncordonNode {
        /// The node's name.
        node,
    } = "UNCORDON_NODE",
    /// Uncordon one of the nodes.
    UncordonAnyNode = "UNCORDON_ANY_NODE",
    /// Declare the node lost and remove its sandboxes.
    ClearNode {
        /// The node's name.
        node,
    } = "CLEAR_NODE",
    /// Specify labels to set or remove.
    SpecifyLabels = "SPECIFY_LABELS",
    /// Override a label from the node's configuration instead of removing it.
    OverrideLabel {
        /// The node's name.
        node,
        /// The label's key.
        key,
    } = "OVERRIDE_LABEL",
    /// Remove some of the node's operator labels.
    RemoveLabels {
        /// The node's name.
        node,
    } = "REMOVE_LABELS",
    /// Remove the member from the control plane.
    RemoveMember {
        /// The member's name.
        member,
    } = "REMOVE_MEMBER",

    /// Enroll with a join token.
    LogIn = "LOG_IN",
    /// Authenticate with the identity provider again.
    SignOn = "SIGN_ON",
    /// Get a new join token from an operator.
    CreateToken = "CREATE_TOKEN",
    /// Get a join token that is issued for this user, and enroll with it.
    CreateUserToken {
        /// The user's name.
        user,
    } = "CREATE_USER_TOKEN",
    /// Get a join token that is issued for this node.
    CreateNodeToken {
        /// The node's name.
        node,
    } = "CREATE_NODE_TOKEN",
    /// Get a join token for this user and their project, and enroll with it.
    EnrollAgain {
        /// The user's name.
        user,
    } = "ENROLL_AGAIN",
    /// Get a join token that is issued for this node, or declare the existing node lost.
    ReplaceNode {
        /// The node's name.
        node,
    } = "REPLACE_NODE",
    /// Look up the identity's name, or force its revocation.
    ForceRevocation = "FORCE_REVOCATION",
    /// Revoke the caller's own identity over the admin socket, or force the revocation.
    ForceSelfRevocation = "FORCE_SELF_REVOCATION",
    /// Remove one of the sandboxes that a scoped token has created.
    RemoveTokenSandboxes = "REMOVE_TOKEN_SANDBOXES",
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(entries: &[(&str, &str)]) -> BTreeMap<String, String> {
        entries.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn every_remedy_round_trips() {
        for name in Remedy::NAMES {
            let mut all = metadata(&[("remedy", name)]);
            for key in ["sandbox", "project", "node", "key", "member", "user", "disk"] {
                all.insert(key.to_owned(), format!("some {key}"));
            }
            let remedy = Remedy::from_metadata(&all).unwrap();
            assert_eq!(remedy.name(), *name);
            assert_eq!(Remedy::from_metadata(&remedy.to_metadata()), Some(remedy));
        }
    }

    #[test]
    fn arguments_are_stored_under_their_field_names() {
        let remedy = Remedy::OverrideLabel { node: "n1".into(), key: "zone".into() };
        let expected = metadata(&[("remedy", "OVERRIDE_LABEL"), ("node", "n1"), ("key", "zone")]);
        assert_eq!(remedy.to_metadata(), expected);
    }

    #[test]
    fn unknown_or_incomplete_remedies_are_ignored() {
        assert_eq!(Remedy::from_metadata(&BTreeMap::new()), None);
        assert_eq!(Remedy::from_metadata(&metadata(&[("remedy", "FROM_THE_FUTURE")])), None);
        assert_eq!(Remedy::from_metadata(&metadata(&[("remedy", "RAISE_QUOTA")])), None);
    }
}
