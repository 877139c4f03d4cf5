//! The steps of `tow down --host`.

use std::time::Duration;

use serde::Serialize;
use tokio::time::sleep;
use towline_sdk::ssh_routes::SshDestination;
use towline_sdk::{Client, ErrorKind, Reason, login};
use towline_system::time::Poll;
use towline_workspace::error::{Failure, Result};

use crate::contexts;
use crate::dialog::Dialog;
use crate::facts::State;
use crate::machine::{Machine, REPEAT, call};

/// Time that the control plane has to notice that a node is gone, and the interval between checks.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
const SILENCE_INTERVAL: Duration = Duration::from_secs(1);

/// A machine that is down.
#[derive(Debug, Serialize)]
#[serde(tag = "schema", rename = "towline.host-down/1")]
pub struct DownView {
    /// The machine, as the user named it.
    pub host: String,
    /// Whether the data was deleted too.
    pub purged: bool,
}

/// Removes the services from the hosts, and with `purge` their data. Passes each host to `done`.
pub async fn down(
    hosts: &[SshDestination],
    purge: bool,
    is_confirmed: bool,
    dialog: &dyn Dialog,
    done: impl Fn(&DownView) -> std::io::Result<()>,
) -> Result<()> {
    let mut machines = Vec::new();
    for destination in hosts {
        let machine = Machine::open(destination, dialog).await?;
        let state = machine.inspect(&machine.step("looking for an installation")).await?;
        machines.push((machine, state));
    }
    // A node needs the member to stop its sandboxes in order.
    machines.sort_by_key(|(_, state)| state.has_member());
    if purge && !is_confirmed {
        let loss = |(machine, state): &(Machine<'_>, State)| match state.has_member() {
            true => format!("the whole cluster of {}", machine.destination),
            false => format!("the sandboxes and images on {}", machine.destination),
        };
        let losses: Vec<String> = machines.iter().map(loss).collect();
        dialog.confirm(&format!("Delete {} for good?", losses.join(" and ")))?;
    }
    let ended: Vec<&str> = machines
        .iter()
        .filter_map(|(_, state)| Some(state.member_ca.as_ref()?.cluster()))
        .collect();
    for (machine, state) in &machines {
        let (doing, action) = match purge {
            true => ("removing the services and their data", "purge"),
            false => ("stopping the sandboxes and removing the services", "remove"),
        };
        machine.run(&machine.step(doing), &[call!["take_down", action]], REPEAT).await?;
        if purge {
            forget(machine, state, &ended, dialog).await?;
        }
        done(&DownView { host: machine.destination.to_string(), purged: purge })?;
    }
    Ok(())
}

/// Removes the contexts of an erased member, or an erased node from a cluster that has not `ended`.
async fn forget(
    machine: &Machine<'_>,
    state: &State,
    ended: &[&str],
    dialog: &dyn Dialog,
) -> Result<()> {
    let known = contexts::list()?;
    let of = |cluster: &str| -> Vec<&str> {
        let found = known.iter().filter(|known| known.member.is_some() && known.cluster == cluster);
        found.map(|known| known.name.as_str()).collect()
    };
    for context in state.member_ca.iter().flat_map(|ca| of(ca.cluster())) {
        login::logout(context)?;
        dialog.reporter().hint(format!("removed context `{context}`"));
    }
    let Some(node) = state.node_identity.as_ref().filter(|node| !ended.contains(&node.cluster()))
    else {
        return Ok(());
    };
    let step = machine.step("removing the node from its cluster");
    let name = node.name();
    let removed = match of(node.cluster()).first() {
        Some(context) => remove_node(context, name).await,
        None => Err(Failure::new("no context leads to it")),
    };
    drop(step);
    if let Err(error) = removed {
        dialog.reporter().warning(format!(
            "the cluster still lists node `{name}`: {error}; `tow node rm {name}` removes it, after \
             `tow rm` has removed its sandboxes"
        ));
    }
    Ok(())
}

async fn remove_node(context: &str, name: &str) -> Result<()> {
    if let Some((stored, mut routes)) = contexts::load(context)? {
        routes.set_node(name, None);
        routes.store(&stored)?;
    }
    let admin = Client::open(Some(context)).await?.admin();
    let poll = Poll::new(SILENCE_TIMEOUT, SILENCE_INTERVAL);
    while let Err(error) = admin.declare_node_lost(name).await {
        match error.kind() {
            ErrorKind::Refused(Reason::NotFound) => return Ok(()),
            ErrorKind::Refused(Reason::FailedPrecondition) if poll.pause_with(sleep).await => {}
            _ => return Err(error.into()),
        }
    }
    Ok(admin.remove_node(name).await?)
}
