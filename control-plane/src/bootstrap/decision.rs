//! The sans-IO decision of a member without data: found the cluster, join it, or wait.
//!
//! Only the first of the initial members founds, and only after two consecutive rounds in which
//! every other one reported the same empty period. The periods overlap between the rounds, so at
//! that instant no initial member held a cluster's data or was receiving it. One round is not
//! enough: the data could move to a member that has already answered.

use std::collections::BTreeSet;

/// A peer's state, according to its latest response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Seen {
    /// The peer gave no authenticated response, for this reason.
    Unknown(String),
    /// The peer has no data, and has neither had any nor tried to get any during `period`.
    Empty { period: Vec<u8>, name: String, initial_members: Vec<String> },
    /// The peer is joining or founding a cluster.
    Busy,
    /// The peer belongs to this cluster.
    Member(String),
}

/// The next action of a member without data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    /// Create a new cluster.
    Found,
    /// Join the cluster of the members at these addresses.
    Join(Vec<String>),
    /// Ask again at once.
    Confirm,
    /// Ask again later, for this reason.
    Wait(String),
}

/// One answer for each peer's address.
pub(super) type Round = Vec<(String, Seen)>;

/// The state of the decision.
#[derive(Debug)]
pub(super) struct Formation {
    name: String,
    address: String,
    /// Sorted. Empty for a member that only joins.
    initial_members: Vec<String>,
    /// The previous round, if all peers were empty in it.
    previous: Option<Round>,
}

impl Formation {
    pub(super) fn new(name: &str, address: &str, initial_members: Vec<String>) -> Self {
        Self { name: name.into(), address: address.into(), initial_members, previous: None }
    }

    /// Decides after a round, which must have begun after the previous one ended.
    pub(super) fn decide(&mut self, round: Round) -> Step {
        let previous = self.previous.take();

        // A cluster that already exists is always joined.
        let members = round.iter().filter_map(|(address, seen)| match seen {
            Seen::Member(cluster) => Some((address.clone(), cluster)),
            Seen::Unknown(_) | Seen::Empty { .. } | Seen::Busy => None,
        });
        let (addresses, clusters): (Vec<String>, BTreeSet<&String>) = members.unzip();
        if clusters.len() > 1 {
            return Step::Wait(format!(
                "the members at {} belong to different clusters: empty the data_dir of the wrong ones",
                addresses.join(", ")
            ));
        }
        if !addresses.is_empty() {
            return Step::Join(addresses);
        }

        // Founding needs two identical rounds without an obstacle, as the module's header explains.
        if let Some(reason) = self.obstacle(&round) {
            return Step::Wait(reason);
        }
        if previous.as_ref() == Some(&round) {
            return Step::Found;
        }
        self.previous = Some(round);
        Step::Confirm
    }

    /// Returns the reason why this member cannot found a cluster after this round.
    fn obstacle(&self, round: &Round) -> Option<String> {
        let mut names = BTreeSet::from([&self.name]);
        for (address, seen) in round {
            let problem = match seen {
                Seen::Unknown(reason) => reason.clone(),
                Seen::Busy | Seen::Member(_) => "it is joining or founding a cluster".to_owned(),
                Seen::Empty { .. } if self.initial_members.is_empty() => {
                    "it has no data".to_owned()
                }
                Seen::Empty { initial_members, .. } if *initial_members != self.initial_members => {
                    "its initial_members differ from this member's: make them the same".to_owned()
                }
                Seen::Empty { name, .. } if !names.insert(name) => {
                    format!("its member_name `{name}` is in use: give each member its own")
                }
                Seen::Empty { .. } => continue,
            };
            return Some(format!("waiting for {address}: {problem}"));
        }

        match self.initial_members.first() {
            Some(founder) if *founder == self.address => None,
            Some(founder) => Some(format!("waiting for {founder} to found the cluster")),
            None => Some("waiting for a cluster to join".to_owned()),
        }
    }
}

#[cfg(test)]
#[path = "decision_tests.rs"]
mod tests;
