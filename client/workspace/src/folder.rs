//! Finds the workspace folder and reads its `towline.toml`.
//!
//! A folder is identified by its canonical path, device and inode. `/`, the home directory and its
//! ancestors are never workspace folders. File sync is in `sync.rs`.

mod identity;
mod places;
mod scalars;

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use towline_proto::v1;
use towline_sdk::{small_file, suggest};
use towline_system::Platform;

use crate::error::{Failure, Result};
pub use crate::recipe::BuildConfig;
use crate::service::plan::ServiceConfig;

/// Name of the folder's configuration file.
pub const FILE: &str = "towline.toml";

/// Maximum length of a string in the file, because errors repeat these strings. Values under
/// `[env]` are exempt.
const VALUE_MAX: usize = 1024;

/// A workspace folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProjectFolder {
    /// The canonical path.
    pub path: PathBuf,
    /// The number of its device when it was first seen.
    pub device: u64,
    /// The inode number.
    pub inode: u64,
}

/// The contents of `towline.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FolderConfig {
    /// An imported image, or `local`.
    pub image: Option<String>,
    /// The Dockerfile that produces the image instead.
    pub build: Option<BuildConfig>,
    /// The lock file whose packages are added to the image.
    pub packages: Option<String>,
    /// Name of the policy of new sandboxes.
    pub policy: Option<String>,
    /// `vm` if the folder's sandboxes must be microVMs.
    pub isolation: Option<String>,
    /// Size of new sandboxes.
    #[serde(default)]
    pub shape: ShapeConfig,
    /// GPUs of new sandboxes, as for `--gpus`.
    pub gpus: Option<String>,
    /// Time without use of its GPUs after which the sandbox is stopped, as for `--gpu-idle`.
    pub gpu_idle: Option<String>,
    /// Time after each start at which the sandbox is stopped, as for `--timeout`.
    pub timeout: Option<String>,
    /// Time without use after which the sandbox falls asleep, as for `--idle`.
    pub idle: Option<String>,
    /// Action if the sandbox's node is lost, as for `--on-node-loss`.
    pub on_node_loss: Option<String>,
    /// Interval between automatic checkpoints, as for `--checkpoint-every`.
    pub checkpoint_every: Option<String>,
    /// Named disks of new sandboxes, as for `--disk-mount`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disk_mounts: Vec<String>,
    /// The directories that fill named disks, which sandboxes then read, by the names of those disks.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub disks: BTreeMap<String, String>,
    /// Node pool for new sandboxes.
    pub pool: Option<String>,
    /// Node labels that new sandboxes require, as for `--node-label`.
    #[serde(default)]
    pub node_labels: Vec<String>,
    /// Preemption priority, as for `--priority`.
    pub priority: Option<String>,
    /// Whether new sandboxes start a container engine, as for `--docker`.
    pub docker: Option<bool>,
    /// Environment of every command.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Keys and values of new sandboxes, as for `--metadata`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// Ports to publish, as for `-p`.
    #[serde(default)]
    pub ports: Vec<String>,
    /// Further folders to sync, as for `--volume`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Whether a sandbox with the local image gets the folder's dependency directories.
    pub dependencies: Option<bool>,
    /// Services of the folder's sandboxes, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub services: BTreeMap<String, ServiceConfig>,
}

impl FolderConfig {
    /// Returns `[env]` as `NAME=value`.
    pub fn variables(&self) -> Vec<Vec<u8>> {
        self.env.iter().map(|(name, value)| format!("{name}={value}").into_bytes()).collect()
    }

    /// Returns the first key with a string over [`VALUE_MAX`].
    fn too_long(&self) -> Option<&'static str> {
        // The pattern names every field, so that a new one cannot be forgotten here.
        let Self {
            image,
            build: _,
            packages,
            policy,
            isolation,
            shape: ShapeConfig { cpus: _, memory, disk },
            gpus,
            gpu_idle,
            timeout,
            idle,
            on_node_loss,
            checkpoint_every,
            disk_mounts,
            disks,
            pool,
            node_labels,
            priority,
            docker: _,
            env,
            metadata: _,
            ports,
            volumes,
            dependencies: _,
            services,
        } = self;
        let directories: Vec<String> = disks.values().cloned().collect();

        let names: Vec<String> = env.keys().cloned().collect();
        let of_services = services.iter().flat_map(|(name, service)| {
            [&service.kind, &service.image, &service.memory, &service.disk]
                .into_iter()
                .flatten()
                .chain([name])
        });
        let of_services: Vec<String> = of_services.cloned().collect();

