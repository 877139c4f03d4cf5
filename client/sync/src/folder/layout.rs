//! Finds the git working trees of a folder, and their ignore rules and indexes outside of it.
//!
//! The result is a `GitLayout`, by which both ends classify paths. Git is run only with
//! guarded configuration, and an index counts only if a sandbox cannot write it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::runtime::Handle;
use towline_filesync::classes::may_be_secret;
use towline_filesync::layout::{self, GitIgnoreFile, GitLayout, GitWorktree};
use towline_filesync::patterns::{Problem, RULES_BYTES_MAX};
use towline_filesync::tree::{Listing, Root, ScanOptions};
use towline_filesync::{TreePath, guard};

use crate::folder::dependencies::Tracker;
use crate::folder::grafts::Grafts;
use crate::git::command::{git, output};
use crate::git::hooks::Hooks;
use crate::git::outer::path_down;
use crate::git::settings::{Settings, SettingsReader};
use crate::git::worktree::{FileVersion, Worktree, read_bounded, version};
use crate::target::SyncTarget;

/// Limit on listings in one refresh. A nested repository's rules may reveal another repository, which
/// takes another listing.
const LISTINGS_MAX: usize = 16;

/// Size limit of the global rules for a guest agent that does not read the layout.
const EXCLUDES_BYTES_MAX: usize = 64 << 10;

/// Keeps the layout of one folder up to date.
#[derive(Debug, Default)]
pub(crate) struct Layout {
    folder: PathBuf,
    current: Arc<GitLayout>,
    encoded: Vec<u8>,
    /// The guest has not been sent the current layout.
    is_unsent: bool,
    /// The `.git` entries below the folder's root.
    nested: BTreeSet<TreePath>,
    /// The files in the folder that were read as ignore files for the layout.
    ignore_files: BTreeSet<TreePath>,
    /// The content of the root's `core.excludesFile`.
    excludes: Vec<u8>,
    /// By working tree, with the version of its `config`.
    settings: BTreeMap<PathBuf, (FileVersion, Settings)>,
    /// Reads the settings of the folder's own working tree, which each barrier asks for.
    settings_reader: SettingsReader,
    /// The user's own configuration may have changed.
    is_expired: bool,
    /// By working tree whose index is outside the folder, with the version of that index.
    tracked: BTreeMap<PathBuf, (FileVersion, GitWorktree)>,
    pub(crate) dependencies: Tracker,
    pub(crate) hooks: Hooks,
    pub(crate) grafts: Grafts,
    /// The dependency directories are current. They are looked for once per barrier.
    knows_dependencies: bool,
    /// The folder's file system ignores case.
    ignores_case: bool,
    /// The whole folder is upload-only.
    pub(crate) upload_only: bool,
}

impl Layout {
    pub(crate) fn new(target: &SyncTarget) -> Self {
        let folder = fs::canonicalize(&target.folder).unwrap_or_else(|_| target.folder.clone());
        let grafts = Grafts::new(target, folder.clone());
        Self { folder, grafts, dependencies: Tracker::new(target), ..Self::default() }
    }

    /// Makes the next refresh read git's configuration and look for dependency directories again.
    pub(crate) fn expire(&mut self) {
        self.is_expired = true;
        self.knows_dependencies = false;
    }

    /// Refreshes the layout and the listing until they agree; returns the paths that changed. Blocks.
    pub(crate) fn refresh(
        &mut self,
        root: &Root,
        listing: &mut Listing,
        keep: &dyn Fn(&TreePath) -> bool,
    ) -> io::Result<BTreeSet<TreePath>> {
        let options = ScanOptions { git: true, secrets_stay: true, excludes: &[] };
        let mut all_changed = BTreeSet::new();
        self.ignores_case = root.ignores_case();
        listing.set_hidden(self.grafts.hidden_paths());
        self.update()?;
        root.set_composes(self.settings.get(&self.folder).is_some_and(|(_, git)| git.precompose));

        // The layout decides what is listed, and the listing can change the layout. Repeat both until
        // the layout stays the same.
        for _ in 0..LISTINGS_MAX {
            listing.set_layout(Some(self.current.clone()));
            let mut changed = listing.refresh(root, options, keep)?;

            let nested_before = self.nested.clone();
            self.nested.extend(
                changed.iter().filter(|path| path.name() == b".git" && path.depth() > 1).cloned(),
            );
            self.nested.retain(|path| listing.scan().entries.contains_key(path));
            let has_new_rules = changed.iter().any(|path| path.name() == b".gitignore");
            if has_new_rules {
                self.tracked.clear();
            }
            all_changed.append(&mut changed);

            let mut may_differ = has_new_rules || nested_before != self.nested;
            self.knows_dependencies &= !may_differ;
            if !self.knows_dependencies {
                may_differ |= self.dependencies.update(root, listing)?;
                may_differ |= self.hooks.find_generated(root, listing)?;
                self.knows_dependencies = true;
            }

            if !(may_differ && self.update()?) {
                return Ok(all_changed);
            }
        }
        Err(io::Error::other("its git repositories keep changing; try again"))
    }

