//! Tests an image in a temporary sandbox, and names it only if it passes.
//!
//! A sandbox needs a named image, so an untested one has a random name while its test runs.

#[doc(hidden)] // internal
pub mod behaviour;
pub mod commands;

use std::path::PathBuf;
use std::time::Duration;

use towline_images::ImageConfig;
use towline_policy::{Requirement, Rules};
use towline_proto::v1;
use towline_sdk::images::import::{self, Source};
use towline_sdk::{files, ids, sandboxes};
use towline_workspace::cluster::Cluster;
use towline_workspace::error::{Context as _, Exit, Failure, Result};
use towline_workspace::folder::FolderConfig;
use towline_workspace::frontend::Frontend;
use towline_workspace::guest::Guest;
use towline_workspace::images::{attest, describe, names};
use towline_workspace::sandbox;
use towline_workspace::signal::Termination;
use towline_workspace::spec::SpecOptions;

use self::behaviour::{Behaviour, Examination};
use self::commands::Commands;
use crate::unpacked::Unpacked;

pub use self::commands::{Run, Words, parse};

/// The repository of the names of untested images.
const CANDIDATE: &str = "towline-candidate";
/// The place of `--test-files` in the sandbox.
const TEST_FILES: &str = "/tmp/test";
/// Time beyond the test's after which the cluster removes the sandbox of a killed `tow`.
const SANDBOX_GRACE_S: u64 = 900;
/// Timeout for removing a sandbox and a candidate's name.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// A test and its sandbox. The folder's settings do not apply.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Test {
    /// The commands that must succeed.
    pub commands: Vec<Words>,
    /// The port on which the image's own command must listen before the commands run.
    pub serve: Option<u16>,
    /// The directory that is copied to `/tmp/test`.
    pub files: Option<PathBuf>,
    /// Seconds after which the test fails; 0 for no limit.
    pub timeout_s: u64,
    /// The settings of the sandbox. The default policy is `none`.
    pub sandbox: SpecOptions,
}

impl Test {
    fn policy(&self) -> &str {
        self.sandbox.policy.as_deref().unwrap_or("none")
    }

    /// Returns the spec of a sandbox with these settings and `image`.
    pub fn spec(&self, image: &str) -> Result<v1::SandboxSpec> {
        let mut options = self.sandbox.clone();
        options.image = Some(image.to_owned());
        // The image is not trusted yet, so no pool lowers the isolation.
        options.isolation.get_or_insert(v1::Isolation::Vm);
        options.to_spec(None, &FolderConfig::default())
    }
}

/// Runs `work` unless a termination signal arrives first, so that temporary files are removed.
pub async fn interruptible<T, E: From<Failure>>(
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let done = Termination::listen().context("installing signal handlers")?.or(work).await;
    done.map_err(|signal| Failure::new("interrupted").code(Exit::of_signal(signal).0))?
}

/// The temporary resources of one command.
#[derive(Debug)]
pub struct Trial<'a> {
    cluster: &'a Cluster,
    test: &'a Test,
    frontend: &'a dyn Frontend,
    sandbox: Option<v1::Sandbox>,
    candidates: Vec<v1::Image>,
}

impl<'a> Trial<'a> {
    /// Starts a trial. [`Self::finish`] must end it.
    pub fn new(cluster: &'a Cluster, test: &'a Test, frontend: &'a dyn Frontend) -> Result<Self> {
        if let Some(path) = test.files.as_ref().filter(|path| !path.is_dir()) {
            let shown = towline_workspace::recipe::shown(path);
            return Err(Failure::usage(format!("--test-files `{shown}` is not a directory")));
        }
        Ok(Self { cluster, test, frontend, sandbox: None, candidates: Vec::new() })
    }

    /// Returns whether the test starts the image's own command.
    pub fn needs_settings(&self) -> bool {
        self.test.serve.is_some()
    }

    /// Uploads the image in a layout as the candidate.
    pub async fn upload(&mut self, layout: &Unpacked, name: &str) -> Result<v1::Image> {
        let store = Guest::image_store(self.frontend, self.cluster.context())?;
        let progress = self.frontend.reporter().progress(format!("storing {name}"));
        let show = |step: &v1::ImageImportProgress| progress.set(describe("storing", name, step));
        let imported = import::run(&store, name, Source::Folder(layout.path()), &show).await?;
        self.nominate(&imported).await
    }

    /// Makes an uploaded image a candidate.
    pub async fn nominate(&mut self, imported: &v1::ImageImported) -> Result<v1::Image> {
        let name = format!("{CANDIDATE}:{:016x}", u64::from_le_bytes(ids::random()));
        let candidate = self.cluster.tag_image(&name, imported).await?;
        self.candidates.push(candidate.clone());

        let access = self.cluster.policy_access("", self.test.policy()).await?;
        let documents = Rules::new(&access).map_err(Failure::other)?.image_rules();
        let mut required = documents.iter().flat_map(|(_, rules)| &rules.require);
        // The policy's admission rules apply to the test's sandbox too, so the candidate may need a
        // signature. That grants nothing new: any user of the project may sign its images.
        if required
            .any(|requirement| matches!(requirement, Requirement::Signature | Requirement::Sbom))
        {
            let request = v1::AttestImage { name, sbom: true, ..Default::default() };
            attest::attach(self.cluster, &candidate.digest, None, &request, self.frontend).await?;
        }
        Ok(candidate)
    }

