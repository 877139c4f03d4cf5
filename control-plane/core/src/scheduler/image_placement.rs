//! Image replication: each named image is assigned to two nodes, so that it survives the loss of
//! one.
//!
//! Consistent hashing (Karger et al., 1997) maps nodes and images to a ring, and an image belongs
//! to the next two nodes. Few images move when a node joins or leaves.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::NodeId;
use towline_proto::v1::NodeRecord;

use crate::random::fingerprint;
use crate::state::State;
use crate::state::draining::drain_of;
use crate::state::nodes::is_silent;

/// Replicas per image.
const COPIES: usize = 2;
/// Ring positions per node. More positions balance the load better.
const POINTS: u8 = 16;
/// Period for which an unresponsive node retains its assignments.
const GRACE_MS: u64 = 10 * 60 * 1000;

/// Returns the manifest digests assigned to each node.
pub(crate) fn holders(state: &State) -> BTreeMap<NodeId, BTreeSet<String>> {
    let is_eligible = |record: &NodeRecord| {
        let gone = is_silent(record) && state.now_ms > record.since_ms + GRACE_MS;
        record
            .node
            .as_ref()
            .is_some_and(|node| !node.embedded && !node.declared_lost && !node.released)
            && !gone
    };
    let all: Vec<_> = state.nodes.iter().filter(|(_, record)| is_eligible(record)).collect();
    // Exclude drained nodes if enough others remain.
    let stays = |record: &NodeRecord| drain_of(record).is_none();
    let enough = all.iter().filter(|(_, record)| stays(record)).count() >= COPIES;
    let nodes = all.into_iter().filter(|(_, record)| !enough || stays(record)).map(|(id, _)| id);
    let points = nodes.flat_map(|id| {
        (0..POINTS).map(move |point| (fingerprint(&[id.as_bytes(), &[point][..]].concat()), id))
    });
    let ring: BTreeMap<u64, NodeId> = points.collect();
    let mut holders: BTreeMap<NodeId, BTreeSet<String>> = BTreeMap::new();
    for image in state.images.iter() {
        let place = fingerprint(image.digest.as_bytes());
        let following = ring.range(place..).chain(ring.range(..place)).map(|(_, id)| *id);
        let mut chosen = BTreeSet::new();
        for node in following {
            chosen.insert(node);
            if chosen.len() == COPIES {
                break;
            }
        }
        for node in chosen {
            holders.entry(node).or_default().insert(image.digest.clone());
        }
    }
    holders
}

/// Inverts `holders`: returns the nodes assigned to each manifest digest.
pub(crate) fn by_digest(
    holders: &BTreeMap<NodeId, BTreeSet<String>>,
) -> BTreeMap<String, Vec<NodeId>> {
    let mut nodes: BTreeMap<String, Vec<NodeId>> = BTreeMap::new();
    for (node, digests) in holders {
        for digest in digests {
            nodes.entry(digest.clone()).or_default().push(*node);
        }
    }
    nodes
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{Image, Node, NodeState};

    use super::*;

    fn state(nodes: u8, images: u8) -> State {
        let mut state = State::default();
        for n in 0..nodes {
            let mut node = Node { id: vec![n; 16], name: format!("n{n}"), ..Default::default() };
            node.set_state(NodeState::Ready);
            state.nodes.insert(NodeRecord { node: Some(node), ..Default::default() }).unwrap();
        }
        for n in 0..images {
            let image = Image { name: n.to_string(), digest: n.to_string(), ..Default::default() };
            state.images.insert(image);
        }
        state
    }

    #[test]
    fn images_have_two_replicas_and_few_move_on_join() {
        let of = |nodes| {
            let mut placed: BTreeSet<(String, NodeId)> = BTreeSet::new();
            for (node, images) in holders(&state(nodes, 200)) {
                placed.extend(images.into_iter().map(|image| (image, node)));
            }
            placed
        };
        assert_eq!(of(1).len(), 200, "one node holds all images");
        let nodes = by_digest(&holders(&state(10, 200)));
        assert!(nodes.len() == 200 && nodes.values().all(|nodes| nodes.len() == COPIES));
        let (ten, eleven) = (of(10), of(11));
        assert_eq!((ten.len(), eleven.len()), (400, 400));
        let moved = ten.difference(&eleven).count();
        assert!((1..120).contains(&moved), "{moved} of 400 move to an eleventh node");
    }
}
