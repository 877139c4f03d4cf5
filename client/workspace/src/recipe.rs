//! The description of an image build, and the inputs that it reads from the workspace folder.
//!
//! A sandbox can write the Dockerfile and `.dockerignore`, so neither decides which files may leave
//! this machine: the build context has only the files that sync would upload.

mod dockerfile;
pub(crate) mod generated;
pub mod migration;
mod patterns;
#[doc(hidden)] // internal
pub mod proposal;
mod variables;

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};
use towline_filesync::restrictions::Restrictions;
use towline_filesync::tree::{ENTRIES_MAX, Root, content_of};
use towline_filesync::{Entry, Kind, TreePath};
use towline_sdk::human;
use towline_sync::Uploadable;

use crate::error::{Context as _, Failure, Result};
use crate::input;
use dockerfile::References;
use patterns::Patterns;

pub use dockerfile::fuzz as fuzz_dockerfile;

/// Maximum size of a Dockerfile and of its ignore file.
pub const TEXT_MAX: usize = 256 << 10;

/// The `[build]` table: the Dockerfile that produces the image of new sandboxes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BuildConfig {
    /// The build context, relative to the workspace folder.
    pub context: Option<String>,
    /// The Dockerfile, relative to the context.
    pub dockerfile: Option<String>,
    /// The stage to build.
    pub target: Option<String>,
    /// The values of `ARG` instructions.
    #[serde(default)]
    pub args: BTreeMap<String, String>,
}

/// One build, with absolute paths.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recipe {
    /// The directory of the build context.
    pub context: PathBuf,
    pub(crate) dockerfile: PathBuf,
    /// The stage to build.
    pub target: Option<String>,
    /// The values of `ARG` instructions.
    pub args: BTreeMap<String, String>,
    /// The user typed the Dockerfile's path, so it may be anywhere, or `-`.
    pub(crate) is_explicit_path: bool,
    /// The user asked for ignored and secret files too.
    pub all_files: bool,
    /// `tow` wrote the context, which is outside the workspace folder.
    pub(crate) is_generated: bool,
}

/// The source of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Image {
    Named(String),
    Built(Recipe),
}

/// The files that a build reads.
#[derive(Debug)]
pub struct Inputs {
    /// The canonical path of the context.
    pub(crate) context: PathBuf,
    pub(crate) dockerfile: String,
    /// The content of the context.
    pub(crate) files: BTreeMap<TreePath, Entry>,
    /// The ignored and secret paths that Docker would have put in the context.
    pub(crate) left_out: Vec<TreePath>,
    references: References,
    /// The hash of the Dockerfile, the target and the arguments.
    recipe: blake3::Hasher,
}

/// The extent of a fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// Files that the Dockerfile copies by name or wildcard, but not as part of a directory.
    NamedFiles,
    /// Everything that the Dockerfile copies.
    All,
}

impl BuildConfig {
    pub(crate) fn recipe(&self, folder: &Path) -> Recipe {
        let context = folder.join(self.context.as_deref().unwrap_or("."));
        Recipe {
            dockerfile: context.join(self.dockerfile.as_deref().unwrap_or("Dockerfile")),
            context,
            target: self.target.clone(),
            args: self.args.clone(),
            ..Recipe::default()
        }
    }
}

impl Recipe {
    /// Describes a build of `context`, with its own Dockerfile or one that the user named.
    pub fn new(context: PathBuf, dockerfile: Option<PathBuf>) -> Self {
        Self {
            is_explicit_path: dockerfile.is_some(),
            dockerfile: dockerfile.unwrap_or_else(|| context.join("Dockerfile")),
            context,
            ..Self::default()
        }
    }

