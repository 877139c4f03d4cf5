//! The decision for one path, from its base version and both current versions.
//!
//! Pure. All per-path conflict rules are here; `reconcile.rs` extends them to trees. An edit always
//! wins over a deletion, and two different edits are always a conflict.

use crate::content::ContentId;
use crate::entry::Kind;

#[doc(hidden)]
pub use crate::compat::aliases::What;

/// One end of the synchronisation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Side {
    /// The user's machine.
    Laptop,
    /// The sandbox.
    Guest,
}

/// The known state of a file's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Content {
    /// Equal to the base's content.
    Base,
    /// Content with this hash.
    Known(ContentId),
    /// Possibly changed since the base, and not hashed yet.
    Unread,
}

/// The metadata of a path that decisions need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// Kind and content.
    pub what: NodeKind,
    /// Permission bits; zero for symlinks.
    pub mode: u32,
}

/// Kind and content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeKind {
    /// A directory.
    Directory,
    /// A file.
    File {
        /// The content.
        content: Content,
        /// The size in bytes.
        size: u64,
    },
    /// A symlink and its target.
    Symlink(Vec<u8>),
}

/// The decision for one path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Decision {
    /// Both sides agree, or the path exists on neither.
    Settled,
    /// Copy this side's version to the other; both get this mode.
    Take(Side, u32),
    /// Contents agree; both get this mode.
    Mode(u32),
    /// Delete the path on this side too.
    RemoveFrom(Side),
    /// The contents must be hashed first.
    Compare,
    /// The sides made different changes.
    Conflict,
}

impl Node {
    /// Returns the kind.
    pub fn kind(&self) -> Kind {
        match self.what {
            NodeKind::Directory => Kind::Directory,
            NodeKind::File { .. } => Kind::File,
            NodeKind::Symlink(_) => Kind::Symlink,
        }
    }
}

/// Decides the action for one path.
pub fn decide(base: Option<&Node>, laptop: Option<&Node>, guest: Option<&Node>) -> Decision {
    match (laptop, guest) {
        (None, None) => Decision::Settled,
        (Some(laptop), None) => one_sided(base, laptop, Side::Laptop),
        (None, Some(guest)) => one_sided(base, guest, Side::Guest),
        (Some(laptop), Some(guest)) => two_sided(base, laptop, guest),
    }
}

/// Returns whether a version must be hashed to tell if it still equals the base.
pub fn may_be_unchanged(base: Option<&Node>, now: Option<&Node>) -> bool {
    now.is_some_and(|now| change(base, now) == Change::Unknown)
}

/// Decides a path that exists only on `side`.
///
/// If that version still equals the base, the other side has deleted it, and the deletion propagates.
/// Otherwise it is new or edited, and is copied. A file's new mode counts as an edit.
fn one_sided(base: Option<&Node>, node: &Node, side: Side) -> Decision {
    let has_new_mode =
        base.is_some_and(|base| node.mode != base.mode && node.what != NodeKind::Directory);
    match change(base, node) {
        Change::None if !has_new_mode => Decision::RemoveFrom(side),
        Change::Unknown if !has_new_mode => Decision::Compare,
        _ => Decision::Take(side, node.mode),
    }
}

/// Decides a path that exists on both sides.
fn two_sided(base: Option<&Node>, laptop: &Node, guest: &Node) -> Decision {
    // The side that has changed the mode wins. If both have, the laptop does.
    let mode = match base {
        Some(base) if laptop.mode == base.mode => guest.mode,
        _ => laptop.mode,
    };
    let agreed = if laptop.mode == guest.mode { Decision::Settled } else { Decision::Mode(mode) };

    match (change(base, laptop), change(base, guest)) {
        (Change::None, Change::None) => agreed,
        (_, Change::None) => Decision::Take(Side::Laptop, own_mode(mode, laptop, guest)),
        (Change::None, _) => Decision::Take(Side::Guest, own_mode(mode, guest, laptop)),
        (local, remote) => match equal(&laptop.what, &guest.what) {
            Some(true) => agreed,
            // A file that was only touched does not conflict with the other side's edit.
            Some(false) if local == Change::Modified && remote == Change::Modified => {
                Decision::Conflict
            }
            _ => Decision::Compare,
        },
    }
}

/// Modes merge between versions of one kind only.
fn own_mode(merged: u32, taken: &Node, replaced: &Node) -> u32 {
    if taken.kind() == replaced.kind() { merged } else { taken.mode }
}

/// The difference between a side's version and the base.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    None,
    /// Unknown until the file is hashed.
    Unknown,
    Modified,
}

