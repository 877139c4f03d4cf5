//! Progress of a pull or push. The transfer tasks update it and the caller polls it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::Progress;

/// Progress of one pull or push.
#[derive(Debug, Default)]
pub(crate) struct TransferProgress {
    layers: Vec<LayerProgress>,
    /// Word that describes completed layers in the status line.
    done_label: &'static str,
    /// Description of the layer that is being unpacked.
    unpacking: Mutex<String>,
}

/// Progress of one layer.
#[derive(Debug, Default)]
pub(crate) struct LayerProgress {
    size: u64,
    transferred: AtomicU64,
    done: AtomicBool,
    /// Reason why the transfer is stalled. Empty while data flows.
    note: Mutex<String>,
}

impl TransferProgress {
    /// Creates the progress of a pull.
    pub(crate) fn new(sizes: impl IntoIterator<Item = u64>) -> TransferProgress {
        let layers = sizes
            .into_iter()
            .map(|size| LayerProgress { size, ..LayerProgress::default() })
            .collect();
        TransferProgress { layers, done_label: "downloaded", unpacking: Mutex::default() }
    }

    /// Creates the progress of a push.
    pub(crate) fn for_push(sizes: impl IntoIterator<Item = u64>) -> TransferProgress {
        TransferProgress { done_label: "uploaded", ..TransferProgress::new(sizes) }
    }

    pub(crate) fn layer(&self, number: usize) -> &LayerProgress {
        &self.layers[number]
    }

    pub(crate) fn set_unpacking(&self, what: String) {
        *self.unpacking.lock() = what;
    }

    /// Returns the current status: byte counts while layers are transferred, then the unpacking
    /// stage.
    pub(crate) fn progress(&self) -> Progress {
        let count = self.layers.len();
        let done = self.layers.iter().filter(|l| l.done.load(Ordering::Relaxed)).count();
        let unpacking = self.unpacking.lock().clone();
        if done == count {
            let stage = if unpacking.is_empty() { "checking".into() } else { unpacking };
            return Progress { stage, done: 0, total: 0 };
        }

        let mut stage = format!("{done} of {count} layers {}", self.done_label);
        if !unpacking.is_empty() {
            stage.push_str(&format!(", {unpacking}"));
        }

        let active = self.layers.iter().enumerate().filter(|(_, layer)| layer.is_active());
        for (number, layer) in active {
            let transferred = layer.transferred.load(Ordering::Relaxed);
            let note = layer.note();
            let percent = transferred * 100 / layer.size.max(1);
            let note = if note.is_empty() { format!("{percent} %") } else { note };
            stage.push_str(&format!(", layer {}: {note}", number + 1));
        }

        let transferred =
            self.layers.iter().map(|layer| layer.transferred.load(Ordering::Relaxed)).sum();
        let total = self.layers.iter().map(|layer| layer.size).sum();
        stage.push(',');
        Progress { stage, done: transferred, total }
    }
}

impl LayerProgress {
    /// Sets the number of bytes transferred.
    pub(crate) fn set(&self, transferred: u64) {
        self.transferred.store(transferred.min(self.size), Ordering::Relaxed);
    }

    pub(crate) fn finish(&self) {
        self.set(self.size);
        self.done.store(true, Ordering::Relaxed);
    }

    /// Sets the reason why the transfer is stalled. An empty string clears it.
    pub(crate) fn set_note(&self, note: impl Into<String>) {
        *self.note.lock() = note.into();
    }

    fn note(&self) -> String {
        self.note.lock().clone()
    }

    fn is_active(&self) -> bool {
        let has_begun = self.transferred.load(Ordering::Relaxed) > 0 || !self.note().is_empty();
        has_begun && !self.done.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_lists_active_layers() {
        let transfer = TransferProgress::new([100, 200, 300]);
        transfer.layer(0).finish();
        transfer.layer(1).set(50);
        transfer.layer(2).set_note("waiting for another pull");
        transfer.set_unpacking("unpacking layer 1 of 3".into());
        let shown = transfer.progress();
        assert_eq!((shown.done, shown.total), (150, 600));
        assert_eq!(
            shown.stage,
            "1 of 3 layers downloaded, unpacking layer 1 of 3, layer 2: 25 %, \
             layer 3: waiting for another pull,"
        );
        transfer.layer(1).finish();
        transfer.layer(2).finish();
        let shown = transfer.progress();
        assert_eq!((&shown.stage[..], shown.total), ("unpacking layer 1 of 3", 0));
    }
}
