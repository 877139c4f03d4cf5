//! Computes the next step from the current Raft configuration towards the desired membership. The
//! leader calls this pure function on every tick, so the next tick or leader repeats a lost step.
//!
//! A new member joins as a learner and is promoted once it has caught up. A departing voter is
//! demoted before it is removed: in an even-sized group, removing it directly could leave no member
//! electable (etcd #7625, #12359). Simultaneous promotions and demotions form one joint change.

use std::collections::BTreeMap;

use towline_proto::v1::{ConfState, MemberRole, MembershipChange, MembershipStep};

use crate::state::cluster::members::Members;

/// Maximum lag, in entries, of a learner that can be promoted. One round replicates that much.
const BEHIND_MAX: u64 = 64;

/// Transition and change types, as numbered in Raft's protocol.
const SIMPLE: u32 = 0;
const JOINT: u32 = 1;
const ADD_VOTER: u32 = 0;
const REMOVE: u32 = 1;
const ADD_LEARNER: u32 = 2;

/// The leader's view of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Progress {
    /// Whether the member has responded within an election timeout.
    pub(crate) answers: bool,
    /// The number of committed entries that the member lacks.
    pub(crate) behind: u64,
}

/// The leader's next action.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum MembershipAction {
    /// Propose this configuration change.
    Change(MembershipChange),
    /// Transfer leadership to this member, because the current leader is being removed.
    TransferLeadership(u64),
}

/// Returns a member's role in a Raft configuration.
pub(crate) fn role_in(group: &ConfState, id: u64) -> MemberRole {
    if group.voters.contains(&id) {
        MemberRole::Voter
    } else if group.learners.contains(&id) || group.learners_next.contains(&id) {
        MemberRole::Learner
    } else {
        MemberRole::Removed
    }
}

/// Returns the next step, if one is needed and safe. A learner without an entry in `progress` is not
/// promoted.
pub(crate) fn next_step(
    wanted: &Members,
    group: &ConfState,
    progress: &BTreeMap<u64, Progress>,
    leader: u64,
) -> Option<MembershipAction> {
    // Raft leaves a joint configuration automatically.
    if !group.voters_outgoing.is_empty() {
        return None;
    }

    // Adding or removing a learner does not change the majority, so it is always safe.
    for member in wanted.iter() {
        match (role_in(group, member.id), member.wanted()) {
            (MemberRole::Removed, MemberRole::Learner | MemberRole::Voter) => {
                return Some(change(SIMPLE, vec![step(ADD_LEARNER, member.id)]));
            }
            (MemberRole::Learner, MemberRole::Removed) => {
                return Some(change(SIMPLE, vec![step(REMOVE, member.id)]));
            }
            _ => {}
        }
    }

    let promoted: Vec<u64> = group
        .learners
        .iter()
        .copied()
        .filter(|id| is_desired(wanted, *id, MemberRole::Voter) && is_caught_up(progress, *id))
        .collect();
    let demoted: Vec<u64> = group
        .voters
        .iter()
        .copied()
        .filter(|id| is_desired(wanted, *id, MemberRole::Removed))
        .collect();
    if promoted.is_empty() && demoted.is_empty() {
        return None;
    }

    // The new group needs a majority that is up to date, or it could commit nothing.
    let staying: Vec<u64> =
        group.voters.iter().copied().filter(|id| !demoted.contains(id)).collect();
    let caught_up =
        staying.iter().chain(&promoted).filter(|id| is_caught_up(progress, **id)).count();
    if caught_up * 2 <= staying.len() + promoted.len() {
        return None;
    }

    // The leader never demotes itself. It hands over, and leaves that to its successor.
    let mut steps: Vec<_> = promoted.iter().map(|id| step(ADD_VOTER, *id)).collect();
    if demoted.contains(&leader) {
        if let Some(successor) = staying.into_iter().find(|id| is_caught_up(progress, *id)) {
            return Some(MembershipAction::TransferLeadership(successor));
        }
        // Promote the learners first, so that one of them can take over.
        return if steps.is_empty() { None } else { Some(change(JOINT, steps)) };
    }

    steps.extend(demoted.iter().map(|id| step(ADD_LEARNER, *id)));
    Some(change(JOINT, steps))
}

fn step(kind: u32, member: u64) -> MembershipStep {
    MembershipStep { kind, member }
}

