//! Checks that each node has the current rules and secrets of its running sandboxes.

use towline_control_core::State;
use towline_proto::v1::{self, node_directive::Directive};

use super::World;

impl World {
    /// Completes the `access` directives that a member sends, as its driver does.
    pub(super) fn fill_access(&self, member: usize, directives: &mut [v1::NodeDirective]) {
        let Some(core) = &self.members[member].core else { return };
        for directive in directives {
            if let Some(Directive::Access(access)) = &mut directive.directive {
                core.state().policies.fill(access);
            }
        }
    }

    /// Describes a sandbox whose node has outdated rules, or a value that it does not need.
    pub(super) fn outdated_access(&self, state: &State) -> Option<String> {
        state.sandboxes.after(None).find_map(|(id, record)| {
            let sandbox = record.sandbox.as_ref()?;
            let spec = sandbox.spec.as_ref()?;
            let node = *self.placed.get(&(sandbox.id.clone(), sandbox.epoch))?;
            let actual = self.access.get(&(sandbox.id.clone(), node))?;

            if !record.computing {
                let mut specs = actual.secrets.iter().filter_map(|secret| secret.spec.as_ref());
                let has_value = specs.any(|spec| !spec.sealed.is_empty());
                return has_value.then(|| format!("{id} has ended, and its node keeps a secret"));
            }

            let secrets = spec.secrets.iter().map(|name| v1::NamedSecret {
                name: name.clone(),
                spec: Some(v1::SecretSpec::default()),
            });
            let mut wanted = v1::SandboxAccess {
                policy: spec.policy.clone(),
                allowances: sandbox.allowances.clone(),
                secrets: secrets.collect(),
                ..actual.clone()
            };
            state.policies.fill(&mut wanted);
            (*actual != wanted).then(|| format!("the node of {id} has {actual:?}, not {wanted:?}"))
        })
    }
}
