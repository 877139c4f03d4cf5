//! Fault injection: crashes, pauses and partitions of members and nodes.

use towline_control_core::{ControlPlane, Input};

use super::{Event, Session, World};
use crate::keeper::sandbox_numbered;
use crate::ledger::sandboxes;
use crate::plan::{MemberFault, NodeFault, WhichMember, WhichNode};
use crate::rng::Rng;
use crate::situations::Situation;

impl World {
    /// Returns the members that have not been lost for good.
    pub(super) fn present_members(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|member| !self.members[*member].is_lost).collect()
    }

    /// Returns the leader with the highest term.
    pub(super) fn leader_index(&self) -> Option<usize> {
        let cores = self.members.iter().enumerate();
        let cores = cores.filter_map(|(member, state)| Some((member, state.core.as_ref()?)));
        let leaders = cores.filter(|(_, core)| core.leads());
        leaders.max_by_key(|(_, core)| core.term()).map(|(member, _)| member)
    }

    pub(super) fn leader(&self) -> Option<&ControlPlane> {
        self.members[self.leader_index()?].core.as_ref()
    }

    fn find_member(&self, which: WhichMember) -> Option<usize> {
        match which {
            WhichMember::Leader => self.leader_index(),
            WhichMember::Number(number) => {
                let present = self.present_members();
                Some(present[number % present.len()])
            }
        }
    }

    /// Returns a node. If a sandbox has no node in the wanted role, its own one stands in.
    pub(super) fn find_node(&self, which: WhichNode) -> Option<usize> {
        let number = match which {
            WhichNode::Number(node) => return Some(node),
            WhichNode::LastHolder => return self.last_holder(),
            WhichNode::Running(number) | WhichNode::Target(number) | WhichNode::Holder(number) => {
                number
            }
        };
        let state = &self.ledger.state;
        let (id, sandbox) = sandbox_numbered(state, number)?;

        let in_role = match which {
            WhichNode::Target(_) => sandbox.relocation().map(|relocation| &relocation.node_id),
            WhichNode::Holder(_) => {
                let newest_first = state.checkpoints.of_sandbox(id).rev();
                let mut holders = newest_first.flat_map(|checkpoint| &checkpoint.holders);
                holders.find(|holder| **holder != sandbox.node_id)
            }
            _ => None,
        };
        self.node_with_id(in_role.unwrap_or(&sandbox.node_id))
    }

    /// Injects a fault of a member. Returns its description, or `None` if it is impossible now.
    pub(super) fn fail_member(
        &mut self,
        which: WhichMember,
        fault: MemberFault,
        until: u64,
    ) -> Option<String> {
        let member =
            self.find_member(which).filter(|member| self.members[*member].core.is_some())?;
        let leads = self.leader_index() == Some(member);
        let duration = self.duration_text(until);

        let text = match fault {
            MemberFault::Crash | MemberFault::NoticedCrash => {
                self.situations.reach_if(leads, Situation::LeaderCrashed);
                self.crash_member(member, until);
                if fault == MemberFault::NoticedCrash {
                    self.report_down(member);
                }
                format!("crashes {duration}")
            }
            MemberFault::CrashWhileWriting => {
                self.members[member].machine.crashes_for_ms = Some(until - self.now);
                format!("will crash during a write, {duration}")
            }
            MemberFault::Pause => {
                let paused_until = &mut self.members[member].paused_until;
                *paused_until = until.max(*paused_until);
                format!("is paused {duration}")
            }
            MemberFault::Isolate => {
                let others = self.present_members().into_iter();
                let cut = others.filter(|other| self.cut_both_ways(member, *other, until)).count();
                if cut == 0 {
                    return None;
                }
                format!("is cut off from the other members {duration}")
            }
            MemberFault::Partition(other) => {
                let other = self.find_member(WhichMember::Number(other))?;
                if !self.cut_both_ways(member, other, until) {
                    return None;
                }
                format!("is cut off from m{} {duration}", other + 1)
            }
            MemberFault::OneWayPartition(other) => {
                let other = self.find_member(WhichMember::Number(other))?;
                if !self.cut_one_way(member, other, until) {
                    return None;
                }
                format!("cannot send to m{} {duration}", other + 1)
            }
            MemberFault::Resign => {
                self.queue.at(self.now, Event::Failover { member, input: Input::Resign });
                "is asked to resign".to_owned()
            }
            MemberFault::FalseAlarm => {
                self.report_down(member);
                "is wrongly reported as down".to_owned()
            }
            MemberFault::JumpClock(ahead_ms) => {
                if !self.jump_clock(member, ahead_ms, until) {
                    return None;
                }
                format!("has a clock {} s ahead {duration}", ahead_ms / 1000)
            }
            MemberFault::StallDisk => {
                if !self.stall_disk(member, until) {
                    return None;
                }
                self.situations.reach_if(leads, Situation::LeaderStalled);
                format!("cannot write to its disk {duration}")
            }
            MemberFault::FailSync => {
                self.members[member].machine.fails = true;
                "will fail its next sync".to_owned()
            }
        };

        let role = if leads { ", the leader," } else { "" };
        Some(format!("m{}{role} {text}", member + 1))
    }

    fn duration_text(&self, until: u64) -> String {
        format!("for {:.1} s", (until - self.now) as f64 / 1000.0)
    }

    fn cut_both_ways(&mut self, one: usize, other: usize, until: u64) -> bool {
        // The operator is `|`, so that the second direction is cut whatever the first returns.
        self.cut_one_way(one, other, until) | self.cut_one_way(other, one, until)
    }

    fn cut_one_way(&mut self, from: usize, to: usize, until: u64) -> bool {
        let is_new = from != to && self.cut.insert((from, to));
        if is_new {
            self.queue.at(until, Event::Heal(from, to));
        }
        is_new
    }

    /// Tells the other members, some of them repeatedly, that a member is down. If it runs, it is
    /// replaced as leader while it still believes that it leads.
    fn report_down(&mut self, member: usize) {
        for other in (0..self.members.len()).filter(|other| *other != member) {
            for _ in 0..self.rng.range(0, 4) {
                let at = self.now + self.rng.range(1, 200);
                let input = Input::MemberDown(self.members[member].id);
                self.queue.at(at, Event::Failover { member: other, input });
            }
        }
    }

    pub(super) fn crash_member(&mut self, member: usize, until: u64) {
        self.members[member].crash();
        let mut rng = Rng::new(self.rng.next());
        self.members[member].disk.crash(&mut rng);

        for session in self.sessions_where(|session| session.member == member) {
            let at = self.now + self.rng.range(1, 50);
            self.queue.at(at, Event::Cut { session });
        }
        self.queue.at(until, Event::StartMember(member));
    }

    /// Injects a fault of a node. Returns its description, or `None` if it is impossible now.
    pub(super) fn fail_node(
        &mut self,
        which: WhichNode,
        fault: NodeFault,
        until: u64,
    ) -> Option<String> {
        let node = self.find_node(which).filter(|node| self.nodes[*node].agent.is_some())?;
        let duration = self.duration_text(until);
        let is_outage = !matches!(fault, NodeFault::FillDisk | NodeFault::LateRegistration);
        let interrupts_move = is_outage && self.takes_part_in_move(node);

        let state = &mut self.nodes[node];
        let text = match fault {
            NodeFault::Crash | NodeFault::Reboot => {
                let is_reboot = fault == NodeFault::Reboot;
                self.stop_node(node, is_reboot);
                self.queue.at(until, Event::StartNode(node));
                format!("{} {duration}", if is_reboot { "reboots" } else { "loses its node agent" })
            }
            NodeFault::Partition => {
                state.cut_until = state.cut_until.max(until);
                format!("is cut off {duration}")
            }
            NodeFault::Freeze => {
                state.stalled_until = state.stalled_until.max(until);
                format!("is frozen {duration}")
            }
            NodeFault::FillDisk => {
                state.full_until = state.full_until.max(until);
                format!("has a full disk {duration}")
            }
            NodeFault::LateRegistration => {
                state.registers_twice = true;
                "will have its next registration followed by an old one".to_owned()
            }
            NodeFault::Destroy { is_removed } => {
                if !self.destroy_machine(node, is_removed, until) {
                    return None;
                }
                "is destroyed with its disk".to_owned()
            }
            NodeFault::Retire => {
                if !self.begin_retirement(node, until) {
                    return None;
                }
                format!("is switched off {duration}, to be removed")
            }
        };

        self.situations.reach_if(interrupts_move, Situation::NodeFailsDuringMove);
        Some(format!("{} {text}", self.nodes[node].name))
    }

    fn takes_part_in_move(&self, node: usize) -> bool {
        let Some(id) = self.ledger.state.nodes.id_of(&self.nodes[node].name) else { return false };
        sandboxes(&self.ledger.state).any(|(_, sandbox)| {
            sandbox.relocation().is_some_and(|relocation| {
                relocation.node_id == id.as_bytes() || sandbox.node_id == id.as_bytes()
            })
        })
    }

    pub(super) fn stop_node(&mut self, node: usize, is_reboot: bool) {
        self.nodes[node].crash(is_reboot);
        for session in self.sessions_where(|session| session.node == node) {
            let at = self.now + self.rng.range(1, 50);
            self.queue.at(at, Event::Cut { session });
        }
    }

    pub(super) fn sessions_where(&self, wanted: impl Fn(&Session) -> bool) -> Vec<u64> {
        self.sessions.iter().filter(|(_, s)| wanted(s)).map(|(id, _)| *id).collect()
    }
}
