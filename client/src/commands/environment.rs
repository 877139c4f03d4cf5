//! The environment of a folder's sandboxes, where it is more than an image name: `[build]` in
//! `towline.toml`, and `--devcontainer`.
//!
//! A built image is named after the fingerprints of its inputs, so it is current exactly if that
//! name exists.

use towline_proto::v1;
use towline_sdk::sandboxes;

use super::build::{Build, name_for};
use super::image::{check_name, names};
use super::queue::WaitArgs;
use crate::cluster::Cluster;
use crate::consent::Consent;
use crate::devcontainer::{self, Devcontainer, DevcontainerArgs, Image};
use crate::env::Env;
use crate::error::Failure;
use crate::folder::{FILE, FolderConfig, ProjectFolder};
use crate::output::json;
use crate::recipe::{Extent, Recipe};
use crate::sandbox;
use crate::spec::SpecArgs;

/// The registry in the names of built images. It is reserved (RFC 2606), so none is ever pulled.
const REGISTRY: &str = "towline.invalid";

/// The sources of a sandbox's image and settings.
#[derive(Debug)]
pub(super) struct Environment {
    folder: Option<ProjectFolder>,
    /// `towline.toml`, as the user wrote it.
    config: FolderConfig,
    flags: SpecArgs,
    devcontainer: Option<Devcontainer>,
    /// The build that produces the image, unless a flag names one.
    recipe: Option<Recipe>,
}

impl Environment {
    pub(super) fn new(
        args: &DevcontainerArgs,
        flags: &SpecArgs,
        folder: Option<&ProjectFolder>,
        config: &FolderConfig,
    ) -> anyhow::Result<Self> {
        if config.image.is_some() && config.build.is_some() {
            let failure = Failure::usage(format!("`{FILE}` has both `image` and `[build]`"));
            return Err(failure.hint("remove one; a Dockerfile names its base in FROM").into());
        }
        let devcontainer = args.read(folder)?;
        let recipe = match devcontainer.as_ref().map(|it| &it.image) {
            _ if flags.wanted_image(&FolderConfig::default()).is_some() => None,
            Some(Image::Named(name)) => {
                check_name(&towline_sdk::human::excerpt(name)).map(|()| None)?
            }
            Some(Image::Built(recipe)) => Some(recipe.clone()),
            None => folder.zip(config.build.as_ref()).map(|(folder, it)| it.recipe(&folder.path)),
        };
        Ok(Self {
            folder: folder.cloned(),
            config: config.clone(),
            flags: flags.clone(),
            devcontainer,
            recipe,
        })
    }

    /// Returns the spec of a new sandbox. [`Self::provide_image`] completes it.
    pub(super) fn to_spec(
        &self,
        folder: Option<&ProjectFolder>,
    ) -> anyhow::Result<v1::SandboxSpec> {
        let mut config = self.config.clone();
        if self.recipe.is_some() {
            config.image = Some(format!("{REGISTRY}/unbuilt"));
        }
        self.devcontainer.iter().for_each(|it| it.configure(&mut config));
        let mut spec = self.flags.to_spec(folder, &config)?;
        self.devcontainer.iter().for_each(|it| it.complete(&mut spec, &self.flags));
        Ok(spec)
    }

    /// Builds the image of a new sandbox if its inputs have changed, or pulls it if it is missing.
    pub(super) async fn provide_image(
        &self,
        cluster: &Cluster,
        spec: &mut v1::SandboxSpec,
        wait: WaitArgs,
        env: &Env,
    ) -> anyhow::Result<()> {
        self.devcontainer.iter().for_each(|it| it.warn(&env.printer));
        let Some((folder, recipe)) = self.folder.as_ref().zip(self.recipe.as_ref()) else {
            return wait.pull(cluster, spec, env).await;
        };
        // The builder gets the sandbox's policy, so it needs the same consent.
        drop(Consent::check((folder, &self.config), &self.flags, &env.printer)?);
        let build = Build::read(cluster, folder, recipe, spec, env).await?;
        let repository = self.repository(cluster, folder);
        let tags = [fingerprint(&build, Extent::NamedFiles)?, fingerprint(&build, Extent::All)?];
        let name = format!("{repository}{}", tags.join("-"));
        if !build.images.iter().any(|image| image.name == name) {
            if !env.printer.quiet() {
                env.printer
                    .note(format!("building `{}`", crate::recipe::shown(&recipe.dockerfile)));
            }
            let built = build.run(cluster, &name, wait, env).await?;
            names::put(cluster, (&name, false), &built, env).await?;
            let is_obsolete = |it: &&v1::Image| {
                it.name.starts_with(&repository) && it.sandboxes == 0 && !it.project.is_empty()
            };
            for image in build.images.iter().filter(is_obsolete) {
                // `tow prune` removes a name that remains.
                let _ = names::delete(cluster, image, false).await;
            }
        }
        spec.image = sandboxes::spec(&name).image;
        Ok(())
    }

    /// Records the settings of a new sandbox, or mentions a devcontainer.json that was not used.
    pub(super) fn created(&self, found: &v1::Sandbox, env: &Env) -> anyhow::Result<()> {
        if let Some(devcontainer) = &self.devcontainer {
            return devcontainer.store(found);
        }
        if self.folder.as_ref().is_some_and(|it| !devcontainer::candidates(&it.path).is_empty()) {
            env.printer.hint(
                "this folder has a devcontainer.json: `tow run --new --devcontainer` uses it",
            );
        }
        Ok(())
    }

    /// Warns if an existing sandbox predates a change of its environment.
    pub(super) async fn check(
        &self,
        cluster: &Cluster,
        found: &v1::Sandbox,
        env: &Env,
    ) -> anyhow::Result<()> {
        match &self.devcontainer {
            Some(devcontainer) => devcontainer.update(found, &env.printer)?,
            None if devcontainer::made(found) => return Ok(()),
            None => {}
        }
        let Some((folder, recipe)) = self.folder.as_ref().zip(self.recipe.as_ref()) else {
            return Ok(());
        };
        let spec = found.spec.clone().unwrap_or_default();
        let build = Build::read(cluster, folder, recipe, &spec, env).await;
        // The sandbox does not need the build, so a broken Dockerfile must not lock the user out.
        let problem = match build.and_then(|build| fingerprint(&build, Extent::NamedFiles)) {
            Ok(tag)
                if json::image(&spec).starts_with(&(self.repository(cluster, folder) + &tag)) =>
            {
                return Ok(());
            }
            Ok(_) => "the build's inputs have changed".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        let flag = if self.devcontainer.is_some() { " --devcontainer" } else { "" };
        env.printer.warning(format!(
            "{problem}; sandbox {} keeps its image, and `tow run --new{flag}` builds a new one",
            sandbox::name(found)
        ));
        Ok(())
    }

    /// Returns the common start of the names of this user's images for the folder.
    fn repository(&self, cluster: &Cluster, folder: &ProjectFolder) -> String {
        let (user, kind) = (cluster.user(), [u8::from(self.devcontainer.is_some())]);
        format!("{REGISTRY}/{}:", name_for(&folder.path, &[user.as_bytes(), &kind]))
    }
}

fn fingerprint(build: &Build<'_>, extent: Extent) -> anyhow::Result<String> {
    let bases: Vec<&str> = build.bases().map(|(_, image)| image.digest.as_str()).collect();
    build.inputs.fingerprint(&bases, extent)
}
