//! `tow prune`: removes stopped sandboxes and unused images, and reports the freed space.
//!
//! Operators see every sandbox, but prune only their own unless `--all-projects` is given. The
//! command prompts for confirmation, so without a terminal it requires `--force`. The control plane
//! determines which images are in use, and each node reports the space that it freed.

use std::io::{BufRead as _, IsTerminal as _, Write as _};

use clap::Args;
use serde::Serialize;
use towline_proto::frame::FrameKind;
use towline_proto::ids::{NodeId, SandboxId};
use towline_proto::v1::{self, Desired, NodeState, Phase, stream_open::Kind};
use towline_sdk::human;

use crate::cluster::{Cluster, Start};
use crate::commands::image::names;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::json as objects;
use crate::removal::{self, Intent};
use crate::tunnel::guest::{Guest, open_failed};
use crate::{commands::rm, sandbox};

/// Arguments of `tow prune`.
#[derive(Debug, Args)]
pub struct PruneArgs {
    /// Remove only sandboxes
    #[arg(long, conflicts_with = "images")]
    pub sandboxes: bool,
    /// Remove only images
    #[arg(long)]
    pub images: bool,
    /// Include other users' sandboxes, other projects' images and shared images (operators only)
    #[arg(long)]
    pub all_projects: bool,
    /// Do not prompt for confirmation
    #[arg(short, long, visible_short_alias = 'y')]
    pub force: bool,
    /// Print one JSON object per removed item
    #[arg(long)]
    pub json: bool,
}

/// One line of `--json` output.
#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.pruned/1")]
struct PrunedView<'a> {
    #[serde(flatten)]
    item: Pruned<'a>,
}

#[derive(Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum Pruned<'a> {
    Sandbox {
        name: &'a str,
        id: String,
        freed_bytes: Option<u64>,
        owner: &'a str,
        project: &'a str,
    },
    Image {
        name: &'a str,
        digest: &'a str,
    },
    Cache {
        node: &'a str,
        node_id: String,
        images: u64,
        files: u64,
        freed_bytes: u64,
    },
    Total {
        freed_bytes: u64,
    },
}

impl Pruned<'_> {
    fn print(self, env: &Env) -> std::io::Result<()> {
        env.printer.view(&PrunedView { item: self })
    }
}

/// The sandboxes and images to remove.
#[derive(Debug, Default)]
struct Plan {
    sandboxes: Vec<v1::Sandbox>,
    images: Vec<v1::Image>,
}

pub(super) async fn run(args: PruneArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let mut plan = Plan::new(&cluster, &args).await?;
    let destroys = !plan.sandboxes.is_empty() || !plan.images.is_empty();
    if destroys && !args.force && !confirm(&plan)? {
        return Ok(Exit::NO);
    }
    let mut freed = 0;
    for found in std::mem::take(&mut plan.sandboxes) {
        if let Some(bytes) = Box::pin(remove_sandbox(&cluster, &found, env)).await? {
            freed += bytes;
            plan.sandboxes.push(found);
        }
    }
    plan.retain_unused_images();
    for image in &plan.images {
        remove_image(&cluster, image, args.all_projects, env).await?;
    }
    let mut exit = Exit::OK;
    if !args.sandboxes {
        let (collected, all) = collect(&cluster, env).await?;
        freed += collected;
        exit = if all { Exit::OK } else { Exit::NO };
    }
    match env.printer.json() {
        true => Pruned::Total { freed_bytes: freed }.print(env)?,
        false => env.printer.answer(format!("freed {}", human::bytes(freed)))?,
    }
    Ok(exit)
}

impl Plan {
    async fn new(cluster: &Cluster, args: &PruneArgs) -> anyhow::Result<Self> {
        let mut plan = Self::default();
        if !args.images {
            plan.sandboxes = cluster.list_sandboxes(None).await?;
            let user = cluster.user();
            plan.sandboxes.retain(|it| is_prunable(it) && (args.all_projects || it.owner == user));
            // A private sandbox is removed only by name.
            plan.sandboxes.retain(|it| !it.spec.as_ref().is_some_and(|spec| spec.private_folder));
        }
        if !args.sandboxes {
            plan.images = names::prunable(cluster, args.all_projects).await?;
            plan.retain_unused_images();
        }
        Ok(plan)
    }

