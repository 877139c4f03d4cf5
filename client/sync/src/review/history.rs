//! The commits that a sandbox has made since its base: their review, and their way to a new branch.
//!
//! The user reads a sandbox's files, and its commits may say something else. The branch therefore
//! always ends with the files that the review shows, and any other path needs the user's acceptance.

use std::collections::{BTreeMap, BTreeSet};

use towline_filesync::restrictions::Restrictions;
use towline_filesync::{TreePath, guard};
use towline_sdk::human;
use towline_sdk::transport::Transport;

use super::base::{Base, is_branch};
use super::changes::{Changes, Mode, Version};
use super::local::Local;
use super::local_git::{LocalGit, TreeEntry, is_object_id, ref_name, short_id};
use super::quarantine::Quarantine;
use super::repository::Repository;
use super::sandbox_git::SandboxGit;
use super::{BASE, Review, ReviewError, Selection, blocking, lfs};
use crate::error::protocol_error;

/// Maximum number of commits in a review.
const COMMITS_MAX: usize = 1000;
/// Maximum number of changed paths in all commits together.
const EDITS_MAX: usize = 500_000;
/// Maximum number of symlinks whose targets are read. Any others count as guarded.
const SYMLINKS_MAX: usize = 1000;

const OUTSIDE: &str = "it is outside the folder";
const UNREVIEWED: &str = "a commit changes it, but the review does not show it";

/// One commit of a sandbox.
#[derive(Debug, Clone)]
pub struct Commit {
    /// Its full id.
    pub id: String,
    /// The start of its message, without control characters.
    pub subject: String,
    /// The paths that it changes and that sync would not bring by itself, each with the reason.
    pub guarded: BTreeMap<TreePath, &'static str>,
    edits: Vec<Edit>,
}

impl Commit {
    /// Returns its short id and its subject.
    pub fn title(&self) -> String {
        format!("{} {}", short_id(&self.id), self.subject)
    }

    /// Returns a line that names the commit and its first guarded path, if it has one.
    pub fn warning(&self) -> Option<String> {
        let (path, reason) = self.guarded.first_key_value()?;
        let others = match self.guarded.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        let id = short_id(&self.id);
        Some(format!("guarded: commit {id} ({}) changes {path}{others}: {reason}", self.subject))
    }
}

/// The change of one path between two commits.
#[derive(Debug, Clone)]
struct Edit {
    /// Relative to the folder, or to the top of the working tree if it is outside.
    path: TreePath,
    is_outside: bool,
    new: Option<TreeEntry>,
}

/// The commits of a sandbox's checkout that its base lacks.
#[derive(Debug)]
pub struct History {
    /// The commits, oldest first.
    pub commits: Vec<Commit>,
    head: String,
    quarantine: Quarantine,
}

/// The request to put a sandbox's work on a new branch.
#[derive(Debug)]
pub struct NewBranch<'a> {
    /// The branch's name.
    pub name: &'a str,
    /// The message of the last commit, which has the uncommitted work.
    pub message: &'a str,
    /// The user's choice of paths.
    pub selection: &'a Selection,
}

/// Returns whether a sandbox's changes show that it has moved a branch.
pub fn may_have_commits(changes: &Changes) -> bool {
    changes.skipped.iter().any(|skipped| is_branch(&skipped.path))
}

/// Returns changes without the notes that their commits are left out.
pub fn without_skipped_commits(mut changes: Changes) -> Changes {
    changes.skipped.retain(|skipped| !skipped.path.as_bytes().starts_with(b".git/refs/heads/"));
    changes
}

impl History {
    /// Reads the commits of a running sandbox, without changing the local repository. Returns `None` if
    /// it has none, or if either side has no usable repository.
    pub async fn read(
        review: &Review,
        sandbox: &impl Transport,
        rules: Restrictions,
    ) -> Result<Option<Self>, ReviewError> {
        let Ok(git) = LocalGit::of(&review.target.folder) else { return Ok(None) };
        let sandbox = SandboxGit(sandbox);
        let start = Base::open(&review.file(BASE))?.commit;
        let Some(head) = head_of(&sandbox).await?.filter(|head| *head != start) else {
            return Ok(None);
        };

        let quarantine =
            Quarantine::fetch(&git, &sandbox, &head, &[&start], &review.target.state).await?;
        let commits = list(review, &quarantine.git, &start, &head, rules).await?;
        if commits.is_empty() { Ok(None) } else { Ok(Some(Self { commits, head, quarantine })) }
    }

