//! Validation of the service part of a spec.

use towline_proto::services::check_name;
use towline_proto::v1;

use crate::refusal::Refusal;

/// Maximum number of a service's ports.
const PORTS_MAX: usize = 16;

/// Maximum size of a service's variables for its owner, whose record holds them too.
const OWNER_ENV_MAX: usize = 4096;

/// Validates the service part of a spec.
pub(crate) fn check_service(spec: &v1::SandboxSpec) -> Result<(), Refusal> {
    let Some(service) = &spec.service else { return Ok(()) };
    check_name(&service.name).map_err(|error| Refusal::invalid(error.to_string()))?;

    let are_ports = service.ports.iter().all(|port| (1..=u16::MAX.into()).contains(port));
    if !(1..=PORTS_MAX).contains(&service.ports.len()) || !are_ports {
        return Err(Refusal::invalid(format!(
            "a service has 1 to {PORTS_MAX} ports, each 1 to 65535"
        )));
    }

    let size: usize = service.owner_env.iter().map(String::len).sum();
    if size > OWNER_ENV_MAX || !service.owner_env.iter().all(|text| is_variable(text)) {
        return Err(Refusal::invalid(format!(
            "a service's variables for its owner are `NAME=value`, of up to {OWNER_ENV_MAX} bytes in all"
        )));
    }

    if spec.needs_lease() {
        return Err(Refusal::invalid("a service stays on its owner's node: disable rescheduling"));
    }
    Ok(())
}

/// Returns whether a text has the form `NAME=value`.
fn is_variable(text: &str) -> bool {
    text.find('=').is_some_and(|at| at > 0) && !text.contains('\0')
}
