//! The newest feature in the messages of checkpoints, moves and named disks.

use towline_proto::v1::report_checkpoint_request::Outcome;
use towline_proto::v1::{self, storage_command::What};

use super::{Feature, newest, of_gpu_request, of_spec};

pub(super) fn of_command(command: &v1::StorageCommand) -> Feature {
    let v1::StorageCommand { owner: _, what, charges_disks, defers_copy } = command;
    let own =
        Feature::Checkpoints.max(Feature::CheckpointContents.when(*charges_disks || *defers_copy));

    own.max(match what {
        None
        | Some(
            What::DeleteCheckpoint(_)
            | What::Copy(v1::CopyCheckpointCommand { checkpoint_id: _, add: _, remove: _ })
            | What::Cancel(v1::CancelRelocationCommand { id: _, expect_since_ms: _, problem: _ })
            | What::Recover(v1::RecoverSandboxCommand {
                id: _,
                expect_epoch: _,
                node_id: _,
                checkpoint_id: _,
            })
            | What::DeleteDisk(_)
            | What::Prune(v1::PruneCheckpointsCommand { ids: _ }),
        ) => Feature::Base,
        Some(What::Report(v1::ReportCheckpointCommand { node: _, report })) => {
            newest(report.iter().map(of_report))
        }
        Some(What::Relocate(v1::RelocateCommand {
            id: _,
            expect_epoch: _,
            node_id: _,
            drain: _,
            pool: _,
            gpus,
            restore_id: _,
            discard: _,
        })) => newest(gpus.iter().map(of_gpu_request)),
        Some(What::Order(v1::OrderCheckpointCommand {
            sandbox_id: _,
            kind: _,
            name: _,
            displaced_node,
        })) => Feature::Adoption.when(!displaced_node.is_empty()),
        Some(What::Adopt(v1::AdoptInventoryCommand { node: _, inventory })) => {
            let copies = inventory.iter().flat_map(|inventory| &inventory.copies);
            let is_fenced = inventory.iter().any(|inventory| inventory.node_epoch != 0);
            Feature::Adoption
                .max(Feature::AdoptedRights.when(is_fenced))
                .max(newest(copies.flat_map(|copy| &copy.record).map(of_checkpoint)))
        }
        Some(What::AdvanceRecovery(v1::AdvanceRecoveryCommand { step: _, node_epoch })) => {
            Feature::Adoption.max(Feature::RevisedRules.when(*node_epoch != 0))
        }
        Some(What::ReviseRules(_)) => Feature::RevisedRules,
        Some(What::CaptureRemoved(_)) => Feature::RemovedDisks,
        Some(What::ReleaseDisks(_)) => Feature::Restarts,
        Some(What::CreateDisk(disk)) => of_disk(disk),
        Some(What::Transit(v1::SetTransitRequest {
            idempotency_key: _,
            id: _,
            action: _,
            transit,
        })) => newest(transit.iter().map(of_transit)),
    })
}

fn of_report(report: &v1::ReportCheckpointRequest) -> Feature {
    let v1::ReportCheckpointRequest { checkpoint_id: _, outcome, fetch_id: _ } = report;
    match outcome {
        Some(Outcome::Taken(v1::CheckpointTaken { parts, in_bucket: _, bucket_problem: _ })) => {
            newest(parts.iter().map(of_part))
        }
        None
        | Some(
            Outcome::NoDisk(_)
            | Outcome::Held(_)
            | Outcome::Failed(_)
            | Outcome::Progress(_)
            | Outcome::OutdatedSandbox(_)
            | Outcome::Inventory(_)
            | Outcome::SavedImages(_),
        ) => Feature::Checkpoints,
    }
}

pub(super) fn of_snapshot(
    v1::StorageSnapshot { checkpoints, disks, has_revised_rules }: &v1::StorageSnapshot,
) -> Feature {
    let records = checkpoints.iter().map(of_checkpoint).chain(disks.iter().map(of_disk));
    newest(records).max(Feature::RevisedRules.when(*has_revised_rules))
}

pub(super) fn of_checkpoint(checkpoint: &v1::Checkpoint) -> Feature {
    let v1::Checkpoint {
        id: _,
        name: _,
        project: _,
        owner: _,
        kind: _,
        state: _,
        sandbox_id: _,
        epoch: _,
        node_id: _,
        spec,
        image_digest: _,
        captured_ms: _,
        parts,
        holders: _,
        fetchers: _,
        in_bucket: _,
        charged_bytes: _,
        problem: _,
        stopped_generation: _,
        progress: _,
        replaced_disk_bytes,
        displaced,
        writer_id,
    } = checkpoint;

    let own = Feature::Checkpoints.max(Feature::CheckpointContents.when(*replaced_disk_bytes != 0));
    own.max(Feature::Adoption.when(*displaced))
        .max(Feature::RevisedRules.when(!writer_id.is_empty()))
        .max(Feature::RemovedDisks.when(checkpoint.kind() == v1::CheckpointKind::Removed))
        .max(newest(spec.iter().map(of_spec).chain(parts.iter().map(of_part))))
}

