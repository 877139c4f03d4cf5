//! The requests about checkpoints, moves and named disks, and their responses.

use towline_proto::v1;

/// A request about checkpoints, moves or named disks.
#[derive(Debug, Clone, PartialEq)]
pub enum StorageRequest {
    /// Orders a checkpoint of a sandbox.
    CreateCheckpoint(v1::CreateCheckpointRequest),
    /// Gets a checkpoint by id or name.
    GetCheckpoint(v1::GetCheckpointRequest),
    /// Lists one page of the caller's checkpoints.
    ListCheckpoints(v1::ListCheckpointsRequest),
    /// Deletes a checkpoint.
    DeleteCheckpoint(v1::DeleteCheckpointRequest),
    /// Starts to replace a sandbox's disks with one of its checkpoints.
    Restore(v1::RestoreSandboxRequest),
    /// Starts or cancels a move to another node.
    Move(v1::MoveSandboxRequest),
    /// Records a step of a move between clusters.
    SetTransit(v1::SetTransitRequest),
    /// Creates a named disk.
    CreateDisk(v1::CreateDiskRequest),
    /// Lists the named disks that the caller can mount.
    ListDisks,
    /// Deletes a named disk.
    DeleteDisk(v1::DeleteDiskRequest),
    /// A node reports on one of its duties.
    Report(v1::ReportCheckpointRequest),
    /// A node looks up a checkpoint that is among its duties.
    Open(v1::OpenCheckpointRequest),
    /// A node lists the manifests that the bucket must keep.
    ListBucketRoots(v1::ListBucketRootsRequest),
}

/// The response to a [`StorageRequest`], unless that is a sandbox or nothing.
#[derive(Debug, Clone, PartialEq)]
pub enum StorageAnswer {
    /// One checkpoint.
    Checkpoint(Box<v1::Checkpoint>),
    /// One page of checkpoints.
    Checkpoints(v1::ListCheckpointsResponse),
    /// One named disk.
    Disk(v1::Disk),
    /// A list of named disks.
    Disks(Vec<v1::Disk>),
    /// A checkpoint as a node may see it. The driver derives the keys and signs the tickets.
    Opened {
        /// The record.
        checkpoint: Box<v1::Checkpoint>,
        /// The lineages whose keys the node may have.
        keyed: Vec<Vec<u8>>,
        /// The other nodes that have a copy, those that respond first.
        sources: Vec<v1::Node>,
    },
    /// The manifests that the bucket must keep.
    BucketRoots(v1::ListBucketRootsResponse),
}

impl StorageRequest {
    /// Returns whether the request changes nothing.
    pub(crate) fn is_read(&self) -> bool {
        matches!(
            self,
            Self::GetCheckpoint(_)
                | Self::ListCheckpoints(_)
                | Self::ListDisks
                | Self::Open(_)
                | Self::ListBucketRoots(_)
        )
    }
}
