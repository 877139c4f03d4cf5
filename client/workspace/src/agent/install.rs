//! Installs an agent in a temporary sandbox, and caches the result on the user's machine.
//!
//! The agent's own sandbox therefore needs no package registry, and the installation script sees
//! neither the folder nor a secret. The cache has an archive that only sandboxes unpack.

use std::cell::RefCell;
use std::io::{self, Read as _};
use std::path::Path;
use std::time::Duration;

use towline_policy::Pattern;
use towline_proto::v1::{self, CopyDirection};
use towline_sdk::files::{self, ArchiveReader, ArchiveWriter, Totals};
use towline_sdk::{config, env_vars, human, views};

use super::definition::Install;
use super::home::{self, Home};
use crate::cluster::Cluster;
use crate::error::{Context as _, Failure, Result};
use crate::folder::FolderConfig;
use crate::frontend::Frontend;
use crate::guest::Guest;
use crate::spec::SpecOptions;
use crate::{removal, sandbox};

/// Maximum size of an installation.
const ARCHIVE_MAX: u64 = 4 << 30;
/// Lifetime of the temporary sandbox, in case `tow` is killed.
const INSTALL_TIMEOUT_S: u64 = 30 * 60;
const REMOVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The installation of one agent.
#[derive(Debug)]
pub(crate) struct Installer {
    /// Whether to ignore the cache and the sandbox's installation.
    is_update: bool,
    /// The user's `--allow` and `--env`, which may select a mirror.
    allow: Vec<Pattern>,
    env: Vec<Vec<u8>>,
    /// The temporary sandbox, which must be removed even if the installation is interrupted.
    temporary: RefCell<Option<v1::Sandbox>>,
}

impl Installer {
    pub(crate) fn new(is_update: bool, allow: Vec<Pattern>, env: Vec<Vec<u8>>) -> Self {
        Self { is_update, allow, env, temporary: RefCell::default() }
    }

    /// Gives a sandbox the installation, unless it has it.
    pub(super) async fn ensure(
        &self,
        agent: &str,
        install: &Install,
        cluster: &Cluster,
        sandbox: &v1::Sandbox,
        home: &Home<'_>,
        frontend: &dyn Frontend,
    ) -> Result<()> {
        // The id covers the cluster, the image and the script, so a change of any of them installs anew.
        let spec = sandbox.spec.clone().unwrap_or_default();
        let inputs = [cluster.context(), &views::image_name(&spec), &install.script].join("\0");
        let id = blake3::hash(inputs.as_bytes()).to_hex();
        let id = &id.as_str()[..16];
        if home.install_id == id.as_bytes() && !self.is_update {
            return Ok(());
        }

        let cached = env_vars::cache_dir()?.join(format!("agents/{agent}-{id}.tar"));
        if self.is_update || !cached.exists() {
            let built = self.build(agent, install, cluster, spec, &cached, frontend).await;
            self.clean_up(cluster, frontend).await;
            built.map_err(|error| {
                Failure::new(format!("could not install {agent}")).because(error).hint(format!(
                    "the image needs the tools of the script in `tow agent {agent} --show`, in \
                     versions that {agent} supports: `--new --image REF` selects another image, \
                     and `--no-install` uses the image's own {agent}"
                ))
            })?;
        }

        upload(&cached, home, frontend).await.map_err(|error| {
            Failure::new(format!("could not copy `{}` to the sandbox", cached.display()))
                .hint(format!("`tow agent {agent} --update` replaces a damaged file"))
                .because(error)
        })?;

        // The id is written last, so that an interrupted upload is repeated.
        home.write(Vec::new(), home::INSTALL_ID, id).await
    }