fn of_part(part: &v1::CheckpointPart) -> Feature {
    let v1::CheckpointPart { disk_id: _, lineage: _, manifest: _, stored_bytes: _, added_bytes: _ } =
        part;
    Feature::Checkpoints
}

pub(super) fn of_disk(disk: &v1::Disk) -> Feature {
    let v1::Disk {
        id: _,
        name: _,
        project: _,
        owner: _,
        size_mib: _,
        created_ms: _,
        writer_id: _,
        checkpoint_id: _,
        saved_ms: _,
        stored_bytes: _,
        writer_name: _,
        clones: _,
        lost: _,
        source_digest,
        grows,
        manifest: _,
        readers: _,
    } = disk;
    Feature::Checkpoints.max(Feature::ReadOnlyDisks.when(*grows || !source_digest.is_empty()))
}

pub(super) fn of_storage_spec(spec: &v1::StorageSpec) -> Feature {
    let v1::StorageSpec {
        checkpoint_every_s: _,
        from_checkpoint: _,
        disks,
        arriving_move_id: _,
        foreign_checkpoint,
        read_only_disks,
        node_directories,
    } = spec;

    Feature::Checkpoints
        .max(Feature::CheckpointContents.when(!foreign_checkpoint.is_empty()))
        .max(Feature::ReadOnlyDisks.when(!read_only_disks.is_empty()))
        .max(Feature::NodeDirectories.when(!node_directories.is_empty()))
        .max(newest(disks.iter().map(of_mount)))
}

pub(super) fn of_mount(mount: &v1::DiskMount) -> Feature {
    let v1::DiskMount {
        name: _,
        path: _,
        clone: _,
        disk_id: _,
        size_mib: _,
        mounted_revision,
        read_only,
        source_digest,
    } = mount;

    Feature::Checkpoints
        .max(Feature::Changes.when(*mounted_revision != 0))
        .max(Feature::ReadOnlyDisks.when(*read_only || !source_digest.is_empty()))
}

fn of_version(version: &v1::DiskVersion) -> Feature {
    let v1::DiskVersion { disk_id: _, checkpoint_id: _, manifest: _ } = version;
    Feature::ReadOnlyDisks
}

pub(super) fn of_status(status: &v1::StorageStatus) -> Feature {
    let v1::StorageStatus {
        checkpoint_ms: _,
        protected_ms: _,
        problem: _,
        source_ids: _,
        restored:
            None
            | Some(v1::Restoration {
                checkpoint: _,
                captured_ms: _,
                restored_ms: _,
                lost_node: _,
                replaced: _,
            }),
        relocation,
        transit,
        kept_as,
        disk_versions,
    } = status;

    Feature::Checkpoints
        .max(newest(disk_versions.iter().map(of_version)))
        .max(Feature::RemovedDisks.when(!kept_as.is_empty()))
        .max(newest(relocation.iter().map(of_relocation)))
        .max(newest(transit.iter().map(of_transit)))
}

fn of_relocation(relocation: &v1::Relocation) -> Feature {
    let v1::Relocation {
        step: _,
        node_id: _,
        node_name: _,
        checkpoint_id: _,
        restore_id: _,
        discard: _,
        since_ms: _,
        is_change,
    } = relocation;
    Feature::Checkpoints.max(Feature::Changes.when(*is_change))
}

fn of_transit(transit: &v1::Transit) -> Feature {
    let v1::Transit { state: _, move_id: _, cluster_id: _, sandbox_id: _, context: _, prepared: _ } =
        transit;
    Feature::Checkpoints
}

pub(super) fn of_desired_storage(storage: &v1::DesiredStorage) -> Feature {
    let v1::DesiredStorage {
        source_ids: _,
        restored_ms: _,
        arriving: _,
        displaced: _,
        keep_disk,
        disk_versions,
    } = storage;

    Feature::Checkpoints
        .max(Feature::RemovedDisks.when(*keep_disk))
        .max(newest(disk_versions.iter().map(of_version)))
}

pub(super) fn of_recovery(recovery: &v1::Recovery) -> Feature {
    let v1::Recovery {
        generation: _,
        since_ms: _,
        is_holding: _,
        is_complete: _,
        has_read_bucket: _,
        awaited_offers: _,
        awaited_inventories: _,
        offered: _,
        notes,
        awaited_rights: _,
        backup_revision,
        has_reported_rights: _,
        enrolled_nodes,
        removed_sandboxes,
    } = recovery;

    Feature::Adoption
        .max(Feature::RevisedRules.when(!removed_sandboxes.is_empty()))
        .max(Feature::DedicatedNodes.when(!enrolled_nodes.is_empty()))
        .max(Feature::AdoptedRights.when(*backup_revision != 0))
        .max(newest(notes.iter().map(of_note)))
}

fn of_note(
    v1::RecoveryNote { kind: _, id: _, node: _, since_ms: _ }: &v1::RecoveryNote,
) -> Feature {
    Feature::Adoption
}
