//! Adds the outer parts of a folder's repository to its tree, and maps paths between tree and disk.
//!
//! Markers in a sandbox's state directory record which parts it was created with. It never gets others,
//! whatever happens to the folder's `.git` later.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use towline_filesync::TreePath;
use towline_filesync::outer::{self, OuterRepository};
use towline_filesync::restrictions::Restrictions;
use towline_filesync::tree::Root;
use towline_sdk::config::write_private;

use crate::git::outer::{OuterCheckout, Withholding, borrowed_directories};
use crate::git::worktree::{FileVersion, version};
use crate::target::SyncTarget;

/// The marker of a sandbox that gets the repository outside its folder. It has the path from the top of
/// the working tree down to the folder.
pub const OUTER_MARKER: &str = "outer-repository";

/// The marker of a sandbox that gets the objects which its repository borrows.
pub const BORROWED_MARKER: &str = "borrowed-objects";

/// The result of [`include_repository`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Inclusion {
    /// The folder has all of its repository, or none.
    Needless,
    /// The sandbox gets the outer parts, as far as its policy allows.
    Included,
    /// The sandbox has no repository. Has the line that says why.
    Refused(String),
}

/// Records that a new sandbox gets the parts of its repository that lie outside the folder, if there are
/// any. Blocks.
pub fn include_repository(target: &SyncTarget) -> io::Result<Inclusion> {
    let mut inclusion = Inclusion::Needless;
    let common_directory = match OuterCheckout::of(&target.folder) {
        Ok(None) => target.folder.join(".git"),
        Ok(Some(checkout)) if checkout.ignores_folder() => {
            return Ok(Inclusion::Refused(Withholding::Ignored(checkout.worktree.top).line()));
        }
        Ok(Some(checkout)) => {
            write_private(&target.state.join(OUTER_MARKER), &checkout.subdirectory)?;
            inclusion = Inclusion::Included;
            checkout.worktree.common_directory
        }
        Err(reason) => return Ok(Inclusion::Refused(reason.line())),
    };

    if !borrowed_directories(&target.folder, &common_directory).is_empty() {
        write_private(&target.state.join(BORROWED_MARKER), b"")?;
        inclusion = Inclusion::Included;
    }
    Ok(inclusion)
}

/// Returns the line that tells the user what a sandbox gets from outside its folder; `None` if its policy
/// leaves nothing. Blocks.
pub fn history_notice(target: &SyncTarget, rules: &Restrictions) -> Option<String> {
    let mut grafts = Grafts::new(target, target.folder.clone());
    grafts.locate(rules).ok()?;

    let common = grafts.checkout.iter().map(|checkout| &checkout.worktree.common_directory);
    let places: Vec<String> =
        common.chain(&grafts.borrowed).map(|place| format!("`{}`", place.display())).collect();
    if places.is_empty() {
        return None;
    }
    Some(format!(
        "the sandbox gets the git history in {}, which also has the committed files of other folders",
        places.join(" and ")
    ))
}

/// Returns the place on this machine of a path that sync has named, relative to the folder.
pub fn place_of(folder: &Path, path: &Path) -> PathBuf {
    let checkout = OuterCheckout::of(folder).ok().flatten();
    Grafts { folder: folder.to_owned(), checkout, ..Grafts::default() }.on_disk(path)
}

/// The other end of the current stream.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Peer {
    #[default]
    Guest,
    /// A guest agent that mounts no repositories.
    OldGuest,
    /// The node, whose initial upload takes only the folder itself.
    Node,
}

/// The grafts of one folder.
#[derive(Debug, Default)]
pub(crate) struct Grafts {
    folder: PathBuf,
    wants_repository: bool,
    /// The folder's path in its working tree when the sandbox was created.
    first_subdirectory: Vec<u8>,
    wants_borrowed: bool,
    peer: Peer,
    /// The checkout whose common directory is grafted as `.git`.
    pub(crate) checkout: Option<OuterCheckout>,
    borrowed: Vec<PathBuf>,
    /// The reason that the sandbox lacks a part that it was created with.
    pub(crate) withholding: Option<Withholding>,
    policy_check: Option<PolicyCheck>,
}

/// The latest comparison of the policy's file rules with the tracked files.
#[derive(Debug)]
struct PolicyCheck {
    rules: Restrictions,
    index: FileVersion,
    result: Result<(), Withholding>,
}

impl Grafts {
    /// `folder` is the canonical path of the target's folder.
    pub(crate) fn new(target: &SyncTarget, folder: PathBuf) -> Self {
        Self {
            folder,
            wants_repository: target.state.join(OUTER_MARKER).exists(),
            first_subdirectory: fs::read(target.state.join(OUTER_MARKER)).unwrap_or_default(),
            wants_borrowed: target.state.join(BORROWED_MARKER).exists(),
            ..Self::default()
        }
    }

    /// Sets the other end of the stream. Returns whether the folder must be scanned again.
    pub(crate) fn set_peer(&mut self, peer: Peer) -> bool {
        let has_changed = std::mem::replace(&mut self.peer, peer) != peer;
        has_changed && (self.wants_repository || self.wants_borrowed)
    }

    /// Locates the directories again, and grafts them into the folder's root. Blocks.
    pub(crate) fn attach(&mut self, root: &mut Root, rules: &Restrictions) -> io::Result<()> {
        if !self.wants_repository && !self.wants_borrowed {
            return Ok(());
        }
        self.checkout = None;
        self.borrowed.clear();
        self.withholding = self.locate(rules).err();

        let mut grafts = Vec::new();
        for (path, place) in outer::directories(&self.described().unwrap_or_default()) {
            grafts.push((path, Root::open(Path::new(OsStr::from_bytes(place)))?));
        }
        root.set_grafts(grafts);
        Ok(())
    }