fn change(base: Option<&Node>, now: &Node) -> Change {
    let is_same = match (base.map(|base| &base.what), &now.what) {
        (
            Some(NodeKind::File { content: was, size: was_size }),
            NodeKind::File { content: is, size: is_size },
        ) => match (was, is) {
            (_, Content::Base) => true,
            (Content::Known(was), Content::Known(is)) => was == is,
            (Content::Known(_), Content::Unread) if was_size == is_size => return Change::Unknown,
            _ => false,
        },
        (was, is) => was == Some(is),
    };
    if is_same { Change::None } else { Change::Modified }
}

/// Compares two versions; `None` if they must be hashed first.
fn equal(laptop: &NodeKind, guest: &NodeKind) -> Option<bool> {
    match (laptop, guest) {
        (
            NodeKind::File { content: a, size: a_size },
            NodeKind::File { content: b, size: b_size },
        ) => match (a, b) {
            _ if a_size != b_size => Some(false),
            (Content::Known(a), Content::Known(b)) => Some(a == b),
            (Content::Base, Content::Base) => Some(true),
            _ => None,
        },
        (a, b) => Some(a == b),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> Node {
        let content = Content::Known(ContentId::of(text.as_bytes()));
        Node { what: NodeKind::File { content, size: text.len() as u64 }, mode: 0o644 }
    }

    fn unread(size: u64) -> Node {
        Node { what: NodeKind::File { content: Content::Unread, size }, mode: 0o644 }
    }

    #[test]
    fn decision_table() {
        let a = file("a");
        let b = file("b");
        let c = file("c");
        let directory = Node { what: NodeKind::Directory, mode: 0o755 };
        let executable = Node { mode: 0o755, ..a.clone() };
        type Case<'a> = (&'a str, Option<&'a Node>, Option<&'a Node>, Option<&'a Node>, Decision);
        let cases: [Case<'_>; 16] = [
            ("unchanged", Some(&a), Some(&a), Some(&a), Decision::Settled),
            ("laptop edited", Some(&a), Some(&b), Some(&a), Decision::Take(Side::Laptop, 0o644)),
            ("guest edited", Some(&a), Some(&a), Some(&b), Decision::Take(Side::Guest, 0o644)),
            ("same edit", Some(&a), Some(&b), Some(&b), Decision::Settled),
            ("different edits", Some(&a), Some(&b), Some(&c), Decision::Conflict),
            ("laptop deleted", Some(&a), None, Some(&a), Decision::RemoveFrom(Side::Guest)),
            ("guest deleted", Some(&a), Some(&a), None, Decision::RemoveFrom(Side::Laptop)),
            ("deleted and edited", Some(&a), None, Some(&b), Decision::Take(Side::Guest, 0o644)),
            ("edited and deleted", Some(&a), Some(&b), None, Decision::Take(Side::Laptop, 0o644)),
            ("both deleted", Some(&a), None, None, Decision::Settled),
            ("created", None, None, Some(&a), Decision::Take(Side::Guest, 0o644)),
            ("both created alike", None, Some(&a), Some(&a), Decision::Settled),
            ("both created", None, Some(&a), Some(&b), Decision::Conflict),
            ("file and directory", None, Some(&a), Some(&directory), Decision::Conflict),
            (
                "mode and content",
                Some(&a),
                Some(&executable),
                Some(&b),
                Decision::Take(Side::Guest, 0o755),
            ),
            ("mode only", Some(&a), Some(&a), Some(&executable), Decision::Mode(0o755)),
        ];
        for (name, base, laptop, guest, wanted) in cases {
            assert_eq!(decide(base, laptop, guest), wanted, "{name}");
        }
        // An unhashed version may equal the base, so it must not cause a conflict or undo a
        // deletion.
        assert_eq!(decide(Some(&a), Some(&unread(2)), Some(&unread(1))), Decision::Compare);
        assert_eq!(decide(Some(&a), None, Some(&unread(1))), Decision::Compare);
        assert_eq!(decide(Some(&a), None, Some(&unread(2))), Decision::Take(Side::Guest, 0o644));
        assert_eq!(decide(None, Some(&unread(3)), Some(&unread(3))), Decision::Compare);
        assert_eq!(decide(None, Some(&unread(3)), Some(&unread(4))), Decision::Conflict);
        assert_eq!(
            decide(Some(&a), Some(&unread(1)), Some(&a)),
            Decision::Take(Side::Laptop, 0o644)
        );
    }
}
