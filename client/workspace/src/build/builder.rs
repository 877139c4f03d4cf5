//! The builder: a sandbox whose disk stores a folder's layer cache, and which runs only during a
//! build.
//!
//! A Dockerfile can take over its builder, so no two users, folders or policies share one.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;

use prost::Message as _;
use tokio::io::{AsyncRead, AsyncWrite, empty, sink};
use tokio::net::UnixStream;
use towline_filesync::copy::{self, pack_selected};
use towline_filesync::tree::Root;
use towline_proto::lifecycle::Lifecycle;
use towline_proto::v1::{self, CopyDirection, Desired, Isolation};
use towline_sdk::images::export::Destination;
use towline_sdk::images::import::{self, Source};
use towline_sdk::user::UserSpec;
use towline_sdk::{config, env_vars, exec, files, sandboxes, views};

use super::log::Log;
use super::{Build, find, name_for};
use crate::cluster::Cluster;
use crate::error::{Context as _, Exit, Failure, Result};
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::images::{describe, export};
use crate::queue::{BUILDER_PREFIX, Wait};
use crate::signal::Termination;
use crate::{docker, lock, sandbox};

/// The name under which a project or an operator provides the builder's image.
const OWN_IMAGE: &str = "towline-builder";
/// Docker's official image with dockerd and BuildKit.
const DEFAULT_IMAGE: &str = "docker:28-dind";
const SCRIPT: &str = include_str!("builder.sh");
/// The directory in which [`SCRIPT`] expects the context.
const CONTEXT: &str = "/var/lib/towline-build/context";

/// A running builder.
struct Builder<'a> {
    cluster: &'a Cluster,
    guest: Guest<'a>,
    is_vm: bool,
    root: UserSpec,
    frontend: &'a dyn Frontend,
}

/// Runs a build in the folder's builder, and stops the builder afterwards.
pub(super) async fn build(
    cluster: &Cluster,
    build: &Build<'_>,
    name: &str,
    wait: Wait,
    frontend: &dyn Frontend,
) -> Result<v1::ImageImported> {
    let spec = spec(cluster, build)?;

    // Builds of one folder share a builder and stop it afterwards, so they take turns.
    let _lock = lock::take(&spec.name, "another build in this folder", frontend.reporter()).await?;
    let is_vm = spec.docker.is_some();

    let (sandbox, is_new) = find_or_create(cluster, spec, &build.images, wait, frontend).await?;
    // A new builder counts as usable once `prepare` has succeeded in it.
    let mut is_usable = !is_new;
    let work = Box::pin(async {
        let starting = cluster.set_desired(&sandbox, Desired::Running).await?;
        let running = sandbox::wait_running(cluster, &starting, frontend.reporter()).await;
        let running = running.map_err(|error| {
            Failure::new("the builder did not start")
                .hint(format!("the image `{OWN_IMAGE}`, if there is one, needs dockerd or podman"))
                .because(error)
        })?;

        let guest = Guest::of(frontend, cluster.clone(), &running)?;
        let builder =
            Builder { cluster, guest, is_vm, root: "0".parse().map_err(Failure::other)?, frontend };
        builder.step(&["prepare"], build.inputs.dockerfile.as_bytes(), sink()).await?;
        is_usable = true;
        if is_vm {
            docker::wait(&builder.guest, &running, frontend).await?;
        }

        builder.build(build, name).await
    });
    let built = Termination::listen().context("installing signal handlers")?.or(work).await;

    // Clean up even after a failure or a signal. A usable builder is stopped, which keeps its layer
    // cache; one that never worked is removed, so that the next build starts afresh.
    let clean_up = async {
        if !is_usable {
            return Ok(cluster.remove_sandbox(&sandbox, &()).await.map(drop)?);
        }
        let stopping = cluster.set_desired(&sandbox, Desired::Stopped).await?;
        sandbox::wait_stopped(cluster, &stopping, frontend.reporter()).await
    };
    if let Err(error) = clean_up.await {
        frontend
            .reporter()
            .warning(format!("could not stop the builder {}: {error:#}", sandbox::name(&sandbox)));
    }

    built.map_err(|signal| {
        Failure::new("the build was interrupted").code(Exit::of_signal(signal).0)
    })?
}

