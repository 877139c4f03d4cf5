//! The environment of a folder's sandboxes, where it is more than an image name: `[build]` in
//! `towline.toml`, and `--devcontainer`.
//!
//! A built image is named after the fingerprints of its inputs, so it is current exactly if that
//! name exists.

use towline_proto::v1;
use towline_sdk::{sandboxes, views};

use crate::build::{Build, name_for};
use crate::cluster::Cluster;
use crate::consent::Consent;
use crate::devcontainer::{self, Devcontainer, DevcontainerOptions, Image};
use crate::error::{Failure, Result};
use crate::folder::{FILE, FolderConfig, ProjectFolder};
use crate::frontend::Frontend;
use crate::images::{check_name, names};
use crate::queue::Wait;
use crate::recipe::{Extent, Recipe};
use crate::sandbox;
use crate::spec::SpecOptions;

/// The registry in the names of built images. It is reserved (RFC 2606), so none is ever pulled.
const REGISTRY: &str = "towline.invalid";

/// The sources of a sandbox's image and settings.
#[derive(Debug)]
pub struct Environment {
    folder: Option<ProjectFolder>,
    /// `towline.toml`, as the user wrote it.
    config: FolderConfig,
    flags: SpecOptions,
    devcontainer: Option<Devcontainer>,
    /// The build that produces the image, unless a flag names one.
    recipe: Option<Recipe>,
}

impl Environment {
    /// Reads the devcontainer.json if one is selected, and chooses the source of the image.
    pub fn new(
        devcontainer: Option<&DevcontainerOptions>,
        flags: &SpecOptions,
        folder: Option<&ProjectFolder>,
        config: &FolderConfig,
    ) -> Result<Self> {
        if config.image.is_some() && config.build.is_some() {
            let failure = Failure::usage(format!("`{FILE}` has both `image` and `[build]`"));
            return Err(failure.hint("remove one; a Dockerfile names its base in FROM"));
        }
        let devcontainer = devcontainer.map(|options| options.read(folder)).transpose()?;
        let recipe = match devcontainer.as_ref().map(|file| &file.image) {
            _ if flags.wanted_image(&FolderConfig::default()).is_some() => None,
            Some(Image::Named(name)) => {
                check_name(&towline_sdk::human::excerpt(name)).map(|()| None)?
            }
            Some(Image::Built(recipe)) => Some(recipe.clone()),
            None => {
                folder.zip(config.build.as_ref()).map(|(folder, file)| file.recipe(&folder.path))
            }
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
    pub fn to_spec(&self, folder: Option<&ProjectFolder>) -> Result<v1::SandboxSpec> {
        let mut config = self.config.clone();
        if self.recipe.is_some() {
            config.image = Some(format!("{REGISTRY}/unbuilt"));
        }
        self.devcontainer.iter().for_each(|file| file.configure(&mut config));
        let mut spec = self.flags.to_spec(folder, &config)?;
        self.devcontainer.iter().for_each(|file| file.complete(&mut spec, &self.flags));
        Ok(spec)
    }

    /// Builds the image of a new sandbox if its inputs have changed, or pulls it if it is missing.
    pub async fn provide_image(
        &self,
        cluster: &Cluster,
        spec: &mut v1::SandboxSpec,
        wait: Wait,
        frontend: &dyn Frontend,
    ) -> Result<()> {
        self.devcontainer.iter().for_each(|file| file.warn(frontend.reporter()));
        let Some((folder, recipe)) = self.folder.as_ref().zip(self.recipe.as_ref()) else {
            return wait.pull(cluster, spec, frontend).await;
        };
        // The builder gets the sandbox's policy, so it needs the same consent.
        drop(Consent::check(folder, &self.config, &self.flags, frontend.reporter())?);
        let build = Build::read(cluster, folder, recipe, spec, frontend).await?;
        let repository = self.repository(cluster, folder);
        let tags = [fingerprint(&build, Extent::NamedFiles)?, fingerprint(&build, Extent::All)?];
        let name = format!("{repository}{}", tags.join("-"));
        if !build.images.iter().any(|image| image.name == name) {
            if !frontend.reporter().is_quiet() {
                frontend
                    .reporter()
                    .note(format!("building `{}`", crate::recipe::shown(&recipe.dockerfile)));
            }
            let built = build.run(cluster, &name, wait, frontend).await?;
            names::put(cluster, &name, names::Scope::Project, &built, frontend).await?;
            let is_obsolete = |image: &&v1::Image| {
                image.name.starts_with(&repository)
                    && image.sandboxes == 0
                    && !image.project.is_empty()
            };
            for image in build.images.iter().filter(is_obsolete) {
                // `tow prune` removes a name that remains.
                let _ = cluster.delete_image(image).await;
            }
        }
        spec.image = sandboxes::spec(&name).image;
        Ok(())
    }

    /// Records the settings of a new sandbox, or mentions a devcontainer.json that was not used.
    pub(crate) fn created(&self, found: &v1::Sandbox, frontend: &dyn Frontend) -> Result<()> {
        if let Some(devcontainer) = &self.devcontainer {
            return devcontainer.store(found);
        }
        if self
            .folder
            .as_ref()
            .is_some_and(|folder| !devcontainer::candidates(&folder.path).is_empty())
        {
            frontend.reporter().hint(
                "this folder has a devcontainer.json: `tow run --new --devcontainer` uses it",
            );
        }
        Ok(())
    }

    /// Warns if an existing sandbox predates a change of its environment.
    pub(crate) async fn check(
        &self,
        cluster: &Cluster,
        found: &v1::Sandbox,
        frontend: &dyn Frontend,
    ) -> Result<()> {
        match &self.devcontainer {
            Some(devcontainer) => devcontainer.update(found, frontend.reporter())?,
            None if devcontainer::made(found) => return Ok(()),
            None => {}
        }
        let Some((folder, recipe)) = self.folder.as_ref().zip(self.recipe.as_ref()) else {
            return Ok(());
        };
        let spec = found.spec.clone().unwrap_or_default();
        let build = Build::read(cluster, folder, recipe, &spec, frontend).await;
        // The sandbox does not need the build, so a broken Dockerfile must not lock the user out.
        let problem = match build.and_then(|build| fingerprint(&build, Extent::NamedFiles)) {
            Ok(tag)
                if views::image_name(&spec)
                    .starts_with(&(self.repository(cluster, folder) + &tag)) =>
            {
                return Ok(());
            }
            Ok(_) => "the build's inputs have changed".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        let flag = if self.devcontainer.is_some() { " --devcontainer" } else { "" };
        frontend.reporter().warning(format!(
            "{problem}; sandbox {} keeps its image, and `tow run --new{flag}` builds a new one",
            sandbox::name(found)
        ));
        Ok(())
    }

    /// Returns the common start of the names of this user's images for the folder.
    fn repository(&self, cluster: &Cluster, folder: &ProjectFolder) -> String {
        let user = cluster.user();
        let kind = [u8::from(self.devcontainer.is_some())];
        format!("{REGISTRY}/{}:", name_for(&folder.path, &[user.as_bytes(), &kind]))
    }
}

fn fingerprint(build: &Build<'_>, extent: Extent) -> Result<String> {
    let bases: Vec<&str> = build.bases().map(|(_, image)| image.digest.as_str()).collect();
    build.inputs.fingerprint(&bases, extent)
}