        let strings = [
            ("services", of_services.as_slice()),
            ("image", image.as_slice()),
            ("packages", packages.as_slice()),
            ("policy", policy.as_slice()),
            ("isolation", isolation.as_slice()),
            ("shape.memory", memory.as_slice()),
            ("shape.disk", disk.as_slice()),
            ("gpus", gpus.as_slice()),
            ("gpu_idle", gpu_idle.as_slice()),
            ("timeout", timeout.as_slice()),
            ("idle", idle.as_slice()),
            ("on_node_loss", on_node_loss.as_slice()),
            ("checkpoint_every", checkpoint_every.as_slice()),
            ("disk_mounts", disk_mounts.as_slice()),
            ("disks", directories.as_slice()),
            ("pool", pool.as_slice()),
            ("node_labels", node_labels.as_slice()),
            ("priority", priority.as_slice()),
            ("a name under [env]", names.as_slice()),
            ("ports", ports.as_slice()),
            ("volumes", volumes.as_slice()),
        ];
        let too_long =
            strings.iter().find(|(_, all)| all.iter().any(|text| text.len() > VALUE_MAX));
        too_long.map(|(key, _)| *key)
    }
}

/// The `[shape]` table: the size of new sandboxes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShapeConfig {
    /// Virtual CPUs.
    pub cpus: Option<u32>,
    /// Memory size, as for `--memory`.
    pub memory: Option<String>,
    /// Disk size, as for `--disk-size`.
    pub disk: Option<String>,
}

impl ProjectFolder {
    /// Returns the workspace folder for a command that runs in `cwd`.
    pub fn find(cwd: &Path, home: Option<&Path>) -> Result<Self> {
        let cwd = fs::canonicalize(cwd).map_err(|error| {
            Failure::new(format!("cannot resolve the working directory `{}`", cwd.display()))
                .because(error)
        })?;
        let home = home.and_then(|home| fs::canonicalize(home).ok());
        let path = find_root(&cwd, home.as_deref());
        reject_too_broad(&path, home.as_deref(), Platform::current())?;
        Self::at(&path)
    }

    /// Returns the workspace folder of the working directory, if it has a valid one.
    pub fn current() -> Option<Self> {
        Self::find(&std::env::current_dir().ok()?, crate::user::home().as_deref()).ok()
    }

    fn at(path: &Path) -> Result<Self> {
        let meta = fs::metadata(path).map_err(|error| {
            Failure::new(format!("cannot access the folder `{}`", path.display())).because(error)
        })?;
        // macOS numbers volumes as they appear, so a restart would separate a folder from its sandbox.
        let device =
            if Platform::current() == Platform::MacOs { 0 } else { identity::device(path, &meta) };
        Ok(Self { path: path.to_owned(), device, inode: meta.ino() })
    }

    /// Records the folder's identity, so that it outlasts a move or a change of its device number. A move
    /// that the context's cluster has yet to learn of stays recorded.
    pub(crate) fn remember(&self, context: &str) {
        let mut places = self.places();
        places.entry(context.to_owned()).or_insert_with(|| self.to_proto());
        self.store(&places);
    }

    /// Records that the context's cluster knows the folder at its current path.
    pub(crate) fn remember_move(&self, context: &str) {
        let mut places = self.places();
        places.insert(context.to_owned(), self.to_proto());
        self.store(&places);
    }

    fn store(&self, places: &places::Places) {
        let stored = identity::remember(&self.path, self.device);
        if let Err(error) = stored.and_then(|()| places::write(&self.path, places)) {
            tracing::debug!(%error, "could not record the folder's identity");
        }
    }

    fn places(&self) -> places::Places {
        places::read(&self.path, |place| Self::of_proto(place).is_some())
    }

    /// Returns the folder's earlier places, by the contexts whose clusters still know it there.
    pub(crate) fn moved_from(&self) -> BTreeMap<String, v1::Folder> {
        let mut places = self.places();
        places.retain(|_, place| Self::of_proto(place).is_none());
        places
    }

    /// Returns a sandbox's folder if it still exists on this machine with the same identity.
    pub fn of_sandbox(spec: &v1::SandboxSpec) -> Option<Self> {
        Self::of_proto(spec.folder.as_ref()?)
    }

    fn of_proto(folder: &v1::Folder) -> Option<Self> {
        let path = Path::new(std::ffi::OsStr::from_bytes(&folder.path));
        let local = Self::at(path).ok()?;

        // A symlink to the folder's new place may have been left at the old one.
        let is_same =
            local.to_proto() == *folder && fs::canonicalize(path).is_ok_and(|real| real == path);
        is_same.then_some(local)
    }