    /// Creates a branch with the commits, and a last one for the changes that they lack.
    pub async fn create_branch(
        &self,
        review: &Review,
        sandbox: &impl Transport,
        changes: &Changes,
        rules: Restrictions,
        branch: NewBranch<'_>,
    ) -> Result<(), ReviewError> {
        let git = LocalGit::of(&review.target.folder)?;
        git.check_branch_name(branch.name).await?;
        if git.commit_of(&ref_name(branch.name)).await?.is_some()
            || git.is_in_use(branch.name).await?
        {
            return Err(ReviewError::BranchExists(branch.name.to_owned()));
        }

        let local = scan(review, rules).await?;
        let base = Base::open(&review.file(BASE))?;
        let edits = self.edits_since(&base.commit).await?;
        let changes = review.own_part(changes);
        let digest = changes.digest();
        let selection = branch.selection.clone();
        let commits = self.commits.clone();
        let reviewed = blocking(move || {
            check_commits(&commits, &edits, &local, &selection)?;
            reviewed_versions(changes, &edits, &base, &local, &selection)
        });
        let uncommitted = self.uncommitted(reviewed.await?).await?;

        self.quarantine.admit(&git, &SandboxGit(sandbox)).await?;
        if uncommitted.is_empty() {
            git.move_branch(branch.name, None, &self.head, "tow apply").await?;
        } else {
            let repository =
                Repository::of(&review.target.folder).ok_or(ReviewError::NoRepository)?;
            let head = self.head.clone();
            let name = branch.name.to_owned();
            let message = branch.message.to_owned();
            blocking(move || {
                let files = uncommitted.iter().map(|(path, version)| (path, version.as_ref()));
                repository.import(&head, [(message.as_str(), files.collect())], &name)
            })
            .await?;
        }
        review.mark_saved(&digest)
    }

    /// Returns the difference between the last commit and `start`, which is empty for no commit.
    async fn edits_since(&self, start: &str) -> Result<Vec<Edit>, ReviewError> {
        let git = &self.quarantine.git;
        let start = match git.commit_of(start).await? {
            Some(start) => start,
            None => git.text(&["hash-object", "-t", "tree", "--stdin"]).await?,
        };
        let mut edits = diff(git, &[&start, &self.head, "--"], b"").await?;
        Ok(edits.remove("").unwrap_or_default())
    }

    /// Returns those versions that differ from the last commit's.
    async fn uncommitted(&self, versions: Versions) -> Result<Versions, ReviewError> {
        let git = &self.quarantine.git;
        let tree = git.tree(&self.head).await?;

        let mut uncommitted = Versions::new();
        for (path, version) in versions {
            let is_committed = match (tree.get(&path), &version) {
                (Some(entry), Some(version)) => stores(git, entry, version).await?,
                (entry, version) => entry.is_none() && version.is_none(),
            };
            if !is_committed {
                uncommitted.insert(path, version);
            }
        }
        Ok(uncommitted)
    }
}

/// Paths and their versions, where `None` is a missing file.
type Versions = BTreeMap<TreePath, Option<Version>>;

/// Fails if commits change a path that must be left out, or a guarded one that is not accepted.
fn check_commits(
    commits: &[Commit],
    since_base: &[Edit],
    local: &Local,
    selection: &Selection,
) -> Result<(), ReviewError> {
    let edits = commits.iter().flat_map(|commit| &commit.edits).chain(since_base);
    for edit in edits.filter(|edit| !edit.is_outside) {
        if selection.excludes(&edit.path) || local.refusal(&edit.path, edit.is_symlink()).is_some()
        {
            return Err(ReviewError::Inseparable(edit.path.clone()));
        }
    }

    let mut held: BTreeMap<_, _> =
        commits.iter().flat_map(|commit| commit.guarded.clone()).collect();
    held.retain(|path, _| !selection.accepts(path));
    if held.is_empty() { Ok(()) } else { Err(ReviewError::Held(held.into_iter().collect())) }
}

