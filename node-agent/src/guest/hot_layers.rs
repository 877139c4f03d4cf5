//! The hot layers of a node, one for each user's local image (decision 0036).
//!
//! A layer is `<data_dir>/hot/<its inode>`. A sandbox has a hard link to the layer that it booted with,
//! because its saved memory and its forks need the same disk. Only this process knows what a layer
//! holds, so after a restart new sandboxes get a new one.

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use towline_images::local::HotSet;
use towline_system::space;

use super::local_image::LocalImage;
use crate::store::{SandboxDir, private_dir};

/// The directory within the data directory.
pub(crate) const FOLDER: &str = "hot";
/// The number of users that have a current layer.
const LAYERS_MAX: usize = 8;
/// No layer is built while all of them, including those that only older sandboxes use, exceed this size.
const TOTAL_BYTES_MAX: u64 = 2 << 30;
/// The age at which a layer is replaced instead of extended, so that unused files leave it.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// The project and the user whose sandboxes share a layer.
pub(crate) type Owner = (String, String);

#[derive(Debug)]
pub(crate) struct HotLayers {
    dir: PathBuf,
    /// The newest comes first.
    current: Mutex<VecDeque<Arc<Layer>>>,
    is_space_short: AtomicBool,
    /// Locked during a build or a sweep.
    changing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug)]
struct Layer {
    owner: Owner,
    path: PathBuf,
    files: HotSet,
    /// The time at which the first of its predecessors was built.
    since: Instant,
}

impl HotLayers {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            dir: data_dir.join(FOLDER),
            current: Mutex::default(),
            is_space_short: AtomicBool::new(false),
            changing: Arc::default(),
        }
    }

    fn of(&self, owner: &Owner) -> Option<Arc<Layer>> {
        self.current.lock().iter().find(|layer| layer.owner == *owner).cloned()
    }

    /// Gives a sandbox that is about to boot its owner's layer, if that matches its image. Blocks.
    pub(crate) fn attach(&self, image: &LocalImage, sandbox: &SandboxDir) {
        if let Some(layer) =
            self.of(&image.owner).filter(|layer| layer.files.is_part_of(&image.server))
        {
            // Without the layer, the sandbox reads those files through FUSE.
            let _ = fs::hard_link(&layer.path, sandbox.hot_layer());
        }
    }

    /// Returns the path of a sandbox's layer in the shared directory, which a ready guest uses too.
    pub(crate) fn shared_path(&self, sandbox: &SandboxDir) -> Option<PathBuf> {
        let inode = sandbox.hot_layer().metadata().ok()?.ino();
        let shared = self.dir.join(inode.to_string());
        if shared.metadata().ok()?.ino() == inode { Some(shared) } else { None }
    }

    /// Adds the files that a guest has read to its owner's layer, in the background. Returns false if
    /// another layer is being built.
    pub(super) fn learn(self: &Arc<Self>, image: &Arc<LocalImage>, read: BTreeSet<u32>) -> bool {
        let Ok(changing) = Arc::clone(&self.changing).try_lock_owned() else { return false };
        let layers = Arc::clone(self);
        let image = Arc::clone(image);

        let thread = std::thread::Builder::new().spawn(move || {
            let _changing = changing;
            // On Linux this affects only the thread and its children.
            let _ = rustix::process::nice(19);
            if let Err(error) = layers.extend(&image, &read) {
                tracing::info!(error = format!("{error:#}"), "could not build a hot layer");
            }
        });
        thread.is_ok()
    }

    fn extend(&self, image: &LocalImage, read: &BTreeSet<u32>) -> anyhow::Result<()> {
        let previous = self.of(&image.owner).filter(|layer| layer.since.elapsed() < AGE_MAX);
        let empty = HotSet::default();
        let known = previous.as_ref().map_or(&empty, |layer| &layer.files);
        let Some(files) = known.extended(&image.server, read, |file| image.has_content(file))
        else {
            return Ok(());
        };

        private_dir(&self.dir)?;
        let has_room =
            !self.is_space_short.load(Ordering::Relaxed) && self.remove_unused() < TOTAL_BYTES_MAX;
        anyhow::ensure!(has_room, "there is no room for it");
        let _space = space::reserve(&self.dir, files.bytes())?.map_err(std::io::Error::from)?;

        let new = tempfile::NamedTempFile::new_in(&self.dir)?;
        files.build(&image.server, new.path(), &|wanted| image.stored_block(wanted))?;
        // A VMM may run as another user. The directory keeps everybody else out.
        new.as_file().set_permissions(fs::Permissions::from_mode(0o644))?;
        new.as_file().sync_all()?;

        // The name is the inode, by which a sandbox's hard link leads back to this path.
        let path = self.dir.join(new.as_file().metadata()?.ino().to_string());
        new.persist_noclobber(&path)?;

        let bytes = files.bytes();
        let since = previous.map_or_else(Instant::now, |layer| layer.since);
        let mut current = self.current.lock();
        current.retain(|layer| layer.owner != image.owner);
        current.push_front(Arc::new(Layer { owner: image.owner.clone(), path, files, since }));

        // Evict the oldest layer of the project that has the most.
        if current.len() > LAYERS_MAX {
            let by_project: Vec<_> =
                current.iter().rev().map(|layer| (&layer.owner.0, 1)).collect();
            let position = current.len() - 1 - space::eviction_order(&by_project)[0];
            current.remove(position);
        }
        tracing::info!(bytes, "hot layer built");
        Ok(())
    }

    /// Records whether disk space is short. While it is, no layer is current or built.
    pub(crate) fn set_space_short(&self, is_short: bool) {
        self.is_space_short.store(is_short, Ordering::Relaxed);
        if is_short {
            self.current.lock().clear();
        }
    }

    /// Deletes the layers of owners who are gone, after any build in progress. Blocks.
    pub(crate) fn retain(&self, exists: impl Fn(&Owner) -> bool) {
        let _changing = self.changing.blocking_lock();
        self.current.lock().retain(|layer| exists(&layer.owner));
        self.remove_unused();
    }

    /// Deletes the layers that are neither current nor a sandbox's. Blocks.
    pub(crate) fn sweep(&self) {
        if let Ok(_changing) = self.changing.try_lock() {
            self.remove_unused();
        }
    }

    /// Returns the size of the remaining layers.
    fn remove_unused(&self) -> u64 {
        let mut kept_bytes = 0;
        for file in fs::read_dir(&self.dir).into_iter().flatten().flatten() {
            let is_current = self.current.lock().iter().any(|layer| layer.path == file.path());
            match file.metadata() {
                Ok(meta) if is_current || meta.nlink() > 1 => kept_bytes += meta.len(),
                _ => drop(fs::remove_file(file.path())),
            }
        }
        kept_bytes
    }
}
