//! Replaces the sandbox's side of a repository with the laptop's, which holds the merge of both.

use std::collections::BTreeSet;

use towline_filesync::reconcile::below;
use towline_filesync::{Kind, TreePath};

use super::checkout::Checkout;
use super::find::Repository;
use super::sides::{Sides, content_of};
use super::snapshot::{Edit, PHASES, Phase, Role, in_checkout, split_checkout};
use super::{Stop, index};
use crate::engine::Engine;
use crate::transfer::link::{Receiver, Sender};

impl Engine {
    /// Writes the files that differ, and each index in which the laptop has staged something. Returns
    /// the indexes whose flags are held.
    pub(super) fn push(
        &mut self,
        repository: &Repository,
        mut sides: Sides,
        out: &Sender,
        incoming: &mut Receiver,
    ) -> Result<Vec<TreePath>, Stop> {
        let mut edits = sides.ancestor.snapshot.edits_to(&sides.laptop);
        let staging: Vec<&Checkout> = repository
            .checkouts
            .iter()
            .filter(|checkout| {
                sides.has_laptop_staged(checkout) || sides.copied.contains(&checkout.prefix)
            })
            .collect();
        for checkout in &staging {
            edits.extend(self.index_edits(checkout, &sides));
        }
        if !edits.is_empty() {
            let written = PHASES.into_iter().try_for_each(|phase| {
                let edits: Vec<&Edit> = edits.iter().filter(|edit| edit.phase == phase).collect();
                self.write_guest(repository, &edits, &mut sides.ancestor.snapshot, out, incoming)?;
                for Checkout { prefix, .. } in staging.iter().filter(|_| phase == Phase::Prepare) {
                    let staged = sides.laptop.staged_id(prefix);
                    sides.ancestor.staged.insert(prefix.clone(), Some(staged));
                }
                Ok::<(), Stop>(())
            });
            self.save_ancestor(repository, &mut sides)?;
            written?;
        }
        self.record_parts(repository, &sides);
        let is_replaced =
            |prefix: &Vec<u8>| staging.iter().any(|checkout| checkout.prefix == *prefix);
        let held = sides.held_flags.iter().filter(|prefix| !is_replaced(prefix));
        let held: Vec<TreePath> = held.filter_map(|prefix| repository.index_path(prefix)).collect();
        // Without its base, the index still counts as changed after a restart.
        self.exclude(&held);
        Ok(held)
    }

    /// Returns the edits that give the sandbox the laptop's index.
    fn index_edits(&self, checkout: &Checkout, sides: &Sides) -> Vec<Edit> {
        let guest = &sides.ancestor.snapshot;
        let shared = sides.laptop.files(Role::SharedIndex).filter(|(path, _)| {
            split_checkout(path.as_bytes()).0 == checkout.prefix && !guest.0.contains_key(*path)
        });
        let mut files: Vec<_> =
            shared.map(|(path, file)| (path.clone(), Some(file.clone()))).collect();
        let synced = |path: &[u8]| {
            let base = self.ledger.bases().get(&checkout.folder_path(path)?)?;
            (base.laptop().kind == Kind::File).then(|| (base.laptop().stamp, base.guest().stamp))
        };
        let mut index = sides.laptop.get(&checkout.prefix, "index").cloned();
        if let (Some(index), Some(owner)) = (&mut index, self.repositories.owner) {
            index.bytes = index::for_guest(&index.bytes, owner, synced).into();
        }
        files.extend(in_checkout(&checkout.prefix, "index").map(|path| (path, index)));
        files.into_iter().map(|(path, file)| Edit { phase: Phase::Prepare, path, file }).collect()
    }

    /// Records the versions on which both sides agree as bases, by which the next change is noticed.
    fn record_parts(&mut self, repository: &Repository, sides: &Sides) {
        let guest = &sides.ancestor.snapshot;
        let is_gone = |path: &&TreePath| {
            let inner = repository.inner_path(path);
            inner.is_some_and(|inner| {
                !sides.laptop.0.contains_key(&inner) || !guest.0.contains_key(&inner)
            })
        };
        let known = below(self.ledger.bases(), &repository.directory);
        let changed: BTreeSet<&TreePath> = repository.changed.iter().collect();
        let was_part = |path: &&TreePath| {
            changed.contains(*path)
                || repository
                    .inner_path(path)
                    .is_some_and(|inner| sides.guest.0.contains_key(&inner))
        };
        let gone: Vec<TreePath> = known.filter(was_part).filter(is_gone).cloned().collect();
        gone.iter().for_each(|path| self.ledger.remove_base(path));
        for (inner, local) in &sides.laptop.0 {
            let Some((path, remote)) =
                repository.folder_path(inner.as_bytes()).zip(guest.0.get(inner))
            else {
                continue;
            };
            let is_recorded = self.ledger.bases().get(&path).is_some_and(|base| {
                local.entry.is_version(&base.laptop()) && remote.entry.is_version(&base.guest())
            });
            if !is_recorded {
                let laptop = local.entry.clone().with_content(content_of(&sides.laptop, inner));
                self.set_base(&path, laptop, remote.entry.clone());
            }
        }
    }
}