/// Returns the version that the review shows of each path that the sandbox has changed or committed.
/// Fails if a committed path has none and is not accepted.
fn reviewed_versions(
    changes: Changes,
    since_base: &[Edit],
    base: &Base,
    local: &Local,
    selection: &Selection,
) -> Result<Versions, ReviewError> {
    let selected = changes.files.into_iter().filter(|change| !selection.excludes(&change.path));
    let mut versions: Versions = selected.map(|change| (change.path, change.new)).collect();
    let new_versions: Vec<_> = versions.iter().map(|(path, new)| (path, new.as_ref())).collect();
    local.check(&new_versions, selection)?;

    // A path that is neither changed nor skipped is still as it was in the base.
    let skipped: BTreeSet<_> = changes.skipped.iter().map(|skipped| &skipped.path).collect();
    let others: Vec<&Edit> = since_base
        .iter()
        .filter(|edit| edit.is_outside || !versions.contains_key(&edit.path))
        .collect();
    let unchanged = others.iter().filter(|edit| !edit.is_outside && !skipped.contains(&edit.path));
    let originals = base.versions(unchanged.map(|edit| &edit.path), local);

    let mut held = Vec::new();
    for edit in others {
        let original = originals.get(&edit.path).filter(|version| version.bytes.is_some());
        let is_deleted_here_too =
            edit.new.is_none() && local.root.stat(&edit.path).is_ok_and(|entry| entry.is_none());
        if edit.is_outside {
            held.push((edit.path.clone(), OUTSIDE));
        } else if original.is_some() {
            versions.insert(edit.path.clone(), original.cloned());
        } else if !is_deleted_here_too {
            held.push((edit.path.clone(), UNREVIEWED));
        }
    }

    held.retain(|(path, _)| !selection.accepts(path));
    if held.is_empty() { Ok(versions) } else { Err(ReviewError::Held(held)) }
}

/// Returns whether a commit's entry stands for a file: as it is, with other line endings, or in Git LFS.
async fn stores(git: &LocalGit, entry: &TreeEntry, version: &Version) -> Result<bool, ReviewError> {
    if entry.mode != version.mode.octal() {
        return Ok(false);
    }
    if entry.id == version.git_id {
        return Ok(true);
    }

    let blob = git.blob(&entry.id).await?;
    let content = version.bytes.as_deref().unwrap_or_default();
    let normalised = str::from_utf8(content).map(|text| text.replace("\r\n", "\n"));
    Ok(blob == content
        || normalised.is_ok_and(|text| text.as_bytes() == blob)
        || lfs::points_to(&blob, content))
}

impl Edit {
    fn is_symlink(&self) -> bool {
        self.new.as_ref().is_some_and(|entry| entry.mode == Mode::Symlink.octal())
    }
}

/// Returns the commit of a sandbox's checkout; `None` if it has no git, no repository or no commit.
pub(super) async fn head_of(
    sandbox: &SandboxGit<'_, impl Transport>,
) -> Result<Option<String>, ReviewError> {
    match sandbox.commit_of("HEAD").await {
        Err(ReviewError::NoGit | ReviewError::SandboxGit(_)) => Ok(None),
        head => head,
    }
}

async fn scan(review: &Review, rules: Restrictions) -> Result<Local, ReviewError> {
    let target = review.target.clone();
    blocking(move || Local::scan(&target, rules)).await
}

