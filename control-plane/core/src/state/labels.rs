//! What operators say of nodes, beside what those say of themselves.
//!
//! The two are kept apart: a node that registers again changes nothing that an operator said, and its own label
//! counts again once an operator's is taken away. Left out: which of them counts (`towline_proto::labels`).

use std::collections::{BTreeMap, BTreeSet};

use towline_proto::labels::{LABELS_MAX, check_all, check_key, key};
use towline_proto::v1;

use super::{ApplyResult, State};
use crate::refusal::Refusal;

/// The command for a request, if that is sound.
pub(crate) fn checked(request: v1::LabelNodeRequest) -> Result<v1::LabelNodeCommand, Refusal> {
    let v1::LabelNodeRequest { idempotency_key: _, name, labels, removed_keys } = request;
    check_all(&labels).map_err(Refusal::invalid)?;
    if removed_keys.len() > LABELS_MAX {
        return Err(Refusal::invalid(format!(
            "at most {LABELS_MAX} labels are taken away at once"
        )));
    }
    removed_keys.iter().try_for_each(|key| check_key(key)).map_err(Refusal::invalid)?;
    let mut keys = BTreeSet::new();
    let given = labels.iter().map(|label| key(label));
    for key in given.chain(removed_keys.iter().map(String::as_str)) {
        if !keys.insert(key) {
            return Err(Refusal::invalid(format!("`{key}` is named twice: say one thing of it")));
        }
    }
    if keys.is_empty() {
        return Err(Refusal::invalid(
            "say which labels: `key=value` gives one, `key-` takes it away",
        ));
    }
    Ok(v1::LabelNodeCommand { name, labels, removed_keys })
}

impl State {
    pub(super) fn label_node(
        &mut self,
        asked: &v1::LabelNodeCommand,
    ) -> Result<ApplyResult, Refusal> {
        let name = &asked.name;
        let node = self.nodes.id_of(name).and_then(|id| self.nodes.get_mut(id));
        let node =
            node.ok_or_else(|| Refusal::not_found(format!("no node `{name}`: see `tow node ls`")))?;
        let mut said: BTreeMap<&str, &String> =
            node.operator_labels.iter().map(|label| (key(label), label)).collect();
        for gone in &asked.removed_keys {
            let own = node.labels.iter().find(|label| key(label) == gone);
            if said.remove(gone.as_str()).is_none()
                && let Some(own) = own
            {
                return Err(Refusal::precondition(format!(
                    "`{own}` is in the node's own configuration: take it out of `labels` there, or \
                     override it (`tow node label {name} {gone}=…`)"
                )));
            }
        }
        said.extend(asked.labels.iter().map(|label| (key(label), label)));
        if said.len() > LABELS_MAX {
            return Err(Refusal::precondition(format!(
                "node `{name}` would have {} labels of operators, and {LABELS_MAX} are possible: take \
                 some away (`tow node label {name} KEY-`)",
                said.len()
            )));
        }
        let said: Vec<String> = said.into_values().cloned().collect();
        node.operator_labels = said;
        let node = node.clone();
        self.revision += 1;
        Ok(ApplyResult::Judged(Box::new(node)))
    }
}
