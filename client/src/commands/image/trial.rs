//! Tests an image in a temporary sandbox, and names it only if it passes.
//!
//! A sandbox needs a named image, so an untested one has a random name while its test runs.

mod commands;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use towline_images::ImageConfig;
use towline_policy::{Pattern, Requirement, Rules};
use towline_proto::v1;
use towline_sdk::images::import::{self, Source};
use towline_sdk::{files, ids, sandboxes};

pub(super) use self::commands::Run;
use self::commands::{Commands, Words};
use super::unpacked::Unpacked;
use super::{attest, describe, names};
use crate::cluster::Cluster;
use crate::env::Env;
use crate::error::{Exit, Failure};
use crate::folder::FolderConfig;
use crate::signal::Termination;
use crate::spec::{self, SpecArgs};
use crate::tunnel::guest::Guest;
use crate::{parse, sandbox};

/// The repository of the names of untested images.
const CANDIDATE: &str = "towline-candidate";
/// The place of `--test-files` in the sandbox.
const TEST_FILES: &str = "/tmp/test";
/// Time beyond the test's after which the cluster removes the sandbox of a killed `tow`.
const SANDBOX_GRACE_S: u64 = 900;
/// Timeout for removing a sandbox and a candidate's name.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The flags of a test and its sandbox.
#[derive(Debug, Args)]
pub struct TestArgs {
    /// Command that must succeed in the image, run without a shell (repeatable)
    #[arg(long, value_name = "CMD", value_parser = commands::parse)]
    test: Vec<Words>,
    /// Start the image's own command first, and wait until it listens on this port
    #[arg(long, value_name = "PORT", requires = "test", value_parser = clap::value_parser!(u16).range(1..))]
    serve: Option<u16>,
    /// Copy this directory to /tmp/test for the test; it does not enter the image
    #[arg(long, value_name = "DIR", requires = "test")]
    test_files: Option<PathBuf>,
    /// Fail the test after this time
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse::timeout_s)]
    timeout: u64,
    /// Number of virtual CPUs for the test
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    cpus: Option<u32>,
    /// Memory size for the test, for example 4g
    #[arg(long, value_name = "SIZE", value_parser = parse::size_mib)]
    memory: Option<u64>,
    /// Disk size for the test, for example 40g
    #[arg(long, value_name = "SIZE", value_parser = parse::size_mib)]
    disk: Option<u64>,
    /// Policy for the test [default: none]
    #[arg(long, value_name = "NAME", value_parser = spec::policy)]
    policy: Option<String>,
    /// Allow a destination in addition to the policy's (repeatable)
    #[arg(long, value_name = "HOST", value_parser = Pattern::parse)]
    allow: Vec<Pattern>,
    /// Test on a node in this pool
    #[arg(long, value_name = "NAME")]
    pool: Option<String>,
    /// Isolation for the test: `vm`, or `process` on nodes that allow it
    #[arg(long, value_name = "KIND", value_parser = spec::isolation)]
    isolation: Option<v1::Isolation>,
}

impl TestArgs {
    pub(super) fn has_test(&self) -> bool {
        !self.test.is_empty()
    }

    fn policy(&self) -> &str {
        self.policy.as_deref().unwrap_or("none")
    }

    /// Returns the spec that the flags describe. The folder's settings do not apply.
    pub(super) fn spec(&self, image: &str) -> anyhow::Result<v1::SandboxSpec> {
        let Self { cpus, memory, disk, isolation, .. } = *self;
        let (policy, allow, pool) = (self.policy.clone(), self.allow.clone(), self.pool.clone());
        let flags =
            SpecArgs { cpus, memory, disk, policy, allow, pool, isolation, ..SpecArgs::default() };
        SpecArgs { image: Some(image.to_owned()), ..flags }.to_spec(None, &FolderConfig::default())
    }
}

/// Runs `work` unless a termination signal arrives first, so that temporary files are removed.
pub(super) async fn interruptible<T>(
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let done = Termination::listen().context("installing signal handlers")?.or(work).await;
    done.map_err(|signal| Failure::new("interrupted").code(Exit::of_signal(signal).0))?
}

/// The temporary resources of one command.
#[derive(Debug)]
pub(super) struct Trial<'a> {
    cluster: &'a Cluster,
    args: &'a TestArgs,
    env: &'a Env,
    sandbox: Option<v1::Sandbox>,
    candidate: Option<v1::Image>,
}

impl<'a> Trial<'a> {
    pub(super) fn new(
        cluster: &'a Cluster,
        args: &'a TestArgs,
        env: &'a Env,
    ) -> anyhow::Result<Self> {
        if let Some(path) = args.test_files.as_ref().filter(|path| !path.is_dir()) {
            let shown = crate::recipe::shown(path);
            return Err(Failure::usage(format!("--test-files `{shown}` is not a directory")).into());
        }
        Ok(Self { cluster, args, env, sandbox: None, candidate: None })
    }

    /// Returns whether the test starts the image's own command.
    pub(super) fn needs_settings(&self) -> bool {
        self.args.serve.is_some()
    }