    /// Converts the folder to its wire representation.
    pub fn to_proto(&self) -> v1::Folder {
        v1::Folder {
            path: self.path.as_os_str().as_bytes().to_vec(),
            device: self.device,
            inode: self.inode,
        }
    }

    /// Returns the path of the folder's git repository if it is outside the folder, as for a linked
    /// worktree or a submodule.
    pub fn repository_elsewhere(&self) -> Option<PathBuf> {
        let text = small_file::read_config(&self.path.join(".git")).ok()?;
        let gitdir = text.strip_prefix("gitdir:")?.trim();
        let repository = fs::canonicalize(self.path.join(gitdir)).ok()?;
        (!repository.starts_with(&self.path)).then_some(repository)
    }

    /// Returns the repository that contains `directory`, if the folder lies above that repository.
    pub(crate) fn repository_below(&self, directory: &Path) -> Option<PathBuf> {
        let directory = fs::canonicalize(directory).ok()?;
        let mut between = directory
            .ancestors()
            .take_while(|above| above.starts_with(&self.path) && *above != self.path);
        between.find(|above| has_entry(above, ".git")).map(Path::to_owned)
    }

    /// Returns a shell command that changes to a folder containing `repository`: the enclosing
    /// checkout if there is one, otherwise a new clone.
    pub fn to_have_git(&self, repository: &Path) -> String {
        let dot_git = repository.ancestors().find(|above| above.ends_with(".git"));
        let main = dot_git.and_then(Path::parent).filter(|main| self.path.starts_with(main));
        let local = self.path.display();
        match main {
            Some(main) => format!("cd '{}'", main.display()),
            None => format!("git clone '{local}' '{local}.clone' && cd '{local}.clone'"),
        }
    }

    /// Reads the folder's `towline.toml`. A missing file yields the defaults.
    pub fn config(&self) -> Result<FolderConfig> {
        let path = self.path.join(FILE);
        let text = match small_file::read_config(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(FolderConfig::default());
            }
            Err(error) => {
                let text = format!("could not read `{}`", path.display());
                return Err(Failure::new(text).because(error));
            }
        };

        let config = scalars::parse(&text).map_err(|error| {
            let failure = invalid_config(&path, &suggest::explain_toml(&error));
            match scalars::paste_advice(&text, &error) {
                Some(advice) => failure.hint(advice),
                None => failure,
            }
        })?;

        match config.too_long() {
            Some(key) => {
                Err(invalid_config(&path, &format!("{key}: longer than {VALUE_MAX} bytes")))
            }
            None => Ok(config),
        }
    }
}

fn invalid_config(path: &Path, why: &str) -> Failure {
    Failure::usage(format!("`{}`: {why}", path.display()))
}

/// Returns the nearest ancestor with a `towline.toml`, else with `.git`, else `cwd` itself. An ancestor
/// that is too broad does not count, such as a home directory that is a repository of dotfiles.
fn find_root(cwd: &Path, home: Option<&Path>) -> PathBuf {
    // Each marker gets a search of its own, so a `towline.toml` further up wins over a nearer `.git`.
    for marker in [FILE, ".git"] {
        let mut allowed = cwd
            .ancestors()
            .take_while(|above| reject_too_broad(above, home, Platform::current()).is_ok());
        if let Some(root) = allowed.find(|above| has_entry(above, marker)) {
            return root.to_owned();
        }
    }
    cwd.to_owned()
}

fn has_entry(directory: &Path, name: &str) -> bool {
    directory.join(name).symlink_metadata().is_ok()
}

