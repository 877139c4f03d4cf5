//! The store of saved guest memory. Boot templates, forks, start snapshots and hibernation all use it.
//!
//! An image is a directory with the VMM's snapshot in `saved`, a description, and any further files of
//! its user. The description is written last and has the [seal](super::seal) over the memory, the disk
//! and itself. A directory without one is unfinished, and the next image of that name replaces it.
//!
//! Nothing is flushed. Every description binds its image to the host's boot, so none outlasts a power cut.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use prost::Message;
use towline_system::space::{Reservation, eviction_order};

use super::seal::{Key, Seal};
use crate::store::UPPER;

const SAVED: &str = "saved";
const NEW_DESCRIPTION: &str = ".new-description";

/// The facts that a kind of image stores beside the memory.
pub(crate) trait Description: Message + Default + Clone {
    /// The name of its file.
    const FILE: &'static str;
    /// The place of the disk with which the memory is valid.
    const DISK: DiskPlace;

    fn seal_mut(&mut self) -> &mut Option<Seal>;
}

/// The place of an image's disk.
pub(crate) enum DiskPlace {
    /// The guest was saved before it had a disk.
    Nowhere,
    /// The image's directory has a copy of the disk.
    Inside,
    /// The sandbox's own disk lies beside the image's directory.
    Beside,
}

/// A directory of images.
#[derive(Debug, Clone, Default)]
pub(crate) struct MemoryImages {
    dir: PathBuf,
    /// The file of the key for the seals.
    key: PathBuf,
}

/// An image that is being written. It is deleted on drop, unless it has been committed.
#[derive(Debug)]
pub(crate) struct Draft {
    images: MemoryImages,
    name: String,
    is_committed: bool,
    space: Option<Reservation>,
}

impl MemoryImages {
    pub(crate) fn new(dir: PathBuf, key: PathBuf) -> Self {
        Self { dir, key }
    }

    /// Returns the directory that has the images.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the directory of an image.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Begins an image in the reserved space, in place of any earlier one of that name.
    pub(crate) fn begin(&self, name: &str, space: Reservation) -> io::Result<Draft> {
        self.remove(name);
        let draft = Draft {
            images: self.clone(),
            name: name.to_owned(),
            is_committed: false,
            space: Some(space),
        };
        DirBuilder::new().recursive(true).mode(0o700).create(self.path(name))?;

        // A missing key is created now, while the VM can still continue after a failure.
        Key::open(&self.key)?;
        Ok(draft)
    }

    /// Returns whether a finished image of this name exists.
    pub(crate) fn contains<D: Description>(&self, name: &str) -> bool {
        self.path(name).join(D::FILE).exists()
    }

    /// Reads the description of a finished image. A damaged one is returned empty, and has no seal.
    pub(crate) fn read<D: Description>(&self, name: &str) -> Option<D> {
        let bytes = fs::read(self.path(name).join(D::FILE)).ok()?;
        Some(D::decode(bytes.as_slice()).unwrap_or_default())
    }

    /// Checks that neither an image's files nor its description have changed since it was committed.
    pub(crate) fn verify<D: Description>(&self, name: &str, description: &D) -> io::Result<()> {
        let mut unsealed = description.clone();
        let Some(seal) = unsealed.seal_mut().take() else {
            return Err(io::Error::other("its description is incomplete"));
        };

        let files = sealed_files::<D>(name);
        let files: Vec<&str> = files.iter().map(String::as_str).collect();
        Key::open(&self.key)?.check(&seal, &self.dir, &files, &unsealed.encode_to_vec())
    }

    /// Records a use of an image, which postpones its eviction.
    pub(crate) fn mark_used(&self, name: &str) {
        let _ = File::open(self.path(name)).and_then(|dir| dir.set_modified(SystemTime::now()));
    }

    /// Deletes an image, if it exists. A VM that was started from it does not need it any more.
    pub(crate) fn remove(&self, name: &str) {
        let _ = fs::remove_dir_all(self.path(name));
    }

    /// Returns the names of the images, including the unfinished ones.
    pub(crate) fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        entries
            .filter(|entry| entry.path().is_dir())
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect()
    }

    /// Returns the names of the finished images. Nothing else may be deleted while a draft can exist.
    pub(crate) fn finished_names<D: Description>(&self) -> Vec<String> {
        let mut names = self.names();
        names.retain(|name| self.contains::<D>(name));
        names
    }

    /// Deletes the drafts that a crash has left. No draft may be in progress.
    pub(crate) fn remove_unfinished<D: Description>(&self) {
        for name in self.names() {
            if !self.contains::<D>(&name) {
                self.remove(&name);
            }
        }
    }

    /// Deletes the images beyond a limit. The owner who has the most loses the least recently used one.
    pub(crate) fn evict<D: Description, Owner: Ord>(
        &self,
        images_max: usize,
        owner_of: impl Fn(&Path) -> Owner,
    ) {
        let mut names = self.finished_names::<D>();
        names.sort_by_cached_key(|name| {
            self.path(name).metadata().and_then(|meta| meta.modified()).ok()
        });
        let by_owner: Vec<_> = names.iter().map(|name| (owner_of(&self.path(name)), 1)).collect();

        let excess = names.len().saturating_sub(images_max);
        for position in eviction_order(&by_owner).into_iter().take(excess) {
            self.remove(&names[position]);
        }
    }
}

