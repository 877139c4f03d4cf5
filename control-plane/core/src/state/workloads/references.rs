//! An index of sandboxes by the policy and the secrets that they name.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::ids::SandboxId;
use towline_proto::v1;

use crate::state::tenants::policies::{Key, key};

type Index = BTreeMap<Key, BTreeSet<SandboxId>>;

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct References {
    by_policy: Index,
    by_secret: Index,
}

impl References {
    pub(crate) fn insert(&mut self, id: SandboxId, sandbox: &v1::Sandbox) {
        self.update(sandbox, |index, key| {
            index.entry(key).or_default().insert(id);
        });
    }

    pub(in crate::state) fn remove(&mut self, id: SandboxId, sandbox: &v1::Sandbox) {
        self.update(sandbox, |index, key| {
            if index.get_mut(&key).is_some_and(|ids| ids.remove(&id) && ids.is_empty()) {
                index.remove(&key);
            }
        });
    }

    fn update(&mut self, sandbox: &v1::Sandbox, change: impl Fn(&mut Index, Key)) {
        let Some(spec) = &sandbox.spec else { return };
        change(&mut self.by_policy, key(&sandbox.project, &spec.policy));
        for name in &spec.secrets {
            change(&mut self.by_secret, key(&sandbox.project, name));
        }
    }

    /// Iterates over the sandboxes that a policy or a ceiling applies to.
    pub(crate) fn under(&self, document: &Key) -> impl Iterator<Item = SandboxId> {
        self.sets_under(document).flatten().copied()
    }

    pub(in crate::state) fn count_under(&self, document: &Key) -> u32 {
        u32::try_from(self.sets_under(document).map(BTreeSet::len).sum::<usize>())
            .unwrap_or(u32::MAX)
    }

    fn sets_under(&self, document: &Key) -> impl Iterator<Item = &BTreeSet<SandboxId>> {
        // An empty project or name matches all.
        let (project, name) = document;
        let from = self.by_policy.range(document.clone()..);
        from.take_while(move |(key, _)| {
            (project.is_empty() || *project == key.0) && (name.is_empty() || *name == key.1)
        })
        .map(|(_, ids)| ids)
    }

    pub(crate) fn with_secret(&self, secret: &Key) -> impl Iterator<Item = SandboxId> {
        self.by_secret.get(secret).into_iter().flatten().copied()
    }

    pub(in crate::state) fn count_with_secret(&self, secret: &Key) -> u32 {
        u32::try_from(self.by_secret.get(secret).map_or(0, BTreeSet::len)).unwrap_or(u32::MAX)
    }
}
