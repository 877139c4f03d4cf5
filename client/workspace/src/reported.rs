//! Remembers what the user has been told about a sandbox, so that each thing is said once.
//!
//! A terminal and a log have separate records: a script or an editor that runs the first command must
//! not use up a message that no person has seen. Without a usable record, a message is only repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use towline_proto::v1;
use towline_sdk::small_file;

use crate::frontend::Reporter;
use crate::state;

/// Maximum number of remembered items of one topic.
const ITEMS_MAX: usize = 512;

/// The digests of the items that were reported, by topic.
type Topics = BTreeMap<String, BTreeSet<String>>;

/// The record of one sandbox, for one kind of reader.
#[derive(Debug)]
pub(crate) struct Reported(Option<PathBuf>);

impl Reported {
    pub(crate) fn of(sandbox: &v1::Sandbox, reporter: &dyn Reporter) -> Self {
        // Never create the directory: its existence shows that this machine knows the sandbox.
        let directory = state::directory(&sandbox.id).ok().filter(|directory| directory.exists());
        let name = if reporter.is_terminal() { "reported.json" } else { "logged.json" };
        Self(directory.map(|directory| directory.join(name)))
    }

    /// Records the conditions of a topic that apply now, and returns those that no topic had. A
    /// condition that has ended is new again when it returns.
    pub(crate) fn conditions<T: AsRef<[u8]>>(&self, topic: &str, now: Vec<T>) -> Vec<T> {
        self.update(topic, now, BTreeSet::clear)
    }

    /// Returns the items that were never recorded, and records them.
    pub(crate) fn unmentioned<T: AsRef<[u8]>>(&self, topic: &str, items: Vec<T>) -> Vec<T> {
        if items.is_empty() {
            return items;
        }
        self.update(topic, items, |known| {
            if known.len() >= ITEMS_MAX {
                known.clear();
            }
        })
    }

    fn update<T: AsRef<[u8]>>(
        &self,
        topic: &str,
        mut items: Vec<T>,
        forget: impl FnOnce(&mut BTreeSet<String>),
    ) -> Vec<T> {
        let Some(path) = &self.0 else { return items };
        let text = small_file::read_config(path).unwrap_or_default();
        let before: Topics = serde_json::from_str(&text).unwrap_or_default();

        // Store the new state of the topic, and then return the items that the old state lacked.
        let mut after = before.clone();
        let known = after.entry(topic.to_owned()).or_default();
        forget(known);
        known.extend(items.iter().take(ITEMS_MAX).map(digest));
        after.retain(|_, known| !known.is_empty());
        if after != before
            && let Ok(bytes) = serde_json::to_vec(&after)
            && let Err(error) = state::write(path, &bytes)
        {
            tracing::debug!(%error, "could not record the reported messages");
        }

        items.retain(|item| !before.values().any(|known| known.contains(&digest(item))));
        items
    }
}

fn digest(item: &impl AsRef<[u8]>) -> String {
    blake3::hash(item.as_ref()).to_hex()[..16].to_owned()
}

/// Prints the warnings of a topic that are new. Call it with none once their causes have ended.
pub(crate) fn warn_once(
    sandbox: &v1::Sandbox,
    topic: &str,
    warnings: impl IntoIterator<Item = String>,
    reporter: &dyn Reporter,
) {
    let now = warnings.into_iter().collect();
    for warning in Reported::of(sandbox, reporter).conditions(topic, now) {
        reporter.warning(warning);
    }
}

/// Prints a hint, unless it was printed for this sandbox before.
pub(crate) fn hint_once(sandbox: &v1::Sandbox, hint: String, reporter: &dyn Reporter) {
    if reporter.shows_hints() {
        for hint in Reported::of(sandbox, reporter).unmentioned("hints", vec![hint]) {
            reporter.hint(hint);
        }
    }
}

/// Prints a caveat, unless it was printed for this sandbox before.
pub(crate) fn caveat_once(sandbox: &v1::Sandbox, caveat: String, reporter: &dyn Reporter) {
    if !reporter.is_quiet() {
        for caveat in Reported::of(sandbox, reporter).unmentioned("hints", vec![caveat]) {
            reporter.caveat(caveat);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_is_new_until_it_is_recorded_and_again_after_it_has_ended() {
        let scratch = tempfile::tempdir().unwrap();
        let reported = Reported(Some(scratch.path().join("record")));
        assert_eq!(reported.conditions("before", vec!["a"]), ["a"]);
        assert_eq!(reported.conditions("after", vec!["a", "b"]), ["b"]);
        assert!(reported.conditions("after", vec!["a"]).is_empty());
        assert_eq!(reported.conditions("after", vec!["a", "b"]), ["b"]);
    }

    #[test]
    fn a_mention_is_remembered_unless_the_record_is_damaged() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("record");
        let reported = Reported(Some(path.clone()));
        assert_eq!(reported.unmentioned("paths", vec!["dist"]), ["dist"]);
        assert_eq!(reported.unmentioned("paths", vec!["out"]), ["out"]);
        assert!(reported.unmentioned("paths", vec!["dist", "out"]).is_empty());
        std::fs::write(path, "{").unwrap();
        assert_eq!(reported.unmentioned("paths", vec!["dist"]), ["dist"]);
    }
}
