//! The names of sandboxes, images, policies, checkpoints and disks, as completions.
//!
//! A completion never starts a cluster or prints an error. If the cluster does not answer quickly, it
//! offers nothing.

use std::time::Duration;

use clap::{Arg, Command};
use clap_complete::{ArgValueCandidates, CompletionCandidate};
use towline_proto::v1;
use towline_sdk::{Client, config, human, sandboxes};

use super::conventions::{SANDBOX_COMMANDS, for_each};

/// Time for which a shell may be blocked.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The commands whose first argument is an existing image.
const IMAGE_COMMANDS: &[&str] = &[
    "image attest",
    "image check",
    "image export",
    "image harden",
    "image inspect",
    "image provenance",
    "image push",
    "image rebase",
    "image rm",
    "image sbom",
    "image scan",
    "image tag",
    "image verify",
    "push",
    "rmi",
];

/// The commands whose first argument is a policy.
const POLICY_COMMANDS: &[&str] = &["policy apply", "policy check", "policy rm", "policy show"];

#[derive(Debug, Clone, Copy)]
enum Kind {
    Sandbox,
    Image,
    Policy,
    Checkpoint,
    Disk,
}

/// Gives each argument that names one of these objects its candidates.
pub(super) fn add_candidates(root: Command) -> Command {
    for_each(root, &|path, command| {
        let first = command.get_positionals().next().map(|first| first.get_id().clone());
        command.mut_args(|argument| match kind(path, &argument, first.as_ref()) {
            Some(kind) => argument.add(ArgValueCandidates::new(move || candidates(kind))),
            None => argument,
        })
    })
}

fn kind(path: &str, argument: &Arg, first: Option<&clap::Id>) -> Option<Kind> {
    let is_checkpoint = argument.get_value_names().is_some_and(|names| names[0] == "CHECKPOINT");
    match argument.get_long() {
        Some("sandbox") => Some(Kind::Sandbox),
        Some("image" | "onto") => Some(Kind::Image),
        Some("policy") => Some(Kind::Policy),
        Some("from") if is_checkpoint => Some(Kind::Checkpoint),
        _ if Some(argument.get_id()) != first => None,
        _ if is_checkpoint => Some(Kind::Checkpoint),
        _ if path == "disk rm" => Some(Kind::Disk),
        _ if SANDBOX_COMMANDS.iter().any(|(command, _)| *command == path) => Some(Kind::Sandbox),
        _ if IMAGE_COMMANDS.contains(&path) => Some(Kind::Image),
        _ if POLICY_COMMANDS.contains(&path) => Some(Kind::Policy),
        _ => None,
    }
}

fn candidates(kind: Kind) -> Vec<CompletionCandidate> {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return Vec::new();
    };
    let listing = runtime.block_on(async { tokio::time::timeout(TIMEOUT, names(kind)).await });
    runtime.shutdown_background();

    let mut names = listing.ok().and_then(Result::ok).unwrap_or_default();
    if matches!(kind, Kind::Policy) {
        names.extend(["dev", "none", "public"].map(str::to_owned));
    }
    names.sort();
    names.dedup();
    names.iter().map(|name| CompletionCandidate::new(human::printable(name))).collect()
}

async fn names(kind: Kind) -> anyhow::Result<Vec<String>> {
    // The shell passes the words that were typed so far.
    let words: Vec<String> =
        std::env::args_os().map(|word| word.to_string_lossy().into_owned()).collect();
    let context = flag_value(&words, "--context");
    let config = config::Config::load()?;
    let Some((name, _)) = config.selected(context)?.filter(|(name, _)| !config::is_down(name))
    else {
        return Ok(Vec::new());
    };

    let mut client = Client::open(Some(&name)).await?;
    if let Some(project) = flag_value(&words, "--project") {
        client = client.in_project(project).await?;
    }

    Ok(match kind {
        Kind::Sandbox => client.list_sandboxes(None).await?.iter().map(sandboxes::name).collect(),
        Kind::Image => client.list_images().await?.into_iter().map(|image| image.name).collect(),
        Kind::Checkpoint => {
            client.list_checkpoints(None).await?.into_iter().map(|it| it.name).collect()
        }
        Kind::Disk => client.list_disks().await?.into_iter().map(|disk| disk.name).collect(),
        Kind::Policy => {
            let policies = client.admin().list::<v1::PolicySpec>().await?;
            policies.into_iter().map(|policy| policy.name).collect()
        }
    })
}

/// Returns the value in `FLAG VALUE` or `FLAG=VALUE`.
fn flag_value<'a>(words: &'a [String], flag: &str) -> Option<&'a str> {
    let separate = words.windows(2).find(|pair| pair[0] == flag).map(|pair| pair[1].as_str());
    separate.or_else(|| words.iter().find_map(|word| word.strip_prefix(flag)?.strip_prefix('=')))
}
