//! Restricts decisions for upload-only and download-only paths.
//!
//! Pure. Files created or edited at the destination stay there; files deleted there are restored by
//! the next barrier in that direction. If both sides changed a file, an upload overwrites the
//! guest's version, but a download never overwrites the client's.

use super::Trees;
use crate::decide::{Decision, Side};
use crate::guard::Held;
use crate::path::TreePath;
use crate::ways::Way;

/// Returns the restricted decision, or the reason that the path is held.
pub(super) fn one_way(
    trees: &Trees<'_>,
    way: Way,
    path: &TreePath,
    decision: Decision,
) -> Result<Decision, Held> {
    let (from, to) = match way {
        Way::Up => (Side::Laptop, Side::Guest),
        Way::Down => (Side::Guest, Side::Laptop),
    };
    let mode = trees.node(from, path).map_or(0, |node| node.mode);
    let has_new_mode = trees.bases.get(path).is_none_or(|base| base.mode != mode);
    match decision {
        Decision::Settled | Decision::Compare => Ok(decision),
        Decision::Take(side, _) if side == from => Ok(decision),
        Decision::RemoveFrom(side) if side == to => Ok(decision),
        Decision::RemoveFrom(_) if trees.facts.brings_back == Some(way) => {
            Ok(Decision::Take(from, mode))
        }
        Decision::Mode(_) if has_new_mode => Ok(Decision::Mode(mode)),
        Decision::Take(..) | Decision::RemoveFrom(_) | Decision::Mode(_) => Err(Held::OneWay(way)),
        Decision::Conflict if way == Way::Up || (trees.facts.accepted)(path) => {
            Ok(Decision::Take(from, mode))
        }
        Decision::Conflict => Err(Held::OtherHere),
    }
}
