//! When a key rotation moves to its next phase. There is no IO here.
//!
//! Neighbouring phases trust each other's signatures, so the rotation moves on only when every
//! member and node has confirmed the current one.

use std::time::Duration;

use towline_proto::limits::LEAF_LIFE;
use towline_proto::v1::{KeyPhase, KeyStatus, RotateKeysRequest};

/// The reason why a request does not fit the current phase.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PlanError {
    #[error("the new keys are not in use yet: finish the rotation before retiring the old ones")]
    NotRotated,
    #[error("the previous keys are being retired: finish that before rotating again")]
    Retiring,
    #[error(
        "users who have not connected since the rotation would have to log in again: wait another \
         {}, or force it",
        humantime::format_duration(*.0)
    )]
    TooEarly(Duration),
}

/// Returns whether unresponsive nodes count as pending. They catch up when they return, unless the
/// old CA has been retired by then.
pub(crate) fn waits_for_silent_nodes(phase: KeyPhase, request: RotateKeysRequest) -> bool {
    request.retire && !request.force && phase != KeyPhase::Stable
}

/// Returns the phase to enter now, if any.
pub(crate) fn next_phase(
    status: &KeyStatus,
    request: RotateKeysRequest,
    now_ms: u64,
) -> Result<Option<KeyPhase>, PlanError> {
    let age = Duration::from_secs(now_ms.saturating_sub(status.since_ms) / 1000);
    let next = match (request.retire, status.phase()) {
        (false, KeyPhase::Stable) => KeyPhase::Staged,
        (false, KeyPhase::Staged) => KeyPhase::Rotated,
        (false, KeyPhase::Rotated) | (true, KeyPhase::Stable) => return Ok(None),
        (false, KeyPhase::Retiring) => return Err(PlanError::Retiring),
        (true, KeyPhase::Staged) => return Err(PlanError::NotRotated),
        (true, KeyPhase::Rotated) if age < LEAF_LIFE && !request.force => {
            return Err(PlanError::TooEarly(LEAF_LIFE - age));
        }
        (true, KeyPhase::Rotated) => KeyPhase::Retiring,
        (true, KeyPhase::Retiring) => KeyPhase::Stable,
    };

    let is_confirmed = status.pending_members.is_empty() && status.pending_nodes.is_empty();
    Ok(if is_confirmed { Some(next) } else { None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rotation_waits_for_confirmations_and_retires_after_a_day() {
        use KeyPhase::{Retiring, Rotated, Stable, Staged};
        let status = |phase: KeyPhase| KeyStatus { phase: phase.into(), ..Default::default() };
        let request = |retire, force| RotateKeysRequest { retire, force };
        let rotate = request(false, false);
        let retire = request(true, false);
        let day_ms = LEAF_LIFE.as_secs() * 1000;
        for (from, request, now_ms, expected) in [
            (Stable, rotate, 0, Ok(Some(Staged))),
            (Staged, rotate, 0, Ok(Some(Rotated))),
            (Rotated, rotate, 0, Ok(None)),
            (Retiring, rotate, 0, Err(PlanError::Retiring)),
            (Staged, retire, day_ms, Err(PlanError::NotRotated)),
            (Rotated, retire, day_ms - 1000, Err(PlanError::TooEarly(Duration::from_secs(1)))),
            (Rotated, retire, day_ms, Ok(Some(Retiring))),
            (Rotated, request(true, true), 0, Ok(Some(Retiring))),
            (Retiring, retire, 0, Ok(Some(Stable))),
            (Stable, retire, 0, Ok(None)),
        ] {
            assert_eq!(next_phase(&status(from), request, now_ms), expected, "{from:?}");
            let member = KeyStatus { pending_members: vec!["m2".into()], ..status(from) };
            let node = KeyStatus { pending_nodes: vec!["n1".into()], ..status(from) };
            for status in [member, node] {
                assert!(!matches!(next_phase(&status, request, now_ms), Ok(Some(_))), "{from:?}");
            }
        }
    }
}
