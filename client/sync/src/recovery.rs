//! Recovers common ancestors after a sandbox crashed before it had flushed its disk.
//!
//! Any file synced since the last flush may be intact, rolled back or torn. Its ancestor is valid again only
//! if the sandbox still has exactly that version, so that nothing old or torn looks like an edit there.

use std::collections::BTreeMap;

use towline_filesync::{Entry, Kind, TreePath};

use super::engine::Engine;
use super::link::{Receiver, Sender, SyncError};
use super::lookup::lookup;
use super::state::Base;
use crate::lookup::Detail;

/// The candidates for each path's ancestor, the latest first.
pub(super) type Unverified = BTreeMap<TreePath, Vec<Base>>;

impl Engine {
    /// Restores the bases that the sandbox's files confirm. Needs a current listing of those files.
    pub(super) fn verify_bases(
        &mut self,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let may_match = |(path, bases): &(&TreePath, &Vec<Base>)| {
            let remote = self.state.guest.get(*path);
            remote.is_some_and(|remote| bases.iter().any(|base| remote.survived_as(&base.guest())))
        };
        let paths: Vec<TreePath> =
            self.unverified.iter().filter(may_match).map(|(path, _)| path.clone()).collect();
        if !paths.is_empty() {
            (self.progress)("checking the sandbox's files after its restart".to_owned());
        }
        lookup(&paths, Detail::Contents, out, incoming, |path, remote, incoming| {
            let (Some(remote), Some(bases)) = (remote, self.unverified.remove(&path)) else {
                return;
            };
            if let Some(base) = bases.into_iter().find(|base| is_intact(&remote, base)) {
                self.answered(&path, Some(&remote), incoming);
                self.record(&path, base.laptop(), remote);
            }
        })?;
        self.unverified.clear();
        Ok(())
    }
}

/// Compares the content too: after a crash, a file can have the right size and time and still lack
/// its data.
fn is_intact(remote: &Entry, base: &Base) -> bool {
    let has_content = remote.content().is_some() && remote.content() == base.laptop().content();
    remote.survived_as(&base.guest()) && (remote.kind != Kind::File || has_content)
}
