//! The stored progress of a sandbox's latest start: `<sandbox>/start.v1`.
//!
//! The file is replaced atomically but not flushed, because every start writes it several times. A
//! power cut can therefore lose it. The sandbox's `state` then still shows that a start has begun.

use std::fs;
use std::io;

use prost::Message;
use towline_node_core::start::{Attempt, DiskSource, MemorySource, Stage, StartProgress};

use super::SandboxDir;

const FILE: &str = "start.v1";
const NEW_FILE: &str = ".new-start.v1";

/// A stored number is a position in one of these lists, so they may only grow at the end.
const DISKS: [DiskSource; 4] =
    [DiskSource::Own, DiskSource::Fork, DiskSource::StartSnapshot, DiskSource::ReadyGuest];
const MEMORIES: [MemorySource; 7] = [
    MemorySource::Hibernation,
    MemorySource::Fork,
    MemorySource::StartSnapshot,
    MemorySource::ReadyGuest,
    MemorySource::BootTemplate,
    MemorySource::Boot,
    MemorySource::BootWithGpus,
];
const STAGES: [Stage; 3] = [Stage::Uploading, Stage::Starting, Stage::Configured];

#[derive(Clone, PartialEq, Message)]
struct Stored {
    #[prost(uint64, tag = "1")]
    epoch: u64,
    #[prost(uint64, tag = "2")]
    generation: u64,
    #[prost(string, tag = "3")]
    boot_id: String,
    #[prost(uint32, optional, tag = "4")]
    disk: Option<u32>,
    #[prost(uint32, optional, tag = "5")]
    memory: Option<u32>,
    #[prost(uint32, optional, tag = "6")]
    stage: Option<u32>,
}

fn encode(progress: &StartProgress) -> Vec<u8> {
    let stored = Stored {
        epoch: progress.epoch,
        generation: progress.generation,
        boot_id: progress.boot_id.clone(),
        disk: progress.attempt.and_then(|attempt| number_of(&attempt.disk, &DISKS)),
        memory: progress.attempt.and_then(|attempt| number_of(&attempt.memory, &MEMORIES)),
        stage: number_of(&progress.stage, &STAGES),
    };
    stored.encode_to_vec()
}

fn decode(bytes: &[u8]) -> Option<StartProgress> {
    let stored = Stored::decode(bytes).ok()?;
    let disk = value_of(stored.disk, &DISKS);
    let memory = value_of(stored.memory, &MEMORIES);

    Some(StartProgress {
        epoch: stored.epoch,
        generation: stored.generation,
        boot_id: stored.boot_id,
        attempt: disk.zip(memory).map(|(disk, memory)| Attempt { disk, memory }),
        stage: value_of(stored.stage, &STAGES)?,
    })
}

fn number_of<T: PartialEq>(value: &T, all: &[T]) -> Option<u32> {
    all.iter().position(|other| other == value)?.try_into().ok()
}

fn value_of<T: Copy>(number: Option<u32>, all: &[T]) -> Option<T> {
    all.get(usize::try_from(number?).ok()?).copied()
}

impl SandboxDir {
    /// Returns the progress of the latest start, if it was stored.
    pub(crate) fn progress(&self) -> Option<StartProgress> {
        decode(&fs::read(self.file(FILE)).ok()?)
    }

    /// Stores the progress. A full disk must not prevent a wake, so a failure is only logged.
    pub(crate) fn set_progress(&self, progress: &StartProgress) {
        if let Err(error) = self.replace_progress(progress) {
            tracing::warn!(%error, "could not store the progress of a start");
            // The earlier progress would be taken for the current one.
            let _ = fs::remove_file(self.file(FILE));
        }
    }

    /// Moves the stored attempt to a later stage.
    pub(crate) fn set_stage(&self, stage: Stage) {
        if let Some(progress) = self.progress()
            && progress.stage != stage
        {
            self.set_progress(&StartProgress { stage, ..progress });
        }
    }

    fn replace_progress(&self, progress: &StartProgress) -> io::Result<()> {
        fs::write(self.file(NEW_FILE), encode(progress))?;
        fs::rename(self.file(NEW_FILE), self.file(FILE))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_progress_matches_its_golden_file() {
        let golden = include_bytes!("../../tests/golden/start-1.bin");
        let attempt = Attempt { disk: DiskSource::ReadyGuest, memory: MemorySource::ReadyGuest };
        let progress = StartProgress {
            epoch: 3,
            generation: 7,
            boot_id: "boot".to_owned(),
            attempt: Some(attempt),
            stage: Stage::Starting,
        };

        assert_eq!(encode(&progress), golden);
        assert_eq!(decode(golden), Some(progress));
        assert_eq!(decode(b""), None, "a file that a power cut has emptied");
    }
}