    /// Reads the inputs from the project `folder`, under a policy's file rules. Blocks.
    pub(crate) fn read(&self, folder: &Path, rules: &Restrictions) -> Result<Inputs> {
        let context = inside(folder, &self.context, "the build context")?;
        if !folder.join(&context).is_dir() {
            let text = format!("the build context `{}` is not a directory", shown(&self.context));
            return Err(Failure::usage(text));
        }

        let ignore = self.ignore_patterns(folder)?;
        let listed = if self.all_files {
            list_all(folder, &context, &ignore, rules)?
        } else {
            Uploadable::list(folder, rules.clone()).map_err(Failure::other)?
        };
        let dockerfile = self.read_dockerfile(folder, &listed, rules)?;

        // Take the files of the context that the ignore file leaves in. An exception can bring back a
        // file in an excluded directory, so each file is accompanied by its parents.
        let all: BTreeMap<TreePath, Entry> = listed
            .entries
            .into_iter()
            .filter_map(|(path, entry)| Some((relative_to(&context, &path)?, entry)))
            .collect();
        let mut files = BTreeMap::new();
        for included in all.keys().filter(|path| !ignore.covers(path.as_path())) {
            for path in std::iter::successors(Some(included.clone()), TreePath::parent) {
                if let Some(entry) = all.get(&path) {
                    files.insert(path, entry.clone());
                }
            }
        }

        let references = dockerfile::references(&dockerfile, &self.args);
        if listed.left_out.iter().any(|path| context.starts_with(path.as_path())) {
            let text = format!("the build context `{}` is ignored", shown(&self.context));
            return Err(not_uploaded(text));
        }

        // The omitted files are worth a note only if the Dockerfile copies from the context.
        let mut left_out = Vec::new();
        if !references.sources.is_empty() {
            let in_context = listed.left_out.iter().filter_map(|path| relative_to(&context, path));
            left_out.extend(in_context.filter(|path| !ignore.covers(path.as_path())));
        }

        // Hash the parts that are not files. `Inputs::fingerprint` continues from here.
        let mut recipe = blake3::Hasher::new();
        let target = self.target.clone().unwrap_or_default();
        let args = self.args.iter().flat_map(|(name, value)| [name, value]);
        for text in [&dockerfile, &target].into_iter().chain(args) {
            add(&mut recipe, text.as_bytes());
        }

        Ok(Inputs {
            context: folder.join(context),
            dockerfile,
            files,
            left_out,
            references,
            recipe,
        })
    }

    fn read_dockerfile(
        &self,
        folder: &Path,
        listed: &Uploadable,
        rules: &Restrictions,
    ) -> Result<String> {
        if self.is_explicit_path {
            return read_text(&self.dockerfile);
        }
        let relative = inside(folder, &self.dockerfile, "the Dockerfile")?;
        let is_allowed = TreePath::from_bytes(relative.as_os_str().as_bytes()).is_ok_and(|path| {
            listed.entries.contains_key(&path) || self.all_files && !rules.hides(&path)
        });
        if !is_allowed {
            let text =
                format!("the Dockerfile `{}` is ignored, hidden or secret", shown(&relative));
            return Err(not_uploaded(text));
        }
        read_text(&folder.join(relative))
    }

    /// Reads `DOCKERFILE.dockerignore`, or else the context's `.dockerignore`.
    fn ignore_patterns(&self, folder: &Path) -> Result<Patterns> {
        let mut own = self.dockerfile.clone().into_os_string();
        own.push(".dockerignore");
        let candidates = [
            (PathBuf::from(own), self.is_explicit_path),
            (self.context.join(".dockerignore"), false),
        ];
        let Some((path, is_explicit_path)) =
            candidates.into_iter().find(|(path, _)| path.symlink_metadata().is_ok())
        else {
            return Ok(Patterns::default());
        };

        // Unless the user typed its path, the file could be a link that a sandbox has made, so it
        // must resolve inside the folder.
        if !is_explicit_path {
            inside(folder, &path, "the ignore file")?;
        }
        Patterns::of_ignore_file(&read_text(&path)?)
            .map_err(|error| Failure::usage(format!("`{}`: {error}", shown(&path))))
    }
}

impl Inputs {
    /// Returns the images that the Dockerfile names.
    pub(crate) fn images(&self) -> impl Iterator<Item = &str> {
        self.references.images.iter().map(String::as_str)
    }

    /// Returns the names of images, as written, whose variables could not be replaced.
    pub(crate) fn unresolved_images(&self) -> impl Iterator<Item = &str> {
        self.references.unresolved.iter().map(String::as_str)
    }

