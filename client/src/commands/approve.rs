//! `tow approve`: allows a connection that waits because of an `ask` rule.

use std::collections::BTreeSet;

use clap::Args;
use towline_policy::{Host, Pattern};
use towline_proto::v1::FeedEntry;
use towline_sdk::{feed, human};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::guest::Guest;
use towline_workspace::{parse, sandbox, select};

use crate::allowances::grant;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::events;

/// Arguments of `tow approve`.
#[derive(Debug, Args)]
pub struct ApproveArgs {
    /// Name or ID of the sandbox
    #[arg(value_name = "SANDBOX")]
    sandbox: String,
    /// Destination to approve [default: the only one that is held]
    #[arg(value_name = "HOST", value_parser = Pattern::parse)]
    host: Option<Pattern>,
    /// End the approval, and close its connections, after this long; or `never`
    #[arg(long = "for", value_name = "DURATION", default_value = "1h")]
    #[arg(value_parser = parse::timeout_s)]
    ttl: u64,
    /// Print the sandbox as JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(mut args: ApproveArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;

    // A single argument may be the destination for the folder's sandbox.
    if args.host.is_none()
        && args.sandbox.contains(['.', ':'])
        && let Ok(host) = Pattern::parse(&args.sandbox)
        && !select::is_sandbox(&cluster, &args.sandbox).await?
    {
        args.sandbox = select::CURRENT.to_owned();
        args.host = Some(host);
    }

    let sandbox = sandbox::find(&cluster, &args.sandbox).await?;
    let pattern = match args.host {
        Some(pattern) => pattern,
        None => {
            let entries = feed::read(&Guest::of(env, cluster.clone(), &sandbox)?, 0).await?;
            only_waiting(&entries, human::now_ms(), &sandbox::name(&sandbox))?
        }
    };
    grant(&cluster, &sandbox, &pattern, args.ttl, env).await?;
    Ok(Exit::OK)
}

/// Returns the only destination that waits for approval. The sandbox has chosen the host's name, so it
/// is parsed as a host, and can never become a wildcard.
fn only_waiting(entries: &[FeedEntry], now_ms: u64, name: &str) -> Result<Pattern, Failure> {
    let waiting = events::held(entries, now_ms).into_iter().filter_map(|(_, decision)| {
        let port = u16::try_from(decision.port).ok().filter(|port| *port != 0)?;
        Some(Pattern::of(&Host::parse(&decision.target).ok()?, Some(port)))
    });
    let waiting: Vec<Pattern> = waiting.collect::<BTreeSet<_>>().into_iter().collect();

    let text = match waiting.as_slice() {
        [only] => return Ok(only.clone()),
        [] => format!("no connection of sandbox {name} waits for approval"),
        several => {
            let list: Vec<String> = several.iter().map(Pattern::to_string).collect();
            format!("sandbox {name} waits for several destinations:\n  {}", list.join("\n  "))
        }
    };
    Err(Failure::new(text).hint(format!("`tow approve {name} HOST` approves a destination")))
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{EgressDecision, feed_entry::What};

    use super::*;

    #[test]
    fn only_a_single_waiting_host_is_approved() {
        let entry = |target: &str, held| {
            let target = target.into();
            let decision = EgressDecision { target, port: 443, held, ..Default::default() };
            FeedEntry { sequence: 1, unix_ms: 1000, what: Some(What::Egress(decision)), source: 0 }
        };
        let mut entries =
            vec![entry("a.example", true), entry("*", true), entry("b.example", true)];
        let error = only_waiting(&entries, 2000, "s").unwrap_err().to_string();
        assert!(error.ends_with("\n  a.example:443\n  b.example:443"), "{error}");
        entries.push(entry("a.example", false));
        assert_eq!(only_waiting(&entries, 2000, "s").unwrap().to_string(), "b.example:443");
        let error = only_waiting(&entries, 3_600_000, "s").unwrap_err().to_string();
        assert!(error.starts_with("no connection"), "{error}");
    }
}
