//! Builds a hardened base and its build variant on the cluster.
//!
//! A [`Recipe`] installs packages in a sandbox of Debian, which is saved as the build variant. The
//! sandbox then loses all that the recipe does not keep, and is saved again as the runtime image.
//! A node has thus seen how both images came about, and can state their provenance.

mod builder;
mod description;
mod recipes;
mod reduction;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use tempfile::TempDir;
use towline_images::ImageConfig;
use towline_images::rootfs::Files;
use towline_proto::v1;
use towline_sdk::{human, sandboxes, sleep};
use towline_workspace::cluster::Cluster;
use towline_workspace::error::{Context as _, Failure, Result};
use towline_workspace::frontend::Frontend;
use towline_workspace::guest::Guest;
use towline_workspace::images::{attest, names, pull};
use towline_workspace::sandbox;
use towline_workspace::spec::SpecOptions;

use self::builder::Builder;
use self::description::Description;
use self::reduction::Reduction;
use crate::trial::{self, Test, Trial};
use crate::unpacked::{self, Unpacked};

pub use self::builder::{Mirrors, parse_mirror};
pub use self::recipes::{RECIPES, Recipe};

/// The cluster removes the builder after this time, if `tow` was killed.
const BUILD_TIMEOUT_S: u64 = 4 * 3600;
/// Timeout for a recipe's test.
const TEST_TIMEOUT_S: u64 = 1800;

/// The user's choices.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The image of Debian 13 to start from.
    pub image: String,
    /// The sources of packages.
    pub mirrors: Mirrors,
    /// The settings of the builder. The test's sandbox has the same, but no network.
    pub sandbox: SpecOptions,
}

/// The named images of one recipe.
#[derive(Debug)]
pub struct Base {
    /// The runtime image.
    pub runtime: v1::Image,
    /// The build variant.
    pub dev: v1::Image,
}

/// The saved images of one recipe, before their test.
struct Untested {
    runtime: v1::ImageImported,
    dev: v1::ImageImported,
    /// The node that has saved both.
    node: Vec<u8>,
    command: trial::Words,
    test_files: TempDir,
}

/// One build of a recipe.
#[derive(Debug, Clone, Copy)]
pub struct Build<'a> {
    /// The cluster that does the work.
    pub cluster: &'a Cluster,
    /// The recipe.
    pub recipe: &'a Recipe,
    /// The user's choices.
    pub options: &'a Options,
    /// The receiver of progress and output.
    pub frontend: &'a dyn Frontend,
}

