//! The nodes that have sandboxes of a user's folder, and so have its content in their caches.

use std::collections::BTreeMap;

use towline_proto::ids::NodeId;
use towline_proto::v1;

use super::node_id;

/// A project, an owner and the path of a folder. Nodes share cached content no further.
type Key = (String, String, Vec<u8>);

/// Counts of sandboxes, by their folder and then by node.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ByFolder(BTreeMap<Key, BTreeMap<NodeId, u32>>);

impl ByFolder {
    pub(in crate::state) fn insert(&mut self, sandbox: &v1::Sandbox) {
        if let Some((key, node)) = entry_of(sandbox) {
            *self.0.entry(key).or_default().entry(node).or_default() += 1;
        }
    }

    pub(in crate::state) fn remove(&mut self, sandbox: &v1::Sandbox) {
        let Some((key, node)) = entry_of(sandbox) else { return };
        let Some(counts) = self.0.get_mut(&key) else { return };
        match counts.get_mut(&node) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&node)),
        }
        if counts.is_empty() {
            self.0.remove(&key);
        }
    }

    /// Iterates over the nodes that have the folder of a new sandbox.
    pub(crate) fn nodes(
        &self,
        project: &str,
        owner: &str,
        spec: &v1::SandboxSpec,
    ) -> impl Iterator<Item = NodeId> {
        let counts = key(project, owner, spec).and_then(|key| self.0.get(&key));
        counts.into_iter().flat_map(BTreeMap::keys).copied()
    }
}

fn entry_of(sandbox: &v1::Sandbox) -> Option<(Key, NodeId)> {
    key(&sandbox.project, &sandbox.owner, sandbox.spec.as_ref()?)
        .zip(node_id(&sandbox.node_id).ok())
}

fn key(project: &str, owner: &str, spec: &v1::SandboxSpec) -> Option<Key> {
    let folder = spec.folder.as_ref()?;
    Some((project.to_owned(), owner.to_owned(), folder.path.clone()))
}
