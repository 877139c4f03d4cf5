//! The deletion guard, which keeps a sandbox from deleting most of the user's files by accident.
//!
//! Pure. It holds the files that it protects and the directories that contain them, and nothing else.

use std::collections::{BTreeMap, BTreeSet};

use super::{MASS_DELETION_FILES, PlanContext, Step, Trees};
use crate::decide::NodeKind;
use crate::guard::Held;
use crate::path::TreePath;

/// Holds the deletions that were held before, and the new ones if they are a mass deletion.
pub(super) fn hold(
    trees: &Trees<'_>,
    was_held: &dyn Fn(&TreePath) -> bool,
    steps: &mut BTreeMap<TreePath, Step>,
) {
    let context = trees.context;
    let mut held_files = Vec::new();
    let mut new_files = Vec::new();
    for (path, step) in &*steps {
        let is_file = trees.bases.get(path).is_some_and(|node| node.what != NodeKind::Directory);
        if *step != Step::RemoveLaptop || !is_file || (context.kept_by_git)(path) {
            continue;
        }
        if was_held(path) {
            held_files.push(path.clone());
        } else {
            new_files.push(path.clone());
        }
    }

    if is_mass_deletion(context, new_files.len(), held_files.len()) {
        held_files.append(&mut new_files);
    }
    held_files.retain(|path| !(context.accepted)(path));

    // A held file needs its directories, so their removal waits with it.
    let mut held_paths = BTreeSet::new();
    for file in held_files {
        held_paths.extend(std::iter::successors(Some(file), TreePath::parent));
    }
    for path in &held_paths {
        if let Some(step @ Step::RemoveLaptop) = steps.get_mut(path) {
            *step = Step::Held(Held::MassDeletion);
        }
    }
}

/// Returns whether these new deletions, with the command's earlier ones, take more than half of the
/// folder. Files whose deletion is already held are gone from the sandbox, and so are not counted.
fn is_mass_deletion(context: PlanContext<'_>, new: usize, already_held: usize) -> bool {
    let removed = new + context.removed;
    if new == 0 || removed * 2 < MASS_DELETION_FILES {
        return false;
    }

    let files = ((context.files)() + context.removed).saturating_sub(already_held);
    files >= MASS_DELETION_FILES && removed * 2 > files
}
