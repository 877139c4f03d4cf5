//! A ring for consistent hashing (Karger et al., 1997). A key belongs to the nodes that follow it, so
//! few keys move when a node joins or leaves.

use std::collections::BTreeSet;

use towline_proto::ids::NodeId;

use crate::random::fingerprint;

/// Ring positions per node. More positions balance the load better.
const POINTS: u8 = 16;

#[derive(Debug, Clone, Default)]
pub(crate) struct Ring(BTreeSet<(u64, NodeId)>);

impl Ring {
    pub(crate) fn of(nodes: impl IntoIterator<Item = NodeId>) -> Self {
        Self(nodes.into_iter().flat_map(points).collect())
    }

    pub(in crate::state) fn insert(&mut self, node: NodeId) {
        self.0.extend(points(node));
    }

    pub(in crate::state) fn remove(&mut self, node: NodeId) {
        for point in points(node) {
            self.0.remove(&point);
        }
    }

    /// Iterates over all nodes, each once, in the order in which they follow a key.
    pub(crate) fn following(&self, key: &str) -> impl Iterator<Item = NodeId> + use<'_> {
        let start = (fingerprint(key.as_bytes()), NodeId::from_bytes([0; 16]));
        let mut seen = BTreeSet::new();
        let points = self.0.range(start..).chain(self.0.range(..start));
        points.map(|(_, node)| *node).filter(move |node| seen.insert(*node))
    }
}

fn points(node: NodeId) -> impl Iterator<Item = (u64, NodeId)> {
    (0..POINTS).map(move |point| (fingerprint(&[node.as_bytes(), &[point][..]].concat()), node))
}