impl Draft {
    /// Returns the image's directory.
    pub(crate) fn path(&self) -> PathBuf {
        self.images.path(&self.name)
    }

    /// Returns the path to which the driver saves the VM.
    pub(crate) fn saved(&self) -> PathBuf {
        saved_in(&self.path())
    }

    /// Ends the reservation once the files are written, because they would count twice.
    pub(crate) fn release_space(&mut self) {
        self.space.take();
    }

    /// Seals the image and makes it valid. Nothing may write to its memory or its disk any more.
    pub(crate) fn commit<D: Description>(mut self, mut description: D) -> io::Result<()> {
        let files = sealed_files::<D>(&self.name);
        let files: Vec<&str> = files.iter().map(String::as_str).collect();
        *description.seal_mut() = None;
        let key = Key::open(&self.images.key)?;
        let seal = key.seal(&self.images.dir, &files, &description.encode_to_vec())?;
        *description.seal_mut() = Some(seal);

        // A reader that saw half a description would take the image for damaged, and delete it.
        let unfinished = self.path().join(NEW_DESCRIPTION);
        fs::write(&unfinished, description.encode_to_vec())?;
        fs::rename(unfinished, self.path().join(D::FILE))?;

        self.is_committed = true;
        Ok(())
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.is_committed {
            self.images.remove(&self.name);
        }
    }
}

/// Returns the path of the VMM's snapshot in an image's directory.
pub(crate) fn saved_in(image: &Path) -> PathBuf {
    image.join(SAVED)
}

/// Returns the files that a seal covers. Their paths contain the image's name, so a seal is valid
/// for no other image.
fn sealed_files<D: Description>(name: &str) -> Vec<String> {
    let memory = format!("{name}/{SAVED}");
    match D::DISK {
        DiskPlace::Nowhere => vec![memory],
        DiskPlace::Inside => vec![memory, format!("{name}/{UPPER}")],
        DiskPlace::Beside => vec![memory, UPPER.to_owned()],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Clone, PartialEq, Message)]
    struct Example {
        #[prost(string, tag = "1")]
        text: String,
        #[prost(message, optional, tag = "2")]
        seal: Option<Seal>,
    }

    impl Description for Example {
        const FILE: &'static str = "description";
        const DISK: DiskPlace = DiskPlace::Inside;

        fn seal_mut(&mut self) -> &mut Option<Seal> {
            &mut self.seal
        }
    }

    fn draft(images: &MemoryImages, name: &str) -> Draft {
        let space = towline_system::space::reserve(images.dir(), 1).unwrap().unwrap();
        let draft = images.begin(name, space).unwrap();
        fs::write(draft.saved(), format!("memory of {name}")).unwrap();
        fs::write(draft.path().join(UPPER), "disk").unwrap();
        draft
    }

    fn commit(images: &MemoryImages, name: &str) -> Example {
        draft(images, name).commit(Example { text: "text".into(), seal: None }).unwrap();
        images.read(name).unwrap()
    }

    #[test]
    fn an_image_is_valid_only_unmodified_and_under_its_own_name() {
        let dir = tempfile::tempdir().unwrap();
        let images = MemoryImages::new(dir.path().to_owned(), dir.path().join("key"));
        let one = commit(&images, "one");
        let two = commit(&images, "two");
        images.verify("one", &one).unwrap();

        for other in [two, Example { text: "other".into(), ..one.clone() }, Example::default()] {
            images.verify("one", &other).unwrap_err();
        }

        fs::write(images.path("one").join(UPPER), "a newer disk").unwrap();
        let error = images.verify("one", &one).unwrap_err();
        assert_eq!(error.to_string(), "`one/upper.img` was modified after it was saved");
    }

    #[test]
    fn a_draft_is_no_image_and_leaves_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let images = MemoryImages::new(dir.path().to_owned(), dir.path().join("key"));

        let unfinished = draft(&images, "one");
        assert!(!images.contains::<Example>("one"));
        images.evict::<Example, _>(0, |_| ());
        assert!(unfinished.saved().exists(), "a draft is not evicted");
        drop(unfinished);
        assert!(images.names().is_empty());

        // A crash runs no destructor.
        commit(&images, "finished");
        fs::create_dir(images.path("crashed")).unwrap();
        images.remove_unfinished::<Example>();
        assert_eq!(images.names(), ["finished"]);
    }

    #[test]
    fn the_least_recently_used_image_of_the_largest_owner_is_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let images = MemoryImages::new(dir.path().to_owned(), dir.path().join("key"));
        for (second, name) in (0..).zip(["quiet", "busy-1", "busy-2", "busy-3"]) {
            commit(&images, name);
            let time = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(second);
            File::open(images.path(name)).unwrap().set_modified(time).unwrap();
        }

        images.mark_used("busy-1");
        images.evict::<Example, _>(3, |path| path.ends_with("quiet"));

        let mut names = images.names();
        names.sort();
        assert_eq!(names, ["busy-1", "busy-3", "quiet"]);
    }
}
