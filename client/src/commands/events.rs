//! `tow events`: prints a sandbox's event feed from its node, and its phase changes from the
//! control plane.

use clap::Args;
use towline_proto::v1;
use towline_sdk::feed;

use super::run::named_or_current;
use crate::cluster::{Cluster, Start};
use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::{Printer, events, json, time};
use crate::sandbox;
use crate::tunnel::guest::Guest;

/// Arguments of `tow events`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Follow events until the sandbox is removed
    #[arg(short, long)]
    pub follow: bool,
    /// Print one JSON object per event
    #[arg(long)]
    pub json: bool,
    /// Name or ID of the sandbox [default: the current folder's]
    #[arg(value_name = "NAME")]
    pub name: Option<String>,
}

pub(super) async fn run(args: EventsArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let found = named_or_current(&cluster, args.name.as_deref()).await?;
    let guest = Guest::of(env, cluster.clone(), &found)?;
    let print = |entry: &v1::FeedEntry| print_entry(&env.printer, entry);
    if !args.follow {
        for entry in feed::read(&guest, 0).await? {
            print(&entry)?;
        }
        print_phase(&env.printer, &found, found.since_ms)?;
        return Ok(Exit::OK);
    }
    let mut last = None;
    let phases = cluster.watch_sandbox(&found, |now| {
        let state = (json::phase(now), json::desired(now), sandbox::reason(now));
        if last.as_ref() == Some(&state) {
            return Ok(());
        }
        last = Some(state);
        print_phase(&env.printer, now, time::now_ms())
    });
    // The feed can end early. Only the control plane knows when the sandbox is gone.
    tokio::select! {
        ended = phases => ended?,
        broken = feed::follow(&guest, print) => broken?,
    }
    Ok(Exit::OK)
}

pub(super) fn print_entry(printer: &Printer, entry: &v1::FeedEntry) -> anyhow::Result<()> {
    if printer.json() {
        return Ok(printer.object(&events::entry(entry))?);
    }
    let line = format!("{} {}", time::local(entry.unix_ms), events::line(entry));
    Ok(printer.answer(line)?)
}

fn print_phase(printer: &Printer, now: &v1::Sandbox, at_ms: u64) -> anyhow::Result<()> {
    if printer.json() {
        return Ok(printer.object(&events::phase(now))?);
    }
    let reason = match sandbox::reason(now) {
        reason if reason.is_empty() => String::new(),
        reason => format!(": {reason}"),
    };
    let phase = json::phase(now);
    let wanted = match json::desired(now) {
        desired if desired == phase => String::new(),
        desired => format!(" (desired: {desired})"),
    };
    Ok(printer.answer(format!("{} phase {phase}{wanted}{reason}", time::local(at_ms)))?)
}
