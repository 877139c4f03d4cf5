//! Decides, without IO, which removals of a plan the cluster would refuse.

use std::collections::BTreeMap;

use towline_sdk::human;

use crate::diagnostic::Diagnostic;

pub(super) const CEILING: &str = "towline_ceiling";
pub(super) const POOL: &str = "towline_node_pool";
pub(super) const PROJECT: &str = "towline_project";
pub(super) const QUOTA: &str = "towline_quota";
pub(super) const TOKEN: &str = "towline_token";
pub(super) const USER: &str = "towline_user";
/// Maximum number of objects in a message, and of the dependents of each.
const LISTED_MAX: usize = 8;

/// A resource type and an `id`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) kind: &'static str,
    pub(super) id: String,
}

impl Key {
    pub(super) fn new(kind: &'static str, id: impl Into<String>) -> Self {
        Self { kind, id: id.into() }
    }

    fn label(&self, name: &str) -> String {
        let noun = self.kind.trim_start_matches("towline_").replace('_', " ");
        format!("{noun} `{}`", human::excerpt(name))
    }
}

/// A plan's effect on a resource. An update counts as keeping it, because Terraform updates a
/// resource only after it has destroyed the objects that the resource referred to.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Fate {
    Kept,
    Removed,
}

/// The reason for which a plan destroys an object.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Cause {
    /// It has left the configuration, or the command is `destroy`.
    Removal,
    /// Its name changes, or is not known yet.
    Rename,
    /// Another attribute replaces it, such as the size of a disk.
    Rebuild,
    /// It is replaced although no attribute requires that.
    Recreation,
}

/// An object that prevents the deletion of another.
#[derive(Debug, Clone)]
pub(super) struct Dependent {
    pub(super) key: Key,
    pub(super) name: String,
    /// Whether the provider cannot have created it.
    pub(super) is_foreign: bool,
    /// An object whose deletion also deletes this one.
    pub(super) parent: Option<Key>,
}

struct Removal {
    key: Key,
    name: String,
    cause: Cause,
    dependents: Vec<Dependent>,
}

/// The part of a plan that is known so far.
#[derive(Default)]
pub(super) struct Plan {
    /// Whether there was a call other than for a deletion. `destroy` makes none, and plans an object
    /// after its dependents. Other commands may plan the dependents later.
    pub(super) has_other_calls: bool,
    fates: BTreeMap<Key, Fate>,
    removals: Vec<Removal>,
}

impl Plan {
    pub(super) fn decide(&mut self, key: Key, fate: Fate) {
        self.fates.insert(key, fate);
    }

    pub(super) fn remove(
        &mut self,
        key: Key,
        name: &str,
        cause: Cause,
        dependents: Vec<Dependent>,
    ) {
        if !dependents.is_empty() {
            self.removals.push(Removal { key, name: name.to_owned(), cause, dependents });
        }
    }

    pub(super) fn has_conflict(&self) -> bool {
        self.removals.iter().any(|removal| self.blockers(removal).next().is_some())
    }

    /// Returns the error for the current conflicts, and forgets them so that they are reported once.
    pub(super) fn take_conflicts(&mut self) -> Option<Diagnostic> {
        let mut paragraphs = Vec::new();
        for removal in std::mem::take(&mut self.removals) {
            match self.explain(&removal) {
                Some(paragraph) => paragraphs.push(paragraph),
                None => self.removals.push(removal),
            }
        }
        if paragraphs.is_empty() {
            return None;
        }

        paragraphs.truncate(LISTED_MAX);
        let hint =
            "If this plan removes those first, set `skip_removal_check` in the provider block.";
        Some(Diagnostic::error("Still in use", paragraphs.join("\n\n")).hint(hint))
    }

    fn removes(&self, key: &Key) -> bool {
        self.fates.get(key) == Some(&Fate::Removed)
    }

    fn blockers<'a>(&'a self, removal: &'a Removal) -> impl Iterator<Item = &'a Dependent> {
        let Removal { key, cause, .. } = removal;
        let is_project = key.kind == PROJECT;
        let lifts_limits = is_project
            && [QUOTA, CEILING].iter().any(|kind| self.removes(&Key::new(kind, &key.id)));

        removal.dependents.iter().filter(move |dependent| match self.fates.get(&dependent.key) {
            Some(Fate::Removed) => false,
            _ if dependent.parent.as_ref().is_some_and(|parent| self.removes(parent)) => false,
            // `replace_triggered_by` may still replace it, after it was planned to stay.
            Some(Fate::Kept) => *cause != Cause::Rebuild,
            // The plan has not mentioned it yet, and may still remove it. That is assumed only where a
            // wrong guess cannot leave the users of a project without its limits.
            None => match cause {
                _ if dependent.is_foreign => true,
                Cause::Removal if !self.has_other_calls => true,
                Cause::Removal => lifts_limits && dependent.key.kind == USER,
                Cause::Rename | Cause::Rebuild | Cause::Recreation => is_project,
            },
        })
    }