/// Returns the builder's spec. Its name identifies every setting that cannot be changed later.
pub(super) fn spec(cluster: &Cluster, build: &Build<'_>) -> Result<v1::SandboxSpec, Failure> {
    let template = build.template;
    let is_vm = template.isolation() != Isolation::Process;
    let image = match find(&build.images, OWN_IMAGE) {
        Some(image) => image.name.as_str(),
        None if is_vm => DEFAULT_IMAGE,
        None => {
            return Err(Failure::new(
                "a build with process isolation needs a builder with Buildah",
            )
            .hint(format!("`tow image tag REF {OWN_IMAGE}` selects an image that has it")));
        }
    };

    let mut spec = v1::SandboxSpec {
        isolation: if is_vm { Isolation::Vm } else { Isolation::Process }.into(),
        policy: if template.policy == "public" { String::new() } else { template.policy.clone() },
        allow: template.allow.clone(),
        pool: template.pool.clone(),
        node_labels: template.node_labels.clone(),
        ..v1::SandboxSpec::default()
    };

    // The hash in the name covers the user, the disk's size and the settings above. The image, the
    // CPUs and the memory are set afterwards, so a change of those keeps the name.
    let disk = template.shape.unwrap_or_default().disk_mib.to_le_bytes();
    let user = cluster.user();
    let settings = spec.encode_to_vec();
    let name = name_for(&build.folder.path, &[user.as_bytes(), &settings, &disk]);
    spec.name = format!("{BUILDER_PREFIX}{name}");
    spec.image = sandboxes::spec(image).image;
    spec.shape = template.shape;
    // It is stopped after each build.
    towline_sdk::sleep::set_idle(&mut spec, 0);
    spec.docker = is_vm.then(v1::DockerSpec::default);
    Ok(spec)
}

/// Returns the builder, and whether it is new.
async fn find_or_create(
    cluster: &Cluster,
    spec: v1::SandboxSpec,
    images: &[v1::Image],
    wait: Wait,
    frontend: &dyn Frontend,
) -> Result<(v1::Sandbox, bool)> {
    if let Some(sandbox) = cluster.find_sandbox(&spec.name).await? {
        // Never build in another user's sandbox: its owner could read the context and change the
        // result.
        if sandbox.owner != cluster.user() {
            let text =
                format!("the builder's name {} is taken by another user's sandbox", spec.name);
            return Err(Failure::new(text).hint(format!("`tow inspect {}` shows it", spec.name)));
        }

        // A builder is replaced, and loses its cache, if its image has been updated or it can no
        // longer start.
        let image = find(images, &views::image_name(&spec));
        let digest = sandbox.observed.as_ref().map_or("", |observed| &observed.image_digest);
        let is_outdated = !digest.is_empty() && image.is_some_and(|image| image.digest != digest);
        let is_gone = sandbox.is_deleted() || sandbox.is_lost();
        if !is_outdated && !is_gone {
            return Ok((
                reuse(cluster, sandbox, spec.shape.unwrap_or_default(), frontend).await?,
                false,
            ));
        }

        cluster
            .remove_sandbox(&sandbox, &frontend.reporter().progress("replacing the builder"))
            .await?;
    }

    wait.pull(cluster, &spec, frontend).await?;
    Ok((wait.create(cluster, spec, frontend).await?, true))
}

/// Ends any build that a killed `tow` left running, and applies the requested size.
async fn reuse(
    cluster: &Cluster,
    mut sandbox: v1::Sandbox,
    wanted: v1::Shape,
    frontend: &dyn Frontend,
) -> Result<v1::Sandbox> {
    if sandbox.lifecycle() != Lifecycle::Stopped {
        sandbox = cluster.set_desired(&sandbox, Desired::Stopped).await?;
        sandbox::wait_stopped(cluster, &sandbox, frontend.reporter()).await?;
    }

    // A wanted size of 0 means the default, and leaves the builder as it is.
    let actual = sandbox.spec.as_ref().and_then(|spec| spec.shape).unwrap_or_default();
    let cpus = Some(wanted.cpus).filter(|cpus| *cpus != 0 && *cpus != actual.cpus);
    let memory = Some(wanted.memory_mib).filter(|mib| *mib != 0 && *mib != actual.memory_mib);
    if cpus.is_some() || memory.is_some() {
        Ok(cluster.resize_sandbox(&sandbox, cpus, memory).await?)
    } else {
        Ok(sandbox)
    }
}

