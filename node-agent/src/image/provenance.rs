//! The SLSA provenance of a saved sandbox. Sans-IO.
//!
//! Each fact is filed under its source: `seenByNode`, `reportedByGuest` or `reportedByClient`. The
//! workload is root in its guest, so it can forge the second kind. No SLSA level is claimed.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde_json::{Value, json};
use towline_images::Digest;
use towline_images::secrets::scan_text;
use towline_proto::v1::{SandboxAccess, SaveOpen, Saved};

use crate::history::{E2B, ENTRIES_MAX, Entry, Start};

const BUILD_TYPE: &str = "urn:towline:build-type:save:v1";
const BUILDER: &str = "urn:towline:builder:node:v1";
const REDACTED: &str = "[redacted]";
/// Endings of the names of options and variables whose value is left out.
const SECRET_NAMES: [&str; 6] = ["password", "passwd", "token", "secret", "key", "auth"];

/// The facts about a sandbox at the time of a save.
#[derive(Debug)]
pub(crate) struct SandboxFacts {
    pub(crate) sandbox: String,
    pub(crate) base: Digest,
    pub(crate) base_name: String,
    /// `None` if the node does not know the rules.
    pub(crate) access: Option<SandboxAccess>,
    pub(crate) history: Vec<Entry>,
}

/// Returns the time at which the image of a [`predicate`] was saved.
pub(crate) fn saved_ms(predicate: &Value) -> u64 {
    let text = predicate["runDetails"]["metadata"]["finishedOn"].as_str().unwrap_or_default();
    let time: Timestamp = text.parse().unwrap_or_default();
    u64::try_from(time.as_millisecond()).unwrap_or_default()
}

/// Returns the predicate of an image's provenance.
pub(crate) fn predicate(
    origin: &SandboxFacts,
    open: &SaveOpen,
    saved: &Saved,
    now: Timestamp,
) -> Value {
    let mut starts = Vec::new();
    let mut commands = Vec::new();
    let mut copies = Vec::new();
    let mut numbers = BTreeMap::new();
    let mut exits = Vec::new();
    let mut hosts = BTreeSet::new();
    let mut created = None;
    for entry in &origin.history {
        match entry {
            Entry::Created { unix_ms, .. } => created = time(*unix_ms),
            Entry::Started(it) => starts.push(start(it)),
            Entry::Command(it) => {
                numbers.insert(&it.id, commands.len());
                commands.push(json!({
                    "argv": redacted(&it.argv),
                    "truncated": it.truncated,
                    "terminal": it.terminal,
                    "startedOn": time(it.unix_ms),
                }));
            }
            Entry::Exited { id, code, signal } => {
                if let Some(number) = numbers.get(id) {
                    exits.push(json!({ "command": number, "code": code, "signal": signal }));
                }
            }
            Entry::Copied(path) => copies.push(path),
            Entry::Reached(host) => drop(hosts.insert(host)),
            Entry::Full(_) | Entry::Lost => {}
        }
    }

    let overrides = open.allowed_secrets.iter();
    let overrides: Vec<_> =
        overrides.map(|it| json!({ "path": lossy(&it.path), "reason": it.reason })).collect();
    let findings = saved.allowed.iter();
    let findings: Vec<_> = findings
        .map(|it| json!({ "place": lossy(&it.place), "line": it.line, "rule": it.rule }))
        .collect();

    let git = open.git.as_ref().filter(|git| is_commit(&git.commit));
    let gaps = gaps(&origin.history);
    let seen_by_node = json!({
        "starts": starts,
        "policy": origin.access.as_ref().map(policy),
        "commands": commands,
        "copies": copies,
        "hosts": hosts,
        "allowedSecretFindings": findings,
        "complete": gaps.is_empty(),
        "gaps": gaps,
    });

    let mut metadata = json!({ "invocationId": origin.sandbox, "finishedOn": now.to_string() });
    if let Some(created) = created {
        metadata["startedOn"] = created.into();
    }
    json!({
        "buildDefinition": {
            "buildType": BUILD_TYPE,
            "externalParameters": {
                "image": origin.base_name,
                "squash": open.squash,
                "withFolder": open.with_folder,
                "allowedSecrets": overrides,
            },
            "internalParameters": {
                "seenByNode": seen_by_node,
                "reportedByGuest": { "exits": exits, "oneInstant": saved.one_instant },
                "reportedByClient": {
                    "git": git.map(|git| json!({ "commit": git.commit, "dirty": git.dirty })),
                },
            },
            "resolvedDependencies": [
                { "name": origin.base_name, "digest": { "sha256": origin.base.hex() } },
            ],
        },
        "runDetails": {
            "builder": {
                "id": BUILDER,
                "version": { "towline-node-agent": env!("CARGO_PKG_VERSION") },
            },
            "metadata": metadata,
        },
    })
}

fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn time(unix_ms: i64) -> Option<String> {
    Timestamp::from_millisecond(unix_ms).ok().map(|time| time.to_string())
}

