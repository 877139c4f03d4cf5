//! Line diffs and three-way merges of text, with a bound on their cost. Pure.

use std::collections::HashSet;

use diffy::Line;

/// Size limit of a file that is treated as text.
pub(super) const TEXT_BYTES_MAX: usize = 4 << 20;

/// Limit on the estimated steps of a diff. Above it, a file counts as rewritten.
const STEPS_MAX: usize = 200_000_000;

/// One hunk of a unified diff.
#[derive(Debug)]
pub(super) struct Hunk {
    pub(super) header: String,
    /// Each line after its sign. Only a file's last line may lack a newline.
    pub(super) lines: Vec<(u8, Vec<u8>)>,
}

pub(super) fn is_text(bytes: &[u8]) -> bool {
    bytes.len() <= TEXT_BYTES_MAX && !bytes.contains(&0)
}

fn lines(text: &[u8]) -> Vec<&[u8]> {
    text.split_inclusive(|byte| *byte == b'\n').collect()
}

/// Estimates whether a diff is affordable. Its cost is the length times the edit distance. The distance
/// is estimated by the number of pairs of adjacent lines that only one side has.
fn is_affordable(old: &[u8], new: &[u8]) -> bool {
    let old = lines(old);
    let new = lines(new);
    let length = old.len() + new.len();
    if length.saturating_mul(length) <= STEPS_MAX {
        return true;
    }

    let distance = count_missing_pairs(&old, &new)
        + count_missing_pairs(&new, &old)
        + old.len().abs_diff(new.len());
    length.saturating_mul(distance) <= STEPS_MAX
}

/// Counts the pairs of adjacent lines that `text` has and `other` lacks.
fn count_missing_pairs(text: &[&[u8]], other: &[&[u8]]) -> usize {
    let other_pairs: HashSet<_> = other.windows(2).collect();
    text.windows(2).filter(|pair| !other_pairs.contains(pair)).count()
}

/// Returns the hunks that turn one text into another.
pub(super) fn hunks(old: &[u8], new: &[u8]) -> Vec<Hunk> {
    if old == new {
        return Vec::new();
    }

    // Without a diff, one hunk removes all old lines and adds all new ones.
    if old.is_empty() || new.is_empty() || !is_affordable(old, new) {
        let old = lines(old);
        let new = lines(new);
        let header = format!("@@ -{} +{} @@", whole_range(old.len()), whole_range(new.len()));
        let removed = old.into_iter();
        let added = new.into_iter();
        let lines = removed
            .map(|line| (b'-', line.to_vec()))
            .chain(added.map(|line| (b'+', line.to_vec())))
            .collect();
        return vec![Hunk { header, lines }];
    }

    let patch = diffy::create_patch_bytes(old, new);
    let hunks = patch.hunks().iter().map(|hunk| Hunk {
        header: format!("@@ -{} +{} @@", hunk.old_range(), hunk.new_range()),
        lines: hunk.lines().iter().map(signed_line).collect(),
    });
    hunks.collect()
}

/// Formats the range of a whole file with this many lines, for a hunk's header.
fn whole_range(lines: usize) -> String {
    format!("{},{lines}", lines.min(1))
}

fn signed_line(line: &Line<'_, [u8]>) -> (u8, Vec<u8>) {
    match *line {
        Line::Context(line) => (b' ', line.to_vec()),
        Line::Delete(line) => (b'-', line.to_vec()),
        Line::Insert(line) => (b'+', line.to_vec()),
    }
}

/// Counts the added and the removed lines.
pub(super) fn count(old: &[u8], new: &[u8]) -> (u64, u64) {
    let hunks = hunks(old, new);
    let signs = hunks.iter().flat_map(|hunk| &hunk.lines).map(|(sign, _)| *sign);
    let added = signs.clone().filter(|sign| *sign == b'+').count();
    let removed = signs.filter(|sign| *sign == b'-').count();
    (added as u64, removed as u64)
}

/// Merges two edits of a text; `None` if they conflict.
pub(super) fn merge(ancestor: &[u8], ours: &[u8], theirs: &[u8]) -> Option<Vec<u8>> {
    let is_affordable = is_affordable(ancestor, ours) && is_affordable(ancestor, theirs);
    if is_affordable { diffy::merge_bytes(ancestor, ours, theirs).ok() } else { None }
}
