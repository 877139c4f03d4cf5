//! Tells what is gone from what a side has and does not list: ignored, secret or unreadable, or made since
//! the list was.
//!
//! What is ignored on one side is left alone on both, and is no longer synced. What was made anew keeps what
//! both sides last agreed on: else each rebuild would look like an edit on both.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::reconcile::Step;
use towline_filesync::tree::{Listing, Scan};
use towline_filesync::{Kind, Stamp, TreePath};

use super::engine::{Engine, Pace};
use super::link::{Receiver, Sender, SyncError};
use super::lookup::lookup;
use super::trees;

/// So many lists of a sandbox's files that lack one which is there leave no doubt that it is ignored, however
/// often it changes.
const LISTS: u32 = 3;

impl Engine {
    /// Remembers what is about to come new.
    pub(super) fn note_arriving(&mut self, steps: &BTreeMap<TreePath, Step>, here: &Scan) {
        let coming = steps.iter().filter(|(_, step)| matches!(step, Step::ToLaptop(_)));
        let new = coming.map(|(path, _)| path).filter(|path| !here.entries.contains_key(*path));
        self.arrived.extend(new.cloned());
    }

    /// A file may come before the rule is gone that ignores it here. It is the sandbox's, and keeps its
    /// ancestor, for as long as that lists it and nobody here touches it.
    pub(super) fn look_at_arrived(&mut self, here: &Scan) {
        self.arrived.retain(|path| {
            let Some(base) = self.state.bases.get(path) else { return false };
            let now = || self.root.look(path).ok().flatten();
            !here.entries.contains_key(path)
                && self.state.guest.contains_key(path)
                && now().is_some_and(|now| {
                    now.kind != Kind::Directory && now.stamp == base.laptop.stamp
                })
        });
    }

    /// Lists a synced file again that one side has removed, and that the other one has ignored since and not
    /// touched: removals wait, and git's index does not. Else it would stay for good.
    pub(super) fn list_left_behind(
        &mut self,
        unsettled: &BTreeSet<TreePath>,
        listing: &mut Listing,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<(), SyncError> {
        let lists = [&listing.scan().entries, &self.state.guest];
        let is_in_no_list = |path: &&TreePath| {
            self.state.bases.get(*path).is_some_and(|base| base.laptop.kind == Kind::File)
                && lists.iter().all(|list| {
                    !list.contains_key(*path)
                        && path.parent().is_none_or(|it| list.contains_key(&it))
                })
        };
        let paths: Vec<TreePath> = unsettled.iter().filter(is_in_no_list).cloned().collect();
        lookup(&paths, false, out, incoming, |path, there, incoming| {
            let Some(base) = self.state.bases.get(&path) else { return };
            match (self.root.look(&path), there) {
                (Ok(Some(here)), None) if here.is_version(&base.laptop) => {
                    listing.record(&path, Some(&here));
                }
                (Ok(None), Some(there)) if there.is_version(&base.guest) => {
                    self.answered(&path, Some(&there), incoming);
                }
                _ => {}
            }
        })
    }

    /// What is left alone on both sides, because one of them has it but does not list it.
    pub(super) fn excluded(
        &mut self,
        unsettled: &BTreeSet<TreePath>,
        here: &Scan,
        pace: Pace,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<BTreeSet<TreePath>, SyncError> {
        let listings = self.listings(here);
        let mut excluded = trees::unlisted_here(&self.root, unsettled, listings);
        let unlisted = excluded.iter().filter(|path| !here.leaves(path));
        let look = |path: &TreePath| self.root.look(path).ok()?.map(|now| now.stamp);
        let made: BTreeMap<TreePath, Option<Stamp>> =
            unlisted.map(|path| (path.clone(), look(path))).collect();
        excluded.extend(trees::empty_shells(unsettled, listings));
        let mut missing = trees::missing_there(unsettled, listings);
        let is_here = |path: &TreePath| here.entries.contains_key(path);
        self.unlisted.retain(|path, _| is_here(path) && !self.state.guest.contains_key(path));
        // Ignored there, as was found out before: that is asked again when it holds nobody up.
        let known = self.unlisted.iter().filter(|(path, _)| !self.state.bases.contains_key(*path));
        for (path, (_, lists)) in known {
            match pace == Pace::Live && *lists > 0 {
                true => drop(excluded.insert(path.clone())),
                false => missing.push(path.clone()),
            }
        }
        // Made since the folder was looked at; one that the next look does not list either is not.
        let is_new =
            |(path, stamp): &(&TreePath, &Option<Stamp>)| self.made.get(*path) != Some(*stamp);
        self.raced.extend(made.iter().filter(is_new).map(|(path, _)| path.clone()));
        self.made = made;
        lookup(&missing, false, out, incoming, |path, found, _| {
            let Some(found) = found else {
                self.unlisted.remove(&path);
                return;
            };
            let is_new = !self.state.bases.contains_key(&path);
            let (stamp, lists) = self.unlisted.entry(path.clone()).or_insert((found.stamp, 0));
            let is_same = std::mem::replace(stamp, found.stamp) == found.stamp;
            if *lists == 0 || *lists < LISTS && !is_new && !is_same {
                // Perhaps made anew since the sandbox said that it is gone: its next list tells.
                self.raced.insert(path.clone());
            }
            excluded.insert(path);
        })?;
        Ok(excluded)
    }
}
