//! The group of members: who asks to join or to change it, and the leader's steps towards it.

use towline_proto::v1::{self, MemberChange, MemberRecord, MemberRole, command::What};

use crate::control_plane::ControlPlane;
use crate::input::{Answer, Caller, Effect, RequestId};
use crate::raft::command::VERSION;
use crate::raft::membership::{Step, next_step, role_in};
use crate::refusal::Refusal;

/// Longest `host:port`.
const ADDRESS_MAX: usize = 300;

impl ControlPlane {
    /// Takes the next step towards the group that is wanted.
    pub(crate) fn arrange_members(&mut self) {
        if self.changing > self.applied {
            return;
        }
        let (members, group) = (&self.state.members, self.replica.group());
        match next_step(members, &group, &self.replica.progress(), self.config.member) {
            // What raft does not take now is asked again at the next tick.
            Some(Step::Change(change)) => {
                self.changing = self.replica.change_group(&change).unwrap_or(self.changing);
            }
            Some(Step::HandOver(to)) => self.replica.hand_over(to),
            None => {}
        }
    }

    /// Tells the driver where the members are, if that changed. It hears that first: whoever it answers or
    /// sends messages to in the same step may be one of them.
    ///
    /// One that is to go belongs to them for as long as its vote counts: without it there may be no majority
    /// that lets it go.
    pub(crate) fn tell_members(&mut self, effects: &mut Vec<Effect>) {
        let group = self.replica.group();
        let is_one = |member: &&MemberRecord| {
            member.wanted() != MemberRole::Removed
                || role_in(&group, member.id) != MemberRole::Removed
                || group.voters_outgoing.contains(&member.id)
        };
        let members: Vec<MemberRecord> =
            self.state.members.iter().filter(is_one).cloned().collect();
        if self.members_told != members {
            self.members_told.clone_from(&members);
            effects.insert(0, Effect::Members(members));
        }
    }

    pub(crate) fn add_member(
        &mut self,
        id: RequestId,
        caller: &Caller,
        name: String,
        join: &v1::JoinRequest,
    ) -> Result<(), Refusal> {
        check_address(&join.address)?;
        if join.member != 0 {
            // One that was given another name since is still known by the one that it joined with.
            let members = &self.state.members;
            let is_anothers =
                members.present().any(|member| member.name == name && member.id != join.member);
            let known = members.present().find(|member| member.id == join.member && !is_anothers);
            let Some(known) = known else {
                return Err(Refusal::precondition(format!(
                    "member {} (`{name}`) does not belong to the cluster any more: to have it \
                     again, empty its data_dir and let it join with a new token",
                    join.member
                )));
            };
            let (name, address) = (known.name.clone(), join.address.clone());
            let set = v1::SetMemberCommand { name, address, ..Default::default() };
            self.queue_proposal(id, None, What::SetMember(set));
            return Ok(());
        }
        let key = super::writes::idempotency_for(caller, &join.idempotency_key, join)?;
        let wanted = if join.stays_learner { MemberRole::Learner } else { MemberRole::Voter };
        let add = v1::AddMemberCommand {
            name,
            address: join.address.clone(),
            wanted: wanted.into(),
            proposer: Some(MemberRecord {
                id: self.config.member,
                name: self.config.name.clone(),
                address: self.config.address.clone(),
                wanted: MemberRole::Voter.into(),
                understands: VERSION,
            }),
        };
        self.queue_proposal(id, Some(key), What::AddMember(add));
        Ok(())
    }

    pub(crate) fn change_member(
        &mut self,
        id: RequestId,
        caller: &Caller,
        request: &v1::ChangeMemberRequest,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let key = super::writes::idempotency_for(caller, &request.idempotency_key, request)?;
        let wanted = match request.change() {
            MemberChange::Promote => MemberRole::Voter,
            MemberChange::Remove => MemberRole::Removed,
            MemberChange::Lead => {
                let record = self.hand_over(&request.name)?;
                effects.push(Effect::Answer(id, Ok(Answer::Member(record))));
                return Ok(());
            }
            MemberChange::Unspecified => {
                return Err(Refusal::invalid("say what to do with the member"));
            }
        };
        let name = request.name.clone();
        let set = v1::SetMemberCommand { name, wanted: wanted.into(), ..Default::default() };
        self.queue_proposal(id, Some(key), What::SetMember(set));
        Ok(())
    }

    fn hand_over(&mut self, name: &str) -> Result<MemberRecord, Refusal> {
        let found = self.state.members.present().find(|member| member.name == name).cloned();
        let member = found.ok_or_else(|| Refusal::not_found(format!("no member `{name}`")))?;
        let progress = self.replica.progress().get(&member.id).copied().unwrap_or_default();
        if role_in(&self.replica.group(), member.id) != MemberRole::Voter {
            return Err(Refusal::precondition(format!(
                "`{name}` has no vote yet, so it cannot lead"
            )));
        }
        if !progress.answers {
            return Err(Refusal::precondition(format!(
                "`{name}` does not answer, so it cannot lead"
            )));
        }
        self.replica.hand_over(member.id);
        Ok(member)
    }

    /// The members as the leader sees them. One that was always alone is not in the state.
    pub fn members(&self) -> Vec<v1::Member> {
        let (group, progress) = (self.replica.group(), self.replica.progress());
        let own = MemberRecord {
            id: self.config.member,
            name: self.config.name.clone(),
            address: self.config.address.clone(),
            wanted: MemberRole::Voter.into(),
            understands: VERSION,
        };
        let alone = self.state.members.iter().next().is_none().then_some(own);
        let records = self.state.members.iter().cloned().chain(alone);
        let members = records.filter_map(|record| {
            let role = role_in(&group, record.id);
            if role == MemberRole::Removed && record.wanted() == MemberRole::Removed {
                return None;
            }
            let known = progress.get(&record.id).copied().unwrap_or_default();
            Some(v1::Member {
                role: role.into(),
                leads: record.id == self.replica.leader(),
                answers: known.answers,
                behind: known.behind,
                record: Some(record),
            })
        });
        members.collect()
    }
}

fn check_address(address: &str) -> Result<(), Refusal> {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    let good = !host.is_empty()
        && address.len() <= ADDRESS_MAX
        && address.bytes().all(|byte| byte.is_ascii_graphic())
        && port.parse::<u16>().is_ok_and(|port| port != 0);
    if good {
        return Ok(());
    }
    Err(Refusal::invalid("a member needs the `host:port` where others reach it"))
}
