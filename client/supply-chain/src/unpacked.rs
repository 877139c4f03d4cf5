//! Downloads an image into the user's cache, for the commands that work on its files.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;
use tokio::task::spawn_blocking;
use towline_harden::needs::Missing;
use towline_images::rootfs::{Files, Image, Layer, Layout};
use towline_proto::v1;
use towline_sdk::images::ImageName;
use towline_sdk::images::export::Destination;
use towline_sdk::{config, env_vars, human};
use towline_workspace::cluster::Cluster;
use towline_workspace::error::{Failure, Result};
use towline_workspace::frontend::Frontend;
use towline_workspace::images::export;
use towline_workspace::images::names::pick;

/// The start of the name of a copy's directory.
const PREFIX: &str = ".image-";
/// Age at which a copy is taken to belong to a killed `tow`.
const LEFTOVER_AGE: Duration = Duration::from_secs(24 * 3600);

/// A temporary copy of an image.
#[derive(Debug)]
pub struct Unpacked {
    folder: TempDir,
    /// The OCI layout that contains the copy.
    pub layout: Layout,
    /// The manifest and the settings.
    pub image: Image,
    /// The unpacked layers, the lowest first.
    pub layers: Vec<Layer>,
    /// The file system that the layers add up to.
    pub files: Files,
}

impl Unpacked {
    /// Downloads and unpacks an image.
    pub async fn read(
        cluster: &Cluster,
        record: &v1::Image,
        frontend: &dyn Frontend,
    ) -> Result<Self> {
        let cache = env_vars::cache_dir()?;
        config::ensure_private_dir(&cache)?;
        remove_leftovers(&cache);
        let folder = tempfile::Builder::new().prefix(PREFIX).tempdir_in(cache)?;

        let path = folder.path().join("layout");
        export::write(
            cluster,
            record,
            &Destination::Layout(path.clone()),
            export::Attestations::Omit,
            frontend,
        )
        .await?;

        let layout = Layout::new(&path);
        let digest = record.digest.parse().map_err(Failure::other)?;
        compute(format!("reading {}", human::printable(&record.name)), frontend, move || {
            let image = layout.image(&digest)?;
            let layers = layout.unpack(&image.layers)?;
            Ok(Self { folder, layout, image, files: Files::of(&layers)?, layers })
        })
        .await
    }

    /// Returns the directory of the layout.
    pub(crate) fn path(&self) -> PathBuf {
        self.folder.path().join("layout")
    }
}

fn remove_leftovers(cache: &Path) {
    for entry in fs::read_dir(cache).into_iter().flatten().flatten() {
        let age = entry.metadata().ok().and_then(|meta| meta.modified().ok()?.elapsed().ok());
        if entry.file_name().to_string_lossy().starts_with(PREFIX) && age > Some(LEFTOVER_AGE) {
            // The next command tries again.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// Runs blocking work on images, with a progress line.
pub async fn compute<T: Send + 'static>(
    doing: String,
    frontend: &dyn Frontend,
    work: impl FnOnce() -> towline_harden::Result<T> + Send + 'static,
) -> Result<T> {
    let _progress = frontend.reporter().progress(doing);
    spawn_blocking(work).await?.map_err(printable)
}

/// Converts an error whose message may have text from an image.
pub fn printable(error: towline_harden::Error) -> Failure {
    Failure::new(human::printable(&format!("{:#}", Failure::other(error))))
}

/// Finds an image as a sandbox's spec does. The local image has no layers.
pub fn find<'a>(images: &'a [v1::Image], name: &str) -> Result<&'a v1::Image> {
    if name == towline_workspace::spec::LOCAL {
        let failure = Failure::usage("the local image is this machine's system, and has no layers");
        return Err(failure.hint("name an image that `tow image ls` lists"));
    }
    pick(images, name)
        .or_else(|error| pick(images, &ImageName::new(name).to_string()).or(Err(error)))
}

/// Warns of the requirements that a new base lacks.
pub fn show_missing(missing: &[Missing], frontend: &dyn Frontend) {
    for Missing { kind, name, needed_by, count } in missing {
        let mut line =
            format!("missing {} {name}, needed by {}", kind.noun(), needed_by.join(", "));
        if *count > needed_by.len() {
            line += &format!(" and {} more", count - needed_by.len());
        }
        frontend.reporter().warning(human::printable(&line));
    }
}
