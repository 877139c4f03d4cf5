//! `tow policy check`: shows the decision that a node would take, without sending anything.

use clap::Args;
use serde::Serialize;
use towline_policy::{Inspect, Rules};
use towline_sdk::human;
use towline_workspace::access::Destination;
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::sandbox;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

#[derive(Debug, Args)]
#[command(override_usage = "tow policy check [OPTIONS] <NAME> [METHOD] <URL|HOST[:PORT]>
       tow policy check [OPTIONS] --sandbox <SANDBOX> [METHOD] <URL|HOST[:PORT]>")]
pub(super) struct CheckArgs {
    /// Use this sandbox's policy and allowances instead of the policy NAME
    #[arg(long, value_name = "SANDBOX")]
    sandbox: Option<String>,
    /// Name of the policy, HTTP method (GET if omitted) and destination. Ceilings are included; a
    /// node's own rules, which block private addresses, are not
    #[arg(value_name = "ARG", required = true)]
    words: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(tag = "schema", rename = "towline.decision/1")]
struct DecisionView {
    /// `allow`, `ask` or `deny`.
    decision: &'static str,
    rule: String,
    origin: &'static str,
    hint: String,
    /// Whether the node terminates TLS.
    inspected: bool,
    host: String,
    port: Option<u16>,
    method: Option<String>,
    path: Option<String>,
}

pub(super) async fn run(args: CheckArgs, env: &Env) -> Outcome {
    let (policy, words) = match (&args.sandbox, args.words.split_first()) {
        (None, Some((policy, words))) => (policy.as_str(), words),
        _ => ("", args.words.as_slice()),
    };
    let destination = match words {
        [target] => Destination::parse(None, target),
        [method, target] => Destination::parse(Some(method), target),
        _ => {
            return Err(Failure::usage("expected a policy, an optional method and a destination")
                .hint("`tow policy check dev GET https://example.com/`")
                .into());
        }
    };
    let destination = destination.map_err(|error| Failure::usage(error.to_string()))?;

    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let (access, name) = match &args.sandbox {
        Some(name) => {
            let sandbox = sandbox::find(&cluster, name).await?;
            (cluster.sandbox_access(&sandbox).await?, sandbox::name(&sandbox))
        }
        None => (cluster.policy_access("", policy).await?, "SANDBOX".into()),
    };
    let decision = destination.decide(&Rules::new(&access)?);

    let (method, path) = destination.request.unzip();
    let view = DecisionView {
        decision: decision.verdict.as_str(),
        rule: decision.rule.clone(),
        origin: decision.origin.as_str(),
        hint: decision.hint(&name),
        inspected: decision.inspect != Inspect::No,
        host: destination.host.to_string(),
        port: destination.port,
        method,
        path,
    };
    let hint = if view.hint.is_empty() { String::new() } else { format!("; {}", view.hint) };
    let line = format!("{} by rule `{}`{hint}", view.decision, view.rule);
    env.printer.result(&view, human::printable(&line))?;

    Ok(if decision.is_allowed() { Exit::OK } else { Exit::NO })
}