impl Builder<'_> {
    async fn build(&self, build: &Build<'_>, name: &str) -> Result<v1::ImageImported> {
        self.upload(build).await?;
        for (name, image) in build.bases() {
            self.load(&name, image).await.with_context(|| format!("loading the image {name}"))?;
        }

        let recipe = build.recipe;
        let mut flags: Vec<String> =
            recipe.args.iter().map(|(name, value)| format!("--build-arg={name}={value}")).collect();
        if let Some(stage) = &recipe.target {
            flags.push(format!("--target={stage}"));
        }
        if build.no_cache {
            flags.push("--no-cache".to_owned());
        }
        let words: Vec<&str> =
            ["build"].into_iter().chain(flags.iter().map(String::as_str)).collect();
        self.step(&words, empty(), sink()).await?;
        self.save(name).await
    }

    async fn upload(&self, build: &Build<'_>) -> Result<()> {
        let root = Root::open_canonical(&build.inputs.context)?;
        let paths: std::collections::BTreeSet<_> = build.inputs.files.keys().cloned().collect();
        let open =
            files::request(CopyDirection::ToSandbox, Path::new(CONTEXT), Some(self.root.clone()));
        let progress = self.frontend.reporter().progress("sending the build context");
        let source = copy::Source { root, name: None };
        let sent = files::send_archive(
            &self.guest,
            open,
            move |archive| Ok(pack_selected(&source, archive, &|path| paths.contains(path))?),
            &progress,
        );
        sent.await.map(drop).context("could not send the build context")
    }

    /// Gives the builder one of the project's images, unless it has it.
    async fn load(&self, name: &str, image: &v1::Image) -> Result<()> {
        let key = blake3::hash(name.as_bytes()).to_hex();
        let has = self.command(&["has", key.as_str(), &image.digest])?;
        if exec::output(&self.guest, has).await?.status.success() {
            return Ok(());
        }

        let cache = env_vars::cache_dir()?;
        config::ensure_private_dir(&cache)?;
        let folder = tempfile::Builder::new().prefix(".build-").tempdir_in(cache)?;
        let path = folder.path().join("image.tar");
        let renamed = v1::Image { name: name.to_owned(), ..image.clone() };
        export::write(
            self.cluster,
            &renamed,
            &Destination::Archive(path.clone()),
            export::Attestations::Omit,
            self.frontend,
        )
        .await?;

        // The open file stays readable after its directory is removed, so nothing remains if `tow` is
        // killed during the load.
        let archive = tokio::fs::File::open(&path).await?;
        drop(folder);
        let _progress = self.frontend.reporter().progress(format!("loading {name}"));
        self.step(&["load", key.as_str(), &image.digest, name], archive, sink()).await
    }

    /// Streams the result from the builder to a node's image store.
    async fn save(&self, name: &str) -> Result<v1::ImageImported> {
        // A socket pair joins the builder's output to the store's input, so the archive never lands
        // on this machine's disk.
        let (from, to) = std::os::unix::net::UnixStream::pair()?;
        to.set_nonblocking(true)?;
        let store = Guest::image_store(self.frontend, self.cluster.context())?;
        let progress = self.frontend.reporter().progress(format!("storing {name}"));
        let show = |step: &v1::ImageImportProgress| progress.set(describe("storing", name, step));
        let source = Source::Archive(File::from(OwnedFd::from(from)));

        let (saved, imported) = tokio::join!(
            self.step(&["save"], empty(), UnixStream::from_std(to)?),
            import::run(&store, name, source, &show)
        );

        match saved {
            // The store closed the stream, and its result has the reason.
            Err(error) if crate::error::is_broken_pipe(&error) => Ok(imported?),
            saved => saved.and_then(|()| Ok(imported?)),
        }
    }

    fn command(&self, words: &[&str]) -> Result<v1::ExecStart> {
        let isolation = if self.is_vm { "vm" } else { "process" };
        let argv = ["/bin/sh", "-c", SCRIPT, "builder.sh", isolation];
        let mut command = exec::command(argv.into_iter().chain(words.iter().copied()));
        self.root.apply(&mut command);
        crate::command::check(&command)?;
        Ok(command)
    }

    /// Runs a step of [`SCRIPT`], and shows its standard error.
    async fn step(
        &self,
        words: &[&str],
        stdin: impl AsyncRead + Unpin,
        stdout: impl AsyncWrite + Unpin,
    ) -> Result<()> {
        let mut log = Log::new(self.frontend.reporter());
        let running = exec::run(&self.guest, self.command(words)?, stdin, stdout, &mut log);
        if running.await?.success() {
            return Ok(());
        }
        let failure = Failure::other(super::Failed);
        let hint = format!(
            "the builder's disk is full: `tow rm {}` removes its cache, and `--disk-size` sets the size",
            self.guest.name()
        );
        Err(if log.fail() { failure.hint(hint) } else { failure })
    }
}