    /// Hashes the recipe, the digests of its base images and the files that it copies. Blocks.
    pub(crate) fn fingerprint(&self, bases: &[&str], extent: Extent) -> Result<String> {
        let mut hash = self.recipe.clone();
        for digest in bases {
            add(&mut hash, digest.as_bytes());
        }

        let root = Root::open_canonical(&self.context).with_context(|| self.unreadable())?;

        // A source that cannot be interpreted stands for the whole context.
        let sources = Patterns::of_sources(&self.references.sources).ok();
        for (path, entry) in &self.files {
            let is_input = match extent {
                Extent::All => {
                    sources.as_ref().is_none_or(|patterns| patterns.covers(path.as_path()))
                }
                Extent::NamedFiles => {
                    entry.kind != Kind::Directory
                        && sources.as_ref().is_some_and(|patterns| patterns.names(path.as_path()))
                }
            };
            if !is_input {
                continue;
            }

            add(&mut hash, path.as_bytes());
            add(&mut hash, &entry.mode.to_le_bytes());
            add(&mut hash, entry.target());
            if entry.kind == Kind::File {
                let Some(content) = content_of(&root, path).with_context(|| self.unreadable())?
                else {
                    let text = format!("`{}` is being written; try again", shown(path.as_path()));
                    return Err(Failure::new(text));
                };
                add(&mut hash, &content.to_wire());
            }
        }
        Ok(hash.finalize().to_hex()[..12].to_owned())
    }

    fn unreadable(&self) -> String {
        format!("could not read the build context `{}`", shown(&self.context))
    }
}

/// Returns a path of the folder relative to the build context, unless it is outside.
fn relative_to(context: &Path, path: &TreePath) -> Option<TreePath> {
    let relative = path.as_path().strip_prefix(context).ok()?;
    TreePath::from_bytes(relative.as_os_str().as_bytes()).ok()
}

fn add(hash: &mut blake3::Hasher, bytes: &[u8]) {
    hash.update(&bytes.len().to_le_bytes()).update(bytes);
}

/// Returns a path without control characters and `.` components.
pub fn shown(path: &Path) -> String {
    human::excerpt(&path.components().collect::<PathBuf>().to_string_lossy())
}

/// Returns the error for a file that sync would not upload.
pub(crate) fn not_uploaded(text: String) -> Failure {
    Failure::usage(text)
        .hint("a build gets only the files that sync uploads: `tow sync why PATH` explains one")
}

fn read_text(path: &Path) -> Result<String, Failure> {
    input::read(path, TEXT_MAX)
        .map_err(|error| Failure::usage(format!("could not read `{}`", shown(path))).because(error))
}

/// Resolves a path and returns it relative to the canonical `folder`, which it must not leave.
pub(crate) fn inside(folder: &Path, path: &Path, what: &str) -> Result<PathBuf, Failure> {
    let real = fs::canonicalize(path).map_err(|error| {
        Failure::usage(format!("could not read {what} `{}`", shown(path))).because(error)
    })?;
    real.strip_prefix(folder).map(Path::to_owned).map_err(|_| {
        Failure::usage(format!("{what} `{}` is outside the workspace folder", shown(path)))
            .hint(format!("move it into `{}`", shown(folder)))
    })
}

/// Lists the context without the rules of sync. Paths that the policy hides are still left out.
fn list_all(
    folder: &Path,
    context: &Path,
    ignore: &Patterns,
    rules: &Restrictions,
) -> Result<Uploadable> {
    let root = Root::open_canonical(folder)?;
    let mut entries = BTreeMap::new();
    let mut pending = vec![context.to_owned()];
    while let Some(directory) = pending.pop() {
        let listed = list_directory(&root, folder, &directory, rules, &mut entries);
        let subdirectories = listed
            .with_context(|| format!("could not list `{}`", shown(&folder.join(&directory))))?;

        for path in subdirectories {
            if !ignore.prunes(path.strip_prefix(context).unwrap_or(&path)) {
                pending.push(path);
            }
        }
    }
    Ok(Uploadable { entries, left_out: Vec::new() })
}

/// Adds the entries of one directory of `folder` to `entries`, and returns its subdirectories.
fn list_directory(
    root: &Root,
    folder: &Path,
    directory: &Path,
    rules: &Restrictions,
    entries: &mut BTreeMap<TreePath, Entry>,
) -> io::Result<Vec<PathBuf>> {
    let mut subdirectories = Vec::new();
    for child in fs::read_dir(folder.join(directory))? {
        let relative = directory.join(child?.file_name());
        let path =
            TreePath::from_bytes(relative.as_os_str().as_bytes()).map_err(io::Error::other)?;
        let Some(entry) = root.stat(&path)? else { continue };
        if rules.hides(&path) {
            continue;
        }

        if entry.kind == Kind::Directory {
            subdirectories.push(relative);
        }
        entries.insert(path, entry);
        if entries.len() > ENTRIES_MAX {
            return Err(io::Error::other(format!("there are more than {ENTRIES_MAX} files")));
        }
    }
    Ok(subdirectories)
}