    fn locate(&mut self, rules: &Restrictions) -> Result<(), Withholding> {
        if self.peer == Peer::OldGuest {
            return Err(Withholding::OldNode);
        }

        if self.wants_repository {
            let checkout = OuterCheckout::of(&self.folder)?.ok_or(Withholding::Lost)?;
            // A submodule or worktree that loses its `.git` becomes a subdirectory of the repository
            // around it. The user has never agreed to upload that one.
            if checkout.subdirectory != self.first_subdirectory {
                return Err(Withholding::Lost);
            }
            self.check_policy(&checkout, rules)?;
            self.checkout = Some(checkout);
        }

        let hides_objects =
            TreePath::from_bytes(b".git/objects").is_ok_and(|path| rules.hides(&path));
        if self.wants_borrowed && !hides_objects {
            if self.checkout.is_none()
                && let Some(checkout) = OuterCheckout::within(&self.folder)
            {
                self.check_policy(&checkout, rules)?;
            }
            self.borrowed = borrowed_directories(&self.folder, &self.on_disk(Path::new(".git")));
        }
        Ok(())
    }

    /// Fails if the repository would reveal a file that the policy hides.
    fn check_policy(
        &mut self,
        checkout: &OuterCheckout,
        rules: &Restrictions,
    ) -> Result<(), Withholding> {
        if !rules.hides_any() {
            return Ok(());
        }

        // Listing all branches is slow, so only the index is followed for as long as they have passed.
        let index = version(&checkout.worktree.git_directory.join("index"));
        let result = match self.policy_check.take().filter(|check| check.rules == *rules) {
            Some(check) if check.index == index => check.result,
            Some(PolicyCheck { result: Ok(()), .. }) => checkout.check_index(rules),
            _ => checkout.check_index(rules).and_then(|()| checkout.check_branches(rules)),
        };
        self.policy_check =
            Some(PolicyCheck { rules: rules.clone(), index, result: result.clone() });
        result
    }

    /// Describes the grafts for the guest; `None` if there are none.
    pub(crate) fn described(&self) -> Option<OuterRepository> {
        let borrowed = self.borrowed.iter().map(|directory| bytes_of(directory)).collect();
        let mut described = OuterRepository { borrowed, ..OuterRepository::default() };
        if let Some(checkout) = &self.checkout {
            described.common_directory = bytes_of(&checkout.worktree.common_directory);
            described.checkout.clone_from(&checkout.prefix);
            described.top = bytes_of(&checkout.worktree.top);
            described.sparse_patterns = checkout.sparse_patterns();
        }
        if described == OuterRepository::default() { None } else { Some(described) }
    }

    /// Returns the paths that must not sync with the current peer. A repository that is withheld is
    /// hidden, so that it does not look deleted and nothing takes its place.
    pub(crate) fn hidden_paths(&self) -> Vec<TreePath> {
        if self.wants_repository && self.checkout.is_none() {
            return Vec::from_iter(TreePath::from_bytes(b".git"));
        }
        if self.peer != Peer::Node {
            return Vec::new();
        }
        let described = self.described().unwrap_or_default();
        outer::directories(&described).into_iter().map(|(path, _)| path).collect()
    }

    /// Returns whether any directory is grafted.
    pub(crate) fn is_active(&self) -> bool {
        self.checkout.is_some() || !self.borrowed.is_empty()
    }

    /// Returns the folder's checkout if this git directory of the tree is its outer repository.
    pub(crate) fn checkout_in(&self, git_directory: &TreePath) -> Option<&OuterCheckout> {
        if git_directory.as_bytes() == b".git" { self.checkout.as_ref() } else { None }
    }

    /// Returns the folder's path in its working tree if that is larger, with a final slash.
    pub(crate) fn subdirectory(&self) -> &[u8] {
        self.checkout.as_ref().map_or(&[], |checkout| &checkout.subdirectory)
    }

    /// Converts a path in the tree to an absolute one.
    pub(crate) fn on_disk(&self, path: &Path) -> PathBuf {
        let (directory, inside) = match (&self.checkout, path.strip_prefix(".git")) {
            (Some(checkout), Ok(inside)) => (&checkout.worktree.common_directory, inside),
            _ => (&self.folder, path),
        };
        directory.iter().chain(inside).collect()
    }

    /// Converts an absolute path to one in the tree; `None` for the folder itself and for paths outside
    /// the tree.
    pub(crate) fn in_tree(&self, path: &Path) -> Option<TreePath> {
        let relative = match (path.strip_prefix(&self.folder), &self.checkout) {
            // The graft hides the folder's own `.git`.
            (Ok(inside), Some(_)) if inside.starts_with(".git") => return None,
            (Ok(inside), _) => inside.to_owned(),
            (Err(_), checkout) => {
                let inside =
                    path.strip_prefix(&checkout.as_ref()?.worktree.common_directory).ok()?;
                Path::new(".git").iter().chain(inside).collect()
            }
        };
        TreePath::from_bytes(relative.as_os_str().as_bytes()).ok()
    }
}

fn bytes_of(path: &Path) -> Vec<u8> {
    path.as_os_str().as_bytes().to_vec()
}