    /// Returns whether the guest needs the layout before its listing can be compared with ours.
    pub(crate) fn is_unsent(&self) -> bool {
        self.is_unsent
    }

    /// Returns the encoded layout for the handshake.
    pub(crate) fn for_hello(&mut self) -> Vec<u8> {
        self.is_unsent = false;
        self.encoded.clone()
    }

    /// Returns the layout for a scan request; empty if the guest has it.
    pub(crate) fn for_scan(&mut self) -> Vec<u8> {
        if self.is_unsent { self.for_hello() } else { Vec::new() }
    }

    /// Returns the global rules, for a guest agent that does not read the layout.
    pub(crate) fn excludes(&self) -> Vec<u8> {
        if self.excludes.len() <= EXCLUDES_BYTES_MAX { self.excludes.clone() } else { Vec::new() }
    }

    /// Returns whether the layout has rules from this file, as when `core.excludesFile` is in the
    /// folder.
    pub(crate) fn has_rules_from(&self, path: &TreePath) -> bool {
        self.ignore_files.contains(path)
    }

    /// Returns whether git runs the file at an absolute path as a hook of the folder's outer repository.
    pub(crate) fn is_hook(&self, file: &Path) -> bool {
        let settings = self.settings.get(&self.folder);
        let configured = settings.and_then(|(_, settings)| settings.hooks_path.clone());
        let hooks = configured.unwrap_or_else(|| self.grafts.on_disk(Path::new(".git/hooks")));
        file.starts_with(&hooks)
            || fs::canonicalize(&hooks).is_ok_and(|real| file.starts_with(real))
    }

    /// Returns the top of the nested working tree that has this index.
    pub(crate) fn top_of(&self, index: &TreePath) -> Option<TreePath> {
        let worktree = self.current.worktrees.iter().find(|tree| tree.index == index.as_bytes())?;
        TreePath::from_bytes(&worktree.top).ok()
    }

    /// Returns the top of each working tree whose index is in the folder, with that index.
    pub(crate) fn indexes(&self) -> impl Iterator<Item = (Option<TreePath>, TreePath)> {
        self.current.worktrees.iter().filter_map(|tree| {
            Some((TreePath::from_bytes(&tree.top).ok(), TreePath::from_bytes(&tree.index).ok()?))
        })
    }

    /// Describes all known working trees again; returns whether the layout changed.
    fn update(&mut self) -> io::Result<bool> {
        self.ignore_files.clear();
        let folder = self.folder.clone();
        let around = Worktree::around(&folder)?;

        // If the root's settings have changed, the user's global configuration may have. That affects
        // every working tree, so their cached settings are dropped.
        if self.is_expired {
            let before = self.settings.remove(&folder).map(|(_, settings)| settings);
            if Some(self.settings(&folder, around.as_ref())?) != before {
                self.settings.retain(|top, _| *top == folder);
            }
            self.is_expired = false;
        }

        let root_worktree = self.describe(&folder, around.as_ref())?;
        self.excludes =
            root_worktree.ignore_files.last().map(|file| file.text.clone()).unwrap_or_default();
        let mut worktrees = vec![root_worktree];
        let mut hooks = self.hooks_of(&folder, around.as_ref());
        let tops = self.nested.iter().filter_map(TreePath::parent);
        let tops: BTreeSet<PathBuf> = tops.map(|top| folder.join(top.as_path())).collect();
        for top in &tops {
            if let Some(worktree) = Worktree::configured_at(top)? {
                worktrees.push(self.describe(top, Some(&worktree))?);
                hooks.append(&mut self.hooks_of(top, Some(&worktree)));
            }
        }
        self.settings.retain(|top, _| *top == folder || tops.contains(top));
        self.hooks.set(hooks.into_iter());

        let generated_hooks = if self.dependencies.is_unsupported {
            Vec::new()
        } else {
            self.hooks.generated().collect()
        };
        let dependencies = self.dependencies.uploaded.iter().chain(generated_hooks);
        let dependencies = dependencies.map(|path| path.as_bytes().to_vec()).collect();
        let upload_only = self.upload_only;
        let layout =
            GitLayout { worktrees, dependencies, upload_only, outer: self.grafts.described() };

        if layout == *self.current {
            return Ok(false);
        }
        self.encoded = layout::encode(&layout)?;
        self.current = Arc::new(layout);
        self.is_unsent = true;
        Ok(true)
    }

