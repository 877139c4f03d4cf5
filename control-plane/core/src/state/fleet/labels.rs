//! Node labels set by operators.
//!
//! They are stored separately from the labels in a node's configuration. Registering again does not
//! change operator labels, and a configured label applies again once its override is removed.
//! `towline_proto::labels` defines the precedence.

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::labels::{LABELS_MAX, check_all, check_key, key};
use towline_proto::remedy::Remedy;
use towline_proto::v1;

use super::nodes::no_node;
use crate::refusal::Refusal;
use crate::state::{ApplyResult, State};

/// Validates a request and converts it to a command.
pub(crate) fn checked(request: v1::LabelNodeRequest) -> Result<v1::LabelNodeCommand, Refusal> {
    let v1::LabelNodeRequest { idempotency_key: _, name, labels, removed_keys } = request;
    check_all(&labels).map_err(Refusal::invalid)?;
    if removed_keys.len() > LABELS_MAX {
        return Err(Refusal::invalid(format!(
            "at most {LABELS_MAX} labels can be removed at once"
        )));
    }
    removed_keys.iter().try_for_each(|key| check_key(key)).map_err(Refusal::invalid)?;
    let mut keys = BTreeSet::new();
    let given = labels.iter().map(|label| key(label));
    for key in given.chain(removed_keys.iter().map(String::as_str)) {
        if !keys.insert(key) {
            return Err(Refusal::invalid(format!("`{key}` is specified more than once")));
        }
    }
    if keys.is_empty() {
        return Err(Refusal::invalid("no labels specified: set or remove at least one")
            .with_remedy(Remedy::SpecifyLabels));
    }
    Ok(v1::LabelNodeCommand { name, labels, removed_keys })
}

impl State {
    pub(in crate::state) fn label_node(
        &mut self,
        command: &v1::LabelNodeCommand,
    ) -> Result<ApplyResult, Refusal> {
        let name = &command.name;
        let node = self.nodes.id_of(name).and_then(|id| self.nodes.get_mut(id));
        let node = node.ok_or_else(|| no_node(name))?;

        let mut merged: BTreeMap<&str, &String> =
            node.operator_labels.iter().map(|label| (key(label), label)).collect();
        for gone in &command.removed_keys {
            let own = node.labels.iter().find(|label| key(label) == gone);
            if merged.remove(gone.as_str()).is_none()
                && let Some(own) = own
            {
                return Err(Refusal::precondition(format!(
                    "`{own}` is in the node's own configuration: remove it from `labels` in that \
                     file, or override its value"
                ))
                .with_remedy(Remedy::OverrideLabel { node: name.clone(), key: gone.clone() }));
            }
        }

        merged.extend(command.labels.iter().map(|label| (key(label), label)));
        if merged.len() > LABELS_MAX {
            return Err(Refusal::precondition(format!(
                "node `{name}` would have {} operator labels; the limit is {LABELS_MAX}: \
                 remove some",
                merged.len()
            ))
            .with_remedy(Remedy::RemoveLabels { node: name.clone() }));
        }

        let merged: Vec<String> = merged.into_values().cloned().collect();
        node.operator_labels = merged;
        let node = node.clone();
        self.revision += 1;
        Ok(ApplyResult::Judged(Box::new(node)))
    }
}
