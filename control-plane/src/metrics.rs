//! What operators watch of a member, and whether it is well: whether it knows who leads.
//!
//! Left to `towline-link`: how that is served.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::net::TcpListener;
use towline_control_core::{Metrics, Resources};
use towline_link::metrics::{self, Condition, Histogram, Outcomes, histogram, resources};
use towline_proto::v1;

use crate::driver::Handle;

/// How long things took.
#[derive(Debug, Clone)]
pub struct Durations {
    /// Requests, from their arrival to their answer, by outcome.
    pub requests: Outcomes,
    /// The log's syncs to the disk.
    pub syncs: Histogram,
}

impl Default for Durations {
    fn default() -> Self {
        Self { requests: Outcomes::new(short), syncs: short() }
    }
}

/// From 0.1 ms to 13 s.
fn short() -> Histogram {
    histogram(Duration::from_micros(100), 18)
}

/// Serves until `stop` is ready.
pub(crate) async fn serve(
    listener: TcpListener,
    core: Handle,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let ask = move || {
        let core = core.clone();
        async move { condition(&core).await }
    };
    metrics::serve(listener, ask, stop).await.context("serving metrics")
}

async fn condition(core: &Handle) -> Result<Condition, String> {
    let figures = core.figures().await.map_err(|status| status.message().to_owned())?;
    let unwell = (!figures.has_leader).then(|| "no member leads".to_owned());
    Ok(Condition { unwell, figures: named(&figures, core.durations()) })
}

fn named(figures: &Metrics, durations: &Durations) -> metrics::Figures {
    let mut all = metrics::Figures::default();
    all.one("leader", "Whether this member leads", figures.leads.into());
    all.one("raft_term", "Raft's term", figures.term);
    all.one("raft_committed_index", "Log entries that a majority has", figures.committed);
    all.one("raft_applied_index", "Log entries in this member's state", figures.applied);

    let members = |value: fn(&v1::Member) -> u64| {
        let named = figures.members.iter().map(|member| {
            let record = member.record.as_ref();
            (record.map(|record| record.name.clone()).unwrap_or_default(), value(member))
        });
        named.collect::<Vec<_>>()
    };
    if figures.leads {
        let (answer, behind) = (members(|it| it.answers.into()), members(|it| it.behind));
        all.by("member_answers", "Whether the leader hears a member", "member", answer);
        all.by("member_behind_entries", "Log entries a member lacks", "member", behind);
    }
    all.by("nodes", "Nodes by state", "state", figures.nodes.clone());
    all.by("sandboxes", "Sandboxes by phase", "phase", figures.sandboxes.clone());
    let amounts = |of: Resources, gpus_milli: u64| {
        let mut amounts = resources(of.cpus, of.memory_mib, of.disk_mib);
        amounts.push(("gpu_thousandths".to_owned(), gpus_milli));
        amounts
    };
    let offered = amounts(figures.offered, figures.gpus_offered_milli);
    let reserved = amounts(figures.reserved, figures.gpus_reserved_milli);
    all.by("offered", "What all nodes offer", "resource", offered);
    all.by("reserved", "What sandboxes have of it", "resource", reserved);

    all.outcomes("request", "Requests until their answer", &durations.requests);
    all.durations("log_sync", "Syncs of the log to the disk", &durations.syncs);
    all
}
