//! `tow save`: creates an image from a running sandbox, either by adding one layer of changes to
//! its base image or as a single squashed layer.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use serde::Serialize;
use towline_proto::v1::{
    self, AllowedSecret, ArgumentList, ImageImported, ImageSettings, LayerCompression, SaveOpen,
    SaveSecrets, Saved,
};
use towline_sdk::config::EMBEDDED;
use towline_sdk::images::ImageName;
use towline_sdk::images::export::Destination;
use towline_sdk::{env_vars, human};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::folder::ProjectFolder;
use towline_workspace::guest::Guest;
use towline_workspace::images::second_copy::{self, SecondCopy};
use towline_workspace::images::{attest, check_name, check_savable, describe, export, names, push};
use towline_workspace::{sandbox, select, sync};

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::json::{AttestedView, SandboxRef};
use crate::output::lines::counted;

/// Arguments of `tow save`.
#[derive(Debug, Args)]
pub struct SaveArgs {
    /// Name or ID of the sandbox
    #[arg(value_name = "NAME")]
    pub name: String,
    /// Name of the new image, for example web:2
    #[arg(value_name = "REF")]
    pub image: String,
    /// Publish the name to all projects (operators only)
    #[arg(long)]
    pub shared: bool,
    /// Compression of the new layer; use gzip for Docker before version 23
    #[arg(long, value_enum, default_value_t = Packing::Zstd, value_name = "HOW")]
    pub compression: Packing,
    /// Squash the whole filesystem into one layer instead of adding a layer to the base image
    #[arg(long)]
    pub squash: bool,
    /// Include the workspace folder, after syncing the latest local edits
    #[arg(long)]
    pub with_folder: bool,
    /// Clamp file times to this Unix timestamp [default: the base image's creation time]
    #[arg(long, value_name = "SECONDS", conflicts_with = "keep_times")]
    pub timestamp: Option<u64>,
    /// Preserve file times, which makes the image's digest not reproducible
    #[arg(long)]
    pub keep_times: bool,
    /// Default command of the image: a JSON array, or a command line for /bin/sh
    #[arg(long, value_name = "COMMAND")]
    pub cmd: Option<String>,
    /// Entrypoint of the image: a JSON array, or a command line for /bin/sh
    #[arg(long, value_name = "COMMAND")]
    pub entrypoint: Option<String>,
    /// Set an environment variable of the image
    #[arg(short, long, value_name = "NAME=VALUE")]
    pub env: Vec<String>,
    /// Working directory of the image
    #[arg(long, value_name = "DIR")]
    pub workdir: Option<String>,
    /// User of the image
    #[arg(long, value_name = "USER[:GROUP]")]
    pub user: Option<String>,
    /// Set a label of the image
    #[arg(long, value_name = "NAME=VALUE")]
    pub label: Vec<String>,
    /// Message for the image's history
    #[arg(short, long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub message: String,
    /// Allow secrets in this file or directory to be included in the image
    #[arg(long, value_name = "PATH", requires = "reason")]
    pub allow_secret: Vec<String>,
    /// Justification for --allow-secret, recorded in the image
    #[arg(long, value_name = "TEXT", requires = "allow_secret")]
    pub reason: Option<String>,
    /// Sign the image, and attach its SBOM and provenance
    #[arg(long)]
    pub attest: bool,
    /// Also export the image: to an archive if PATH ends in .tar, otherwise to a new directory
    #[arg(long, value_name = "PATH")]
    pub output: Option<PathBuf>,
    /// Also push the image to the registry in its name
    #[arg(long)]
    pub push: bool,
    /// Allow plain HTTP or an untrusted certificate for the push, which are open to tampering
    #[arg(long, requires = "push")]
    pub insecure: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// The values of `--compression`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Packing {
    /// Smaller and faster
    Zstd,
    /// Supported by all tools
    Gzip,
    /// zstd on one thread, which gives the same digests as version 0.3.0
    ZstdStream,
}

