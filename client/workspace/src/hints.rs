//! The `hint:` line for an SDK error: the `tow` command to run next.

mod remedy;

use std::error::Error as _;

use towline_proto::remedy::Remedy;
use towline_sdk::session::SessionError;
use towline_sdk::transport::TransportError;
use towline_sdk::v1::StreamErrorCode;
use towline_sdk::{Error, ErrorKind, Reason, env_vars, human};

pub use remedy::advice;

const STATUS: &str = "`tow status` shows the cluster's health";

/// Returns the hint for `error`, if there is one.
pub(crate) fn for_error(error: &Error) -> Option<String> {
    // A cause that has a hint of its own is the most specific.
    if let Some(transport) = error.source().and_then(|e| e.downcast_ref::<TransportError>()) {
        let hint = human::printable(&transport.hint);
        if hint.is_empty() {
            return None;
        }
        let is_command = hint.starts_with("tow ");
        return Some(if is_command { format!("`{hint}`") } else { hint });
    }
    if let Some(SessionError::NotTakenBack(renewal)) = error.source().and_then(|e| e.downcast_ref())
    {
        return Some(renewal.hint());
    }

    match error.kind() {
        ErrorKind::Unreachable if error.is_from_admin_socket() => {
            return Some(
                "check that towline-control-plane is running on this machine, and that you \
                 are its user or root"
                    .into(),
            );
        }
        ErrorKind::Refused(Reason::NotLeader) if error.is_from_admin_socket() => {
            return Some("use the leader's admin socket, or `tow login` as an operator".into());
        }
        _ => {}
    }

    // The control plane's remedy takes precedence over the general advice for the error's kind.
    if let Some(remedy) =
        error.details().and_then(|details| Remedy::from_metadata(&details.metadata))
    {
        return Some(advice(&remedy));
    }

    Some(match (error.kind(), error.sandbox()) {
        (ErrorKind::Unreachable, _) if is_untrusted(error) => {
            "if the cluster's keys were rotated or it was created again, `tow login` joins it".into()
        }
        (ErrorKind::Unreachable, _) => format!("{STATUS}; `tow doctor` checks this machine"),
        (ErrorKind::Refused(Reason::NotLoggedIn), _) if env_vars::get(env_vars::TOWLINE_TOKEN).is_some() => {
            "`tow token create --scoped` creates another token for TOWLINE_TOKEN".into()
        }
        (ErrorKind::Refused(Reason::NotLoggedIn), _) => {
            "`tow login` renews your identity; in an embedded cluster, `tow down` and `tow up --detach` do".into()
        }
        (ErrorKind::TimedOut, Some(name)) => format!("{STATUS}, `tow inspect {name}` the sandbox's"),
        (ErrorKind::TimedOut | ErrorKind::Disconnected, _) => format!("it is safe to try again; {STATUS}"),
        (ErrorKind::SandboxFailed, Some(name)) => {
            format!("`tow start {name}` tries again, `tow rm {name}` removes it")
        }
        (ErrorKind::SandboxLost, Some(name)) => {
            format!(
                "`tow rm {name}` removes its record; `tow run` then creates a new sandbox. With a \
                 checkpoint, `tow restore --sandbox {name}` brings it back"
            )
        }
        (ErrorKind::SandboxChanged, Some(name)) => format!("`tow why {name}`"),
        (ErrorKind::CheckpointFailed | ErrorKind::RelocationFailed, Some(name)) => {
            format!("it is safe to try again; `tow why {name}` shows the sandbox's state")
        }
        (ErrorKind::Stream(StreamErrorCode::Unsupported), _) => {
            "if its node was upgraded while the sandbox ran, `tow restart` upgrades the sandbox too".into()
        }
        (ErrorKind::Stream(StreamErrorCode::NoSpace), _) => "`tow prune` frees unused space".into(),
        _ => return None,
    })
}

/// Returns whether the member's certificate is from an unknown CA. A gRPC status keeps only the
/// text of the TLS error.
fn is_untrusted(error: &Error) -> bool {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes
        .map(ToString::to_string)
        .any(|text| text.contains("BadSignature") || text.contains("UnknownIssuer"))
}
