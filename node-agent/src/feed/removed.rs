//! The feeds of removed sandboxes. Each has a directory with the feed's files and a record of the
//! sandbox, which decides who may read it: its owner and operators, as before the removal. A later
//! user of the owner's name is not its owner.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Semaphore;
use towline_link::stream::LinkStream;
use towline_proto::frame::FrameKind;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{
    RemovedFeedOpen, RemovedSandbox, RemovedSandboxes, RemovedSandboxesOpen, StreamErrorCode,
};
use towline_rpc::identity::Role;
use towline_rpc::ticket::CheckedTicket;

use super::lane::Lane;
use super::{file, serve, unix_ms};
use crate::gates::Refused;
use crate::store::private_dir;
use crate::{crashes, streams};

/// The file with an encoded `RemovedSandbox`. Its name has the version of the directory's format.
const RECORD: &str = "sandbox.1";
/// The size that a sandbox counts as beyond its files, which bounds their number.
const OVERHEAD_BYTES: u64 = 32 << 10;
/// Maximum number of sandboxes in a list, and maximum length of a folder's path in it.
const LISTED_MAX: usize = 1000;
const LISTED_FOLDER_MAX: usize = 512;
/// Maximum readers that hold a copy of a feed, and the time that each may take.
const READERS_MAX: usize = 16;
const READ_TIMEOUT: Duration = Duration::from_secs(300);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// The limits on the feeds of removed sandboxes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retention {
    /// The time for which a feed is kept.
    pub time: Duration,
    /// The size of all of them.
    pub bytes: u64,
}

impl Retention {
    /// Creates the limits. They default to a week and 1 GiB.
    pub(crate) fn new(seconds: Option<u64>, mib: Option<u64>) -> Self {
        let time = Duration::from_secs(seconds.unwrap_or(7 * 24 * 3600));
        Self { time, bytes: mib.unwrap_or(1024).saturating_mul(1 << 20) }
    }
}

/// The feeds that a node still has.
#[derive(Debug)]
pub(crate) struct Removed {
    root: PathBuf,
    retention: Retention,
    /// Oldest first. `None`: the directory has not been read yet.
    index: Mutex<Option<Vec<RemovedFeed>>>,
    readers: Semaphore,
}

#[derive(Debug, Clone)]
struct RemovedFeed {
    sandbox: RemovedSandbox,
    dir: PathBuf,
    bytes: u64,
}

impl RemovedFeed {
    fn read(dir: PathBuf) -> Option<Self> {
        let sandbox = RemovedSandbox::decode(&fs::read(dir.join(RECORD)).ok()?[..]).ok()?;
        let sizes = fs::read_dir(&dir).ok()?.filter_map(|it| Some(it.ok()?.metadata().ok()?.len()));
        Some(Self { sandbox, bytes: OVERHEAD_BYTES + sizes.sum::<u64>(), dir })
    }

    fn is_visible_to(&self, ticket: &CheckedTicket) -> bool {
        let is_of_earlier_user =
            ticket.identity_revision != 0 && self.sandbox.revision <= ticket.identity_revision;
        match ticket.identity.role() {
            Role::Operator => true,
            Role::User => ticket.identity.name() == self.sandbox.owner && !is_of_earlier_user,
            Role::Node | Role::Member => false,
        }
    }

    fn is_selected(&self, open: &RemovedSandboxesOpen) -> bool {
        let RemovedSandbox { id, name, project, folder, .. } = &self.sandbox;
        let is_named = open.name.is_empty()
            || open.name == *name
            || open.name.split_once('/') == Some((project.as_str(), name.as_str()))
            || open.name.parse::<SandboxId>().is_ok_and(|wanted| wanted.to_vec() == *id);
        is_named && (open.folder.is_empty() || open.folder == *folder)
    }
}

impl Removed {
    pub(super) fn new(root: PathBuf, retention: Retention) -> Self {
        Self { root, retention, index: Mutex::default(), readers: Semaphore::new(READERS_MAX) }
    }

