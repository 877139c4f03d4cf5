//! Restricts decisions for upload-only and download-only paths.
//!
//! Pure. Files created or edited at the destination stay there; files deleted there are restored by
//! the next barrier in that direction. If both sides changed a file, an upload overwrites the
//! guest's version, but a download never overwrites the client's. A dependency directory that has an
//! owner is exempt, because its files are valid only together.

use super::Trees;
use crate::decide::{Decision, Side, may_be_unchanged};
use crate::direction::SyncDirection;
use crate::guard::Held;
use crate::path::TreePath;

/// Returns the restricted decision, or the reason that the path is held.
pub(super) fn one_way(
    trees: &Trees<'_>,
    direction: SyncDirection,
    path: &TreePath,
    decision: Decision,
) -> Result<Decision, Held> {
    let (source, destination) = match direction {
        SyncDirection::Up => (Side::Laptop, Side::Guest),
        SyncDirection::Down => (Side::Guest, Side::Laptop),
    };
    let mode = trees.node(source, path).map_or(0, |node| node.mode);

    if direction == SyncDirection::Up && decision != Decision::Settled {
        match (trees.owner)(path) {
            Some(Side::Guest) => return Err(Held::OneWay(direction)),
            Some(Side::Laptop) => return Ok(mirror(trees, path, decision)),
            None => {}
        }
    }
    if direction == SyncDirection::Down && (trees.owner)(path) == Some(Side::Guest) {
        // The client's file only looks edited: it is the sandbox's version from before a restore.
        let is_deleted = trees.bases.contains_key(path) && !trees.guest.contains_key(path);
        match decision {
            Decision::Conflict => return Ok(Decision::Take(Side::Guest, mode)),
            Decision::Take(Side::Laptop, _) if is_deleted => {
                return Ok(Decision::RemoveFrom(Side::Laptop));
            }
            _ => {}
        }
    }

    let has_new_mode = trees.bases.get(path).is_none_or(|base| base.mode != mode);
    match decision {
        Decision::Settled | Decision::Compare => Ok(decision),
        Decision::Take(side, _) if side == source => Ok(decision),
        // The destination's file may only have been touched, or have been too new to trust its stamp.
        // It is never fetched, so only a comparison shows that the source's new mode can follow.
        Decision::Take(..)
            if has_new_mode
                && trees.node(source, path).is_some()
                && may_be_unchanged(trees.bases.get(path), trees.node(destination, path)) =>
        {
            Ok(Decision::Compare)
        }
        Decision::RemoveFrom(side) if side == destination => Ok(decision),
        Decision::RemoveFrom(_) if trees.context.brings_back == Some(direction) => {
            Ok(Decision::Take(source, mode))
        }
        Decision::Mode(_) if has_new_mode => Ok(Decision::Mode(mode)),
        Decision::Take(..) | Decision::RemoveFrom(_) | Decision::Mode(_) => {
            Err(Held::OneWay(direction))
        }
        Decision::Conflict if direction == SyncDirection::Up || (trees.context.accepted)(path) => {
            Ok(Decision::Take(source, mode))
        }
        Decision::Conflict => Err(Held::OtherHere),
    }
}

/// Returns the decision that makes the guest's path a copy of the client's.
fn mirror(trees: &Trees<'_>, path: &TreePath, decision: Decision) -> Decision {
    let Some(local) = trees.node(Side::Laptop, path) else {
        return Decision::RemoveFrom(Side::Guest);
    };
    match decision {
        Decision::Mode(_) => Decision::Mode(local.mode),
        Decision::Compare if trees.guest.contains_key(path) => decision,
        _ => Decision::Take(Side::Laptop, local.mode),
    }
}
