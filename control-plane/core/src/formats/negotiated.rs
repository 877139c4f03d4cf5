//! The command version that the members have in common.

use super::command::{ADOPTION, DEFAULT_PEER_VERSION, REVISED_RULES, VERSION};
use crate::refusal::Refusal;
use crate::state::State;

/// Returns the newest command version that every member supports.
pub(crate) fn cluster_version(state: &State) -> u32 {
    let all = state.members.present().map(|member| member.understands.max(DEFAULT_PEER_VERSION));
    let agreed = all.min().unwrap_or(VERSION).min(VERSION);
    if state.recovery.is_none() {
        return agreed;
    }

    // After a recovery the recorded versions are too low: a joining member has none yet, and the
    // recovered member has the one from its backup. That must not prevent adopting the nodes' reports.
    // Raising the version is safe, because no older member can read a recovered state anyway.
    agreed.max(if state.has_revised_rules() { REVISED_RULES } else { ADOPTION })
}

/// Returns the refusal for a command that some member does not support.
pub(crate) fn version_skew(state: &State) -> Refusal {
    let oldest = state.members.present().min_by_key(|member| member.understands);
    let name = oldest.map_or("", |member| member.name.as_str());
    // The first release reports no version, and neither does a member that is still joining.
    let is_unknown = oldest.is_some_and(|member| member.understands == 0);
    let advice = if is_unknown { ", or try again if it has only just joined" } else { "" };
    Refusal::precondition(format!(
        "member `{name}` of the control plane is of an older version that does not support this \
             request: upgrade it first{advice}"
    ))
}
