//! Image replication: each image that the cluster needs is assigned to two nodes, its holders, so
//! that it survives the loss of one.
//!
//! The holders follow from the replicated state. The leader sweeps over the images, a bounded number
//! in each tick, and tells the nodes whose lists have changed.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use towline_proto::ids::NodeId;
use towline_proto::v1::{self, NodeRecord, node_directive::Directive};

use crate::input::Effect;
use crate::scheduler::{Queries, Scheduler};
use crate::state::State;
use crate::state::cluster::ring::Ring;
use crate::state::fleet::draining::drain_of;
use crate::state::fleet::nodes::{has_disk_pressure, is_silent};
use crate::watch::node_sessions::directive;

/// Replicas per image.
pub(crate) const COPIES: usize = 2;
/// Number of nodes among which an image's holders are chosen.
const CANDIDATES_MAX: usize = 8;
/// Period for which an unresponsive node retains its assignments.
const GRACE_MS: u64 = 10 * 60 * 1000;
/// Number of eligible nodes below which they get a ring of their own, so that no lookup has to skip
/// thousands of others.
const FEW_NODES: usize = 64;
/// Ticks between the starts of sweeps.
const SWEEP_INTERVAL_TICKS: u64 = 10;
/// Maximum number of images that one tick examines, and of nodes that it notifies.
const PER_TICK_MAX: usize = 256;

/// The choice of holders in one state.
pub(crate) struct Holders<'state> {
    state: &'state State,
    ring: Cow<'state, Ring>,
    /// Whether drained nodes are eligible, because too few others remain.
    uses_drained: bool,
}

impl<'state> Holders<'state> {
    pub(crate) fn new(state: &'state State) -> Self {
        let mut holders =
            Self { state, ring: Cow::Borrowed(&state.nodes.ring), uses_drained: false };
        holders.uses_drained = holders.eligible().take(COPIES).count() < COPIES;

        let first: Vec<NodeId> = holders.eligible().take(FEW_NODES).collect();
        if first.len() < FEW_NODES.min(state.nodes.by_id.len()) {
            holders.ring = Cow::Owned(Ring::of(first));
        }
        holders
    }

    fn eligible(&self) -> impl Iterator<Item = NodeId> {
        self.state.nodes.iter().filter(|(_, record)| self.is_eligible(record)).map(|(id, _)| id)
    }

    fn is_eligible(&self, record: &NodeRecord) -> bool {
        let is_gone = is_silent(record) && self.state.now_ms > record.since_ms + GRACE_MS;
        !is_gone
            && record
                .node
                .as_ref()
                .is_some_and(|node| !node.embedded && !node.declared_lost && !node.released)
            && (self.uses_drained || drain_of(record).is_none())
    }

    /// Returns the holders of an image, in order of id.
    ///
    /// A holder that is short of disk space fetches nothing, so it gets a substitute. It remains a
    /// holder, or it would delete its images, recover, and fill up with them again.
    pub(crate) fn of(&self, digest: &str) -> Vec<NodeId> {
        let nodes =
            self.ring.following(digest).filter_map(|id| Some((id, self.state.nodes.get(id)?)));

        let mut chosen = Vec::new();
        let mut with_space = 0;
        for (id, record) in
            nodes.filter(|(_, record)| self.is_eligible(record)).take(CANDIDATES_MAX)
        {
            let has_space = !has_disk_pressure(record);
            if has_space || chosen.len() < COPIES {
                chosen.push(id);
            }
            with_space += usize::from(has_space);
            if with_space == COPIES {
                break;
            }
        }

        chosen.sort_unstable();
        chosen
    }
}

