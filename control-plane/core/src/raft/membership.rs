//! The next step from the group that raft has to the one that is wanted: a pure function, asked by
//! the leader at every tick. So a step that was lost, or a leader that died in the middle, is made
//! up for by the next tick or leader.
//!
//! A new member learns first and gets its vote once it has caught up; who shall go loses its vote
//! before it is removed (with an even old group a removed voter could leave nobody electable,
//! etcd #7625, #12359). Votes that come and go at once are one joint change.

use std::collections::BTreeMap;

use towline_proto::v1::{ConfState, MemberRole, MembershipChange, MembershipStep};

use crate::state::members::Members;

/// Entries that a learner may lack and still get its vote: what it lacks then it gets in one round.
const BEHIND_MAX: u64 = 64;

/// Kinds of transitions and steps, as raft's protocol numbers them.
const SIMPLE: u32 = 0;
const JOINT: u32 = 1;
const ADD_VOTER: u32 = 0;
const REMOVE: u32 = 1;
const ADD_LEARNER: u32 = 2;

/// What the leader knows of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Progress {
    /// It was heard of within an election timeout.
    pub(crate) answers: bool,
    /// Committed entries that it lacks.
    pub(crate) behind: u64,
}

/// What to do next.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Step {
    /// Propose this change of the group.
    Change(MembershipChange),
    /// Let this member lead: the one that leads now shall go.
    HandOver(u64),
}

/// What a member is in the group.
pub(crate) fn role_in(group: &ConfState, id: u64) -> MemberRole {
    if group.voters.contains(&id) {
        MemberRole::Voter
    } else if group.learners.contains(&id) || group.learners_next.contains(&id) {
        MemberRole::Learner
    } else {
        MemberRole::Removed
    }
}

