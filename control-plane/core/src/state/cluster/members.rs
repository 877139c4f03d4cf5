//! The members of the control plane, with their addresses and desired roles. `raft::membership`
//! moves the Raft configuration towards this table.
//!
//! The table is empty until a second member joins. Invariant: an id is never reused, so removed
//! members stay in the table.

use std::collections::BTreeMap;

use towline_proto::remedy::Remedy;
use towline_proto::v1::{self, MemberRecord, MemberRole};

use crate::refusal::{Refusal, RefusalKind};
use crate::state::{ApplyResult, State};

/// Maximum group size. A larger group is slower and no safer.
pub(crate) const MEMBERS_MAX: usize = 9;

/// Members, indexed by Raft id.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Members {
    pub(crate) by_id: BTreeMap<u64, MemberRecord>,
}

impl Members {
    /// Iterates over all members in order of id, including removed ones.
    pub fn iter(&self) -> impl Iterator<Item = &MemberRecord> {
        self.by_id.values()
    }

    /// Looks up a member by Raft id.
    pub fn get(&self, id: u64) -> Option<&MemberRecord> {
        self.by_id.get(&id)
    }

    /// Iterates over the members whose desired role is not `Removed`.
    pub fn present(&self) -> impl Iterator<Item = &MemberRecord> {
        self.iter().filter(|member| member.wanted() != MemberRole::Removed)
    }

    fn named(&mut self, name: &str) -> Result<&mut MemberRecord, Refusal> {
        let member = self
            .by_id
            .values_mut()
            .find(|member| member.wanted() != MemberRole::Removed && member.name == name);
        member.ok_or_else(|| {
            Refusal::not_found(format!("no member `{name}`")).with_remedy(Remedy::ListMembers)
        })
    }

    fn voters(&self) -> usize {
        self.iter().filter(|member| member.wanted() == MemberRole::Voter).count()
    }
}

impl State {
    pub(in crate::state) fn add_member(
        &mut self,
        add: &v1::AddMemberCommand,
    ) -> Result<ApplyResult, Refusal> {
        // The work is done on a copy, so that a refusal does not leave the proposer's record behind.
        let mut members = self.members.clone();
        if let Some(proposer) = &add.proposer {
            members.by_id.entry(proposer.id).or_insert_with(|| proposer.clone());
        }

        if members.named(&add.name).is_ok() {
            return Err(Refusal::new(
                RefusalKind::AlreadyExists,
                format!(
                    "member `{}` already exists: remove it first, or choose another member_name",
                    add.name
                ),
            )
            .with_remedy(Remedy::RemoveMember { member: add.name.clone() }));
        }
        if members.present().count() >= MEMBERS_MAX {
            return Err(Refusal::precondition(format!(
                "the cluster already has {MEMBERS_MAX} members: remove one first"
            )));
        }

        let id = members.by_id.last_key_value().map_or(1, |(last, _)| last + 1);
        let record = MemberRecord {
            id,
            name: add.name.clone(),
            address: add.address.clone(),
            wanted: add.wanted,
            understands: 0,
        };
        members.by_id.insert(id, record.clone());
        self.members = members;
        self.revision += 1;
        Ok(ApplyResult::Member(record))
    }

    pub(in crate::state) fn set_member(
        &mut self,
        set: &v1::SetMemberCommand,
    ) -> Result<ApplyResult, Refusal> {
        let voters = self.members.voters();
        let member = self.members.named(&set.name)?;
        if set.wanted() == MemberRole::Removed && member.wanted() == MemberRole::Voter && voters < 2
        {
            return Err(Refusal::precondition(format!(
                "`{}` is the last voter: add another one first",
                set.name
            )));
        }

        if set.wanted() != MemberRole::Unspecified {
            member.wanted = set.wanted;
        }
        if !set.address.is_empty() {
            member.address.clone_from(&set.address);
        }
        if set.understands != 0 {
            member.understands = set.understands;
        }

        let record = member.clone();
        self.revision += 1;
        Ok(ApplyResult::Member(record))
    }
}
