//! Explains a command that was killed because its sandbox was stopped, removed or lost. The guest only
//! knows the signal; the reason is in the sandbox's record.

use std::time::Duration;

use towline_proto::lifecycle::Target;
use towline_proto::v1::{self};
use towline_sdk::human;

use crate::command::outcome::Ended;
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::{cluster, sandbox};

/// Deadline for reading the record. The command has ended, so its caller is waiting.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Prints why the sandbox was stopped, if that ended the command. Other exits cost no call.
pub async fn report(guest: &Guest<'_>, ended: &Ended, frontend: &dyn Frontend) {
    if !ended.may_be_from_stop() {
        return;
    }
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, guest.record()).await;
    let name = guest.name();
    let cause = match lookup {
        Ok(Ok(Some(record))) => cause(&record),
        Ok(Ok(None)) => Some(format!("sandbox {name} was removed")),
        _ if cluster::was_taken_down(frontend) => {
            Some(format!("`tow down` stopped sandbox {name}"))
        }
        _ => None,
    };
    if let Some(cause) = cause {
        frontend.reporter().warning(format!("the command ended because {cause}"));
    }
}

/// Describes what happened to a sandbox, if that ends its commands.
fn cause(record: &v1::Sandbox) -> Option<String> {
    let name = sandbox::name(record);
    Some(match (stop_reason(record), Target::of(record)) {
        _ if record.is_lost() => format!("the node of sandbox {name} was lost"),
        (_, Some(Target::Asleep(_))) if !record.desired().is_up() => {
            format!("sandbox {name} was put to sleep without its memory")
        }
        (Some(reason), _) => format!("sandbox {name} was stopped: {}", human::printable(reason)),
        (None, Some(Target::Stopped)) => {
            format!("sandbox {name} was stopped with `tow stop` or `tow down`")
        }
        (None, None) => format!("sandbox {name} was removed"),
        (None, Some(_)) => return None,
    })
}

/// Returns the reason why the cluster is currently stopping or rescheduling the sandbox.
fn stop_reason(record: &v1::Sandbox) -> Option<&str> {
    let observed = record.observed.as_ref()?;
    let reason = match Target::of(record)? {
        Target::Stopped => &record.desired_reason,
        // It is already starting on another node.
        Target::Running if record.boot_step().is_some() => &record.desired_reason,
        // It is still on the node that is being drained.
        Target::Running if record.phase() == v1::Phase::Stopping => &observed.reason,
        Target::Running if record.phase() == v1::Phase::Running && !record.is_acknowledged() => {
            &observed.reason
        }
        Target::Running | Target::Paused | Target::Asleep(_) => return None,
    };
    Some(reason.as_str()).filter(|reason| !reason.is_empty())
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{Desired, Phase};

    use super::*;

    #[test]
    fn only_a_current_stop_or_move_is_a_reason() {
        let reason = |desired: Desired, phase: Phase, generation| {
            let phase = phase.into();
            let reason = "leaving".to_owned();
            let record = v1::Sandbox {
                desired: desired.into(),
                desired_reason: "drained".into(),
                generation: 2,
                observed: Some(v1::Observed { phase, reason, generation, ..Default::default() }),
                ..Default::default()
            };
            stop_reason(&record).map(str::to_owned)
        };
        assert_eq!(reason(Desired::Stopped, Phase::Running, 1).unwrap(), "drained");
        assert_eq!(reason(Desired::Running, Phase::Running, 1).unwrap(), "leaving");
        assert_eq!(reason(Desired::Running, Phase::Stopping, 2).unwrap(), "leaving");
        assert_eq!(reason(Desired::Running, Phase::Booting, 2).unwrap(), "drained");
        assert_eq!(reason(Desired::Running, Phase::Running, 2), None, "it moved earlier");
    }
}
