//! The control plane's own members: where each is reached and what it shall be. Who is what in
//! raft's group follows from it, step by step (`membership`).
//!
//! Empty while there has only ever been one member. The invariant: an id is never used again, so a
//! removed member stays here.

use std::collections::BTreeMap;

use towline_proto::v1::{self, MemberRecord, MemberRole};

use super::{ApplyResult, State};
use crate::refusal::{Refusal, RefusalKind};

/// Most members that belong to the group at once: a larger one is slower and no safer.
pub(crate) const MEMBERS_MAX: usize = 9;

/// Members by raft id.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Members {
    pub(crate) by_id: BTreeMap<u64, MemberRecord>,
}

impl Members {
    /// All that there ever were, in order of id.
    pub fn iter(&self) -> impl Iterator<Item = &MemberRecord> {
        self.by_id.values()
    }

    /// One by raft id.
    pub fn get(&self, id: u64) -> Option<&MemberRecord> {
        self.by_id.get(&id)
    }

    /// Those that belong to the group, or shall.
    pub fn present(&self) -> impl Iterator<Item = &MemberRecord> {
        self.iter().filter(|member| member.wanted() != MemberRole::Removed)
    }

    fn named(&mut self, name: &str) -> Result<&mut MemberRecord, Refusal> {
        let present = |member: &&mut MemberRecord| member.wanted() != MemberRole::Removed;
        let found = self.by_id.values_mut().filter(present).find(|member| member.name == name);
        found.ok_or_else(|| Refusal::not_found(format!("no member `{name}`: see `tow member ls`")))
    }

    fn voters(&self) -> usize {
        self.iter().filter(|member| member.wanted() == MemberRole::Voter).count()
    }
}

impl State {
    pub(super) fn add_member(
        &mut self,
        add: &v1::AddMemberCommand,
    ) -> Result<ApplyResult, Refusal> {
        let mut members = self.members.clone();
        if let Some(proposer) = &add.proposer {
            members.by_id.entry(proposer.id).or_insert_with(|| proposer.clone());
        }
        if members.named(&add.name).is_ok() {
            return Err(Refusal::new(
                RefusalKind::AlreadyExists,
                format!(
                    "there is a member `{0}`: remove it first (`tow member remove {0}`), or give \
                     this one another member_name",
                    add.name
                ),
            ));
        }
        if members.present().count() >= MEMBERS_MAX {
            return Err(Refusal::precondition(format!(
                "there are {MEMBERS_MAX} members already: remove one first"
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

    pub(super) fn set_member(
        &mut self,
        set: &v1::SetMemberCommand,
    ) -> Result<ApplyResult, Refusal> {
        let voters = self.members.voters();
        let member = self.members.named(&set.name)?;
        if set.wanted() == MemberRole::Removed && member.wanted() == MemberRole::Voter && voters < 2
        {
            return Err(Refusal::precondition(format!(
                "`{}` is the last member with a vote: add another one first",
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