pub(super) async fn run(mut args: SaveArgs, env: &Env) -> Outcome {
    check_name(&args.image)?;
    let mut open = args.open()?;
    // Validate the destinations before creating the image.
    let output = args.output.as_deref().map(destination).transpose()?;
    let registry = if args.push { Some(push::destination(&args.image)?) } else { None };

    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    if args.name == select::CURRENT {
        check_single_argument(&cluster, &args).await?;
    }
    let sandbox = sandbox::find(&cluster, &args.name).await?;
    args.name = sandbox::name(&sandbox);
    check_savable(&sandbox)?;
    let sandbox = sandbox::wake(&cluster, sandbox, &env.printer).await?;
    sandbox::must_be_readable(&sandbox, "saved")?;

    let guest = Guest::of(env, cluster, &sandbox)?;
    let folder = sandbox.spec.as_ref().and_then(ProjectFolder::of_sandbox);
    match folder {
        Some(folder) if !sandbox.has_ended() => {
            if args.with_folder {
                sync::before(&guest, &sandbox, &folder, env).await?;
            }
            open.git = towline_sync::git::state(&folder.path).await;
        }
        Some(_) if args.with_folder => {
            env.printer
                .warning("the sandbox is stopped, so the image has the folder as it was then");
        }
        _ => {}
    }

    let progress = env.printer.progress(format!("saving {}", args.name));
    let show = |step: &v1::ImageImportProgress| {
        progress.set(describe("saving", &args.name, step));
    };
    let outcome = towline_sdk::images::save(&guest, open, &show).await?;
    drop(progress);
    let saved = match outcome {
        towline_sdk::images::SaveOutcome::Saved(saved) => saved,
        towline_sdk::images::SaveOutcome::Secrets(secrets) => {
            return Err(report_secrets(&secrets, &args, env)?.into());
        }
    };

    // The node has stored the image. Give it its name, and wait until another node has a copy.
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let imported = ImageImported {
        digest: saved.digest.clone(),
        bytes: saved.bytes,
        layers: saved.layers,
        source: towline_proto::v1::ImageSource::Saved.into(),
        ..Default::default()
    };
    let naming = Box::pin(name_and_attest(&cluster, &args, &imported, &sandbox.node_id, env));
    let (image, attested) = naming.await?;

    let copy = second_copy::wait(&cluster, &image, &sandbox.node_id, env).await;
    if matches!(copy, SecondCopy::NoNode) && cluster.context() != EMBEDDED {
        env.printer.warning(format!(
            "{} is on one node only: no other node is ready to store a second copy",
            args.image
        ));
    }
    if !saved.one_instant {
        env.printer.warning(
            "the image is not a point-in-time snapshot: the sandbox, or the sync of its \
             folder, kept running during the save",
        );
    }

    if env.printer.json() {
        let second_copy = Some(matches!(copy, SecondCopy::Confirmed));
        let attestations = attested.as_ref().map(AttestedView::from);
        let view = view(&sandbox, &args.image, &saved);
        env.printer.view(&SavedView { second_copy, attestations, ..view })?;
    } else {
        env.printer.answer(&saved.digest)?;
    }
    env.printer.hint(summary(&args.image, args.squash, &saved));
    if let Some(attested) = &attested {
        env.printer.hint(attest::summary(attested));
    }

    let saved_anyway = format!("{} was saved anyway; `tow image ls` lists it", args.image);
    if let Some(output) = output {
        export::write(&cluster, &image, &output, export::Attestations::Include, env)
            .await
            .context(saved_anyway.clone())?;
    }
    if let Some(registry) = registry {
        let (_, images) = names::connect_and_list(env).await?;
        let pushed =
            push::send(&cluster, &image, &images, &args.image, &registry, args.insecure, env)
                .await
                .context(saved_anyway)?;
        env.printer.hint(push::summary(&pushed));
    }

    // An unconfirmed copy fails the command only now, so that the export and the push still happen.
    if let SecondCopy::Unconfirmed(why) = copy {
        let text =
            format!("{} is saved, but its second copy is not confirmed: {why:#}", args.image);
        let hint = "the image can be used, and copying continues; `tow node ls` shows the nodes";
        return Err(Failure::new(text).hint(hint).into());
    }
    Ok(Exit::OK)
}

/// Refuses to give the folder's sandbox a name that the user probably meant as something else.
async fn check_single_argument(cluster: &Cluster, args: &SaveArgs) -> anyhow::Result<()> {
    let word = &args.image;
    if !word.contains([':', '/']) && select::is_sandbox(cluster, word).await? {
        let failure =
            Failure::usage(format!("`{word}` is a sandbox, and the image's name is missing"));
        return Err(failure.hint(format!("`tow save {word} {word}:1`")).into());
    }
    // `docker save --output FILE IMAGE` writes an existing image.
    if let Some(output) = &args.output
        && cluster
            .list_images()
            .await?
            .iter()
            .any(|image| ImageName::resolves_to(word, &image.name))
    {
        let output = output.display();
        let hint = format!(
            "`tow image export {word} {output}` writes it to a file; to replace it, name the sandbox"
        );
        return Err(Failure::usage(format!("the image {word} already exists")).hint(hint).into());
    }
    Ok(())
}