impl Build<'_> {
    /// Builds, tests and attests both images. Their names change only if all of that succeeds.
    pub async fn run(self) -> Result<Base> {
        // This trial runs no test. It gives the build variant a temporary name, without which it could
        // not be read.
        let no_test = Test::default();
        let mut dev_trial = Trial::new(self.cluster, &no_test, self.frontend)?;

        let base = match self.save_in_new_sandbox(&mut dev_trial).await {
            Ok(untested) => self.test_and_name(&untested).await,
            Err(failure) => Err(failure),
        };
        dev_trial.finish().await;
        base
    }

    async fn save_in_new_sandbox(self, dev_trial: &mut Trial<'_>) -> Result<Untested> {
        let Self { cluster, options, frontend, .. } = self;
        let mut settings = Test::default();
        settings.sandbox.clone_from(&options.sandbox);
        let mut spec = settings.spec(&options.image)?;
        spec.timeout_s = BUILD_TIMEOUT_S;
        spec.remove_on_timeout = true;
        sleep::set_idle(&mut spec, 0);

        pull::ensure(cluster, &spec, frontend).await?;
        let created = sandbox::create(cluster, spec, frontend.reporter()).await?;
        let untested = trial::interruptible(Box::pin(self.save(&created, dev_trial))).await;

        if let Err(error) = cluster.remove_sandbox(&created, &()).await {
            let name = sandboxes::name(&created);
            frontend.reporter().warning(format!("could not remove {name}: {error:#}"));
        }
        untested
    }

    async fn save(self, created: &v1::Sandbox, dev_trial: &mut Trial<'_>) -> Result<Untested> {
        let Self { cluster, recipe, options, frontend } = self;
        let running = sandbox::wait_running(cluster, created, frontend.reporter()).await?;
        let guest = Guest::of(frontend, cluster.clone(), &running)?;
        let builder = Builder { guest: &guest, reporter: frontend.reporter(), recipe };

        let description = builder.install(&options.mirrors).await?;
        let dev = builder.save_dev(&description).await?;

        // The rules of `tow image harden` choose the runtime's files. They need the image as data.
        let candidate = dev_trial.nominate(&dev).await?;
        let copy = Unpacked::read(cluster, &candidate, frontend).await?;
        let test_files = self.test_files(&description, &copy.files)?;
        let wanted = description.hardening();
        let hardening = unpacked::compute("hardening".into(), frontend, move || {
            let hardened =
                towline_harden::harden::harden(&copy.files, &copy.image.settings, &[], &wanted)?;
            Ok(Reduction::between(&copy.files, &hardened.files))
        });

        builder.reduce(&hardening.await??).await?;
        let runtime = builder.save_runtime(&description).await?;
        Ok(Untested { runtime, dev, node: running.node_id, command: description.test, test_files })
    }

    /// Writes the recipe's test, and the programs that it borrows from the build variant.
    fn test_files(self, description: &Description, dev: &Files) -> Result<TempDir> {
        let folder = tempfile::tempdir().context("could not create a temporary directory")?;
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755))?;

        let (name, text) = self.recipe.test;
        write_program(&folder.path().join(name), text.as_bytes())?;
        for path in &description.borrowed {
            let content = dev.find(path).and_then(|(_, entry)| entry.content());
            let (Some(content), Some(name)) = (content, path.file_name()) else {
                let path = human::excerpt(&path.to_string_lossy());
                return Err(Failure::new(format!("the build variant lacks {path} for the test")));
            };
            write_program(&folder.path().join(name), content.reader())?;
        }
        Ok(folder)
    }

    async fn test_and_name(self, untested: &Untested) -> Result<Base> {
        let mut test = Test {
            commands: vec![untested.command.clone()],
            files: Some(untested.test_files.path().to_owned()),
            timeout_s: TEST_TIMEOUT_S,
            sandbox: self.options.sandbox.clone(),
            ..Test::default()
        };
        test.sandbox.policy = None;
        test.sandbox.allow.clear();

        let mut trial = Trial::new(self.cluster, &test, self.frontend)?;
        let work = Box::pin(async {
            let candidate = trial.nominate(&untested.runtime).await?;
            let run = trial.test(&candidate, &ImageConfig::default(), false).await?;
            if let Some(why) = run.failure {
                let name = self.recipe.runtime_name();
                return Err(Failure::new(format!(
                    "the test of {name} fails: {why}; nothing was tagged"
                )));
            }
            self.attest_and_name(untested).await
        });
        let base = trial::interruptible(work).await;
        trial.finish().await;
        base
    }

    async fn attest_and_name(self, untested: &Untested) -> Result<Base> {
        let Self { cluster, recipe, frontend, .. } = self;
        let runtime_name = recipe.runtime_name();
        let dev_name = recipe.dev_name();

        // The names are set last, so that they never point to an unsigned image.
        for (name, image) in [(&dev_name, &untested.dev), (&runtime_name, &untested.runtime)] {
            let request = v1::AttestImage {
                name: name.clone(),
                sbom: true,
                provenance: true,
                ..Default::default()
            };
            let node = Some(&untested.node[..]);
            let attested = attest::attach(cluster, &image.digest, node, &request, frontend).await;
            attested.with_context(|| format!("could not attest {name}; nothing was tagged"))?;
        }

        let scope = names::Scope::Project;
        let dev = names::put(cluster, &dev_name, scope, &untested.dev, frontend).await?;
        let runtime =
            names::put(cluster, &runtime_name, scope, &untested.runtime, frontend).await?;
        Ok(Base { runtime, dev })
    }
}

/// Writes a file that every user can read and run.
fn write_program(path: &Path, mut content: impl std::io::Read) -> std::io::Result<()> {
    let mut file = fs::File::create(path)?;
    std::io::copy(&mut content, &mut file)?;
    file.set_permissions(fs::Permissions::from_mode(0o755))
}