fn change(transition: u32, changes: Vec<MembershipStep>) -> MembershipAction {
    MembershipAction::Change(MembershipChange { transition, changes, context: Vec::new() })
}

fn is_desired(wanted: &Members, id: u64, role: MemberRole) -> bool {
    wanted.get(id).is_some_and(|member| member.wanted() == role)
}

/// Returns whether a member responds, and has nearly the whole log.
fn is_caught_up(progress: &BTreeMap<u64, Progress>, id: u64) -> bool {
    progress.get(&id).is_some_and(|member| member.answers && member.behind <= BEHIND_MAX)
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

    fn healthy(ids: &[u64]) -> BTreeMap<u64, Progress> {
        ids.iter().map(|id| (*id, Progress { answers: true, behind: 0 })).collect()
    }

    fn group(voters: &[u64], learners: &[u64]) -> ConfState {
        ConfState { voters: voters.into(), learners: learners.into(), ..Default::default() }
    }

    /// Applies steps until none is left, and returns each as text.
    fn play(wanted: &Members, mut group: ConfState, mut leader: u64) -> (Vec<String>, ConfState) {
        let mut steps = Vec::new();
        loop {
            let ids: Vec<u64> = group.voters.iter().chain(&group.learners).copied().collect();
            let Some(step) = next_step(wanted, &group, &healthy(&ids), leader) else {
                return (steps, group);
            };
            match step {
                MembershipAction::TransferLeadership(to) => {
                    assert!(group.voters.contains(&to));
                    steps.push(format!("lead {to}"));
                    leader = to;
                }
                MembershipAction::Change(change) => {
                    let sign = |step: &MembershipStep| ["+", "-", "~"][step.kind as usize];
                    let text = change.changes.iter().map(|s| format!("{}{}", sign(s), s.member));
                    steps.push(text.collect::<Vec<_>>().join(" "));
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
            assert!(steps.len() < 20, "too many steps: {steps:?}");
        }
    }

    #[test]
    fn new_members_join_as_learners() {
        use MemberRole::{Learner, Voter};
        let wanted = wanted(&[(1, Voter), (2, Voter), (3, Voter), (4, Learner)]);
        let (steps, group) = play(&wanted, group(&[1], &[]), 1);
        assert_eq!(steps, ["~2", "~3", "~4", "+2 +3"]);
        assert_eq!((group.voters, group.learners), (vec![1, 2, 3], vec![4]));
    }

    #[test]
    fn leader_transfers_leadership_before_its_replacement() {
        use MemberRole::{Removed, Voter};
        let wanted = wanted(&[(1, Removed), (2, Voter), (3, Voter), (4, Voter)]);
        let (steps, group) = play(&wanted, group(&[1, 2, 3], &[]), 1);
        assert_eq!(steps, ["~4", "lead 2", "+4 ~1", "-1"]);
        assert_eq!((group.voters, group.learners), (vec![2, 3, 4], vec![]));
    }

    #[test]
    fn sole_voter_is_removed_after_its_successor_is_promoted() {
        use MemberRole::{Removed, Voter};
        let (steps, group) = play(&wanted(&[(1, Removed), (2, Voter)]), group(&[1], &[]), 1);
        assert_eq!(steps, ["~2", "+2", "lead 2", "~1", "-1"]);
        assert_eq!(group.voters, [2]);
    }

    #[test]
    fn changes_that_would_lose_quorum_are_deferred() {
        use MemberRole::{Removed, Voter};
        let wanted = wanted(&[(1, Voter), (2, Voter), (3, Removed)]);
        let mut progress = healthy(&[1, 2, 3]);
        progress.insert(2, Progress { answers: false, behind: 0 });
        assert_eq!(next_step(&wanted, &group(&[1, 2, 3], &[]), &progress, 1), None);
        progress.insert(2, Progress { answers: true, behind: 1000 });
        assert_eq!(next_step(&wanted, &group(&[1, 2, 3], &[]), &progress, 1), None);
    }

    #[test]
    fn a_joint_group_is_left_alone() {
        let joint = ConfState { voters_outgoing: vec![1], ..group(&[1, 2], &[]) };
        let wanted = wanted(&[(1, MemberRole::Removed), (2, MemberRole::Voter)]);
        assert_eq!(next_step(&wanted, &joint, &healthy(&[1, 2]), 2), None);
    }
}