    /// Runs the test in a new sandbox of an image. With `is_traced`, the run has the used paths.
    pub async fn test(
        &mut self,
        image: &v1::Image,
        settings: &ImageConfig,
        is_traced: bool,
    ) -> Result<Run> {
        self.run(self.test, image, settings, is_traced).await
    }

    /// Like [`Self::test`], with a variation of the trial's test.
    pub(crate) async fn run(
        &mut self,
        test: &Test,
        image: &v1::Image,
        settings: &ImageConfig,
        is_traced: bool,
    ) -> Result<Run> {
        let frontend = self.frontend;
        let guest = self.start(image).await?;

        if let Some(from) = &test.files {
            let rules = self.cluster.file_rules("", test.policy()).await?;
            let from = from.join(".");
            let progress = frontend.reporter().progress("copying the test's files");
            let copy = files::upload_restricted(
                &guest,
                &from,
                TEST_FILES.as_ref(),
                None,
                rules,
                &progress,
            );
            copy.await.context("could not copy the test's files")?;
        }

        let commands = Commands { guest: &guest, test, settings, is_traced, frontend };
        let run = commands.run(&image.digest).await?;
        self.remove_sandbox().await?;
        Ok(run)
    }

    /// Starts an image's own command in a new sandbox, and records what it does.
    pub(crate) async fn examine(
        &mut self,
        image: &v1::Image,
        examination: &Examination<'_>,
    ) -> Result<Behaviour> {
        let guest = self.start(image).await?;
        let behaviour = examination.run(&guest, self.frontend.reporter()).await?;
        self.remove_sandbox().await?;
        Ok(behaviour)
    }

    async fn start(&mut self, image: &v1::Image) -> Result<Guest<'a>> {
        // An earlier run that ended with an error has left its sandbox.
        self.remove_sandbox().await?;

        let Self { cluster, test, frontend, .. } = *self;
        let mut spec = test.spec(&image.digest)?;
        spec.policy = test.policy().to_owned();

        // If `tow` is killed, the cluster removes the sandbox some time after the test's own timeout.
        if test.timeout_s > 0 {
            spec.timeout_s = test.timeout_s.saturating_add(SANDBOX_GRACE_S);
            spec.remove_on_timeout = true;
        }

        let created =
            self.sandbox.insert(sandbox::create(cluster, spec, frontend.reporter()).await?);
        let running = sandbox::wait_running(cluster, created, frontend.reporter()).await;
        Guest::of(frontend, cluster.clone(), &running.context("the test's sandbox did not start")?)
    }

    async fn remove_sandbox(&mut self) -> Result<()> {
        if let Some(done) = &self.sandbox {
            self.cluster.remove_sandbox(done, &()).await?;
        }
        self.sandbox = None;
        Ok(())
    }

    /// Attests to the candidate's result, and gives the candidate its name.
    pub async fn accept(
        &self,
        candidate: &v1::Image,
        name: &str,
        kind: v1::ClientResultKind,
        result: &serde_json::Value,
    ) -> Result<(v1::Image, bool)> {
        let Self { cluster, frontend, .. } = *self;
        let results = vec![v1::ClientResult { kind: kind.into(), json: result.to_string() }];
        let request =
            v1::AttestImage { name: name.into(), sbom: true, results, ..Default::default() };

        // The image has passed its test, so it gets its name even if it cannot be attested.
        let attested = attest::attach(cluster, &candidate.digest, None, &request, frontend).await;
        if let Err(error) = &attested {
            frontend.reporter().warning(format!("{name} has no attestations: {error:#}"));
        }

        let image = v1::ImageImported {
            digest: candidate.digest.clone(),
            bytes: candidate.bytes,
            source: candidate.source,
            ..Default::default()
        };
        Ok((
            names::put(cluster, name, names::Scope::Project, &image, frontend).await?,
            attested.is_ok(),
        ))
    }

    /// Removes the sandbox and the candidates' names.
    pub async fn finish(self) {
        let cleanup = async {
            for image in &self.candidates {
                if let Err(error) = self.cluster.delete_image(image).await {
                    self.warn_of_leftover(&format!("tow image rm {}", image.name), &error);
                }
            }
            if let Some(sandbox) = &self.sandbox
                && let Err(error) = self.cluster.remove_sandbox(sandbox, &()).await
            {
                self.warn_of_leftover(&format!("tow rm {}", sandboxes::name(sandbox)), &error);
            }
        };
        if let Err(error) = tokio::time::timeout(CLEANUP_TIMEOUT, cleanup).await {
            self.warn_of_leftover("tow prune", &error);
        }
    }

    fn warn_of_leftover(&self, command: &str, error: &dyn std::fmt::Display) {
        self.frontend
            .reporter()
            .warning(format!("could not clean up: {error}; `{command}` does it"));
    }
}
