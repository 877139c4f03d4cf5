//! Builds a migrated Dockerfile and its original, and judges the result.
//!
//! The rules' result and a coding agent's get the same [`Judge`]: the image has to build, behave like
//! the original, and pass the user's test.

mod comparison;
mod source;
mod transcript;

use std::time::Duration;

use towline_images::ImageConfig;
use towline_images::rootfs::Files;
use towline_proto::v1;
use towline_workspace::build::Build;
use towline_workspace::cluster::Cluster;
use towline_workspace::error::{Failure, Result};
use towline_workspace::frontend::Frontend;
use towline_workspace::queue::Wait;
use towline_workspace::recipe::migration::plan::{Built, Interface, Plan, inherited_layers};

pub use self::comparison::{Comparison, Sample};
pub use self::source::{Source, read};
pub use self::transcript::Transcript;
use crate::trial::behaviour::{Examination, counterpart};
use crate::trial::{Run, Test, Trial};
use crate::unpacked::Unpacked;

/// Timeout for an image's command to listen or exit. A shorter `--timeout` replaces it.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The paths that every server is asked for. The second shows its page for an error.
const PATHS: [&str; 2] = ["/", "/no-such-page"];

/// A build stage that has been built and downloaded.
#[derive(Debug)]
pub struct Stage {
    image: Unpacked,
    before: Files,
}

impl Stage {
    /// Returns the stage's files and settings.
    pub fn built(&self) -> Built<'_> {
        Built {
            before: &self.before,
            after: &self.image.files,
            settings: &self.image.image.settings,
        }
    }
}

/// The judgement of one Dockerfile.
#[derive(Debug, Default)]
pub struct Verdict {
    /// The run of the user's test.
    pub run: Option<Run>,
    /// The comparison, unless the original could not be built.
    pub comparison: Option<Comparison>,
    /// The reason that the Dockerfile is refused.
    pub failure: Option<String>,
}

/// The original, once it has been built and run.
#[derive(Debug)]
struct Original {
    image: v1::Image,
    sample: Sample,
}

/// The builds and runs of one migration.
#[derive(Debug)]
pub struct Judge<'a> {
    cluster: &'a Cluster,
    test: &'a Test,
    frontend: &'a dyn Frontend,
    trial: Trial<'a>,
    source: &'a Source,
    original_text: &'a str,
    /// The spec that provides the builder's size, policy and placement.
    template: v1::SandboxSpec,
    /// `Some(None)` if the original does not build.
    original: Option<Option<Original>>,
}

/// Returns whether an error is the failure of a Dockerfile's build, which another text may avoid.
pub fn is_failed_build(error: &Failure) -> bool {
    error.find::<towline_workspace::build::Failed>().is_some()
}

impl<'a> Judge<'a> {
    /// Starts to judge replacements of `text`, the Dockerfile of `source`. [`Self::finish`] must
    /// follow.
    pub fn new(
        cluster: &'a Cluster,
        test: &'a Test,
        source: &'a Source,
        text: &'a str,
        base: &v1::Image,
        frontend: &'a dyn Frontend,
    ) -> Result<Self> {
        Ok(Self {
            cluster,
            test,
            frontend,
            trial: Trial::new(cluster, test, frontend)?,
            source,
            original_text: text,
            template: test.spec(&base.digest)?,
            original: None,
        })
    }

    /// Returns the spec that a build takes its settings from.
    pub fn template(&self) -> &v1::SandboxSpec {
        &self.template
    }

    /// Builds and downloads the build stage of a plan, if it has one.
    pub async fn build_stage(&mut self, plan: &mut Plan<'_>) -> Result<Option<Stage>> {
        let mut name = "the build stage";
        let candidate = loop {
            let Some(probe) = plan.probe() else { return Ok(None) };
            match self.build(self.source, &probe, name).await {
                Err(error) if is_failed_build(&error) && plan.add_compilers() => {
                    name = "the build stage again, with the compilers of the old image";
                }
                built => break built?,
            }
        };
        let image = Unpacked::read(self.cluster, &candidate, self.frontend).await?;

        let count = inherited_layers(&image.image.config, image.layers.len());
        let count =
            count.ok_or_else(|| Failure::new("the builder left out the image's history"))?;
        let before = Files::of(&image.layers[..count]).map_err(Failure::other)?;
        Ok(Some(Stage { image, before }))
    }

