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

/// Estimates whether a diff is affordable. Its cost is the length times the edit distance, for which
/// the pairs of adjacent lines that only one side has stand in.
fn is_affordable(old: &[u8], new: &[u8]) -> bool {
    let old = lines(old);
    let new = lines(new);
    let length = old.len() + new.len();
    if length.saturating_mul(length) <= STEPS_MAX {
        return true;
    }
    let missing = |from: &[&[u8]], within: &[&[u8]]| {
        let pairs: HashSet<_> = within.windows(2).collect();
        from.windows(2).filter(|pair| !pairs.contains(pair)).count()
    };
    let distance = missing(&old, &new) + missing(&new, &old) + old.len().abs_diff(new.len());
    length.saturating_mul(distance) <= STEPS_MAX
}

/// Returns the hunks that turn one text into another.
pub(super) fn hunks(old: &[u8], new: &[u8]) -> Vec<Hunk> {
    if old == new {
        return Vec::new();
    }
    if old.is_empty() || new.is_empty() || !is_affordable(old, new) {
        let old = lines(old);
        let new = lines(new);
        let range = |count: usize| format!("{},{count}", count.min(1));
        let header = format!("@@ -{} +{} @@", range(old.len()), range(new.len()));
        let removed = old.into_iter();
        let added = new.into_iter();
        let lines = removed
            .map(|it| (b'-', it.to_vec()))
            .chain(added.map(|it| (b'+', it.to_vec())))
            .collect();
        return vec![Hunk { header, lines }];
    }
    let signed = |line: &Line<'_, [u8]>| match *line {
        Line::Context(line) => (b' ', line.to_vec()),
        Line::Delete(line) => (b'-', line.to_vec()),
        Line::Insert(line) => (b'+', line.to_vec()),
    };
    let patch = diffy::create_patch_bytes(old, new);
    let hunks = patch.hunks().iter().map(|hunk| Hunk {
        header: format!("@@ -{} +{} @@", hunk.old_range(), hunk.new_range()),
        lines: hunk.lines().iter().map(signed).collect(),
    });
    hunks.collect()
}

/// Counts the added and the removed lines.
pub(super) fn count(old: &[u8], new: &[u8]) -> (u64, u64) {
    let hunks = hunks(old, new);
    let count = |sign| hunks.iter().flat_map(|it| &it.lines).filter(|it| it.0 == sign).count();
    (count(b'+') as u64, count(b'-') as u64)
}

/// Merges two edits of a text; `None` if they conflict.
pub(super) fn merge(ancestor: &[u8], ours: &[u8], theirs: &[u8]) -> Option<Vec<u8>> {
    let is_affordable = is_affordable(ancestor, ours) && is_affordable(ancestor, theirs);
    is_affordable.then(|| diffy::merge_bytes(ancestor, ours, theirs).ok()).flatten()
}