    async fn build(
        &self,
        agent: &str,
        install: &Install,
        cluster: &Cluster,
        template: v1::SandboxSpec,
        cached: &Path,
        frontend: &dyn Frontend,
    ) -> Result<()> {
        // Other folders share the result, so the variables in `towline.toml` must not reach it.
        let flags = SpecOptions {
            image: Some(views::image_name(&template)),
            name: Some(super::sandbox_name(&format!("install-{agent}"))),
            policy: Some(super::default_policy(cluster).await?),
            allow: [install.hosts.as_slice(), &self.allow].concat(),
            timeout: Some(INSTALL_TIMEOUT_S),
            ..SpecOptions::default()
        };
        let spec = v1::SandboxSpec {
            image: template.image,
            shape: template.shape,
            isolation: template.isolation,
            pool: template.pool,
            node_labels: template.node_labels,
            remove_on_exit: true,
            remove_on_timeout: true,
            ..flags.to_spec(None, &FolderConfig::default())?
        };

        // Note the sandbox before waiting for it, so that `clean_up` finds it even if this future is
        // dropped.
        let created = sandbox::create(cluster, spec, frontend.reporter()).await?;
        self.temporary.replace(Some(created.clone()));
        let running = sandbox::wait_running(cluster, &created, frontend.reporter()).await?;
        let guest = Guest::of(frontend, cluster.clone(), &running)?;

        let progress = frontend.reporter().progress(format!("installing {agent}"));
        let home = Home::open(&guest, agent, None, self.env.clone()).await?;
        let prologue = r#"export PREFIX="$1"; mkdir -p "$PREFIX/bin"; cd "$PREFIX/.."; exec >&2"#;
        home.run(&format!("{prologue}\n{}", install.script)).await?;

        // Download to a temporary file, so that the cache never has a partial archive.
        let prefix = home.directory().join(home::PREFIX);
        let open = files::request(CopyDirection::FromSandbox, &prefix, None);
        let directory = cached.parent().unwrap_or(cached);
        config::ensure_private_dir(directory).with_context(|| write_failed(directory))?;
        let partial =
            tempfile::NamedTempFile::new_in(directory).with_context(|| write_failed(directory))?;
        let mut file = partial.reopen().with_context(|| write_failed(directory))?;
        let store = move |archive: &mut ArchiveReader| {
            // The archive comes from the sandbox, which must not be able to fill this machine's disk.
            if io::copy(&mut archive.take(ARCHIVE_MAX), &mut file)? == ARCHIVE_MAX {
                return Err(
                    format!("the installation exceeds {}", human::bytes(ARCHIVE_MAX)).into()
                );
            }
            file.sync_all()?;
            Ok(Totals::default())
        };

        files::receive_archive(&guest, open, store, &progress).await?;
        partial.persist(cached).with_context(|| write_failed(directory))?;
        Ok(())
    }

    /// Removes the temporary sandbox, if there is one.
    pub(crate) async fn clean_up(&self, cluster: &Cluster, frontend: &dyn Frontend) {
        let Some(temporary) = self.temporary.borrow().clone() else { return };
        let remove = removal::discard(cluster, &temporary, frontend);
        if !matches!(tokio::time::timeout(REMOVE_TIMEOUT, remove).await, Ok(Ok(_))) {
            let name = sandbox::name(&temporary);
            frontend
                .reporter()
                .warning(format!("sandbox {name} may be left; `tow rm {name}` removes it"));
        }
        self.temporary.replace(None);
    }
}

fn write_failed(directory: &Path) -> String {
    format!("could not write to `{}`", directory.display())
}

/// Replaces a sandbox's installation with a cached one.
async fn upload(cached: &Path, home: &Home<'_>, frontend: &dyn Frontend) -> Result<()> {
    let mut file = std::fs::File::open(cached)?;
    let progress = frontend.reporter().progress("copying the agent");

    // Remove the id along with the old installation. If the upload is then interrupted, the next
    // start does not mistake the remains for an installation.
    home.run(&format!(r#"rm -rf "${{1%/*}}/{}" "$1""#, home::INSTALL_ID)).await?;
    let send = move |archive: &mut ArchiveWriter| {
        io::copy(&mut file, archive)?;
        Ok(Totals::default())
    };
    files::send_archive(home.guest, home.unpack_in(&home.directory()), send, &progress).await?;
    Ok(())
}