    /// Returns the hooks directory of a described working tree if it is in the folder, both as it is
    /// named and behind its symlinks.
    fn hooks_of(&self, directory: &Path, worktree: Option<&Worktree>) -> Vec<TreePath> {
        let settings = self.settings.get(directory);
        let configured = settings.and_then(|(_, settings)| settings.hooks_path.clone());
        let named = configured.or_else(|| Some(worktree?.common_directory.join("hooks")));
        let real = named.as_ref().and_then(|named| fs::canonicalize(named).ok());
        let paths = named.into_iter().chain(real);
        paths.filter_map(|path| self.inside(&path.components().collect::<PathBuf>())).collect()
    }

    /// Describes a working tree from `directory` downwards: its top, or the folder if that is a
    /// subdirectory.
    fn describe(
        &mut self,
        directory: &Path,
        worktree: Option<&Worktree>,
    ) -> io::Result<GitWorktree> {
        let settings = self.settings(directory, worktree)?;
        let mut described = match worktree {
            Some(worktree) => self.describe_repository(directory, worktree)?,
            None => layout::plain_worktree(),
        };

        // `git init` would set `core.ignoreCase` in such a folder.
        described.ignore_case = settings.ignore_case || worktree.is_none() && self.ignores_case;
        let top = worktree.map_or(directory, |worktree| &worktree.top);
        let global = settings.excludes_file.map(|file| self.read(&file, path_down(top, directory)));
        described.ignore_files.push(global.transpose()?.unwrap_or_default());

        match worktree {
            Some(worktree)
                if !worktree.git_directory.starts_with(&self.folder)
                    && described.index.is_empty() =>
            {
                Ok(self.with_tracked(directory, worktree, described))
            }
            _ => Ok(described),
        }
    }

    fn describe_repository(
        &mut self,
        directory: &Path,
        worktree: &Worktree,
    ) -> io::Result<GitWorktree> {
        let index = self.inside(&worktree.git_directory.join("index"));
        let index = index.filter(|index| guard::goes_up_only(index) || is_guarded(index));
        let mut described = GitWorktree {
            top: path_bytes(self.inside(directory)),
            index: path_bytes(index),
            ..GitWorktree::default()
        };

        if directory == self.folder {
            described.subdirectory = self.grafts.subdirectory().to_vec();
        }

        // If the folder is a subdirectory of the working tree, the ignore files above it apply too.
        for parent in
            directory.ancestors().skip(1).filter(|parent| parent.starts_with(&worktree.top))
        {
            let file = parent.join(".gitignore");
            // Git does not follow such a link.
            if !file.is_symlink() {
                described.ignore_files.push(self.read(&file, path_down(parent, directory))?);
            }
        }

        let exclude = worktree.common_directory.join("info/exclude");
        let is_linked = fs::canonicalize(&exclude).is_ok_and(|real| real != exclude);
        let exclude_in_folder = self.inside(&exclude);
        if exclude_in_folder.is_some() && !is_linked && described.subdirectory.is_empty() {
            described.exclude = path_bytes(exclude_in_folder);
        } else {
            described.ignore_files.push(self.read(&exclude, path_down(&worktree.top, directory))?);
        }
        Ok(described)
    }