/// The leader's soft state: the holders as of the sweep.
#[derive(Debug, Default)]
pub(crate) struct ImagePlacement {
    pub(super) by_digest: BTreeMap<String, Vec<NodeId>>,
    by_node: BTreeMap<NodeId, BTreeSet<String>>,
    /// The number of each image's names and the time of the newest. They differ if a name has changed.
    named: BTreeMap<String, (usize, u64)>,
    /// The last digest that the sweep in progress has examined.
    cursor: Option<String>,
    /// Whether a sweep has finished. Until then the lists are partial, and none is sent.
    pub(super) is_complete: bool,
    /// The nodes that have not been sent their current list.
    outdated: BTreeSet<NodeId>,
}

impl ImagePlacement {
    /// Notes that a node has opened a session, which starts with an empty list.
    pub(crate) fn note_session(&mut self, node: NodeId) {
        if self.by_node.contains_key(&node) {
            self.outdated.insert(node);
        }
    }

    pub(super) fn assigned_to(&self, node: NodeId) -> impl Iterator<Item = &String> {
        self.by_node.get(&node).into_iter().flatten()
    }

    /// Examines the next images, and returns whether that has finished a sweep.
    fn sweep(&mut self, state: &State) -> bool {
        // Take the next digests from both the current assignment and the needed images, so that an image
        // that is no longer needed loses its holders.
        let after = self.cursor.take().unwrap_or_default();
        let assigned = self.by_digest.range::<str, _>((Bound::Excluded(&*after), Bound::Unbounded));
        let assigned = assigned.map(|(digest, _)| digest.as_str()).take(PER_TICK_MAX);
        let needed: BTreeSet<&str> = state.needed_images_after(&after).take(PER_TICK_MAX).collect();
        let both: BTreeSet<&str> = assigned.chain(needed.iter().copied()).collect();
        let batch: Vec<String> = both.into_iter().take(PER_TICK_MAX).map(str::to_owned).collect();
        self.cursor = batch.get(PER_TICK_MAX - 1).cloned();

        let holders = Holders::new(state);
        for digest in batch {
            let nodes = if needed.contains(&*digest) { holders.of(&digest) } else { Vec::new() };

            // The lists include the images' names, so a change of those outdates them too.
            let names = state.images.names_of(&digest);
            let summary = names
                .fold((0, 0), |(count, newest), name| (count + 1, name.created_ms.max(newest)));
            if self.named.remove(&digest).is_some_and(|before| before != summary) {
                self.outdated.extend(&nodes);
            }
            if !nodes.is_empty() {
                self.named.insert(digest.clone(), summary);
            }

            self.assign(digest, nodes);
        }

        self.is_complete |= self.cursor.is_none();
        self.cursor.is_none()
    }

    fn assign(&mut self, digest: String, nodes: Vec<NodeId>) {
        let before = self.by_digest.remove(&digest).unwrap_or_default();
        for node in before.iter().filter(|node| !nodes.contains(node)) {
            if self
                .by_node
                .get_mut(node)
                .is_some_and(|digests| digests.remove(&digest) && digests.is_empty())
            {
                self.by_node.remove(node);
            }
            self.outdated.insert(*node);
        }

        for node in nodes.iter().filter(|node| !before.contains(node)) {
            self.by_node.entry(*node).or_default().insert(digest.clone());
            self.outdated.insert(*node);
        }
        if !nodes.is_empty() {
            self.by_digest.insert(digest, nodes);
        }
    }
}

impl Scheduler<'_> {
    /// Continues the sweep and sends changed lists. Returns whether a sweep has just finished.
    pub(crate) fn place_images(&mut self, effects: &mut Vec<Effect>) -> bool {
        let placement = &mut self.soft.image_placement;
        let is_due = placement.cursor.is_some() || self.ticks.is_multiple_of(SWEEP_INTERVAL_TICKS);
        let has_finished = is_due && placement.sweep(self.state);
        if !placement.is_complete {
            return false;
        }

        for _ in 0..PER_TICK_MAX {
            let Some(node) = placement.outdated.pop_first() else { break };
            let Some(session) = self.sessions.by_node().get(&node) else { continue };
            if !self.sessions.has_inventory(node) {
                continue;
            }

            let names =
                placement.assigned_to(node).flat_map(|digest| self.state.images.names_of(digest));
            let images = v1::HeldImages {
                digests: placement.assigned_to(node).cloned().collect(),
                names: names.map(name_of).collect(),
            };
            effects
                .push(Effect::Directives(*session, vec![directive(Directive::HeldImages(images))]));
        }
        has_finished
    }
}