fn is_commit(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn start(start: &Start) -> Value {
    let (name, version) = &start.vmm;
    match &start.forked_from {
        Some(source) => json!({ "sandbox": start.sandbox, "forkedFrom": source }),
        None => json!({
            "sandbox": start.sandbox,
            "vmm": { "name": name, "version": version },
            "kernel": start.kernel,
        }),
    }
}

fn policy(access: &SandboxAccess) -> Value {
    json!({
        "name": access.policy,
        "document": document_digest(&access.document),
        "clusterCeiling": document_digest(&access.cluster_ceiling),
        "projectCeiling": document_digest(&access.project_ceiling),
        "allow": access.allowances.iter().map(|it| &it.pattern).collect::<Vec<_>>(),
        "secrets": access.secrets.iter().map(|it| &it.name).collect::<Vec<_>>(),
    })
}

fn document_digest(text: &str) -> Option<String> {
    if text.is_empty() { None } else { Some(Digest::of(text.as_bytes()).to_string()) }
}

/// Returns the reasons why a history is incomplete.
fn gaps(history: &[Entry]) -> BTreeSet<String> {
    let mut gaps = BTreeSet::new();
    if !matches!(history.first(), Some(Entry::Created { .. })) {
        gaps.insert("the sandbox is older than the node's record of it".to_owned());
    }

    let mut boot_id = None;
    for entry in history {
        gaps.insert(match entry {
            Entry::Full(kind) if kind == E2B => "use of the E2B API was not recorded".into(),
            Entry::Full(kind) => format!("only the first {ENTRIES_MAX} {kind} were recorded"),
            Entry::Lost => "a part of the record was lost".into(),
            Entry::Command(it) if it.terminal => "input at a terminal was not recorded".into(),
            Entry::Command(it) if it.truncated => "long arguments were not recorded".into(),
            Entry::Started(it)
                if boot_id.replace(&it.boot_id).is_some_and(|id| *id != it.boot_id) =>
            {
                "the node's machine restarted, which may have lost entries".into()
            }
            _ => continue,
        });
    }
    gaps
}

/// Replaces the arguments that may hold a secret, because provenance is published with the image.
fn redacted(argv: &[String]) -> Vec<&str> {
    let mut shown: Vec<&str> = Vec::new();
    for (at, argument) in argv.iter().enumerate() {
        let is_value = at > 0 && takes_secret(&argv[at - 1]);
        let hide = is_value || passes_secret(argument) || has_secret(argument);
        shown.push(if hide { REDACTED } else { argument });
    }

    // A secret may only be recognisable across several arguments.
    if has_secret(&shown.join(" ")) {
        shown.truncate(1);
        shown.push(REDACTED);
    }
    shown
}

fn has_secret(text: &str) -> bool {
    !scan_text("argv", text).is_empty()
}

/// Returns whether the name of an option or variable suggests that its value is a secret.
fn names_secret(word: &str) -> bool {
    let name = word.to_ascii_lowercase();
    SECRET_NAMES.iter().any(|ending| name.ends_with(ending))
}

/// Returns whether a word is an option whose value, the next word, may be a secret.
fn takes_secret(word: &str) -> bool {
    word.starts_with('-') && names_secret(word)
}

/// Returns whether an argument, which may be a whole script, gives a value to such a name.
fn passes_secret(argument: &str) -> bool {
    let words: Vec<_> = argument.split_whitespace().collect();
    words.iter().any(|word| word.split_once('=').is_some_and(|(name, _)| names_secret(name)))
        || words.iter().rev().skip(1).any(|word| takes_secret(word))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Command;

    fn shown(argv: &[&str]) -> String {
        redacted(&argv.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>()).join(" ")
    }

    #[test]
    fn arguments_that_may_be_secrets_are_replaced() {
        assert_eq!(shown(&["pip", "install", "keyring==25.0"]), "pip install keyring==25.0");
        assert!(!shown(&["login", "--password", "hunter2"]).contains("hunter2"));
        assert_eq!(shown(&["env", "API_KEY=abc", "make"]), "env [redacted] make");
        assert_eq!(shown(&["sh", "-c", "tool --token abc"]), "sh -c [redacted]");
    }

    #[test]
    fn every_hole_in_the_history_is_a_gap() {
        let created = Entry::Created { version: 1, unix_ms: 0 };
        let boot = |id: &str| Entry::Started(Start { boot_id: id.into(), ..Start::default() });
        let id = String::new();
        let argv = Vec::new();
        let shell = Command { id, unix_ms: 0, argv, truncated: false, terminal: true };
        assert!(gaps(&[created.clone(), boot("a"), boot("a")]).is_empty());
        assert_eq!(gaps(&[boot("a")]).len(), 1);
        for hole in [boot("b"), Entry::Lost, Entry::Full("hosts".into()), Entry::Command(shell)] {
            assert_eq!(gaps(&[created.clone(), boot("a"), hole]).len(), 1);
        }
    }
}
