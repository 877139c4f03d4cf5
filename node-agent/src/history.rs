//! A sandbox's history since its creation, for the provenance of its images: starts, commands,
//! copies and hosts.
//!
//! The feed drops old entries, whereas this record keeps the oldest ones and notes where it ends. It
//! is a file of JSON lines in the sandbox's directory. A fork starts with a copy of its source's.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    CopyDirection, EgressDecision, EgressProtocol, ExecOpen, ExitStatus, exec_open, exit_status,
};

/// The version of the file's format.
const VERSION: u32 = 1;
/// Maximum number of entries of each kind.
pub(crate) const ENTRIES_MAX: usize = 1000;
/// Maximum size of a command's arguments, or of a path, in bytes.
const TEXT_MAX: usize = 2048;
/// The kind of entry for the commands and uploads of the E2B API, all of which are missing.
pub(crate) const E2B: &str = "e2b";
/// Length of an exec's id, in bytes.
const ID_LEN: usize = 16;

/// One line of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Entry {
    /// The first entry, unless the sandbox is older than its history.
    Created {
        version: u32,
        unix_ms: i64,
    },
    Started(Start),
    Command(Command),
    /// The end of a command, as the guest reported it.
    Exited {
        id: String,
        code: Option<i32>,
        signal: Option<i32>,
    },
    /// The destination of `tow cp`.
    Copied(String),
    /// An allowed destination, as `host:port/protocol`.
    Reached(String),
    /// Entries of the named kind are missing from here on.
    Full(String),
    /// Entries were not written, or cannot be read.
    Lost,
}

/// A start of the sandbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Start {
    pub(crate) sandbox: String,
    /// The sandbox whose memory, and so whose kernel, this one took over.
    pub(crate) forked_from: Option<String>,
    /// The driver's name and version.
    pub(crate) vmm: (String, String),
    /// `None`: the sandbox shares the host's kernel.
    pub(crate) kernel: Option<String>,
    /// The boot id of the node's machine.
    pub(crate) boot_id: String,
}

/// A command that the node passed to the guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) id: String,
    pub(crate) unix_ms: i64,
    /// Empty: the image's own command.
    pub(crate) argv: Vec<String>,
    /// Further arguments exceeded the limit.
    pub(crate) truncated: bool,
    pub(crate) terminal: bool,
}

/// The history of one sandbox.
#[derive(Debug)]
pub(crate) struct History {
    path: PathBuf,
    /// Loaded on first use, which for a fork is after its source's file was copied.
    known: Mutex<Option<Known>>,
}

/// A summary of the file, which decides whether an entry is added.
#[derive(Debug, Default)]
struct Known {
    starts: usize,
    copies: usize,
    commands: BTreeSet<String>,
    running: BTreeSet<String>,
    hosts: BTreeSet<String>,
    full: BTreeSet<String>,
    has_lost: bool,
}

impl Known {
    /// Notes an entry, and returns the one to write for it, if any. Sans-IO.
    fn admit(&mut self, entry: Entry) -> Option<Entry> {
        let (kind, count) = match &entry {
            Entry::Created { .. } | Entry::Lost => return Some(entry),
            Entry::Full(kind) => return self.full.insert(kind.clone()).then_some(entry),
            Entry::Exited { id, .. } => return self.running.remove(id).then_some(entry),
            Entry::Command(command) if self.commands.contains(&command.id) => return None,
            Entry::Reached(host) if self.hosts.contains(host) => return None,
            Entry::Started(_) => ("starts", self.starts),
            Entry::Copied(_) => ("copies", self.copies),
            Entry::Command(_) => ("commands", self.commands.len()),
            Entry::Reached(_) => ("hosts", self.hosts.len()),
        };

        match &entry {
            _ if count >= ENTRIES_MAX => return self.admit(Entry::Full(kind.into())),
            Entry::Command(command) => {
                self.commands.insert(command.id.clone());
                self.running.insert(command.id.clone());
            }
            Entry::Reached(host) => drop(self.hosts.insert(host.clone())),
            Entry::Copied(_) => self.copies += 1,
            _ => self.starts += 1,
        }
        Some(entry)
    }
}

/// Returns the file of a sandbox whose disk was written elsewhere.
pub(crate) fn lost() -> Vec<u8> {
    serde_json::to_vec(&Entry::Lost).unwrap_or_default()
}

