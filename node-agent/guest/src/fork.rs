//! Cloning this guest. The workload is frozen before the snapshot, so that it does not run in a
//! clone until that has its own entropy, clock, hostname and resync marker.
//!
//! Software in the sandbox can detect a fork through `/run/towline/fork`. The file is empty in an
//! original sandbox and is replaced in each clone, which wakes watchers. In a clone of a start
//! snapshot, `/run/towline/environment` has the variables that its running processes lack.

use std::path::Path;

use towline_proto::v1::Become;

use crate::boot::{self, Kernel};
use crate::configure::{ENTROPY_MIN, blocking, checked_hostname, set_clock};
use crate::reclaim::{balloon, trim};
use crate::refusal::Refusal;
use crate::root;
use crate::serve::Services;
use crate::settings::Settings;
use crate::workload::FreezeReason;

/// Freezes the workload.
pub(crate) async fn freeze(services: &Services, kernel: Kernel) -> Result<(), Refusal> {
    if kernel == Kernel::Shared {
        return Err(Refusal::invalid("only a guest with its own kernel can be forked"));
    }

    trim::if_due().await;
    let frozen = async {
        blocking(balloon::suspend).await?;
        services.execs.workload().freeze(FreezeReason::Fork).await
    };
    let frozen = frozen.await.inspect_err(|_| balloon::resume());
    frozen.map_err(|error| Refusal::io("cannot freeze the workload", &error))
}

/// Thaws the workload.
pub(crate) fn thaw(services: &Services) {
    balloon::resume();
    if let Err(error) = services.execs.workload().thaw(FreezeReason::Fork) {
        crate::agent::log(&format!("cannot thaw the workload: {error}"));
    }
}

/// Gives a restored guest fresh entropy and the time.
pub(crate) fn reseed(command: &Become) -> Result<(), Refusal> {
    if command.entropy.len() < ENTROPY_MIN {
        return Err(Refusal::invalid("the node sent too little entropy"));
    }
    boot::add_entropy(&command.entropy)
        .map_err(|error| Refusal::io("cannot add the node's entropy", &error))?;
    set_clock(command.unix_ns)
}

/// Gives this frozen guest the identity of a clone.
pub(crate) async fn become_clone(services: &Services, command: &Become) -> Result<(), Refusal> {
    // Reseed first: until then the clone shares its random state with its source and siblings.
    reseed(command)?;
    crate::events::become_clone();
    balloon::become_clone();

    let hostname = checked_hostname(&command.hostname)?;
    let fork = hex::encode(&command.fork_id);
    let announced = format!("{fork} {}\n", command.sandbox_id.escape_default());
    services
        .execs
        .workload()
        .set_hostname(&hostname)
        .await
        .map_err(|error| Refusal::io("cannot set the hostname", &error))?;

    let machine_id = command.machine_id.clone();
    let settings = command.own.as_ref().map(|own| {
        services.execs.set_own_settings(own);
        services.execs.settings()
    });

    // Sandbox files may block on a remote image.
    let renaming = blocking(move || {
        root::write_own_names(&hostname, &machine_id)?;
        if let Some(settings) = settings {
            root::announce_environment(&environment(&settings))?;
        }
        root::announce_fork(Path::new(root::ROOT), &announced)
    });
    renaming
        .await
        .map_err(|error| Refusal::io("cannot write the clone's hostname and machine id", &error))
}

/// Returns the variables of the sandbox and of its CA, in the form of `/proc/PID/environ`.
fn environment(settings: &Settings) -> Vec<u8> {
    let pairs = settings.env.iter().filter_map(|variable| {
        let at = variable.iter().position(|&byte| byte == b'=')?;
        Some((variable[..at].to_vec(), variable[at + 1..].to_vec()))
    });
    let mut variables = pairs.collect();
    if let Some(trust) = &settings.trust {
        trust.apply(&settings.files, &mut variables);
    }
    variables.iter().flat_map(|(name, value)| [name, &b"="[..], value, b"\0"].concat()).collect()
}