    /// Uploads the image in a layout as the candidate.
    pub(super) async fn upload(
        &mut self,
        layout: &Unpacked,
        name: &str,
    ) -> anyhow::Result<v1::Image> {
        let store = Guest::image_store(self.env, self.cluster.context())?;
        let progress = self.env.printer.progress(format!("storing {name}"));
        let show = |step: &v1::ImageImportProgress| progress.set(describe("storing", name, step));
        let imported = import::run(&store, name, Source::Folder(layout.path()), &show).await?;
        self.nominate(&imported).await
    }

    /// Makes an uploaded image the candidate.
    pub(super) async fn nominate(
        &mut self,
        imported: &v1::ImageImported,
    ) -> anyhow::Result<v1::Image> {
        let name = format!("{CANDIDATE}:{:016x}", u64::from_le_bytes(ids::random()));
        let candidate = self.cluster.tag_image(&name, imported).await?;
        self.candidate = Some(candidate.clone());
        let access = Box::pin(self.cluster.policy_access("", self.args.policy())).await?;
        let documents = Rules::new(&access)?.image_rules();
        let mut required = documents.iter().flat_map(|(_, rules)| &rules.require);
        // Admission applies to the test too. Any user of the project may sign its images anyway.
        if required.any(|it| matches!(it, Requirement::Signature | Requirement::Sbom)) {
            let request = v1::AttestImage { name, sbom: true, ..Default::default() };
            Box::pin(attest::attach(self.cluster, &candidate.digest, None, &request, self.env))
                .await?;
        }
        Ok(candidate)
    }

    /// Runs the test in a new sandbox of an image. With `is_traced`, the run has the used paths.
    pub(super) async fn test(
        &mut self,
        image: &v1::Image,
        settings: &ImageConfig,
        is_traced: bool,
    ) -> anyhow::Result<Run> {
        let (cluster, args, env) = (self.cluster, self.args, self.env);
        let mut spec = args.spec(&image.digest)?;
        spec.policy = args.policy().to_owned();
        if args.timeout > 0 {
            (spec.timeout_s, spec.remove_on_timeout) =
                (args.timeout.saturating_add(SANDBOX_GRACE_S), true);
        }
        let rules = cluster.file_rules("", &spec.policy).await?;
        let created = self.sandbox.insert(sandbox::create(cluster, spec, &env.printer).await?);
        let running = Box::pin(sandbox::wait_running(cluster, created, &env.printer)).await;
        let guest =
            Guest::of(env, cluster.clone(), &running.context("the test's sandbox did not start")?)?;
        if let Some(from) = &args.test_files {
            let (from, progress) =
                (from.join("."), env.printer.progress("copying the test's files"));
            let copy = files::upload_restricted(
                &guest,
                &from,
                TEST_FILES.as_ref(),
                None,
                rules,
                &progress,
            );
            Box::pin(copy).await.context("could not copy the test's files")?;
        }
        let commands = Commands { guest: &guest, args, settings, is_traced, env };
        let run = Box::pin(commands.run(&image.digest)).await?;
        if let Some(done) = &self.sandbox {
            cluster.remove_sandbox(done, &()).await?;
        }
        self.sandbox = None;
        Ok(run)
    }

    /// Attests to the candidate's result, and gives the candidate its name.
    pub(super) async fn accept(
        &self,
        (candidate, name): (&v1::Image, &str),
        kind: v1::ClientResultKind,
        result: &serde_json::Value,
    ) -> anyhow::Result<(v1::Image, bool)> {
        let (cluster, env) = (self.cluster, self.env);
        let results = vec![v1::ClientResult { kind: kind.into(), json: result.to_string() }];
        let request =
            v1::AttestImage { name: name.into(), sbom: true, results, ..Default::default() };
        let attested =
            Box::pin(attest::attach(cluster, &candidate.digest, None, &request, env)).await;
        if let Err(error) = &attested {
            env.printer.warning(format!("{name} has no attestations: {error:#}"));
        }
        let image = v1::ImageImported {
            digest: candidate.digest.clone(),
            bytes: candidate.bytes,
            ..Default::default()
        };
        Ok((names::put(cluster, (name, false), &image, env).await?, attested.is_ok()))
    }

    /// Removes the sandbox and the candidate's name.
    pub(super) async fn finish(self) {
        let warn = |what: String, error: &dyn std::fmt::Display| {
            self.env.printer.warning(format!("could not clean up: {error}; `{what}` does it"));
        };
        let cleanup = async {
            if let Some(image) = &self.candidate
                && let Err(error) = self.cluster.delete_image(image).await
            {
                warn(format!("tow image rm {}", image.name), &error);
            }
            if let Some(sandbox) = &self.sandbox
                && let Err(error) = self.cluster.remove_sandbox(sandbox, &()).await
            {
                warn(format!("tow rm {}", sandboxes::name(sandbox)), &error);
            }
        };
        if let Err(error) = tokio::time::timeout(CLEANUP_TIMEOUT, Box::pin(cleanup)).await {
            warn("tow prune".into(), &error);
        }
    }
}
