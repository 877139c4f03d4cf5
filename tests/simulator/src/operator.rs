//! A simulated operator. It adds and removes members, or drains and uncordons nodes, one change at
//! a time during the workload. Each request is retried with its idempotency key.

use towline_control_core::{Answer, Caller, Refusal, RefusalKind, Request, Role, State};
use towline_proto::v1::{self, MemberChange};

use crate::node::node_name;
use crate::rng::Rng;
use crate::world::Setup;

/// The range of group sizes that the operator maintains.
const WANTED: std::ops::RangeInclusive<usize> = 3..=5;

#[derive(Debug)]
pub(crate) struct Operator {
    rng: Rng,
    /// The names of the current members.
    present: Vec<String>,
    /// The names of the nodes that can be drained. At least half stay in service.
    nodes: Vec<String>,
    drained: Vec<String>,
    made: u64,
    pub(crate) attempt: u64,
    current: Option<(Caller, Request)>,
    /// The number of completed changes.
    pub(crate) changes: u64,
}

impl Operator {
    pub(crate) fn new(setup: &Setup) -> Self {
        let nodes = if setup.losses { setup.nodes } else { 0 };
        Self {
            rng: Rng::new(setup.seed ^ 0x6f70_6572),
            present: (1..=setup.members).map(|id| format!("m{id}")).collect(),
            nodes: (0..nodes).map(node_name).collect(),
            drained: Vec::new(),
            made: 0,
            attempt: 0,
            current: None,
            changes: 0,
        }
    }

    /// Forgets the drains that a restored backup does not have, and takes over those that it has.
    pub(crate) fn follow_rollback(&mut self, state: &State) {
        let nodes = state.nodes.iter().filter_map(|(_, record)| record.node.as_ref());
        self.drained = nodes.filter(|node| node.cordoned).map(|node| node.name.clone()).collect();
        self.current = None;
    }

    pub(crate) fn is_done(&self) -> bool {
        self.current.is_none()
    }

    /// Returns the request for the next attempt. Starts a new change only if `may_begin`.
    pub(crate) fn next(&mut self, may_begin: bool) -> Option<(Caller, Request)> {
        if self.current.is_none() && may_begin {
            self.current = Some(self.generate());
        }
        self.attempt += 1;
        self.current.clone()
    }

    fn generate(&mut self) -> (Caller, Request) {
        self.made += 1;
        let idempotency_key = format!("operator-{:08}", self.made).into_bytes();
        if !self.nodes.is_empty() {
            let caller = Caller { role: Role::Operator, name: "operator".to_owned() };
            return (caller, self.generate_drain(idempotency_key));
        }
        let count = self.present.len();
        if count < *WANTED.start() || (count < *WANTED.end() && self.rng.percent(50)) {
            let name = format!("joiner-{}", self.made);
            let address = format!("{name}:1");
            let request = v1::JoinRequest { address, idempotency_key, ..Default::default() };
            let caller = Caller { role: Role::Member, name: name.clone() };
            return (caller, Request::AddMember { name, request });
        }
        let name = self.present[self.rng.index(count)].clone();
        let change = MemberChange::Remove.into();
        let request = v1::ChangeMemberRequest { idempotency_key, name, change };
        let caller = Caller { role: Role::Operator, name: "operator".to_owned() };
        (caller, Request::ChangeMember(request))
    }

    fn generate_drain(&mut self, idempotency_key: Vec<u8>) -> Request {
        if self.made == 1 {
            // Less than the four nodes' 16 GiB, so that runs reach the quota.
            let quota = v1::Amounts { memory_mib: Some(10 << 10), ..Default::default() };
            let project = "default".to_owned();
            let request = v1::SetQuotaRequest { idempotency_key, project, quota: Some(quota) };
            return Request::SetQuota(request);
        }
        if self.drained.len() >= self.nodes.len() / 2 {
            let name = self.drained.remove(0);
            let cordoned = false;
            return Request::CordonNode(v1::CordonNodeRequest { idempotency_key, name, cordoned });
        }
        let mut names = vec![self.nodes[self.rng.index(self.nodes.len())].clone()];
        if self.drained.is_empty() && self.rng.percent(30) {
            names.push(self.nodes[self.rng.index(self.nodes.len())].clone());
        }
        self.drained.extend_from_slice(&names);
        let at_once = u32::try_from(self.rng.range(1, 3)).unwrap_or(1);
        let stop_after_s = if self.rng.percent(30) { self.rng.range(1, 20) } else { 0 };
        let pool = String::new();
        Request::DrainNodes(v1::DrainNodesRequest {
            idempotency_key,
            names,
            moves_disks: true,
            pool,
            at_once,
            stop_after_s,
        })
    }

    /// Handles a response and returns the id of the member that joined, if any. An error is a
    /// violation.
    pub(crate) fn answered(
        &mut self,
        answer: &Result<Answer, Refusal>,
    ) -> Result<Option<u64>, String> {
        let Some((_, request)) = &self.current else { return Ok(None) };
        let joined = match (answer, request) {
            (Ok(Answer::Member(record)), Request::AddMember { name, .. }) => {
                self.present.push(name.clone());
                Some(record.id)
            }
            (Ok(Answer::Member(record)), _) => {
                self.present.retain(|name| *name != record.name);
                None
            }
            (Ok(Answer::Node(_) | Answer::Project(_) | Answer::Done), _)
                if !self.nodes.is_empty() =>
            {
                None
            }
            // The node has not registered yet.
            (Err(refusal), _)
                if refusal.kind == RefusalKind::NotFound && !self.nodes.is_empty() =>
            {
                None
            }
            (Ok(other), _) => return Err(format!("unexpected response: {other:?}")),
            (Err(refusal), _) => match refusal.kind {
                RefusalKind::NotLeader { .. } | RefusalKind::Unavailable | RefusalKind::Unknown => {
                    return Ok(None);
                }
                _ => return Err(format!("the operator was refused: {refusal}")),
            },
        };
        self.current = None;
        self.changes += 1;
        Ok(joined)
    }
}