    /// Leaves out the images that sandboxes outside the plan use.
    fn retain_unused_images(&mut self) {
        self.images.retain(|image| {
            // The count of a project's name covers only that project's sandboxes.
            let counted =
                |found: &&v1::Sandbox| image.project.is_empty() || found.project == image.project;
            let removed = self.sandboxes.iter().filter(counted).map(image_of);
            is_unused(image, &removed.collect::<Vec<_>>())
        });
    }

    fn describe(&self) -> Vec<String> {
        let mut lines = vec!["This permanently removes:".to_owned()];
        for found in &self.sandboxes {
            let since = human::age(found.since_ms);
            let phase = objects::phase(found);
            let (owner, project) =
                (human::printable(&found.owner), human::printable(&found.project));
            lines.push(format!(
                "  sandbox {} with its disk ({phase} for {since}; owner {owner}, project {project})",
                sandbox::name(found)
            ));
            let (facts, _) = removal::known(found.clone());
            lines.extend(facts.losses.iter().map(|loss| format!("    with {loss}")));
        }
        lines.extend(self.images.iter().map(|image| {
            let (name, size) = (human::printable(&image.name), human::bytes(image.bytes));
            format!(
                "  image {name} ({size}), which no sandbox uses; project {}",
                names::owner(image)
            )
        }));
        lines
    }
}

/// Returns the name and digest of a sandbox's image.
fn image_of(found: &v1::Sandbox) -> (String, String) {
    let spec = found.spec.clone().unwrap_or_default();
    let digest = found.observed.clone().unwrap_or_default().image_digest;
    (objects::image(&spec), digest)
}

/// Returns whether the image is used only by sandboxes that are being removed.
fn is_unused(image: &v1::Image, removed: &[(String, String)]) -> bool {
    let of_it = removed.iter().filter(|(name, digest)| {
        *digest == image.digest || digest.is_empty() && *name == image.name
    });
    usize::try_from(image.sandboxes).is_ok_and(|used| used <= of_it.count())
}

/// Returns whether the sandbox is not running and has no pending state change.
fn is_prunable(found: &v1::Sandbox) -> bool {
    let observed = found.observed.clone().unwrap_or_default();
    let current = observed.generation >= found.generation;
    // A service is removed with its owner.
    found.desired() != Desired::Deleted
        && found.spec.as_ref().is_none_or(|spec| spec.service.is_none())
        && current
        && matches!(observed.phase(), Phase::Stopped | Phase::Failed | Phase::Lost)
}

fn confirm(plan: &Plan) -> anyhow::Result<bool> {
    let mut err = std::io::stderr().lock();
    for line in plan.describe() {
        writeln!(err, "{line}")?;
    }
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        return Err(Failure::new("nothing was removed: confirmation requires a terminal")
            .hint("`tow prune --force` skips the confirmation")
            .into());
    }
    write!(err, "Remove them? [y/N] ")?;
    err.flush()?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Removes a sandbox as it was listed, and returns the freed bytes; `None` if it stays.
async fn remove_sandbox(
    cluster: &Cluster,
    found: &v1::Sandbox,
    env: &Env,
) -> anyhow::Result<Option<u64>> {
    let name = sandbox::name(found);
    // The prompt may have been open for long.
    let Some(current) = cluster.sandbox_by_id(&found.id).await? else { return Ok(None) };
    let mut outcome = removal::Outcome::Changed;
    if current.generation == found.generation && is_prunable(&current) {
        let facts = Box::pin(removal::examine(cluster, current, env)).await?;
        outcome = removal::remove_examined(cluster, &facts, Intent::Prune, env).await?;
    }
    let freed = match outcome {
        removal::Outcome::Removed(freed) => freed,
        removal::Outcome::Kept(refusal) => {
            env.printer.warning(refusal.warning());
            return Ok(None);
        }
        removal::Outcome::Changed => {
            env.printer.warning(removal::changed(&name));
            return Ok(None);
        }
    };
    match env.printer.json() {
        true => Pruned::Sandbox {
            name: &name,
            id: objects::id_text::<SandboxId>(&found.id),
            freed_bytes: freed,
            owner: &found.owner,
            project: &found.project,
        }
        .print(env)?,
        false => env.printer.answer(format!("removed {name}{}", rm::disk_note(found, freed)))?,
    }
    Ok(Some(freed.unwrap_or(0)))
}

