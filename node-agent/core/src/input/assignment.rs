//! The desired state of one sandbox, and its conversion from and to the wire.

use towline_proto::ids::{ForkId, IdError, SandboxId};
use towline_proto::v1::{
    Desired, DesiredSandbox, DesiredSleep, DesiredStorage, ForkOrigin, GpuPart, Job, SandboxSpec,
};

/// A validated desired record: the complete desired state of one sandbox.
#[derive(Debug, Clone, PartialEq)]
pub struct Assignment {
    /// The sandbox.
    pub sandbox: SandboxId,
    /// Fencing number of its placement.
    pub epoch: u64,
    /// Version of this record.
    pub generation: u64,
    /// The desired state.
    pub desired: Desired,
    /// The cause of a change that no user requested, such as "timeout 2h".
    pub reason: String,
    /// Whether the sandbox has run on this node before, and so has a disk on it.
    pub ran: bool,
    /// The sandbox's specification.
    pub spec: SandboxSpec,
    /// Manifest digest of the image; empty for a local image.
    pub image_digest: String,
    /// Control plane revision at which this record was read.
    pub revision: u64,
    /// The fork that the sandbox is cloned from.
    pub fork: Option<Fork>,
    /// The owning project, stored to restore it after control plane data loss. Empty in records
    /// from older members.
    pub project: String,
    /// The owning user; see `project`.
    pub owner: String,
    /// GPUs allocated to the sandbox on this node.
    pub gpus: Vec<GpuPart>,
    /// The command that a run set has assigned.
    pub job: Option<Job>,
    /// The origin of the sandbox's disk at this epoch.
    pub storage: DesiredStorage,
    /// The memory image to save, keep or resume.
    pub sleep: DesiredSleep,
}

/// The origin of a cloned sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fork {
    /// The sandbox whose memory and disk are cloned.
    pub source: SandboxId,
    /// The fork snapshot, shared by all clones of one fork.
    pub id: ForkId,
}

impl Assignment {
    /// Returns the fork that the next start clones. Only the first start is a clone.
    pub fn pending_fork(&self) -> Option<Fork> {
        if self.ran || self.has_sources() { None } else { self.fork }
    }

    /// Returns whether the disk of this epoch is built from checkpoints. It then replaces the disk
    /// of any earlier epoch.
    pub fn has_sources(&self) -> bool {
        !self.storage.source_ids.is_empty()
    }

    /// Returns whether the disk of this epoch is imported from another cluster.
    pub fn is_imported(&self) -> bool {
        let storage = self.spec.storage.as_ref();
        self.epoch == 1 && storage.is_some_and(|storage| !storage.arriving_move_id.is_empty())
    }

    /// Returns whether the first start of this epoch needs a disk with content from elsewhere.
    pub fn brings_disk(&self) -> bool {
        self.has_sources() || self.is_imported()
    }

    /// Returns whether a client is about to upload the folder for the first start. Forks and
    /// replacements inherit the spec, but have no such client.
    pub fn awaits_upload(&self) -> bool {
        let is_original = self.fork.is_none() && self.epoch == 1 && !self.spec.folder_from_image;
        let is_empty = !self.ran && !self.brings_disk();
        self.spec.initial_upload && self.spec.folder.is_some() && is_original && is_empty
    }
}

/// An invalid desired record from the control plane.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AssignmentError {
    /// The sandbox id is malformed.
    #[error("desired record has an invalid sandbox id")]
    Id(#[source] IdError),
    /// The fork's source id or fork id is malformed.
    #[error("the desired record of {sandbox} has an invalid fork origin")]
    Fork {
        /// The sandbox.
        sandbox: SandboxId,
        /// The parse error.
        #[source]
        source: IdError,
    },
    /// The desired state is unknown.
    #[error("the desired record of {sandbox} has unsupported state {desired}")]
    Desired {
        /// The sandbox.
        sandbox: SandboxId,
        /// The raw enum value.
        desired: i32,
    },
}

impl TryFrom<DesiredSandbox> for Assignment {
    type Error = AssignmentError;

    fn try_from(message: DesiredSandbox) -> Result<Self, AssignmentError> {
        let sandbox = SandboxId::try_from(&message.sandbox_id[..]).map_err(AssignmentError::Id)?;
        let desired = match Desired::try_from(message.desired) {
            Ok(Desired::Unspecified) | Err(_) => {
                return Err(AssignmentError::Desired { sandbox, desired: message.desired });
            }
            Ok(desired) => desired,
        };
        let fork = message.forked_from.as_ref().map(Fork::try_from).transpose();

        Ok(Self {
            fork: fork.map_err(|source| AssignmentError::Fork { sandbox, source })?,
            sandbox,
            epoch: message.epoch,
            generation: message.generation,
            desired,
            reason: message.reason,
            ran: message.ran,
            spec: message.spec.unwrap_or_default(),
            image_digest: message.image_digest,
            revision: message.revision,
            project: message.project,
            owner: message.owner,
            gpus: message.gpus,
            job: message.job,
            storage: message.storage.unwrap_or_default(),
            sleep: message.sleep.unwrap_or_default(),
        })
    }
}

impl From<&Assignment> for DesiredSandbox {
    fn from(assignment: &Assignment) -> Self {
        Self {
            sandbox_id: assignment.sandbox.to_vec(),
            epoch: assignment.epoch,
            generation: assignment.generation,
            desired: assignment.desired.into(),
            spec: Some(assignment.spec.clone()),
            image_digest: assignment.image_digest.clone(),
            revision: assignment.revision,
            reason: assignment.reason.clone(),
            ran: assignment.ran,
            forked_from: assignment.fork.map(|fork| ForkOrigin {
                sandbox_id: fork.source.to_vec(),
                fork_id: fork.id.to_vec(),
            }),
            project: assignment.project.clone(),
            owner: assignment.owner.clone(),
            gpus: assignment.gpus.clone(),
            job: assignment.job.clone(),
            storage: Some(assignment.storage.clone()).filter(|it| *it != DesiredStorage::default()),
            sleep: Some(assignment.sleep).filter(|it| *it != DesiredSleep::default()),
        }
    }
}

impl TryFrom<&ForkOrigin> for Fork {
    type Error = IdError;

    fn try_from(message: &ForkOrigin) -> Result<Self, IdError> {
        let source = SandboxId::try_from(&message.sandbox_id[..])?;
        Ok(Self { source, id: ForkId::try_from(&message.fork_id[..])? })
    }
}
