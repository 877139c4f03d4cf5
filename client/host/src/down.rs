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
use crate::plan::Known;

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

    // Take the member down last, because a node needs it to stop its sandboxes in order.
    machines.sort_by_key(|(_, state)| state.has_member());

    if purge && !is_confirmed {
        let mut losses = Vec::new();
        for (machine, state) in &machines {
            if state.has_member() {
                losses.push(format!("the whole cluster of {}", machine.destination));
            } else {
                losses.push(format!("the sandboxes and images on {}", machine.destination));
            }
        }
        dialog.confirm(&format!("Delete {} for good?", losses.join(" and ")))?;
    }

    let ending_clusters: Vec<&str> = machines
        .iter()
        .filter_map(|(_, state)| Some(state.member_ca.as_ref()?.cluster()))
        .collect();
    for (machine, state) in &machines {
        let (doing, action) = if purge {
            ("removing the services and their data", "purge")
        } else {
            ("stopping the sandboxes and removing the services", "remove")
        };
        machine.run(&machine.step(doing), &[call!["take_down", action]], REPEAT).await?;
        if purge {
            forget(machine, state, &ending_clusters, dialog).await?;
        }
        done(&DownView { host: machine.destination.to_string(), purged: purge })?;
    }
    Ok(())
}

/// Removes what still refers to an erased machine: the contexts of its member, and its node's entry in
/// the cluster, unless the same command also erases that cluster.
async fn forget(
    machine: &Machine<'_>,
    state: &State,
    ending_clusters: &[&str],
    dialog: &dyn Dialog,
) -> Result<()> {
    let known = contexts::list()?;
    for context in state.member_ca.iter().flat_map(|ca| contexts_of(&known, ca.cluster())) {
        login::logout(context)?;
        dialog.reporter().hint(format!("removed context `{context}`"));
    }

    let Some(node) =
        state.node_identity.as_ref().filter(|node| !ending_clusters.contains(&node.cluster()))
    else {
        return Ok(());
    };

    let step = machine.step("removing the node from its cluster");
    let name = node.name();
    let removal = match contexts_of(&known, node.cluster()).first() {
        Some(context) => remove_node(context, name).await,
        None => Err(Failure::new("no context leads to it")),
    };
    drop(step);

    if let Err(error) = removal {
        dialog.reporter().warning(format!(
            "the cluster still lists node `{name}`: {error}; `tow node rm {name}` removes it, after \
             `tow rm` has removed its sandboxes"
        ));
    }
    Ok(())
}

/// Returns the names of the contexts that `tow up --host` has made for a cluster.
fn contexts_of<'a>(contexts: &'a [Known], cluster: &str) -> Vec<&'a str> {
    contexts
        .iter()
        .filter(|known| known.member.is_some() && known.cluster == cluster)
        .map(|known| known.name.as_str())
        .collect()
}

async fn remove_node(context: &str, name: &str) -> Result<()> {
    if let Some((stored, mut routes)) = contexts::load(context)? {
        routes.set_node(name, None);
        routes.store(&stored)?;
    }

    // The control plane refuses to declare a node lost until it has noticed the node's silence.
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
