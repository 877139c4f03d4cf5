//! Decides whether the local branch follows the sandbox's. Pure.

/// The reason why a sandbox's commits are not on the local branch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// A worktree on this machine has the branch checked out, or is rebasing it.
    InUse,
    /// The move would drop commits that did not come from this sandbox.
    OtherCommits,
    /// The move would drop commits that the sandbox has lost, as in a restore.
    Restored,
}

/// How the sandbox's tip relates to the local one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Relation {
    Same,
    /// It contains the local tip, or the local branch does not exist.
    Ahead,
    Behind,
    Diverged,
}

/// The facts about a tip of the sandbox that differs from the last one on which both sides agreed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Situation {
    pub(super) relation: Relation,
    /// The local branch has left the agreed tip too.
    pub(super) has_moved_here: bool,
    /// The sandbox's branch was at the agreed tip earlier, and has therefore left it on purpose.
    pub(super) remembers_agreed: bool,
    /// The sandbox's tip lacks changes that the sandbox was given, and that no other ref has.
    pub(super) drops_given_commits: bool,
    pub(super) is_in_use: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// The local branch has all of the sandbox's commits.
    Stay,
    Move,
    Wait(Obstacle),
}

pub(super) fn decide(situation: Situation) -> Decision {
    let against_rewriting = if situation.has_moved_here || situation.drops_given_commits {
        Some(Obstacle::OtherCommits)
    } else if !situation.remembers_agreed {
        Some(Obstacle::Restored)
    } else {
        None
    };

    match (situation.relation, against_rewriting) {
        (Relation::Same, _) | (Relation::Behind, Some(_)) => Decision::Stay,
        (Relation::Diverged, Some(obstacle)) => Decision::Wait(obstacle),
        _ if situation.is_in_use => Decision::Wait(Obstacle::InUse),
        _ => Decision::Move,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A branch as the list of its commits, each of which is the number of the step that made it.
    type Tip = Vec<usize>;

    fn relation(sandbox: &Tip, local: &Tip) -> Relation {
        match (sandbox.starts_with(local), local.starts_with(sandbox)) {
            (true, true) => Relation::Same,
            (true, false) => Relation::Ahead,
            (false, true) => Relation::Behind,
            (false, false) => Relation::Diverged,
        }
    }

    proptest! {
        #[test]
        fn the_branch_loses_only_commits_that_their_sandbox_has_dropped(
            steps in prop::collection::vec(0..9_u8, 0..60),
        ) {
            let given = vec![usize::MAX];
            let mut local = given.clone();
            let mut agreed = given.clone();
            let mut reflog = vec![given.clone()];
            let mut agreed_position = 0;
            let mut checkpoint = reflog.clone();
            let mut dropped = Vec::new();
            let mut is_in_use = false;

            for (number, step) in steps.into_iter().enumerate() {
                let mut tip = reflog.last().unwrap().clone();
                match step {
                    0 | 1 => reflog.push([tip, vec![number]].concat()),
                    2 => {
                        dropped.extend(tip.pop().filter(|commit| !given.contains(commit)));
                        reflog.push(tip);
                    }
                    3 => local.push(number),
                    4 => is_in_use = !is_in_use,
                    5 => checkpoint.clone_from(&reflog),
                    6 => reflog.clone_from(&checkpoint),
                    _ if tip == agreed => {}
                    _ => match decide(Situation {
                        relation: relation(&tip, &local),
                        has_moved_here: local != agreed,
                        remembers_agreed: reflog.get(agreed_position) == Some(&agreed),
                        drops_given_commits: !tip.starts_with(&given),
                        is_in_use,
                    }) {
                        Decision::Stay => prop_assert!(local.starts_with(&tip)),
                        Decision::Wait(_) => prop_assert!(is_in_use || !tip.starts_with(&local)),
                        Decision::Move => {
                            prop_assert!(!is_in_use);
                            for commit in &local {
                                prop_assert!(tip.contains(commit) || dropped.contains(commit));
                            }
                            local.clone_from(&tip);
                            agreed = tip;
                            agreed_position = reflog.len() - 1;
                        }
                    },
                }
            }
        }
    }
}