fn reject_too_broad(path: &Path, home: Option<&Path>, platform: Platform) -> Result<(), Failure> {
    let what = match home {
        _ if path == Path::new("/") => "the root directory",
        Some(home) if path == home => "your home directory",
        Some(home) if home.starts_with(path) => "above your home directory",
        Some(home) if platform == Platform::MacOs && path == home.join("Library") => {
            "the library of your settings and keys"
        }
        _ => return Ok(()),
    };
    let text = format!("`{}` is {what}: too broad to be a workspace folder", path.display());
    Err(Failure::usage(text).hint(
        "change to a workspace folder, or use `--no-sync` to run without one (`-w DIR` sets the working directory)",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn towline_toml_wins_over_git_wins_over_cwd() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        let deep = root.join("a/b/c");
        fs::create_dir_all(&deep).unwrap();
        assert_eq!(ProjectFolder::find(&deep, None).unwrap().path, deep);
        fs::create_dir(root.join("a/b/.git")).unwrap();
        assert_eq!(ProjectFolder::find(&deep, None).unwrap().path, root.join("a/b"));
        fs::write(root.join("a").join(FILE), "").unwrap();
        let folder = ProjectFolder::find(&deep, None).unwrap();
        assert_eq!(folder.path, root.join("a"));
        assert_eq!(folder.repository_below(&deep), Some(root.join("a/b")));
        assert_eq!(folder.repository_below(&folder.path), None);
    }

    #[test]
    fn files_in_the_home_directory_do_not_capture_a_folder_below_it() {
        let home = tempfile::tempdir().unwrap();
        let home = home.path().canonicalize().unwrap();
        fs::create_dir(home.join(".git")).unwrap();
        fs::write(home.join(FILE), "").unwrap();
        let project = home.join("hello");
        fs::create_dir_all(project.join("src")).unwrap();
        assert_eq!(ProjectFolder::find(&project, Some(&home)).unwrap().path, project);
        fs::create_dir(project.join(".git")).unwrap();
        assert_eq!(ProjectFolder::find(&project.join("src"), Some(&home)).unwrap().path, project);
        assert!(ProjectFolder::find(&home, Some(&home)).is_err());
    }

    #[test]
    fn the_repository_of_a_worktree_is_elsewhere() {
        let root = tempfile::tempdir().unwrap();
        let folder = ProjectFolder::find(root.path(), None).unwrap();
        assert_eq!(folder.repository_elsewhere(), None);
        let repository = tempfile::tempdir().unwrap().keep().canonicalize().unwrap();
        fs::write(root.path().join(".git"), format!("gitdir: {}\n", repository.display())).unwrap();
        assert_eq!(folder.repository_elsewhere(), Some(repository.clone()));
        let above = folder.path.parent().unwrap();
        let inside = folder.to_have_git(&above.join(".git/worktrees/w"));
        assert_eq!(inside, format!("cd '{}'", above.display()));
        assert!(folder.to_have_git(&repository).starts_with("git clone '"));
        fs::remove_dir(repository).unwrap();
        fs::create_dir(root.path().join("real")).unwrap();
        fs::write(root.path().join(".git"), "gitdir: real\n").unwrap();
        assert_eq!(folder.repository_elsewhere(), None);
    }

    #[test]
    fn root_home_and_its_ancestors_are_refused_also_through_a_link() {
        let root = tempfile::tempdir().unwrap();
        let home = root.path().join("home/me");
        fs::create_dir_all(home.join("project")).unwrap();
        let link = root.path().join("link");
        std::os::unix::fs::symlink(&home, &link).unwrap();
        for wide in [Path::new("/"), &home, &link, &root.path().join("home")] {
            let error = ProjectFolder::find(wide, Some(&home)).unwrap_err();
            assert!(error.to_string().contains("too broad"), "{error}");
            assert_eq!(crate::error::wanted_code(&error), Some(2));
        }
        assert!(ProjectFolder::find(&home.join("project"), Some(&home)).is_ok());
        let library = |platform| reject_too_broad(&home.join("Library"), Some(&home), platform);
        assert!(library(Platform::MacOs).is_err() && library(Platform::Linux).is_ok());
    }

    #[test]
    fn unknown_keys_get_a_suggestion() {
        let root = tempfile::tempdir().unwrap();
        let folder = ProjectFolder::find(root.path(), None).unwrap();
        fs::write(root.path().join(FILE), "[shape]\nmemroy = '1g'\n").unwrap();
        let error = folder.config().unwrap_err().to_string();
        assert!(error.contains("did you mean `memory`"), "{error}");
        fs::write(root.path().join(FILE), "image = 'a'\nshape.cpus = 2\nenv.A = 'b'\n").unwrap();
        let config = folder.config().unwrap();
        assert_eq!((config.image.as_deref(), config.shape.cpus), (Some("a"), Some(2)));
    }

    #[test]
    fn a_replaced_folder_does_not_match_the_sandbox() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("p");
        fs::create_dir(&path).unwrap();
        let folder = ProjectFolder::find(&path, None).unwrap();
        let mut spec = v1::SandboxSpec { folder: Some(folder.to_proto()), ..Default::default() };
        assert_eq!(ProjectFolder::of_sandbox(&spec), Some(folder));
        spec.folder.as_mut().unwrap().inode += 1;
        assert_eq!(ProjectFolder::of_sandbox(&spec), None);
    }
}
