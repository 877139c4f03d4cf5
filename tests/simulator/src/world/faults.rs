//! Fault injection: crashes, pauses and partitions of members and nodes.

use towline_control_core::Input;

use super::{Bug, Event, Session, World};
use crate::rng::Rng;

impl World {
    pub(super) fn nemesis(&mut self) {
        if self.now >= self.setup.faults_end() {
            return;
        }
        // With machine faults or moves, inject these less often, so that the cluster still makes
        // progress.
        let most = match (self.setup.ailing, self.setup.storage) {
            (true, _) => 20_000,
            (false, true) => 10_000,
            (false, false) => 2500,
        };
        let next = self.now + self.rng.range(100, most);
        self.queue.at(next, Event::Nemesis);
        let member = self.rng.index(self.members.len());
        self.hasten_failover(member);
        if self.setup.storage && !self.setup.rollbacks && self.rng.percent(3) {
            return self.destroy_machine();
        }
        if self.setup.losses && self.rng.percent(40) {
            return self.lose_node();
        }
        match self.rng.range(0, 9) {
            0..5 => self.crash_member(member),
            5..7 => {
                let other = self.rng.index(self.members.len());
                let pair = (member.min(other), member.max(other));
                if pair.0 != pair.1 && self.cut.insert(pair) {
                    self.cut.insert((pair.1, pair.0));
                    let heal = self.now + self.rng.range(200, 5000);
                    self.queue.at(heal, Event::Heal(pair.0, pair.1));
                }
            }
            7 => {
                let most = if self.setup.losses { 20_000 } else { 4000 };
                self.members[member].paused_until = self.now + self.rng.range(100, most);
            }
            _ => self.crash_node(),
        }
    }

    /// Sometimes makes a member resign, or reports it to others as down. The report is true if it
    /// crashes next. Otherwise a leader is replaced while it still believes that it leads.
    fn hasten_failover(&mut self, member: usize) {
        // The known seeds of planted bugs rely on ordinary elections.
        if self.setup.bug != Bug::None || self.machines_rng.percent(40) {
            return;
        }
        if self.machines_rng.percent(25) {
            return self.queue.at(self.now, Event::Failover { member, input: Input::Resign });
        }
        for other in (0..self.members.len()).filter(|other| *other != member) {
            for _ in 0..self.machines_rng.range(0, 4) {
                let at = self.now + self.machines_rng.range(1, 200);
                let input = Input::MemberDown(self.members[member].id);
                self.queue.at(at, Event::Failover { member: other, input });
            }
        }
    }

    pub(super) fn crash_member(&mut self, member: usize) {
        if self.members[member].core.is_none() {
            return;
        }
        self.crashes += 1;
        self.members[member].crash();
        let mut rng = Rng::new(self.rng.next());
        self.members[member].disk.crash(&mut rng);
        let cut: Vec<u64> = self.sessions_where(|session| session.member == member);
        for session in cut {
            let at = self.now + self.rng.range(1, 50);
            self.queue.at(at, Event::Cut { session });
        }
        let back = self.now + self.rng.range(50, 3000);
        self.queue.at(back, Event::StartMember(member));
    }

    /// Partitions a node or freezes its agent, usually for longer than a lease.
    fn lose_node(&mut self) {
        let node = self.rng.index(self.nodes.len());
        let until = self.now + self.rng.range(2000, 30_000);
        let node = &mut self.nodes[node];
        match self.rng.percent(50) {
            true => node.cut_until = node.cut_until.max(until),
            false => node.stalled_until = node.stalled_until.max(until),
        }
    }

    fn crash_node(&mut self) {
        let node = self.rng.index(self.nodes.len());
        if self.nodes[node].agent.is_none() {
            return;
        }
        let host = self.rng.percent(30);
        self.stop_node(node, host);
        let most = if self.setup.losses { 40_000 } else { 15_000 };
        let back = self.now + self.rng.range(50, most);
        self.queue.at(back, Event::StartNode(node));
    }

    pub(super) fn stop_node(&mut self, node: usize, host: bool) {
        self.nodes[node].crash(host);
        for session in self.sessions_where(|session| session.node == node) {
            let at = self.now + self.rng.range(1, 50);
            self.queue.at(at, Event::Cut { session });
        }
    }

    pub(super) fn sessions_where(&self, wanted: impl Fn(&Session) -> bool) -> Vec<u64> {
        self.sessions.iter().filter(|(_, s)| wanted(s)).map(|(id, _)| *id).collect()
    }
}
