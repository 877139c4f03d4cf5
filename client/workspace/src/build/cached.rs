//! The images that `tow` builds by itself for a folder's sandboxes.
//!
//! Such an image is named after the fingerprints of its inputs, so it is current exactly if that name
//! exists.

use towline_proto::v1;

use super::{Build, name_for};
use crate::cluster::Cluster;
use crate::error::Result;
use crate::folder::ProjectFolder;
use crate::frontend::Frontend;
use crate::images::names;
use crate::queue::Wait;
use crate::recipe::{Extent, Recipe};

/// The registry in the names of built images. It is reserved (RFC 2606), so none is ever pulled.
pub(crate) const REGISTRY: &str = "towline.invalid";

/// The surroundings of a folder's builds.
#[derive(Clone, Copy)]
pub(crate) struct Builds<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) folder: &'a ProjectFolder,
    /// The spec that provides the builder's size, policy and placement.
    pub(crate) template: &'a v1::SandboxSpec,
    pub(crate) wait: Wait,
    pub(crate) frontend: &'a dyn Frontend,
}

/// The role of an image. A rebuild removes the unused images of the same role.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Role<'a> {
    pub(crate) key: &'a [u8],
    /// The description of the build in messages.
    pub(crate) description: &'a str,
    /// The built image that this one extends. Its tag's first part starts this one's tag too.
    pub(crate) extends: &'a str,
}

impl Builds<'_> {
    /// Builds an image if its inputs have changed, and returns its name.
    pub(crate) async fn provide(&self, recipe: &Recipe, role: Role<'_>) -> Result<String> {
        let Self { cluster, folder, template, wait, frontend } = *self;
        let build = Build::read(cluster, folder, recipe, template, frontend).await?;

        let identity = [cluster.user().as_bytes().to_vec(), role.key.to_vec()];
        let repository =
            format!("{REGISTRY}/{}:", name_for(&folder.path, &[&identity[0], &identity[1]]));
        // The tag has two parts: a fingerprint of the named files, which `is_current` compares, and
        // one of all inputs.
        let first = match named_files_of(role.extends) {
            Some(inherited) => inherited.to_owned(),
            None => fingerprint(&build, Extent::NamedFiles)?,
        };
        let name = format!("{repository}{first}-{}", fingerprint(&build, Extent::All)?);
        if build.images.iter().any(|image| image.name == name) {
            return Ok(name);
        }

        if !frontend.reporter().is_quiet() {
            frontend.reporter().note(format!("building {}", role.description));
        }
        let built = build.run(cluster, &name, wait, frontend).await?;
        names::put(cluster, &name, names::Scope::Project, &built, frontend).await?;

        // The new image supersedes the earlier ones of its role, unless a sandbox still uses them.
        // This list is from before the build, so it lacks the new one.
        for image in &build.images {
            let is_obsolete = image.name.starts_with(&repository)
                && image.sandboxes == 0
                && !image.project.is_empty();
            if is_obsolete {
                // `tow prune` removes a name that remains.
                let _ = cluster.delete_image(image).await;
            }
        }
        Ok(name)
    }

    /// Returns whether the image `name` was built from the files that `recipe` names today.
    pub(crate) async fn is_current(&self, recipe: &Recipe, name: &str) -> Result<bool> {
        let build =
            Build::read(self.cluster, self.folder, recipe, self.template, self.frontend).await?;
        Ok(named_files_of(name) == Some(&fingerprint(&build, Extent::NamedFiles)?))
    }
}

/// Returns the fingerprint of the named files from the name of a built image.
fn named_files_of(name: &str) -> Option<&str> {
    let (_, tag) = name.strip_prefix(REGISTRY)?.split_once(':')?;
    tag.split('-').next()
}

fn fingerprint(build: &Build<'_>, extent: Extent) -> Result<String> {
    let bases: Vec<&str> = build.bases().map(|(_, image)| image.digest.as_str()).collect();
    build.inputs.fingerprint(&bases, extent)
}