impl History {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, known: Mutex::default() }
    }

    /// Records a start. With `is_new`, nothing has run on the sandbox's disk yet.
    pub(crate) fn started(&self, is_new: bool, start: Start) {
        if is_new && !self.path.exists() {
            // The sandbox may have been on this node before, with another disk.
            *self.known.lock() = None;
            self.add(Entry::Created { version: VERSION, unix_ms: now_ms() });
        }
        self.add(Entry::Started(start));
    }

    /// Forgets what the file had, after it was replaced together with the disk.
    pub(crate) fn reload(&self) {
        *self.known.lock() = None;
    }

    /// Records a stream to the guest, if it starts a command or copies files in.
    pub(crate) fn opened(&self, kind: &Kind) {
        match kind {
            Kind::Exec(ExecOpen { exec_id, how: Some(exec_open::How::Start(start)) })
                if exec_id.len() == ID_LEN =>
            {
                let builtin = [format!("<{}>", start.builtin).into_bytes()];
                let all = if start.builtin.is_empty() { &start.argv[..] } else { &builtin[..] };

                // No argument is cut, because half a secret would not be recognised.
                let mut size = 0;
                let fitting = all.iter().take_while(|argument| {
                    size += argument.len() + 1;
                    size <= TEXT_MAX
                });
                let argv: Vec<_> = fitting.map(|it| text(it)).collect();

                let truncated = argv.len() < all.len();
                let terminal = start.terminal.is_some();
                let id = hex::encode(exec_id);
                let unix_ms = now_ms();
                self.add(Entry::Command(Command { id, unix_ms, argv, truncated, terminal }));
            }
            Kind::Copy(copy) if copy.direction() == CopyDirection::ToSandbox => {
                self.add(Entry::Copied(text(&copy.path[..copy.path.len().min(TEXT_MAX)])));
            }
            // The node does not see what the E2B API runs or uploads, and a guest could lie.
            Kind::Envd(_) => self.add(Entry::Full(E2B.into())),
            _ => {}
        }
    }

    /// Records the first report of a recorded command's end.
    pub(crate) fn exited(&self, exec_id: &[u8], status: &ExitStatus) {
        let (code, signal) = match status.how {
            Some(exit_status::How::Code(code)) => (Some(code), None),
            Some(exit_status::How::Signal(signal)) => (None, Some(signal)),
            None => return,
        };
        if exec_id.len() == ID_LEN {
            self.add(Entry::Exited { id: hex::encode(exec_id), code, signal });
        }
    }

    /// Records the destination of a connection, if it was allowed.
    pub(crate) fn decided(&self, decision: &EgressDecision) {
        let EgressDecision { target, port, allowed: true, .. } = decision else { return };
        let host = if target.contains(':') { format!("[{target}]") } else { target.clone() };
        let protocol = if decision.protocol() == EgressProtocol::Udp { "udp" } else { "tcp" };
        self.add(Entry::Reached(format!("{host}:{port}/{protocol}")));
    }

    /// Returns whether a recorded command has no recorded end.
    pub(crate) fn has_running(&self) -> bool {
        let known = self.known.lock();
        known.as_ref().is_none_or(|known| !known.running.is_empty())
    }

    /// Returns all entries. Blocks.
    pub(crate) fn entries(&self) -> Vec<Entry> {
        let known = self.known.lock();
        let mut entries = self.read();
        if known.as_ref().is_some_and(|known| known.has_lost) {
            entries.push(Entry::Lost);
        }
        entries
    }

    fn read(&self) -> Vec<Entry> {
        parse(&fs::read(&self.path).unwrap_or_default())
    }

    /// Appends an entry without syncing it, so a crash of the machine may lose the newest ones.
    fn add(&self, entry: Entry) {
        let mut known = self.known.lock();

        // The summary is built by passing the file's entries through the same admission.
        let known = known.get_or_insert_with(|| {
            let mut known = Known::default();
            for entry in self.read() {
                known.admit(entry);
            }
            known
        });
        let Some(entry) = known.admit(entry) else { return };

        // If the previous write failed, mark the gap before this entry.
        let entries = if known.has_lost { vec![Entry::Lost, entry] } else { vec![entry] };
        let mut lines = Vec::new();
        for entry in entries {
            // The line break comes first, so that it ends a line that was cut short.
            lines.push(b'\n');
            lines.extend(serde_json::to_vec(&entry).unwrap_or_default());
        }

        let file = File::options().create(true).append(true).mode(0o600).open(&self.path);
        known.has_lost = file.and_then(|mut file| file.write_all(&lines)).is_err();
    }
}

fn parse(file: &[u8]) -> Vec<Entry> {
    let lines = file.split(|byte| *byte == b'\n').filter(|line| !line.is_empty());
    lines.map(|line| serde_json::from_slice(line).unwrap_or(Entry::Lost)).collect()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::ExecStart;

    use super::*;

    fn exec(id: u8, argv: &[&str]) -> Kind {
        let argv = argv.iter().map(|argument| argument.as_bytes().to_vec()).collect();
        let how = Some(exec_open::How::Start(ExecStart { argv, ..ExecStart::default() }));
        Kind::Exec(ExecOpen { exec_id: vec![id; ID_LEN], how })
    }

    fn exit(code: i32) -> ExitStatus {
        ExitStatus { how: Some(exit_status::How::Code(code)), ..ExitStatus::default() }
    }

    #[test]
    fn a_guest_can_only_end_a_recorded_command_and_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let open = || History::new(dir.path().join("history"));
        open().opened(&exec(1, &["make", &"x".repeat(TEXT_MAX)]));
        let history = open();
        history.opened(&exec(1, &["retried"]));
        history.exited(&[2; ID_LEN], &exit(0));
        history.exited(&[1; ID_LEN], &exit(3));
        open().exited(&[1; ID_LEN], &exit(0));
        let entries = history.entries();
        let [Entry::Command(command), Entry::Exited { code: Some(3), .. }] = &entries[..] else {
            panic!("{entries:?}")
        };
        assert_eq!((&command.argv[..], command.truncated), (&["make".to_owned()][..], true));
    }

    #[test]
    fn a_flood_of_hosts_is_bounded_and_noted_and_displaces_no_command() {
        let dir = tempfile::tempdir().unwrap();
        let history = History::new(dir.path().join("history"));
        for port in (0..3000).map(|number| number / 2) {
            let target = "a.example".into();
            history.decided(&EgressDecision { target, port, allowed: true, ..Default::default() });
        }
        history.opened(&exec(1, &["make"]));
        let entries = history.entries();
        assert_eq!(entries[ENTRIES_MAX], Entry::Full("hosts".into()));
        assert!(matches!(entries[ENTRIES_MAX + 1..], [Entry::Command(_)]));
    }

    #[test]
    fn version_1_stays_readable_and_a_torn_line_is_noticed() {
        let entries = parse(include_bytes!("../tests/golden/history-1.jsonl"));
        assert_eq!(entries.len(), 8);
        assert_eq!(entries.iter().position(|entry| *entry == Entry::Lost), Some(7));
    }
}
