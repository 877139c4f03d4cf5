//! `tow events` and `tow trace`: print a sandbox's event feed from its node, as a list with the phase
//! changes from the control plane, or as a tree.

mod source;
mod tree;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use towline_proto::events::KINDS;
use towline_proto::v1::{self, FeedKind};
use towline_sdk::feed::{self, Filter};
use towline_sdk::human;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::guest::Guest;
use towline_workspace::{parse, sandbox};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::lines::print_entry;
use crate::output::{Printer, events, json, time};
use source::Source;

/// Arguments of `tow events`.
#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Follow events until the sandbox is removed
    #[arg(short, long)]
    pub follow: bool,
    /// Show only these kinds of events, separated by commas
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = kinds())]
    pub kind: Vec<FeedKind>,
    /// Show only events since a time (2026-01-31T09:00) or from the last period (10m)
    #[arg(long, value_name = "TIME", value_parser = parse::since_ms)]
    pub since: Option<u64>,
    /// List the removed sandboxes that still have events
    #[arg(long, conflicts_with_all = ["follow", "kind", "since"])]
    pub removed: bool,
    /// Look for a removed sandbox only on this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Print one JSON object per event
    #[arg(long)]
    pub json: bool,
    /// Name or ID of the sandbox [default: this folder's]
    #[arg(value_name = "NAME")]
    pub name: Option<String>,
}

/// Arguments of `tow trace`.
#[derive(Debug, Args)]
pub struct TraceArgs {
    /// Show only events since a time (2026-01-31T09:00) or from the last period (10m)
    #[arg(long, value_name = "TIME", value_parser = parse::since_ms)]
    pub since: Option<u64>,
    /// Look for a removed sandbox only on this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Print one JSON object per line of the tree
    #[arg(long)]
    pub json: bool,
    /// Name or ID of the sandbox [default: this folder's]
    #[arg(value_name = "NAME")]
    pub name: Option<String>,
}

fn kinds() -> impl TypedValueParser<Value = FeedKind> {
    PossibleValuesParser::new(KINDS.map(|(_, name)| name)).map(|given: String| {
        let entry = KINDS.into_iter().find(|(_, name)| *name == given);
        entry.map_or(FeedKind::Unspecified, |(kind, _)| kind)
    })
}

pub(super) async fn run(args: EventsArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let name = args.name.as_deref();
    let node = args.node.as_deref();
    if args.removed {
        source::print_removed(&cluster, name, node, env).await?;
        return Ok(Exit::OK);
    }

    let source = Source::find(&cluster, name, node, env).await?;
    let has_phases = args.kind.is_empty() || args.kind.contains(&FeedKind::Note);
    let since_unix_ms = args.since.unwrap_or(0);
    let filter = Filter { kinds: args.kind, since_unix_ms, ..Filter::default() };

    // Without --follow, or for a removed sandbox, print the stored events and the current phase.
    let sandbox = match &source {
        Source::Live(sandbox) if args.follow => sandbox,
        _ => {
            for entry in source.read(&cluster, &filter, env).await? {
                print_entry(&env.printer, &entry)?;
            }
            if let Source::Live(sandbox) = &source
                && has_phases
                && sandbox.since_ms >= since_unix_ms
            {
                print_phase(&env.printer, sandbox, sandbox.since_ms)?;
            }
            return Ok(Exit::OK);
        }
    };

    // The control plane reports every change of the record. Print only those that change the state.
    let guest = Guest::of(env, cluster.clone(), sandbox)?;
    let mut last_state = None;
    let phases = cluster.watch_sandbox(sandbox, |now| {
        let state = (json::phase(now), json::desired(now), sandbox::reason(now));
        if !has_phases || last_state.as_ref() == Some(&state) {
            return Ok(());
        }
        last_state = Some(state);
        print_phase(&env.printer, now, human::now_ms())
    });
    let entries = feed::follow_filtered(&guest, &filter, |entry| print_entry(&env.printer, entry));

    // The feed can end early. Only the control plane knows when the sandbox is gone.
    tokio::select! {
        ended = phases => ended?,
        broken = entries => broken?,
    }
    Ok(Exit::OK)
}

pub(super) async fn trace(args: TraceArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let source = Source::find(&cluster, args.name.as_deref(), args.node.as_deref(), env).await?;
    let filter = Filter { since_unix_ms: args.since.unwrap_or(0), ..Filter::default() };
    let entries = source.read(&cluster, &filter, env).await?;
    let lines = tree::lines(&entries);
    if lines.is_empty() {
        env.printer.hint("the sandbox has run no command in this period");
    }
    for line in lines {
        env.printer.result(&line.view(), line.text())?;
    }
    Ok(Exit::OK)
}

fn print_phase(printer: &Printer, sandbox: &v1::Sandbox, at_ms: u64) -> anyhow::Result<()> {
    if printer.json() {
        return Ok(printer.object(&events::phase(sandbox))?);
    }

    let reason = match sandbox::reason(sandbox) {
        reason if reason.is_empty() => String::new(),
        reason => format!(": {reason}"),
    };
    let phase = json::phase(sandbox);
    let wanted = match json::desired(sandbox) {
        _ if towline_sdk::sleep::is_asleep(sandbox) => " (asleep)".to_owned(),
        _ if sandbox.sleep.is_some() => " (falling asleep)".to_owned(),
        desired if desired == phase => String::new(),
        desired => format!(" (desired: {desired})"),
    };
    Ok(printer.answer(format!("{} phase {phase}{wanted}{reason}", time::local(at_ms)))?)
}