/// Lists the commits that `head` has and `start` lacks, oldest first. `start` is empty for no commit.
pub(super) async fn list(
    review: &Review,
    git: &LocalGit,
    start: &str,
    head: &str,
    rules: Restrictions,
) -> Result<Vec<Commit>, ReviewError> {
    let range = match git.commit_of(start).await? {
        Some(start) => format!("{start}..{head}"),
        None => head.to_owned(),
    };
    let count = format!("--max-count={}", COMMITS_MAX + 1);
    let log = git
        .text(&["rev-list", &count, "--topo-order", "--reverse", "--pretty=oneline", &range, "--"])
        .await?;
    let titles: Vec<(&str, &str)> =
        log.lines().map(|line| line.split_once(' ').unwrap_or((line, ""))).collect();
    if titles.is_empty() {
        return Ok(Vec::new());
    }
    if titles.len() > COMMITS_MAX {
        return Err(ReviewError::TooManyCommits(COMMITS_MAX));
    }

    // A merge is compared with each of its parents, because it can have changes of its own.
    let ids: String = titles.iter().flat_map(|(id, _)| [*id, "\n"]).collect();
    let mut edits = diff(git, &["--stdin", "--root", "-m"], ids.as_bytes()).await?;
    let mut commits = Vec::new();
    for (id, subject) in titles {
        commits.push(Commit {
            id: id.to_owned(),
            subject: human::excerpt(subject),
            guarded: BTreeMap::new(),
            edits: edits.remove(id).unwrap_or_default(),
        });
    }

    find_guarded(&mut commits, git, scan(review, rules).await?).await?;
    Ok(commits)
}

/// Fills in the guarded paths of each commit.
async fn find_guarded(
    commits: &mut [Commit],
    git: &LocalGit,
    local: Local,
) -> Result<(), ReviewError> {
    // The guards judge a file by its path, so one plan with any content serves all commits.
    let any_file = Version::new(Mode::File, Vec::new());
    let inside = commits.iter().flat_map(|commit| &commit.edits).filter(|edit| !edit.is_outside);
    let paths: BTreeSet<&TreePath> = inside.map(|edit| &edit.path).collect();
    let versions: Vec<_> = paths.into_iter().map(|path| (path, Some(&any_file))).collect();
    let held = BTreeMap::from_iter(local.held(&versions, &Selection::default()));

    let mut symlinks = 0;
    for commit in commits {
        for edit in &commit.edits {
            let mut reason = if edit.is_outside {
                Some(OUTSIDE)
            } else {
                local.refusal(&edit.path, edit.is_symlink()).or(held.get(&edit.path).copied())
            };

            if reason.is_none()
                && edit.is_symlink()
                && let Some(link) = &edit.new
            {
                symlinks += 1;
                reason = if symlinks > SYMLINKS_MAX {
                    Some("there are too many symlinks to check")
                } else {
                    guard::symlink_held(&edit.path, &git.blob(&link.id).await?)
                        .map(guard::Held::reason)
                };
            }
            commit.guarded.extend(reason.map(|reason| (edit.path.clone(), reason)));
        }
    }
    Ok(())
}

/// Runs `git diff-tree`, and returns the edits by commit. Those between two trees have an empty key.
async fn diff(
    git: &LocalGit,
    arguments: &[&str],
    input: &[u8],
) -> Result<BTreeMap<String, Vec<Edit>>, ReviewError> {
    let options = ["diff-tree", "-r", "-z", "--raw", "--no-renames", "--ignore-submodules=none"];
    let output = git.run(&[&options[..], arguments].concat(), input).await?;

    // A record is a commit's id, or `:OLD_MODE MODE OLD_ID ID STATUS` with a path in the next one.
    let mut edits = BTreeMap::<String, Vec<Edit>>::new();
    let mut commit = String::new();
    let mut count = 0;
    let mut records = output.split(|byte| *byte == 0);
    while let Some(record) = records.next() {
        let record = String::from_utf8_lossy(record);
        if is_object_id(&record) {
            commit = record.into_owned();
            continue;
        }
        let [_, mode, _, id, status] = record.split(' ').collect::<Vec<_>>()[..] else { continue };

        count += 1;
        let full_path = records.next().unwrap_or_default();
        let inside = git.in_folder(full_path);
        let is_outside = inside.is_none();
        let path = match inside.or_else(|| TreePath::from_bytes(full_path).ok()) {
            Some(path) if count <= EDITS_MAX => path,
            _ => return Err(protocol_error("its commits have invalid or too many paths").into()),
        };

        let entry = TreeEntry { mode: mode.to_owned(), id: id.to_owned() };
        let new = if status == "D" { None } else { Some(entry) };
        edits.entry(commit.clone()).or_default().push(Edit { path, is_outside, new });
    }
    Ok(edits)
}
