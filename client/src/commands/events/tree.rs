//! Arranges a feed as a tree: commands, their processes, and the files and hosts of each.
//!
//! The guest says which process did what. The node's decision on a connection goes under the process
//! that began it or, failing that, under the only command that was running.

use std::collections::HashMap;

use serde::Serialize;
use towline_proto::events::{exit_text, summary};
use towline_proto::v1::{FeedEntry, PortAction, feed_entry::What};
use towline_sdk::human::printable;
use towline_sdk::views::EventView;

use crate::output::{events, time};

/// The depth beyond which lines are not indented further.
const INDENT_MAX: usize = 40;
/// Time by which the node's clock for a command's exit may precede that for its last decision.
const SLACK_MS: u64 = 250;

/// One event at its place in the tree.
pub(super) struct Line<'a> {
    entry: &'a FeedEntry,
    exit: Option<&'a FeedEntry>,
    parent: Option<u64>,
    /// The drawing before the text.
    branches: String,
}

/// The JSON form of a line.
#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.trace/1")]
pub(super) struct LineView {
    /// The sequence number of the event above this one.
    parent: Option<u64>,
    event: EventView,
    exit: Option<EventView>,
}

impl Line<'_> {
    pub(super) fn view(&self) -> LineView {
        LineView { parent: self.parent, event: self.entry.into(), exit: self.exit.map(Into::into) }
    }

    pub(super) fn text(&self) -> String {
        let exit = match self.exit.and_then(|exit| exit.what.as_ref()) {
            Some(What::Command(it)) => it.exit.as_ref().map(|exit| exit_text(exit, it.duration_ms)),
            Some(What::Process(it)) => it.exit.as_ref().map(|exit| exit_text(exit, it.duration_ms)),
            _ => None,
        };
        let exit = exit.map(|text| format!("  ({})", printable(&text))).unwrap_or_default();

        if self.parent.is_none() {
            return format!(
                "{} {}{exit}",
                time::local(self.entry.unix_ms),
                events::line(self.entry)
            );
        }

        let text = printable(&summary(self.entry));
        let own = actor(self.entry).and_then(|pid| text.strip_prefix(&format!("process {pid} ")));
        format!("{}{}{exit}", self.branches, own.unwrap_or(&text))
    }
}

/// Returns the process that did what an entry describes.
fn actor(entry: &FeedEntry) -> Option<u32> {
    match entry.what.as_ref()? {
        What::File(it) => Some(it.pid),
        What::Connect(it) => Some(it.pid),
        What::Port(it) if it.action() == PortAction::Listen => Some(it.pid),
        _ => None,
    }
}

/// The relations between entries, by their positions in the feed.
#[derive(Default)]
struct Tree<'a> {
    /// The children of each entry, and under `None` the roots.
    children: HashMap<Option<usize>, Vec<usize>>,
    exits: HashMap<usize, usize>,
    commands: HashMap<&'a [u8], usize>,
    /// The latest program of each process, and the command that it belongs to.
    processes: HashMap<u32, (usize, &'a [u8])>,
    /// The connections that processes began to each host, with their ports.
    connections: HashMap<&'a str, Vec<(usize, u32)>>,
    /// The times at which the sandbox stopped, which ends all commands.
    stops_ms: Vec<u64>,
}

/// Returns the lines of the tree, in the order in which they are printed.
pub(super) fn lines(entries: &[FeedEntry]) -> Vec<Line<'_>> {
    // Most entries name their parent. The others are placed by time, once all exits are known.
    let mut tree = Tree::default();
    let mut unplaced = Vec::new();
    for (at, entry) in entries.iter().enumerate() {
        if !tree.place(at, entry) {
            unplaced.push(at);
        }
    }
    for at in unplaced {
        let parent = tree.parent_by_time(entries, &entries[at]);
        tree.children.entry(parent).or_default().push(at);
    }

    // Walk the tree depth first. The guest decides how deep it is, so use a stack instead of recursion.
    // An item is an entry, its parent, whether it is the last child, and its indentation.
    let mut stack: Vec<(usize, Option<usize>, bool, String)> = Vec::new();
    let mut lines = Vec::new();
    let mut parent = None;
    let mut indent = String::new();
    loop {
        let mut children = tree.children.remove(&parent).unwrap_or_default();
        children.sort_unstable();
        let from_last = children.into_iter().rev().enumerate();
        stack.extend(from_last.map(|(index, at)| (at, parent, index == 0, indent.clone())));

        let Some((at, above, is_last, before)) = stack.pop() else { return lines };
        let (branch, below) = match (above, is_last) {
            (None, _) => ("", ""),
            (Some(_), true) => ("└─ ", "   "),
            (Some(_), false) => ("├─ ", "│  "),
        };
        lines.push(Line {
            entry: &entries[at],
            exit: tree.exits.get(&at).map(|exit| &entries[*exit]),
            parent: above.map(|above| entries[above].sequence),
            branches: format!("{before}{branch}"),
        });

        let is_deep = before.chars().count() >= 3 * INDENT_MAX;
        parent = Some(at);
        indent = if is_deep { before } else { before + below };
    }
}