/// The next step, if one is due and safe.
pub(crate) fn next_step(
    wanted: &Members,
    group: &ConfState,
    progress: &BTreeMap<u64, Progress>,
    leader: u64,
) -> Option<Step> {
    // Raft leaves a joint group by itself.
    if !group.voters_outgoing.is_empty() {
        return None;
    }
    let role = |id| role_in(group, id);
    let step = |kind, member| MembershipStep { kind, member };
    let change = |transition, changes| {
        Some(Step::Change(MembershipChange { transition, changes, context: Vec::new() }))
    };
    let single = |kind, member| change(SIMPLE, vec![step(kind, member)]);
    for member in wanted.iter() {
        match (role(member.id), member.wanted()) {
            (MemberRole::Removed, MemberRole::Learner | MemberRole::Voter) => {
                return single(ADD_LEARNER, member.id);
            }
            (MemberRole::Learner, MemberRole::Removed) => return single(REMOVE, member.id),
            _ => {}
        }
    }
    let caught_up = |id: u64| {
        progress.get(&id).is_some_and(|member| member.answers && member.behind <= BEHIND_MAX)
    };
    let shall = |id: u64, role| wanted.get(id).is_some_and(|member| member.wanted() == role);
    let promoted: Vec<u64> = group
        .learners
        .iter()
        .copied()
        .filter(|id| shall(*id, MemberRole::Voter) && caught_up(*id))
        .collect();
    let demoted: Vec<u64> =
        group.voters.iter().copied().filter(|id| shall(*id, MemberRole::Removed)).collect();
    let stays = |id: &u64| !demoted.contains(id);
    let after: Vec<u64> =
        group.voters.iter().filter(|id| stays(id)).chain(&promoted).copied().collect();
    let up = after.iter().filter(|id| caught_up(**id)).count();
    if (promoted.is_empty() && demoted.is_empty()) || up * 2 <= after.len() {
        return None;
    }
    if demoted.contains(&leader) {
        let heir = group.voters.iter().copied().find(|id| stays(id) && caught_up(*id));
        if let Some(heir) = heir {
            return Some(Step::HandOver(heir));
        }
        // Whoever gets a vote now leads next.
        let promotions: Vec<_> = promoted.iter().map(|id| step(ADD_VOTER, *id)).collect();
        return if promotions.is_empty() { None } else { change(JOINT, promotions) };
    }
    let promotions = promoted.iter().map(|id| step(ADD_VOTER, *id));
    let demotions = demoted.iter().map(|id| step(ADD_LEARNER, *id));
    change(JOINT, promotions.chain(demotions).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use towline_proto::v1::MemberRecord;

    fn wanted(members: &[(u64, MemberRole)]) -> Members {
        let record = |(id, role): &(u64, MemberRole)| {
            let name = format!("m{id}");
            (*id, MemberRecord { id: *id, name, wanted: (*role).into(), ..Default::default() })
        };
        Members { by_id: members.iter().map(record).collect() }
    }

    fn all_well(ids: &[u64]) -> BTreeMap<u64, Progress> {
        ids.iter().map(|id| (*id, Progress { answers: true, behind: 0 })).collect()
    }

    fn group(voters: &[u64], learners: &[u64]) -> ConfState {
        ConfState { voters: voters.into(), learners: learners.into(), ..Default::default() }
    }

    /// Takes steps until none is left; says each as text.
    fn play(wanted: &Members, mut group: ConfState, mut leader: u64) -> (Vec<String>, ConfState) {
        let mut said = Vec::new();
        loop {
            let ids: Vec<u64> = group.voters.iter().chain(&group.learners).copied().collect();
            let Some(step) = next_step(wanted, &group, &all_well(&ids), leader) else {
                return (said, group);
            };
            match step {
                Step::HandOver(to) => {
                    assert!(group.voters.contains(&to));
                    said.push(format!("lead {to}"));
                    leader = to;
                }
                Step::Change(change) => {
                    let sign = |step: &MembershipStep| ["+", "-", "~"][step.kind as usize];
                    let text = change.changes.iter().map(|s| format!("{}{}", sign(s), s.member));
                    said.push(text.collect::<Vec<_>>().join(" "));
                    for step in change.changes {
                        group.voters.retain(|id| *id != step.member);
                        group.learners.retain(|id| *id != step.member);
                        match step.kind {
                            ADD_VOTER => group.voters.push(step.member),
                            ADD_LEARNER => group.learners.push(step.member),
                            _ => {}
                        }
                    }
                }
            }
            assert!(said.len() < 20, "it ends: {said:?}");
        }
    }

    #[test]
    fn new_members_learn_before_they_vote() {
        use MemberRole::{Learner, Voter};
        let wanted = wanted(&[(1, Voter), (2, Voter), (3, Voter), (4, Learner)]);
        let (said, group) = play(&wanted, group(&[1], &[]), 1);
        assert_eq!(said, ["~2", "~3", "~4", "+2 +3"]);
        assert_eq!((group.voters, group.learners), (vec![1, 2, 3], vec![4]));
    }

    #[test]
    fn a_member_is_replaced_in_one_joint_change_and_a_leader_hands_over_first() {
        use MemberRole::{Removed, Voter};
        let wanted = wanted(&[(1, Removed), (2, Voter), (3, Voter), (4, Voter)]);
        let (said, group) = play(&wanted, group(&[1, 2, 3], &[]), 1);
        assert_eq!(said, ["~4", "lead 2", "+4 ~1", "-1"]);
        assert_eq!((group.voters, group.learners), (vec![2, 3, 4], vec![]));
    }

    #[test]
    fn the_only_voter_goes_after_its_heir_has_a_vote() {
        use MemberRole::{Removed, Voter};
        let (said, group) = play(&wanted(&[(1, Removed), (2, Voter)]), group(&[1], &[]), 1);
        assert_eq!(said, ["~2", "+2", "lead 2", "~1", "-1"]);
        assert_eq!(group.voters, [2]);
    }

    #[test]
    fn nothing_is_changed_that_would_lose_the_majority() {
        use MemberRole::{Removed, Voter};
        let wanted = wanted(&[(1, Voter), (2, Voter), (3, Removed)]);
        let mut progress = all_well(&[1, 2, 3]);
        progress.insert(2, Progress { answers: false, behind: 0 });
        assert_eq!(next_step(&wanted, &group(&[1, 2, 3], &[]), &progress, 1), None);
        progress.insert(2, Progress { answers: true, behind: 1000 });
        assert_eq!(next_step(&wanted, &group(&[1, 2, 3], &[]), &progress, 1), None);
    }

    #[test]
    fn a_joint_group_is_left_alone() {
        let joint = ConfState { voters_outgoing: vec![1], ..group(&[1, 2], &[]) };
        let wanted = wanted(&[(1, MemberRole::Removed), (2, MemberRole::Voter)]);
        assert_eq!(next_step(&wanted, &joint, &all_well(&[1, 2]), 2), None);
    }
}