impl Queries<'_> {
    /// Returns the nodes assigned to an image.
    pub(crate) fn near(&self, digest: &str) -> Vec<NodeId> {
        self.soft.image_placement.by_digest.get(digest).cloned().unwrap_or_default()
    }
}

fn name_of(image: &v1::Image) -> v1::ImageName {
    let v1::Image { project, name, digest, bytes, created_ms, build, source, creator, .. } =
        image.clone();
    v1::ImageName { project, name, digest, bytes, created_ms, build, source, creator }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use towline_proto::v1::Node;

    use super::*;

    fn put_node(state: &mut State, number: u8, node: Node) {
        let node = Some(Node { id: vec![number; 16], name: format!("n{number}"), ..node });
        state.nodes.insert(NodeRecord { node, ..Default::default() }).unwrap();
    }

    fn put_images(state: &mut State, digests: std::ops::Range<usize>) {
        for (name, digest) in digests.enumerate() {
            let name = name.to_string();
            state.images.insert(v1::Image {
                name,
                digest: digest.to_string(),
                ..Default::default()
            });
        }
    }

    /// Runs one sweep, and returns the contents of the nodes' lists.
    fn swept(placement: &mut ImagePlacement, state: &State) -> BTreeSet<(String, NodeId)> {
        while !placement.sweep(state) {}
        let lists = placement.by_node.iter();
        lists.flat_map(|(node, held)| held.iter().map(|digest| (digest.clone(), *node))).collect()
    }

    #[test]
    fn images_have_two_replicas_and_few_move_on_join() {
        let [one, ten, eleven] = [1, 10, 11].map(|nodes| {
            let mut state = State::default();
            (0..nodes).for_each(|number| put_node(&mut state, number, Node::default()));
            put_images(&mut state, 0..200);
            swept(&mut ImagePlacement::default(), &state)
        });
        assert_eq!([one.len(), ten.len(), eleven.len()], [200, 400, 400]);
        let moved = ten.difference(&eleven).count();
        assert!((1..120).contains(&moved), "{moved} of 400 move to an eleventh node");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn one_sweep_catches_up_with_any_change(
            rounds in prop::collection::vec((prop::collection::vec(0..4, 0..200), 0..900usize, 0..900usize), 3),
        ) {
            let mut state = State::default();
            let mut placement = ImagePlacement::default();
            let mut before = BTreeSet::new();
            for (kinds, first, count) in rounds {
                for (number, kind) in (0..).zip([3, 3].into_iter().chain(kinds)) {
                    let drain = (kind == 0).then(v1::Drain::default);
                    put_node(&mut state, number, Node { drain, released: kind == 1, ..Node::default() });
                }
                put_images(&mut state, first..first + count);
                let open = state.nodes.iter().filter(|(_, record)| {
                    record.node.iter().any(|node| node.drain.is_none() && !node.released)
                });
                let ring = Ring::of(open.map(|(id, _)| id));
                let expected = state.images.iter().flat_map(|image| {
                    ring.following(&image.digest).take(2).map(|node| (image.digest.clone(), node))
                });
                let after = swept(&mut placement, &state);
                prop_assert_eq!(&after, &expected.collect());
                let changed = after.symmetric_difference(&before).map(|(_, node)| *node).collect();
                // A change of names also makes a list outdated.
                prop_assert!(std::mem::take(&mut placement.outdated).is_superset(&changed));
                before = after;
            }
        }
    }
}
