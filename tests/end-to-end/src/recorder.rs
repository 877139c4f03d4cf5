//! Detects split brain by recording heartbeats from each placement of a sandbox. A heartbeat with
//! an older epoch after a newer one means that both placements ran at once. Fencing is left to the
//! nodes.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read};
use std::net::TcpListener;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::lan::Lan;

/// Script for `sh -c` in a sandbox: repeatedly sends its name (`$0`) and placement epoch (`$1`) to
/// the recorder at address `$2`.
pub const HEARTBEAT: &str = "while :; do echo $0 $1 | nc -w 1 $2 7777; sleep 0.2; done";
/// The recorder's port.
const PORT: u16 = 7777;
/// Maximum length of a heartbeat line, which holds a name and a number.
const LINE_MAX: u64 = 256;

/// The heartbeats received so far.
#[derive(Debug, Default)]
struct Heartbeats {
    /// The newest epoch of each sandbox.
    newest: BTreeMap<String, u64>,
    /// The first heartbeat that arrived after one with a newer epoch.
    late: Option<String>,
}

impl Heartbeats {
    /// Records a line. A truncated line is ignored.
    fn record(&mut self, line: &str) {
        let fields = line.strip_suffix('\n').and_then(|line| line.split_once(' '));
        let fields = fields.and_then(|(name, epoch)| Some((name, epoch.parse::<u64>().ok()?)));
        let Some((name, epoch)) = fields else { return };
        let newest = self.newest.entry(name.to_owned()).or_default();
        if epoch < *newest {
            self.late.get_or_insert(format!("{name} {epoch} arrived after {name} {newest}"));
        }
        *newest = epoch.max(*newest);
    }
}

/// A heartbeat listener that runs until the test process exits.
#[derive(Debug, Clone, Default)]
pub struct Recorder(Arc<Mutex<Heartbeats>>);

impl Recorder {
    /// Starts listening on a host.
    pub fn on(lan: &Lan, machine: &str) -> Self {
        let listener = lan.on(machine, || TcpListener::bind(("0.0.0.0", PORT)));
        let listener = listener.expect("the port is free");
        let recorder = Self::default();
        let shared = recorder.clone();
        std::thread::spawn(move || {
            for peer in listener.incoming().flatten() {
                let shared = shared.clone();
                // One thread per connection, because a stopped node holds its connections open.
                std::thread::spawn(move || {
                    let mut line = String::new();
                    if BufReader::new(peer.take(LINE_MAX)).read_line(&mut line).is_ok() {
                        shared.heartbeats().record(&line);
                    }
                });
            }
        });
        recorder
    }

    /// Returns the newest epoch received from a sandbox.
    pub fn newest(&self, sandbox: &str) -> Option<u64> {
        self.heartbeats().newest.get(sandbox).copied()
    }

    /// Describes the first heartbeat with a stale epoch, if any.
    pub fn late(&self) -> Option<String> {
        self.heartbeats().late.clone()
    }

    fn heartbeats(&self) -> MutexGuard<'_, Heartbeats> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_epoch_is_detected() {
        let mut heartbeats = Heartbeats::default();
        for line in ["a 1\n", "b 7\n", "a 1\n", "a 12\n", "a 1", "?\n", "b 7\n", "a 12\n"] {
            heartbeats.record(line);
        }
        assert_eq!(
            (heartbeats.newest["a"], heartbeats.newest["b"], &heartbeats.late),
            (12, 7, &None)
        );
        heartbeats.record("a 1\n");
        assert_eq!(heartbeats.late.as_deref(), Some("a 1 arrived after a 12"));
    }
}