    fn settings(&mut self, directory: &Path, worktree: Option<&Worktree>) -> io::Result<Settings> {
        let worktree = worktree.filter(|worktree| self.is_trusted(worktree));
        let config_version = worktree.and_then(|worktree| version(&worktree.config()));
        if let Some((_, settings)) = self
            .settings
            .get(directory)
            .filter(|(cached_version, _)| *cached_version == config_version)
        {
            return Ok(settings.clone());
        }

        let mut nested_reader = SettingsReader::default();
        let reader =
            if directory == self.folder { &mut self.settings_reader } else { &mut nested_reader };
        let settings = Handle::current().block_on(reader.read(worktree))?;
        self.settings.insert(directory.to_owned(), (config_version, settings.clone()));
        Ok(settings)
    }

    /// Adds the paths that an index outside the folder tracks although they are ignored or look like
    /// secrets.
    fn with_tracked(
        &mut self,
        directory: &Path,
        worktree: &Worktree,
        described: GitWorktree,
    ) -> GitWorktree {
        let index_version = version(&worktree.git_directory.join("index"));
        if let Some((cached_version, cached)) = self.tracked.get(directory)
            && *cached_version == index_version
            && cached.ignore_files == described.ignore_files
        {
            return GitWorktree { tracked: cached.tracked.clone(), ..described };
        }

        // Like git, do not operate on another user's repository.
        let is_ours = fs::metadata(&worktree.git_directory)
            .is_ok_and(|metadata| metadata.uid() == rustix::process::geteuid().as_raw());
        let mut tracked = Vec::new();
        if is_ours && self.is_trusted(worktree) {
            tracked = self.list_tracked(directory, worktree, &["--ignored", "--exclude-standard"]);
            tracked.extend(
                self.list_tracked(directory, worktree, &[]).into_iter().filter(may_be_secret),
            );
        }

        let tracked = tracked.iter().map(|path| path.as_bytes().to_vec()).collect();
        let described = GitWorktree { tracked, ..described };
        self.tracked.insert(directory.to_owned(), (index_version, described.clone()));
        described
    }

    /// Runs `git ls-files` in a directory of a working tree. Returns paths relative to the folder.
    fn list_tracked(
        &self,
        directory: &Path,
        worktree: &Worktree,
        arguments: &[&str],
    ) -> Vec<TreePath> {
        let mut command = git(&worktree.git_directory, &worktree.top);
        command.args(["ls-files", "-z", "--cached"]).args(arguments).current_dir(directory);
        let names = Handle::current().block_on(output(command, b"")).unwrap_or_else(|error| {
            tracing::warn!(
                %error,
                "`git ls-files` failed; tracked files that are ignored do not sync"
            );
            Vec::new()
        });

        let top = self.inside(directory).map_or(Vec::new(), |top| [top.as_bytes(), b"/"].concat());
        let paths = names.split(|byte| *byte == 0).map(|name| [&top[..], name].concat());
        paths.filter_map(|path| TreePath::from_bytes(&path).ok()).collect()
    }

    fn read(&mut self, file: &Path, prefix: Vec<u8>) -> io::Result<GitIgnoreFile> {
        let name = file.display().to_string();
        let text = read_bounded(file, RULES_BYTES_MAX);
        let text = text.map_err(|error| Problem::Unreadable(error).in_file(&name))?;
        if text.len() > RULES_BYTES_MAX {
            return Err(Problem::TooLarge.in_file(name).into());
        }

        let real = fs::canonicalize(file).ok().and_then(|real| self.inside(&real));
        self.ignore_files.extend(real.into_iter().chain(self.inside(file)));
        Ok(GitIgnoreFile { name, prefix, text })
    }

    /// Returns whether the configuration of a working tree is outside the folder or guarded.
    fn is_trusted(&self, worktree: &Worktree) -> bool {
        let files = [worktree.config(), worktree.git_directory.join("config.worktree")];
        files.iter().filter_map(|file| self.inside(file)).all(|file| is_guarded(&file))
    }

    /// Returns a path relative to the tree; `None` for the folder itself and for paths outside it.
    fn inside(&self, path: &Path) -> Option<TreePath> {
        self.grafts.in_tree(path)
    }
}

/// Encodes a path for the layout. `None` becomes empty bytes.
fn path_bytes(path: Option<TreePath>) -> Vec<u8> {
    path.map_or(Vec::new(), |path| path.as_bytes().to_vec())
}

fn is_guarded(path: &TreePath) -> bool {
    guard::guarded(path, |_| false).is_some()
}