async fn remove_image(
    cluster: &Cluster,
    image: &v1::Image,
    all_projects: bool,
    env: &Env,
) -> anyhow::Result<()> {
    names::delete(cluster, image, all_projects).await?;
    match env.printer.json() {
        true => Pruned::Image { name: &image.name, digest: &image.digest }.print(env)?,
        false => env.printer.answer(format!("removed image {}", human::printable(&image.name)))?,
    }
    Ok(())
}

/// Garbage-collects each node's image store. Returns the freed bytes and whether all nodes
/// succeeded.
async fn collect(cluster: &Cluster, env: &Env) -> anyhow::Result<(u64, bool)> {
    let (mut freed, mut all) = (0, true);
    for node in cluster.list_nodes().await? {
        let name = human::printable(&node.name);
        if node.state() != NodeState::Ready {
            env.printer.warning(format!("node {name} does not answer: its images were not pruned"));
            all = false;
            continue;
        }
        let collected = match collect_on(cluster, &node, env).await {
            Ok(collected) => collected,
            Err(error) => {
                env.printer
                    .warning(format!("could not prune the images of node {name}: {error:#}"));
                all = false;
                continue;
            }
        };
        freed += collected.bytes;
        match env.printer.json() {
            true => Pruned::Cache {
                node: &name,
                node_id: objects::id_text::<NodeId>(&node.id),
                images: collected.images,
                files: collected.files,
                freed_bytes: collected.bytes,
            }
            .print(env)?,
            false if collected.files > 0 => {
                let (files, bytes) = (collected.files, human::bytes(collected.bytes));
                env.printer
                    .answer(format!("node {name}: {files} image files removed, {bytes} freed"))?;
            }
            false => {}
        }
    }
    Ok((freed, all))
}

async fn collect_on(
    cluster: &Cluster,
    node: &v1::Node,
    env: &Env,
) -> anyhow::Result<v1::ImagesCollected> {
    let issued = cluster.issue_prune_ticket(node).await?;
    let guest = Guest::image_store(env, cluster.context())?;
    let kind = Kind::ImageCollect(v1::ImageCollectOpen { keep: issued.keep });
    let opened = guest.open_images(node.id.clone(), issued.ticket, kind).await;
    let mut opened = opened.map_err(open_failed)?;
    let broke = |error: Option<std::io::Error>| {
        let failure = Failure::new("the connection to the node was lost while it removed images")
            .hint("it is safe to run `tow prune --images` again");
        match error {
            Some(error) => failure.because(error),
            None => failure,
        }
    };
    match opened.reader.next().await {
        Ok(Some(frame)) if frame.is(FrameKind::ImagesCollected) => Ok(frame.decode()?),
        Ok(Some(frame)) if frame.is(FrameKind::Error) => {
            let error: v1::StreamError = frame.decode()?;
            Err(Failure::new(human::printable(&error.message)).into())
        }
        Ok(_) => Err(broke(None).into()),
        Err(error) => Err(broke(Some(error)).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(desired: Desired, phase: Phase, seen: u64) -> v1::Sandbox {
        let observed = v1::Observed { phase: phase.into(), generation: seen, ..Default::default() };
        v1::Sandbox {
            desired: desired.into(),
            generation: 2,
            observed: Some(observed),
            ..Default::default()
        }
    }

    #[test]
    fn only_stopped_sandboxes_without_pending_changes_are_pruned() {
        assert!(is_prunable(&found(Desired::Stopped, Phase::Stopped, 2)));
        assert!(is_prunable(&found(Desired::Running, Phase::Failed, 2)), "it ended by itself");
        assert!(!is_prunable(&found(Desired::Running, Phase::Stopped, 1)), "it is being started");
        assert!(!is_prunable(&found(Desired::Stopped, Phase::Running, 1)));
        assert!(
            !is_prunable(&found(Desired::Running, Phase::Unknown, 2)),
            "an unknown state does not count as stopped"
        );
        assert!(!is_prunable(&found(Desired::Deleted, Phase::Stopped, 2)));
    }

    #[test]
    fn an_image_is_pruned_with_its_last_sandbox() {
        let image =
            v1::Image { name: "a".into(), digest: "d".into(), sandboxes: 2, ..Default::default() };
        let one = ("a".to_owned(), "d".to_owned());
        assert!(!is_unused(&image, std::slice::from_ref(&one)));
        assert!(is_unused(&image, &[one.clone(), ("a".into(), String::new())]));
        assert!(
            !is_unused(&image, &[one, ("a".into(), "other".into())]),
            "an older image of that name"
        );
    }
}
