//! Builds a Dockerfile in a builder sandbox.
//!
//! `recipe.rs` decides which files the build gets, `builder.rs` manages the sandbox, and
//! `builder.sh` drives its Docker or Buildah. `steps.rs` builds the images that have no Dockerfile.

mod builder;
pub(crate) mod cached;
pub mod log;
pub(crate) mod steps;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use tokio::task::spawn_blocking;
use towline_filesync::restrictions::Restrictions;
use towline_proto::v1;
use towline_sdk::images::ImageName;

use crate::cluster::Cluster;
use crate::error::{Failure, Result};
use crate::folder::ProjectFolder;
use crate::frontend::Frontend;
use crate::parse;
use crate::queue::Wait;
use crate::recipe::{Inputs, Recipe, shown};

/// Maximum number of omitted paths that are named.
const LISTED_MAX: usize = 5;

/// A step of a build has failed, and the builder has printed why.
#[derive(Debug, thiserror::Error)]
#[error("the build failed; no image was changed")]
#[doc(hidden)] // internal
pub struct Failed;

/// A build whose inputs have been read.
#[derive(Debug)]
#[non_exhaustive]
pub struct Build<'a> {
    folder: &'a ProjectFolder,
    recipe: &'a Recipe,
    /// The spec that provides the builder's size, policy and placement.
    template: &'a v1::SandboxSpec,
    /// The files that the build reads.
    pub inputs: Inputs,
    /// The images that the project can use.
    pub(crate) images: Vec<v1::Image>,
    no_cache: bool,
}

impl<'a> Build<'a> {
    /// Reads the inputs of a build whose builder gets the size, policy and placement of `template`.
    pub async fn read(
        cluster: &Cluster,
        folder: &'a ProjectFolder,
        recipe: &'a Recipe,
        template: &'a v1::SandboxSpec,
        frontend: &dyn Frontend,
    ) -> Result<Self> {
        let _progress = frontend.reporter().progress("reading the build context");

        // A generated context is outside the workspace folder, so the folder's file rules do not
        // apply to it.
        let (path, rules) = if recipe.is_generated {
            (recipe.context.clone(), Restrictions::default())
        } else {
            (folder.path.clone(), cluster.file_rules("", &template.policy).await?)
        };
        let owned = recipe.clone();
        let inputs = spawn_blocking(move || owned.read(&path, &rules)).await??;

        // Only an image whose name is known in advance can be loaded from the project into the
        // builder.
        for word in inputs.unresolved_images().take(LISTED_MAX) {
            frontend.reporter().warning(format!(
                "cannot tell which image `{}` names, so the builder pulls it and ignores the \
                 project's image of that name; pass the name as a build argument",
                towline_sdk::human::excerpt(word)
            ));
        }

        let images = cluster.list_images().await?;
        Ok(Self { folder, recipe, template, inputs, images, no_cache: false })
    }

    /// Makes the build run every step again.
    #[must_use]
    pub fn without_cache(self) -> Self {
        Self { no_cache: true, ..self }
    }

    /// Returns the project's images that the Dockerfile refers to, each with its name there.
    pub(crate) fn bases(&self) -> impl Iterator<Item = (String, &v1::Image)> {
        // An archive cannot give an image a registry's digest, so the builder pulls those itself.
        let named = self.inputs.images().filter(|name| !name.contains('@'));
        named.filter_map(|name| Some((ImageName::new(name).to_string(), find(&self.images, name)?)))
    }

    /// Builds the image into a node's store. No name changes until the caller names the result.
    pub async fn run(
        &self,
        cluster: &Cluster,
        name: &str,
        wait: Wait,
        frontend: &dyn Frontend,
    ) -> Result<v1::ImageImported> {
        let left_out = &self.inputs.left_out;
        if !left_out.is_empty() && !frontend.reporter().is_quiet() {
            let listed: Vec<_> =
                left_out.iter().take(LISTED_MAX).map(|path| shown(path.as_path())).collect();
            let more = if left_out.len() > LISTED_MAX { ", …" } else { "" };
            frontend.reporter().note(format!(
                "ignored or secret, so not in the build context: {}{more} (`tow build --all-files` \
                 or a `!` rule in .towignore includes them)",
                listed.join(", ")
            ));
        }

        builder::build(cluster, self, name, wait, frontend).await
    }

    /// Removes the builder of this build with its layer cache, if it exists.
    #[doc(hidden)] // internal
    pub async fn remove_builder(&self, cluster: &Cluster) -> Result<()> {
        let name = builder::spec(cluster, self)?.name;
        if let Some(sandbox) = cluster.find_sandbox(&name).await?
            && sandbox.owner == cluster.user()
        {
            cluster.remove_sandbox(&sandbox, &()).await?;
        }
        Ok(())
    }
}

/// Returns the image of this name, preferring the project's own to a shared one.
pub(crate) fn find<'a>(images: &'a [v1::Image], name: &str) -> Option<&'a v1::Image> {
    let same = images.iter().filter(|image| ImageName::new(&image.name) == ImageName::new(name));
    same.min_by_key(|image| (image.project.is_empty(), image.name != name))
}

/// Returns a name for something that belongs to a folder: the folder's own name and a hash.
pub(crate) fn name_for(folder: &Path, identity: &[&[u8]]) -> String {
    let mut hash = blake3::Hasher::new();
    for part in [folder.as_os_str().as_encoded_bytes()].iter().chain(identity) {
        hash.update(part).update(b"\0");
    }
    let name = folder.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let name: String = name.chars().filter(char::is_ascii_alphanumeric).take(24).collect();
    format!("{name}-{}", &hash.finalize().to_hex()[..10]).trim_start_matches('-').to_owned()
}

/// Parses build arguments, each as `NAME=VALUE` or as the `NAME` of a local variable.
pub fn build_args(words: &[OsString]) -> Result<BTreeMap<String, String>, Failure> {
    let mut args = BTreeMap::new();
    for word in words {
        let pair = parse::env(word, |name| std::env::var_os(name)).map_err(Failure::usage)?;
        let pair = String::from_utf8(pair.unwrap_or_default())
            .map_err(|_| Failure::usage("a `--build-arg` is not UTF-8"))?;
        args.extend(pair.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    Ok(args)
}