    fn explain(&self, removal: &Removal) -> Option<String> {
        let mut blockers = self.blockers(removal);
        let listed = blockers.by_ref().take(LISTED_MAX);
        let mut labels: Vec<_> = listed.map(|blocker| blocker.key.label(&blocker.name)).collect();
        if labels.is_empty() {
            return None;
        }
        if let more @ 1.. = blockers.count() {
            labels.push(format!("{more} more"));
        }

        let object = removal.key.label(&removal.name);
        let (verb, next_step) = match removal.cause {
            Cause::Rename => (
                "renames",
                "A new name, or one that is known only after apply, destroys the old object. Keep \
                 the old name, add a second resource with the new one, move everything there and \
                 apply. Then remove the old resource.",
            ),
            Cause::Recreation => (
                "recreates",
                "Plan without `-replace`, or run `untaint`. If its address or its `for_each` key \
                 has changed, add a `moved` block.",
            ),
            Cause::Rebuild => ("replaces", "Remove those first, or undo the change."),
            Cause::Removal => (
                "destroys",
                "Move or remove those first, with `tow` or in a separate apply. To keep the object, \
                 add a `moved` block for its new address, or forget it with `state rm`.",
            ),
        };
        Some(format!(
            "This plan {verb} {object}, which still has {}. {next_step}",
            labels.join(", ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAUSES: [Cause; 3] = [Cause::Removal, Cause::Rename, Cause::Recreation];
    const FATES: [Option<Fate>; 3] = [None, Some(Fate::Kept), Some(Fate::Removed)];

    fn dependent(kind: &'static str, id: &str, is_foreign: bool) -> Dependent {
        Dependent { key: Key::new(kind, id), name: id.into(), is_foreign, parent: None }
    }

    #[test]
    fn a_project_loses_a_limit_only_with_all_of_its_users() {
        for cause in CAUSES {
            // Each of three users has one of three fates, and is foreign or not.
            for (case, limit) in (0..432).flat_map(|case| [(case, QUOTA), (case, CEILING)]) {
                let digits = [case % 6, case / 6 % 6, case / 36 % 6];
                let mut plan = Plan { has_other_calls: case < 216, ..Plan::default() };
                let mut users = Vec::new();
                for (name, digit) in ["a", "b", "c"].into_iter().zip(digits) {
                    users.push(dependent(USER, name, digit >= 3));
                    plan.fates.extend(FATES[digit % 3].map(|fate| (Key::new(USER, name), fate)));
                }
                plan.remove(Key::new(PROJECT, "ml"), "ml", cause, users);
                plan.decide(Key::new(limit, "ml"), Fate::Removed);
                let stays = digits.iter().any(|digit| FATES[digit % 3] != Some(Fate::Removed));
                assert_eq!(plan.has_conflict(), stays, "{cause:?} {digits:?}");
                assert_eq!(plan.take_conflicts().is_some(), stays);
                assert!(!plan.has_conflict());
            }
        }
    }

    #[test]
    fn a_dependent_that_is_planned_later_completes_the_conflict() {
        let mut plan = Plan::default();
        let sandbox = dependent("towline_sandbox", "dev", false);
        plan.remove(Key::new(POOL, "cpu"), "cpu", Cause::Rename, vec![sandbox.clone()]);
        assert_eq!(plan.take_conflicts(), None);
        plan.decide(sandbox.key, Fate::Kept);
        let detail = plan.take_conflicts().unwrap().detail;
        assert!(detail.contains("renames node pool `cpu`, which still has sandbox `dev`."));
    }

    #[test]
    fn tokens_go_with_their_user_and_a_message_is_bounded() {
        let user = Key::new(USER, "ada");
        let token = Dependent { parent: Some(user.clone()), ..dependent(TOKEN, "one", false) };
        let mut plan = Plan::default();
        plan.remove(Key::new(PROJECT, "ml"), "ml", Cause::Removal, vec![token; 100]);
        assert!(plan.explain(&plan.removals[0]).unwrap().contains("token `one`, 92 more."));
        plan.decide(user, Fate::Removed);
        assert!(!plan.has_conflict());
    }
}