/// Names a saved image and, with `--attest`, attests it on its node.
///
/// A project's name is set last, so that it never points to an unsigned image. A shared name comes
/// first, because it decides which key signs. If attesting fails, the image is still named.
async fn name_and_attest(
    cluster: &Cluster,
    args: &SaveArgs,
    saved: &ImageImported,
    node: &[u8],
    env: &Env,
) -> anyhow::Result<(v1::Image, Option<v1::Attested>)> {
    let scope = names::Scope::shared_if(args.shared);
    if !args.attest {
        return Ok((names::put(cluster, &args.image, scope, saved, env).await?, None));
    }

    let request = v1::AttestImage {
        name: args.image.clone(),
        sbom: true,
        provenance: true,
        ..Default::default()
    };
    let (image, attested) = if args.shared {
        let image = names::put(cluster, &args.image, scope, saved, env).await?;
        (image, attest::attach(cluster, &saved.digest, Some(node), &request, env).await)
    } else {
        let attested = attest::attach(cluster, &saved.digest, Some(node), &request, env).await;
        (names::put(cluster, &args.image, scope, saved, env).await?, attested)
    };

    let attested = attested.with_context(|| {
        format!("{0} is saved, but `tow image attest {0}` must sign it", args.image)
    })?;
    Ok((image, Some(attested)))
}

fn destination(path: &Path) -> anyhow::Result<Destination> {
    if path == Path::new("-") {
        let text = "cannot write both the image and its digest to stdout";
        return Err(Failure::usage(text)
            .hint("`tow image export NAME -` writes the image to stdout")
            .into());
    }
    Ok(Destination::at(path)?)
}

impl SaveArgs {
    fn open(&self) -> anyhow::Result<SaveOpen> {
        for pair in self.env.iter().chain(&self.label) {
            if pair.split_once('=').is_none_or(|(name, _)| name.is_empty()) {
                return Err(Failure::usage(format!("`{pair}` is not NAME=VALUE")).into());
            }
        }
        if let Some(workdir) = self.workdir.as_ref().filter(|workdir| !workdir.starts_with('/')) {
            let text = format!("`{workdir}` is not absolute");
            return Err(Failure::usage(text)
                .hint("the working directory must start with /")
                .into());
        }

        let compression = match self.compression {
            Packing::Zstd => LayerCompression::ZstdFrames,
            Packing::ZstdStream => LayerCompression::Zstd,
            Packing::Gzip => LayerCompression::Gzip,
        };
        Ok(SaveOpen {
            accept_findings: false,
            drop_replaced: false,
            folder_base: String::new(),
            with_temporary: false,
            git: None,
            timestamp_s: self.timestamp_s()?,
            keep_times: self.keep_times,
            compression: compression.into(),
            settings: Some(ImageSettings {
                cmd: self.cmd.as_deref().map(arguments).transpose()?,
                entrypoint: self.entrypoint.as_deref().map(arguments).transpose()?,
                env: self.env.clone(),
                workdir: self.workdir.clone(),
                user: self.user.clone(),
                labels: self.label.clone(),
                message: self.message.clone(),
                ..Default::default()
            }),
            squash: self.squash,
            with_folder: self.with_folder,
            allowed_secrets: self.allowed_secrets()?,
        })
    }

    fn allowed_secrets(&self) -> Result<Vec<AllowedSecret>, Failure> {
        let reason = self.reason.clone().unwrap_or_default();
        let mut allowed = Vec::new();
        for path in &self.allow_secret {
            if !path.starts_with('/') {
                return Err(Failure::usage(format!("`{path}` is not absolute"))
                    .hint("use the path from the warning, starting with /"));
            }
            allowed.push(AllowedSecret { path: path.clone().into(), reason: reason.clone() });
        }
        Ok(allowed)
    }

    /// Returns `--timestamp`, or else `SOURCE_DATE_EPOCH`.
    fn timestamp_s(&self) -> anyhow::Result<Option<u64>> {
        if self.timestamp.is_some() || self.keep_times {
            return Ok(self.timestamp);
        }
        let Some(text) = env_vars::get(env_vars::SOURCE_DATE_EPOCH) else { return Ok(None) };
        let seconds = text.to_str().and_then(|text| text.parse().ok()).ok_or_else(|| {
            let text = format!("SOURCE_DATE_EPOCH is {text:?}, which is not a number of seconds");
            Failure::usage(text).hint("unset it, or use `--timestamp`")
        })?;
        Ok(Some(seconds))
    }
}

