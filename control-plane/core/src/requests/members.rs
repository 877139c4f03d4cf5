//! Membership requests, and the leader's reconciliation of the Raft configuration.

use towline_proto::v1::{self, MemberChange, MemberRecord, MemberRole, command::What};

use crate::caller::{Caller, idempotency_for};
use crate::control_plane::ControlPlane;
use crate::formats::command::VERSION;
use crate::input::{Answer, Effect, RequestId};
use crate::raft::membership::{MembershipAction, next_step, role_in};
use crate::refusal::Refusal;

/// Maximum length of a `host:port`.
const ADDRESS_MAX: usize = 300;

impl ControlPlane {
    /// Takes the next step towards the desired membership.
    pub(crate) fn reconcile_members(&mut self) {
        if self.changing > self.applied {
            return;
        }

        // Until a new member's version is recorded, the cluster refuses requests that older versions
        // do not support. Operators and scripts assume that a voter has finished joining, so such a
        // learner is left out of `progress`, which delays its promotion.
        let members = &self.state.members;
        let group = self.replica.group();
        let mut progress = self.replica.progress();
        for member in members.present() {
            let is_learner = role_in(&group, member.id) == MemberRole::Learner;
            if is_learner && self.unrecorded_version(member).is_some() {
                progress.remove(&member.id);
            }
        }

        match next_step(members, &group, &progress, self.config.member) {
            // If Raft rejects the change, the next tick proposes it again.
            Some(MembershipAction::Change(change)) => {
                self.changing = self.replica.change_group(&change).unwrap_or(self.changing);
            }
            Some(MembershipAction::TransferLeadership(to)) => self.replica.transfer_leadership(to),
            None => {}
        }
    }

    /// Publishes changed member addresses to the driver. This effect goes first, because responses
    /// and messages of the same step may refer to these members.
    ///
    /// A member that is being removed stays in the list while its vote counts: its removal may need
    /// that vote for a majority.
    pub(crate) fn publish_members(&mut self, effects: &mut Vec<Effect>) {
        let group = self.replica.group();
        let members = self.state.members.iter().filter(|member| {
            member.wanted() != MemberRole::Removed
                || role_in(&group, member.id) != MemberRole::Removed
                || group.voters_outgoing.contains(&member.id)
        });
        let members: Vec<MemberRecord> = members.cloned().collect();

        if self.published_members != members {
            self.published_members.clone_from(&members);
            effects.insert(0, Effect::Members(members));
        }
    }

    pub(super) fn add_member(
        &mut self,
        id: RequestId,
        caller: &Caller,
        name: String,
        join: &v1::JoinRequest,
    ) -> Result<(), Refusal> {
        check_address(&join.address)?;

        // A member that already has an id only announces its address.
        if join.member != 0 {
            // A renamed member is still recorded under the name that it joined with.
            let members = &self.state.members;
            let is_name_taken =
                members.present().any(|member| member.name == name && member.id != join.member);
            let record =
                members.present().find(|member| member.id == join.member && !is_name_taken);
            let Some(record) = record else {
                return Err(Refusal::precondition(format!(
                    "member {} (`{name}`) is no longer in the cluster: empty its data_dir and join \
                     again with a new token",
                    join.member
                )));
            };

            let name = record.name.clone();
            let address = join.address.clone();
            let set = v1::SetMemberCommand { name, address, ..Default::default() };
            self.queue_proposal(id, None, What::SetMember(set));
            return Ok(());
        }

        let key = idempotency_for(caller, &join.idempotency_key, join)?;
        if join.replaces {
            self.remove_predecessor(&name, &key);
        }

        let wanted = if join.stays_learner { MemberRole::Learner } else { MemberRole::Voter };
        let add = v1::AddMemberCommand {
            name,
            address: join.address.clone(),
            wanted: wanted.into(),
            proposer: Some(self.own_record()),
        };
        self.queue_proposal(id, Some(key), What::AddMember(add));
        Ok(())
    }

    fn own_record(&self) -> MemberRecord {
        MemberRecord {
            id: self.config.member,
            name: self.config.name.clone(),
            address: self.config.address.clone(),
            wanted: MemberRole::Voter.into(),
            understands: VERSION,
        }
    }

    pub(super) fn change_member(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: &v1::ChangeMemberRequest,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let key = idempotency_for(caller, &request.idempotency_key, request)?;
        let wanted = match request.change() {
            MemberChange::Promote => MemberRole::Voter,
            MemberChange::Remove => MemberRole::Removed,
            MemberChange::Lead => {
                let record = self.transfer_leadership(&request.name)?;
                effects.push(Effect::Answer(id, Ok(Answer::Member(record))));
                return Ok(());
            }
            MemberChange::Unspecified => {
                return Err(Refusal::invalid("no member change specified"));
            }
        };

        let name = request.name.clone();
        let set = v1::SetMemberCommand { name, wanted: wanted.into(), ..Default::default() };
        self.queue_proposal(id, Some(key), What::SetMember(set));
        Ok(())
    }

    fn transfer_leadership(&mut self, name: &str) -> Result<MemberRecord, Refusal> {
        let member = self.state.members.present().find(|member| member.name == name).cloned();
        let member = member.ok_or_else(|| Refusal::not_found(format!("no member `{name}`")))?;

        let progress = self.replica.progress().get(&member.id).copied().unwrap_or_default();
        if role_in(&self.replica.group(), member.id) != MemberRole::Voter {
            return Err(Refusal::precondition(format!(
                "`{name}` cannot become leader: it is not a voter yet"
            )));
        }
        if !progress.answers {
            return Err(Refusal::precondition(format!(
                "`{name}` cannot become leader: it is not responding"
            )));
        }

        self.replica.transfer_leadership(member.id);
        Ok(member)
    }

    /// Lists the members as this member sees them. The sole member of a cluster that never grew has
    /// no record in the state, so one is synthesized.
    pub fn members(&self) -> Vec<v1::Member> {
        let group = self.replica.group();
        let progress = self.replica.progress();
        let mut records: Vec<_> = self.state.members.iter().cloned().collect();
        if records.is_empty() {
            records.push(self.own_record());
        }

        let members = records.into_iter().filter_map(|record| {
            let role = role_in(&group, record.id);
            if role == MemberRole::Removed && record.wanted() == MemberRole::Removed {
                return None;
            }
            let progress = progress.get(&record.id).copied().unwrap_or_default();
            Some(v1::Member {
                role: role.into(),
                leads: record.id == self.replica.leader(),
                answers: progress.answers,
                behind: progress.behind,
                record: Some(record),
            })
        });
        members.collect()
    }
}

fn check_address(address: &str) -> Result<(), Refusal> {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    let is_valid = !host.is_empty()
        && address.len() <= ADDRESS_MAX
        && address.bytes().all(|byte| byte.is_ascii_graphic())
        && port.parse::<u16>().is_ok_and(|port| port != 0);
    if is_valid {
        return Ok(());
    }
    Err(Refusal::invalid("invalid member address: expected `host:port`"))
}
