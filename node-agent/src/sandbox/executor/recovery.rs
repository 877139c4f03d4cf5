//! Collects what an earlier node agent has left of a sandbox. The core draws the conclusions.

use std::path::Path;
use std::time::Duration;

use towline_node_core::start::{Remains, Stage, StartProgress, recover_start};
use towline_node_core::{FoundVm, Record};
use towline_system::time::Poll;

use super::EffectExecutor;
use crate::error::chain;
use crate::host::boot_id;
use crate::store::SandboxDir;
use crate::vm::{HypervisorError, Vm, ext4};

/// Timeout and retry interval for finding a VM while the helper is unavailable.
const FIND_TIMEOUT: Duration = Duration::from_secs(10);
const FIND_RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl EffectExecutor {
    /// Returns the state in which an earlier node agent left a sandbox's VM.
    pub fn found_vm(&self, record: &Record) -> FoundVm {
        let sandbox = record.assignment.sandbox;
        let dir = self.store.sandbox(sandbox);
        let vm = self.find_vm(&dir.vm()).unwrap_or_else(|error| {
            tracing::warn!(%sandbox, reason = chain(&error), "could not look for the sandbox's vm");
            None
        });

        // An image beside a running VM is the part that an interrupted hibernation has written.
        let memory_image =
            if vm.is_some() { None } else { self.find_memory_image(&record.assignment) };
        if !matches!(memory_image, Some(Ok(_))) {
            self.drop_memory(sandbox);
        }

        let remains =
            Remains { is_vm_alive: vm.is_some(), memory_image, progress: latest_progress(&dir) };
        recover_start(record, remains, &boot_id())
    }

    /// Finds the VM that runs in a directory. Retries on errors, since the helper may be
    /// restarting.
    fn find_vm(&self, dir: &Path) -> Result<Option<Vm>, HypervisorError> {
        let poll = Poll::new(FIND_TIMEOUT, FIND_RETRY_INTERVAL);
        loop {
            match self.hypervisors.adopt(dir) {
                Err(_) if poll.pause() => {}
                result => return result,
            }
        }
    }
}

/// Returns the progress of a sandbox's latest start.
fn latest_progress(dir: &SandboxDir) -> Option<StartProgress> {
    let state = dir.state()?;
    if let Some(progress) = dir.progress()
        && progress.boot_id == state.boot_id
        && (progress.epoch, progress.generation) >= (state.epoch, state.generation)
    {
        return Some(progress);
    }

    // An earlier release made this start, or a power cut has lost its progress. Only the disk can
    // then tell whether the upload had ended.
    let is_uploading = ext4::is_unfinished(&dir.upper()).unwrap_or(false);
    Some(StartProgress {
        epoch: state.epoch,
        generation: state.generation,
        boot_id: state.boot_id,
        attempt: None,
        stage: if is_uploading { Stage::Uploading } else { Stage::Starting },
    })
}