    /// Moves the feed in `from` to the directory `name`. Can be repeated after a crash. Blocks.
    pub(super) fn add(&self, name: &str, sandbox: RemovedSandbox, from: &Path) -> io::Result<()> {
        if self.retention.time.is_zero() {
            return Ok(());
        }

        let dir = self.root.join(name);
        self.with_index(|index| {
            private_dir(&dir).map_err(io::Error::other)?;
            fs::write(dir.join(RECORD), sandbox.encode_to_vec())?;
            for lane in Lane::ALL {
                for (old, new) in file::paths(from, lane).iter().zip(file::paths(&dir, lane)) {
                    if old.exists() && !new.exists() {
                        fs::rename(old, new)?;
                    }
                }
            }

            index.retain(|feed| feed.dir != dir);
            index.extend(RemovedFeed::read(dir));
            self.trim(index);
            Ok(())
        })
    }

    /// Deletes feeds as they expire.
    pub(crate) async fn sweep(self: Arc<Self>) -> ! {
        loop {
            let this = Arc::clone(&self);
            let _ = crashes::spawn_blocking(move || this.with_index(|_| ())).await;
            tokio::time::sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Sends the list of the sandboxes that a client may read.
    pub(crate) async fn serve_list(
        self: &Arc<Self>,
        open: RemovedSandboxesOpen,
        ticket: &CheckedTicket,
        mut stream: LinkStream,
    ) {
        let matches = self.find(ticket, move |feed| feed.is_selected(&open)).await;
        let mut sandboxes: Vec<_> = matches.into_iter().map(|feed| feed.sandbox).collect();
        sandboxes.iter_mut().for_each(|it| it.folder.truncate(LISTED_FOLDER_MAX));
        let list = RemovedSandboxes { sandboxes };
        if stream.writer.send_message(FrameKind::RemovedSandboxes, &list).await.is_ok() {
            let _ = stream.writer.finish().await;
        }
    }

    /// Sends a feed. One that the client may not read does not exist.
    pub(crate) async fn serve_feed(
        self: &Arc<Self>,
        open: RemovedFeedOpen,
        ticket: &CheckedTicket,
        mut stream: LinkStream,
    ) {
        let RemovedFeedOpen { sandbox_id, feed } = open;
        let matches = self.find(ticket, move |removed| removed.sandbox.id == sandbox_id).await;
        let Some(RemovedFeed { dir, .. }) = matches.into_iter().next() else {
            let why = "the node has no events of this sandbox";
            let refused = Refused::new(StreamErrorCode::NotFound, why);
            return streams::refuse(&mut stream.writer, &refused).await;
        };

        let _permit = self.readers.acquire().await;
        let sending = serve::serve_files(dir, feed.unwrap_or_default(), stream);
        let _ = tokio::time::timeout(READ_TIMEOUT, sending).await;
    }

    /// Returns the wanted feeds that a client may read, newest first.
    async fn find(
        self: &Arc<Self>,
        ticket: &CheckedTicket,
        is_wanted: impl Fn(&RemovedFeed) -> bool + Send + 'static,
    ) -> Vec<RemovedFeed> {
        let this = Arc::clone(self);
        let ticket = ticket.clone();
        let search = crashes::spawn_blocking(move || {
            this.with_index(|index| {
                let newest_first = index.iter().rev();
                let matches =
                    newest_first.filter(|feed| feed.is_visible_to(&ticket) && is_wanted(feed));
                matches.take(LISTED_MAX).cloned().collect::<Vec<_>>()
            })
        });
        search.await.unwrap_or_default()
    }

    /// Calls `work` with the feeds that have not expired. Blocks.
    fn with_index<T>(&self, work: impl FnOnce(&mut Vec<RemovedFeed>) -> T) -> T {
        let mut index = self.index.lock();
        let index = index.get_or_insert_with(|| {
            let mut all = Vec::new();
            for dir in fs::read_dir(&self.root).into_iter().flatten().flatten() {
                match RemovedFeed::read(dir.path()) {
                    Some(feed) => all.push(feed),
                    None => drop(fs::remove_dir_all(dir.path())),
                }
            }
            all.sort_by_key(|feed| feed.sandbox.removed_ms);
            all
        });
        self.trim(index);
        work(index)
    }

    fn trim(&self, index: &mut Vec<RemovedFeed>) {
        while let Some(at) = next_to_delete(index, self.retention, unix_ms()) {
            let _ = fs::remove_dir_all(index.remove(at).dir);
        }
    }
}

/// Returns the position of an expired feed or, if there are too many bytes, of the oldest feed of the
/// owner who has the most. One user's sandboxes thus cannot push out those of others.
fn next_to_delete(index: &[RemovedFeed], retention: Retention, now_ms: u64) -> Option<usize> {
    let age = Duration::from_millis(now_ms.saturating_sub(index.first()?.sandbox.removed_ms));
    if age >= retention.time {
        return Some(0);
    }
    if index.iter().map(|feed| feed.bytes).sum::<u64>() <= retention.bytes {
        return None;
    }

    let mut owners: BTreeMap<&str, u64> = BTreeMap::new();
    for feed in index {
        *owners.entry(&feed.sandbox.owner).or_default() += feed.bytes;
    }
    let (owner, _) = owners.into_iter().max_by_key(|(_, bytes)| *bytes)?;
    index.iter().position(|feed| feed.sandbox.owner == owner)
}

#[cfg(test)]
mod tests {
    use towline_rpc::identity::Identity;
    use towline_rpc::ticket::TicketTarget;

    use super::*;

    fn ticket(role: Role, name: &str, identity_revision: u64) -> CheckedTicket {
        CheckedTicket {
            target: TicketTarget::Images,
            epoch: 0,
            identity: Identity::new("c", role, name).unwrap(),
            not_after_unix_s: 0,
            keep_sha256: Vec::new(),
            purpose: String::new(),
            owner: String::new(),
            identity_revision,
        }
    }

    #[test]
    fn a_later_user_of_a_name_sees_only_later_sandboxes() {
        let sees = |revision| {
            let sandbox = RemovedSandbox { owner: "ada".into(), revision, ..Default::default() };
            let kept = RemovedFeed { sandbox, dir: PathBuf::new(), bytes: 0 };
            kept.is_visible_to(&ticket(Role::User, "ada", 7))
        };
        assert_eq!([0, 6, 7, 8].map(sees), [false, false, false, true]);
    }

    #[test]
    fn feeds_expire_and_the_largest_owner_makes_room() {
        let kept = |owner: &str, removed_ms, bytes| {
            let sandbox = RemovedSandbox { owner: owner.into(), removed_ms, ..Default::default() };
            RemovedFeed { sandbox, dir: PathBuf::new(), bytes }
        };
        let index = [kept("ada", 1000, 10), kept("bob", 2000, 10), kept("bob", 3000, 10)];
        let limits = |bytes| Retention { time: Duration::from_secs(5), bytes };
        assert_eq!(next_to_delete(&index, limits(30), 5999), None);
        assert_eq!(next_to_delete(&index, limits(30), 6000), Some(0));
        assert_eq!(next_to_delete(&index, limits(29), 5999), Some(1));
    }

    /// The bytes are those of the first release of this format.
    #[test]
    fn a_stored_record_stays_readable_by_its_owner_and_operators() {
        let dir = tempfile::tempdir().unwrap();
        let record = b"\x0a\x01\x07\x12\x03web\x1a\x02ml\x22\x03ada\x2a\x02/p\x30\x09";
        fs::write(dir.path().join("sandbox.1"), record).unwrap();
        let kept = RemovedFeed::read(dir.path().to_owned()).unwrap();
        let open = RemovedSandboxesOpen { name: "ml/web".into(), folder: b"/p".to_vec() };
        assert!(kept.is_selected(&open) && kept.sandbox.removed_ms == 9);
        let sees = |role, name| kept.is_visible_to(&ticket(role, name, 0));
        assert!(sees(Role::User, "ada") && sees(Role::Operator, "eve"));
        assert!(!sees(Role::User, "bob") && !sees(Role::Node, "ada"));
    }
}