impl<'a> Tree<'a> {
    /// Adds an entry. Returns false if its place depends on later ones.
    fn place(&mut self, at: usize, entry: &'a FeedEntry) -> bool {
        let parent = match &entry.what {
            Some(What::Command(it)) => match (self.commands.get(&it.exec_id[..]), &it.exit) {
                (Some(start), Some(_)) => {
                    self.exits.insert(*start, at);
                    return true;
                }
                (None, Some(_)) => None,
                (_, None) => {
                    self.commands.insert(&it.exec_id, at);
                    None
                }
            },
            Some(What::Process(it)) => {
                let running = self
                    .latest_program(it.pid, &it.exec_id)
                    .filter(|start| !self.exits.contains_key(start));
                if it.exit.is_some() {
                    self.exits.extend(running.map(|start| (start, at)));
                    return true;
                }

                // A process that executes another program appears below its previous one.
                let command = self.commands.get(&it.exec_id[..]).copied();
                let parent =
                    running.or(self.latest_program(it.parent_pid, &it.exec_id)).or(command);
                self.processes.insert(it.pid, (at, &it.exec_id[..]));
                parent
            }
            Some(What::Egress(_) | What::Agent(_) | What::Mcp(_) | What::Alert(_)) => return false,
            Some(What::Note(note)) => {
                if note.starts_with("stopped") || note.starts_with("failed") {
                    self.stops_ms.push(entry.unix_ms);
                }
                return true;
            }
            Some(What::Sync(it)) if !it.copy => return true,
            what => {
                if let Some(What::Connect(it)) = what {
                    self.connections.entry(it.target.as_str()).or_default().push((at, it.port));
                }
                actor(entry).and_then(|pid| Some(self.processes.get(&pid)?.0))
            }
        };

        self.children.entry(parent).or_default().push(at);
        true
    }

    /// Returns the entry of a process's latest program, if the process belongs to this command.
    fn latest_program(&self, pid: u32, exec_id: &[u8]) -> Option<usize> {
        let (at, command) = self.processes.get(&pid)?;
        if *command == exec_id { Some(*at) } else { None }
    }

    /// Finds the parent of an entry that names no process: the connection to the same destination that
    /// is nearest in time, or else the only command that was running.
    fn parent_by_time(&self, entries: &'a [FeedEntry], entry: &'a FeedEntry) -> Option<usize> {
        let now = entry.unix_ms;
        if let Some(What::Egress(it)) = &entry.what
            && let Some(all) = self.connections.get(it.target.as_str())
        {
            // A lookup has no port.
            let same = all.iter().filter(|(_, port)| [0, *port].contains(&it.port));
            let nearest =
                same.map(|(at, _)| *at).min_by_key(|at| entries[*at].unix_ms.abs_diff(now));
            if nearest.is_some() {
                return nearest;
            }
        }

        let mut running = self.commands.values().copied().filter(|at| {
            let start = entries[*at].unix_ms;
            let exit = self.exits.get(at).map(|exit| entries[*exit].unix_ms);
            let end = exit.or_else(|| self.stops_ms.iter().copied().find(|stop| *stop >= start));
            start <= now && end.is_none_or(|end| now <= end.saturating_add(SLACK_MS))
        });
        let first = running.next()?;
        if running.next().is_none() { Some(first) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{CommandEvent, ConnectEvent, EgressDecision, FileEvent, ProcessEvent};

    use super::*;

    fn process(pid: u32, parent_pid: u32, name: &str) -> What {
        let exec_id = vec![1];
        let argv = vec![name.into()];
        What::Process(ProcessEvent { pid, parent_pid, exec_id, argv, ..Default::default() })
    }

    fn feed(all: impl IntoIterator<Item = What>) -> Vec<FeedEntry> {
        let entry = |(what, sequence): (What, u64)| FeedEntry {
            sequence,
            unix_ms: sequence,
            what: Some(what),
            source: 0,
        };
        all.into_iter().zip(1..).map(entry).collect()
    }

    #[test]
    fn files_and_hosts_go_under_their_processes() {
        let decision = |target: &str, port| {
            let protocol = i32::from(port != 0);
            let target = target.into();
            let rule = "r".into();
            What::Egress(EgressDecision { protocol, target, port, rule, ..Default::default() })
        };
        let entries = feed([
            What::Command(CommandEvent { exec_id: vec![1], ..Default::default() }),
            process(2, 0, "make"),
            decision("a.example", 443),
            process(3, 2, "curl"),
            What::Connect(ConnectEvent { target: "a.example".into(), port: 443, pid: 3, count: 1 }),
            What::File(FileEvent { path: "/out\x1b".into(), pid: 2, ..Default::default() }),
            decision("b.example", 0),
        ]);
        assert_eq!(
            lines(&entries).iter().skip(1).map(Line::text).collect::<Vec<_>>(),
            [
                "├─ process 2: make",
                "│  ├─ process 3: curl",
                "│  │  └─ connects to a.example:443",
                "│  │     └─ blocked: connect to a.example:443 by rule `r`",
                "│  └─ wrote /out\u{fffd}",
                "└─ blocked: look up b.example by rule `r`",
            ]
        );
    }

    #[test]
    fn a_very_deep_tree_has_short_lines() {
        let entries = feed((2..50_000).map(|pid| process(pid, pid - 1, "sh")));
        let lines = lines(&entries);
        assert_eq!(lines.len(), entries.len());
        assert!(lines.iter().all(|line| line.branches.chars().count() <= 3 * INDENT_MAX + 3));
    }
}