    /// Builds `text` in the place of `source`, compares it with the original, and tests it.
    pub async fn judge(&mut self, source: &Source, text: &str) -> Result<Verdict> {
        let image = self.build(source, text, "the migrated image").await?;
        self.provide_original().await?;

        let mut verdict = Verdict::default();
        let original = self.original.iter().flatten().next().map(|it| it.sample.clone());
        let interface = source.interface(text);
        let mut serve = self.test.serve;
        if let Some(original) = original {
            let migrated = self.examine(&image, &interface, Some(&original)).await?;
            serve = serve.map(|port| counterpart(&migrated.behaviour.ports, port).unwrap_or(port));

            let comparison = Comparison::of(original, migrated);
            if !comparison.differences.is_empty() {
                let differences = comparison.differences.join("; ");
                verdict.failure =
                    Some(format!("the migrated image behaves otherwise: {differences}"));
            }
            verdict.comparison = Some(comparison);
        } else if self.test.commands.is_empty() {
            // With neither an original nor a test, the image's command must at least not fail.
            let migrated = self.examine(&image, &interface, None).await?;
            if let Some(code) = migrated.behaviour.exit_code.filter(|code| *code != 0) {
                verdict.failure = Some(format!("the migrated image's command exits with {code}"));
            }
        }

        // A server that does not start would only keep the test waiting.
        let would_wait = verdict.failure.is_some() && serve.is_some();
        if !self.test.commands.is_empty() && !would_wait {
            let run = self.run_test(&image, serve).await?;
            if let Some(why) = &run.failure {
                let remark = if self.original_fails_test().await? { FAILS_TOO } else { "" };
                verdict.failure = Some(format!("the test fails on the new base: {why}{remark}"));
            }
            verdict.run = Some(run);
        }
        Ok(verdict)
    }

    /// Removes the temporary sandbox and images.
    pub async fn finish(self) {
        self.trial.finish().await;
    }

    async fn build(&mut self, source: &Source, text: &str, name: &str) -> Result<v1::Image> {
        let Self { cluster, frontend, .. } = *self;
        frontend.reporter().caveat(format!("building {name}"));
        let (recipe, _directory) = source.recipe(text)?;
        let build = Build::read(cluster, &source.folder, &recipe, &self.template, frontend).await?;

        // The box keeps the large future of a build out of each caller's.
        let built = Box::pin(build.run(cluster, "migration", Wait::default(), frontend)).await;
        if source.is_copy {
            build.remove_builder(cluster).await?;
        }
        self.trial.nominate(&built?).await
    }

    /// Builds and runs the original, unless that has been tried.
    async fn provide_original(&mut self) -> Result<()> {
        if self.original.is_some() {
            return Ok(());
        }

        let text = self.original_text.trim_start_matches('\u{feff}');
        let image = match self.build(self.source, text, "the original").await {
            Ok(image) => image,
            Err(cause) if is_failed_build(&cause) => {
                let warning = "the original does not build, so nothing is compared with it";
                self.frontend.reporter().warning(warning);
                self.original = Some(None);
                return Ok(());
            }
            Err(cause) => return Err(cause),
        };

        let sample = self.examine(&image, &self.source.interface(text), None).await?;
        self.original = Some(Some(Original { image, sample }));
        Ok(())
    }

    /// Runs an image's own command. If the original has run, it shows what to wait for.
    async fn examine(
        &mut self,
        image: &v1::Image,
        interface: &Interface,
        original: Option<&Sample>,
    ) -> Result<Sample> {
        let mut paths = PATHS.map(String::from).to_vec();
        let health_path = self.source.interface(self.original_text).health_path;
        paths.extend(health_path.filter(|path| path != "/"));

        let mut ports = interface.ports.clone();
        ports.extend(self.test.serve.filter(|&port| counterpart(&interface.ports, port).is_none()));
        let mut start_timeout = match self.test.timeout_s {
            0 => START_TIMEOUT,
            seconds => START_TIMEOUT.min(Duration::from_secs(seconds)),
        };

        // An original that only just made it in time must not make an equal image fail.
        if let Some(Sample { behaviour, .. }) = original {
            ports.clone_from(&behaviour.ports);
            if behaviour.exit_code.is_some() || !ports.is_empty() {
                start_timeout *= 2;
            }
        }

        let examination = Examination {
            ports: &ports,
            needs_all_ports: original.is_some(),
            paths: &paths,
            health_check: &interface.health_check,
            start_timeout,
        };
        let behaviour = self.trial.examine(image, &examination).await?;
        Ok(Sample { bytes: image.bytes, behaviour })
    }

    async fn run_test(&mut self, image: &v1::Image, serve: Option<u16>) -> Result<Run> {
        let settings = if serve.is_some() {
            Unpacked::read(self.cluster, image, self.frontend).await?.image.settings
        } else {
            ImageConfig::default()
        };
        self.trial.run(&Test { serve, ..self.test.clone() }, image, &settings, false).await
    }

    /// Returns whether the test is at fault, and not the migration.
    async fn original_fails_test(&mut self) -> Result<bool> {
        let Some(Some(Original { image, .. })) = &self.original else { return Ok(false) };
        self.frontend.reporter().caveat("running the test on the original");
        let image = image.clone();
        Ok(self.run_test(&image, self.test.serve).await?.failure.is_some())
    }
}

const FAILS_TOO: &str = "; it fails on the original too";
