//! Runs a save's secret scan on a thread of its own, beside the compression.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::scan::Scan;
use crate::tar::{Header, Type};

/// The size at which a batch is sent. Waking the thread for each small file would cost more than
/// scanning it.
const BATCH_BYTES: usize = 256 << 10;
/// The number of batches that may wait, which bounds the memory.
const QUEUE_CAPACITY: usize = 16;

enum Step {
    /// The start of a file, with its path.
    File(Vec<u8>),
    /// A hard link, with its path and that of its target.
    Link(Vec<u8>, Vec<u8>),
    Data(Vec<u8>),
    Zeros(u64),
}

fn absolute_path(header: &Header) -> Vec<u8> {
    [b"/", &header.path[..]].concat()
}

/// A scan in the background. Dropping it ends the thread.
pub(super) struct ScanThread {
    batch: Vec<Step>,
    batch_bytes: usize,
    queue: SyncSender<Vec<Step>>,
    thread: JoinHandle<Scan>,
}

impl ScanThread {
    pub(super) fn spawn(mut scan: Scan) -> io::Result<Self> {
        let (queue, batches) = sync_channel::<Vec<Step>>(QUEUE_CAPACITY);
        let thread = std::thread::Builder::new().name("secret-scan".into()).spawn(move || {
            for step in batches.into_iter().flatten() {
                match step {
                    Step::File(path) => scan.file(&path),
                    Step::Link(path, target) => scan.link(path, &target),
                    Step::Data(bytes) => scan.data(&bytes),
                    Step::Zeros(len) => scan.zeros(len),
                }
            }
            scan
        })?;
        Ok(Self { batch: Vec::new(), batch_bytes: 0, queue, thread })
    }

    /// Starts an entry. The previous entry's content is complete.
    pub(super) fn entry(&mut self, header: &Header) {
        if header.kind == Type::Regular && header.size > 0 {
            self.push(header.path.len(), Step::File(absolute_path(header)));
        } else if header.kind == Type::HardLink {
            let step = Step::Link(absolute_path(header), header.link.clone());
            self.push(header.path.len() + header.link.len(), step);
        }
    }

    pub(super) fn data(&mut self, bytes: &[u8]) {
        self.push(bytes.len(), Step::Data(bytes.to_vec()));
    }

    pub(super) fn zeros(&mut self, len: u64) {
        self.push(0, Step::Zeros(len));
    }

    /// Waits until everything has been scanned.
    pub(super) fn join(mut self) -> Scan {
        self.send();
        drop(self.queue);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    fn push(&mut self, bytes: usize, step: Step) {
        self.batch.push(step);
        self.batch_bytes += bytes + size_of::<Step>();
        if self.batch_bytes >= BATCH_BYTES {
            self.send();
        }
    }

    fn send(&mut self) {
        self.batch_bytes = 0;
        // This fails only if the thread has panicked, which `join` passes on.
        let _ = self.queue.send(std::mem::take(&mut self.batch));
    }
}