/// Parses a command as in a Dockerfile: exec form (a JSON array) or shell form.
fn arguments(typed: &str) -> anyhow::Result<ArgumentList> {
    if !typed.trim_start().starts_with('[') {
        let line = ["/bin/sh", "-c", typed].map(str::to_owned).to_vec();
        return Ok(ArgumentList { arguments: line });
    }
    let arguments = serde_json::from_str(typed).map_err(|error| {
        Failure::usage(format!("`{typed}` is not a JSON array of strings: {error}"))
            .hint(r#"for example '["python3", "app.py"]'"#)
    })?;
    Ok(ArgumentList { arguments })
}

/// Prints the location of each secret, never its value, and returns the error.
fn report_secrets(secrets: &SaveSecrets, args: &SaveArgs, env: &Env) -> anyhow::Result<Failure> {
    for finding in &secrets.findings {
        let place = human::printable(&String::from_utf8_lossy(&finding.place));
        let line = if finding.line > 0 { Some(finding.line) } else { None };
        if env.printer.json() {
            env.printer.view(&FindingView { place: &place, line, rule: &finding.rule })?;
        } else {
            let line = line.map(|line| format!(":{line}")).unwrap_or_default();
            env.printer.warning(format!("{place}{line}: {}", finding.rule));
        }
    }

    let more = if secrets.more { "more than " } else { "" };
    let text = format!(
        "no image was created: it would expose {more}{} of {}",
        counted(secrets.findings.len() as u64, "secret"),
        args.name
    );
    let hint = "remove them from the sandbox, or add `--allow-secret PATH --reason TEXT` for a false positive";
    Ok(Failure::new(text).hint(hint))
}

fn summary(name: &str, squash: bool, saved: &Saved) -> String {
    if saved.layer_bytes == 0 {
        return format!("{name} has the layers of the sandbox's image: no file has changed");
    }
    let (noun, below) =
        if squash { ("file", "") } else { ("change", ", on top of the sandbox's image") };
    format!(
        "{name}: one layer of {}, {} ({} unpacked){below}",
        counted(saved.entries, noun),
        human::bytes(saved.layer_bytes),
        human::bytes(saved.layer_unpacked_bytes)
    )
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.secret-finding/1")]
struct FindingView<'a> {
    place: &'a str,
    line: Option<u64>,
    rule: &'a str,
}

#[derive(Serialize)]
#[serde(tag = "schema", rename = "towline.saved-image/1")]
struct SavedView<'a> {
    #[serde(flatten)]
    sandbox: SandboxRef,
    name: &'a str,
    digest: &'a str,
    bytes: u64,
    layers: u32,
    changes: u64,
    layer_bytes: u64,
    layer_unpacked_bytes: u64,
    sockets_left_out: u64,
    volatile_left_out: u64,
    one_instant: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    second_copy: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attestations: Option<AttestedView<'a>>,
}

fn view<'a>(sandbox: &v1::Sandbox, name: &'a str, saved: &'a Saved) -> SavedView<'a> {
    SavedView {
        sandbox: sandbox.into(),
        name,
        digest: &saved.digest,
        bytes: saved.bytes,
        layers: saved.layers,
        changes: saved.entries,
        layer_bytes: saved.layer_bytes,
        layer_unpacked_bytes: saved.layer_unpacked_bytes,
        sockets_left_out: saved.sockets,
        volatile_left_out: saved.volatile,
        one_instant: saved.one_instant,
        second_copy: None,
        attestations: None,
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::ids::SandboxId;

    use super::*;
    use crate::output::json;

    #[test]
    fn commands_are_parsed_in_exec_or_shell_form() {
        let of = |text: &str| arguments(text).map(|list| list.arguments);
        assert_eq!(of("make run").unwrap(), ["/bin/sh", "-c", "make run"]);
        assert_eq!(of(r#" ["a b","c"]"#).unwrap(), ["a b", "c"]);
        assert_eq!(of("[]").unwrap(), [""; 0]);
        assert!(of(r#"["a", 1]"#).is_err());
    }

    /// The JSON format is a public interface: a changed snapshot is a breaking change.
    #[test]
    fn saved_images_are_printed_as_reviewed() {
        let found = v1::Sandbox {
            id: SandboxId::from_parts(1, [0; 10]).to_vec(),
            spec: Some(v1::SandboxSpec { name: "web".into(), ..Default::default() }),
            ..Default::default()
        };
        let saved = Saved {
            digest: "sha256:1".into(),
            bytes: 3 << 20,
            layers: 2,
            entries: 7,
            layer_bytes: 1 << 20,
            layer_unpacked_bytes: 2 << 20,
            one_instant: true,
            ..Saved::default()
        };
        assert_eq!(
            summary("web:2", false, &saved),
            "web:2: one layer of 7 changes, 1 MiB (2 MiB unpacked), on top of the sandbox's image"
        );
        insta::assert_json_snapshot!(json::value(view(&found, "web:2", &saved)));
    }
}
