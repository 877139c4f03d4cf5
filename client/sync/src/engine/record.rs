//! The third stage of a round: writes the plan to the ledger, before any file changes.

use towline_filesync::guard::Held;
use towline_filesync::reconcile::Step;
use towline_filesync::tree::Scan;
use towline_filesync::{Kind, TreePath};

use super::Engine;
use super::planning::Plan;
use crate::error::SyncError;
use crate::ledger::withheld::RuleChangeLock;
use crate::ledger::{Intents, Origin};
use crate::plan::Steps;

impl Engine {
    /// Returns a lock if the plan changes ignore rules in the folder. The caller must keep it until the
    /// rules have changed, so that no other engine mistakes the change for one by the user.
    pub(super) fn record(
        &mut self,
        plan: &Plan,
        local: &Scan,
    ) -> Result<Option<RuleChangeLock>, SyncError> {
        let steps = &plan.steps;
        let rule_change = self.note_rule_changes(steps, local, &plan.observation.withheld)?;
        self.note_arriving(steps, local);
        self.note_origins(plan);
        self.note_stranded_indexes(steps, local);

        // Only a barrier tells the user of a held deletion, and only then must it stay held.
        self.guards.take_held(steps, &self.remote.changes, &mut self.report);
        if plan.observation.mode.is_barrier() {
            let held = self.ledger.held_deletions() | &self.guards.held_deletions();
            self.ledger.set_held_deletions(held)?;
        }

        self.settle(steps, local);
        self.ledger.announce(self.intents(steps, local))?;
        Ok(rule_change)
    }

    /// Returns the paths that a plan changes, each with the entry that it replaces or removes.
    fn intents(&self, steps: &Steps, local: &Scan) -> Intents {
        let mut intents = Intents::new();
        for (path, step) in steps.iter().filter(|(path, _)| self.ledger.bases().contains_key(*path))
        {
            let remote = self.ledger.guest().get(path);
            let replaced = match step {
                // This download may turn out to change only the time. It is announced later, once its
                // content is known to differ. Otherwise a kill could leave an intent that was never
                // carried out, which would put a good base in doubt.
                Step::ToLaptop(_) if self.may_be_only_touched(path, local) => continue,
                Step::ToLaptop(_) | Step::RemoveLaptop => local.entries.get(path),
                Step::ToGuest(_) | Step::RemoveGuest | Step::Mode(_) => remote,
                Step::Conflict => {
                    let base = self.ledger.bases().get(path);
                    let laptop = local.entries.get(path);
                    tracing::info!(%path, ?base, ?laptop, sandbox = ?remote, "sync conflict");
                    remote
                }
                Step::Adopt | Step::Forget | Step::Compare | Step::Held(_) => continue,
            };
            intents.insert(path.clone(), replaced.cloned());
        }
        intents
    }

    /// Returns whether the sandbox's file may differ from the local one only in its times.
    fn may_be_only_touched(&self, path: &TreePath, local: &Scan) -> bool {
        let (Some(laptop), Some(guest)) = (local.entries.get(path), self.ledger.guest().get(path))
        else {
            return false;
        };
        laptop.kind == Kind::File
            && guest.kind == Kind::File
            && laptop.stamp.size == guest.stamp.size
            && laptop.mode == guest.mode
            && !self.databases.moves(path)
    }

    /// Records which side has created the files that a plan transfers.
    fn note_origins(&mut self, plan: &Plan) {
        for (path, step) in &plan.steps {
            let remote = self.ledger.guest().get(path);
            let is_new_file = !self.ledger.bases().contains_key(path)
                && self.ledger.gap(path).is_none()
                && remote.is_some_and(|remote| remote.kind != Kind::Directory);

            // A file that the user created remains the user's when the sandbox moves it.
            let is_moved = plan.observation.moved.new_paths.contains(path);
            match step {
                Step::ToLaptop(_) if is_moved => self.ledger.set_origin(path, Origin::User),
                Step::ToLaptop(_) if is_new_file => self.ledger.set_origin(path, Origin::Sandbox),
                Step::ToGuest(_) | Step::Conflict => self.ledger.set_origin(path, Origin::User),
                _ => {}
            }
        }
    }

    /// Updates the bases of paths on which both sides already agree.
    fn settle(&mut self, steps: &Steps, local: &Scan) {
        for (path, step) in steps {
            if *step == Step::Forget {
                self.ledger.remove_base(path);
            }
            if *step == Step::Adopt
                && let Some(laptop) = local.entries.get(path)
                && let Some(guest) = self.ledger.guest().get(path).cloned()
            {
                let base = self.ledger.bases().get(path);
                let content = laptop.content().or_else(|| base?.laptop().content());
                self.ledger.warn_older_clients(path);
                self.set_base(path, laptop.clone().with_content(content), guest);
            }
        }
    }

    /// Reports the sandbox's changes to the index of a linked worktree that git cannot find. Only
    /// git can merge an index, and it needs the worktree for that.
    fn note_stranded_indexes(&mut self, steps: &Steps, local: &Scan) {
        let mut stranded: Vec<TreePath> = Vec::new();
        for (index, _) in steps.iter().filter(|(_, step)| **step == Step::Held(Held::UpOnly)) {
            let gitdir = index.parent().and_then(|directory| directory.join(b"gitdir").ok());
            if let Some(gitdir) = gitdir
                && local.entries.contains_key(&gitdir)
                && self.linked_worktree(&gitdir, local).is_none()
            {
                stranded.push(index.clone());
            }
        }
        self.report.stranded_indexes = stranded;
    }
}
