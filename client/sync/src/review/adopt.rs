//! Reconstructs the base of a fork that was made without one, as over HTTP or with the SDK.
//!
//! The source's sync state may be newer than the fork. Used as it is, it would turn each later edit of
//! the folder into a change of the fork that undoes it. Change times tell what each side had at the
//! fork.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use towline_filesync::restrictions::Restrictions;
use towline_filesync::{Entry, Kind};
use towline_sdk::transport::Transport;

use super::{BASE, Review, ReviewError, base};
use crate::ledger::{Base, decode_bases};
use crate::request::Progress;
use crate::transfer::lookup::Detail;

/// The source of a path's version in the base.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The source's sync state has the version that was forked.
    Source,
    /// The fork still has that version.
    Fork,
    /// Both have changed it since, so applying it conflicts.
    Unknown,
    /// The path is not part of the base.
    Absent,
}

fn origin(synced: Option<&Entry>, in_fork: Option<&Entry>, forked_ns: i64) -> Origin {
    match (synced, in_fork) {
        (Some(synced), _) if synced.stamp.ctime_ns < forked_ns => Origin::Source,
        (Some(synced), Some(in_fork)) if synced.stamp == in_fork.stamp => Origin::Source,
        (_, Some(in_fork)) if in_fork.stamp.ctime_ns < forked_ns => Origin::Fork,
        (Some(_), Some(_)) => Origin::Unknown,
        (None, _) | (_, None) => Origin::Absent,
    }
}

impl Review {
    /// Returns whether the base was recorded before a time, in Unix milliseconds.
    pub fn has_base_before(&self, unix_ms: u64) -> bool {
        let recorded = fs::metadata(self.file(BASE)).and_then(|metadata| metadata.modified());
        recorded.is_ok_and(|recorded| recorded <= UNIX_EPOCH + Duration::from_millis(unix_ms))
    }

    /// Records the base of a running fork that was made at `forked_ms`. `synced` is the content of its
    /// source's sync state, of any later time.
    pub async fn adopt(
        &self,
        fork: &impl Transport,
        synced: Vec<u8>,
        forked_ms: u64,
        progress: Progress,
    ) -> Result<(), ReviewError> {
        let forked_ns = i64::try_from(forked_ms).unwrap_or(i64::MAX).saturating_mul(1_000_000);
        let this = self.clone();
        self.with_remote(fork, Restrictions::default(), progress, move |local, remote| {
            // The source's state is not kept, because a merge must not start from it.
            let mut synced = decode_bases(&synced);
            synced.retain(|_, base| base.kind() != Kind::Directory);
            let (listed, _) = remote.list()?;

            let mut files = BTreeMap::new();
            let mut unchanged = Vec::new();
            let only_listed = listed.keys().filter(|path| !synced.contains_key(*path));
            for path in synced.keys().chain(only_listed) {
                let entry = synced.get(path).map(Base::guest);
                match origin(entry.as_ref(), listed.get(path), forked_ns) {
                    Origin::Source => {
                        files.extend(synced.get(path).map(|base| (path.clone(), base.clone())));
                    }
                    Origin::Fork => unchanged.push(path.clone()),
                    Origin::Unknown => {
                        // No file has this entry's stamp, and its content is unknown.
                        files.insert(path.clone(), agreed(Entry::new(Kind::File, 0o644)));
                    }
                    Origin::Absent => {}
                }
            }

            // Hash the files that the fork has not changed. One that it writes meanwhile is one of its
            // changes, and stays out of the base.
            let hashed = remote.find(&unchanged, Detail::Contents)?.into_iter();
            let hashed = hashed.filter(|(_, entry)| entry.stamp.ctime_ns < forked_ns);
            files.extend(hashed.map(|(path, entry)| (path, agreed(entry))));

            base::write(&this.target, local, files.iter(), &this.file(BASE))
        })
        .await
    }
}

fn agreed(entry: Entry) -> Base {
    Base::new(entry.clone(), entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_version_from_after_the_fork_enters_the_base() {
        let changed_at = |ctime_ns: i64| {
            let mut entry = Entry::new(Kind::File, 0o644);
            entry.stamp.ctime_ns = ctime_ns;
            entry
        };
        let cases = [
            (Some(5), Some(5), Origin::Source, "neither side changed it"),
            (Some(5), Some(20), Origin::Source, "the fork changed it"),
            (Some(5), None, Origin::Source, "the fork deleted it"),
            (Some(11), Some(11), Origin::Source, "it changed just before the snapshot"),
            (Some(20), Some(5), Origin::Fork, "the source changed it"),
            (None, Some(5), Origin::Fork, "the source deleted it"),
            (Some(20), Some(30), Origin::Unknown, "both changed it"),
            (Some(20), None, Origin::Absent, "the source added it"),
            (None, Some(20), Origin::Absent, "the fork added it"),
        ];
        for (synced, in_fork, expected, story) in cases {
            let synced = synced.map(changed_at);
            let in_fork = in_fork.map(changed_at);
            assert_eq!(origin(synced.as_ref(), in_fork.as_ref(), 10), expected, "{story}");
        }
    }
}
