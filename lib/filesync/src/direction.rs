//! One-way sync rules: the lines `up: PATTERN` and `down: PATTERN` in the root `.towignore`.
//!
//! Pure. The client controls the rules, because a sandbox cannot change its copy of that file. A
//! directory's rule applies to all of its content. `reconcile/one_way.rs` applies the rules.

use crate::dependencies::Dependencies;
use crate::layout::GitLayout;
use crate::outer::{self, OuterRepository};
use crate::path::TreePath;
use crate::patterns::{Grammar, Pattern, Patterns, lines};
use crate::restrictions::Restrictions;

/// The only direction in which a path syncs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SyncDirection {
    /// From the laptop to the sandbox.
    Up,
    /// From the sandbox to the laptop.
    Down,
}

/// The one-way rules of a tree.
#[derive(Debug, Clone, Default)]
pub struct DirectionRules {
    /// The lines, compiled as ignore patterns: a match is upload-only, a negated match
    /// download-only.
    patterns: Patterns,
    dependencies: Dependencies,
    /// The whole tree is upload-only.
    upload_only: bool,
    restrictions: Restrictions,
    /// Paths that are hidden in addition to those of the policy.
    hidden: Vec<TreePath>,
    outer: Option<OuterRepository>,
}

impl DirectionRules {
    /// Parses the root `.towignore`. The last matching line wins.
    pub fn new(towignore: &[u8]) -> Self {
        let lines = lines(towignore, Grammar::Towignore).unwrap_or_default();
        let patterns = lines.iter().filter_map(|line| match parse(str::from_utf8(line).ok()?)? {
            (SyncDirection::Up, pattern) => Some(format!("{pattern}\n")),
            (SyncDirection::Down, pattern) => Some(format!("!{pattern}\n")),
        });
        let patterns: String = patterns.collect();
        // Errors are reported when the same file is compiled as ignore rules.
        let patterns = Patterns::compile(patterns.as_bytes(), Grammar::Towignore);
        Self { patterns: patterns.unwrap_or_default(), ..Self::default() }
    }

    /// Replaces the rules from the root `.towignore`.
    pub(crate) fn set_lines(&mut self, towignore: &[u8]) {
        self.patterns = Self::new(towignore).patterns;
    }

    /// Replaces the rules from the client's layout.
    pub(crate) fn set_layout(&mut self, layout: &GitLayout) {
        let paths = layout.dependencies.iter().filter_map(|path| TreePath::from_bytes(path).ok());
        self.dependencies = paths.collect();
        self.upload_only = layout.upload_only;
        self.outer.clone_from(&layout.outer);
    }

    pub(crate) fn set_restrictions(&mut self, restrictions: Restrictions, hidden: Vec<TreePath>) {
        self.restrictions = restrictions;
        self.hidden = hidden;
    }

    pub(crate) fn hidden(&self) -> &[TreePath] {
        &self.hidden
    }

    /// Returns false if [`Self::hides`] is false for every path.
    #[doc(hidden)] // internal
    pub fn may_hide(&self) -> bool {
        !self.restrictions.is_empty() || !self.hidden.is_empty() || self.outer.is_some()
    }

    /// Returns the file rules of the sandbox's policy.
    pub fn restrictions(&self) -> &Restrictions {
        &self.restrictions
    }

    /// Returns whether a path has no direction: it is hidden, or both read-only and download-only.
    pub fn hides(&self, path: &TreePath) -> bool {
        self.restrictions.hides(path)
            || self.hidden.iter().any(|top| path == top || path.is_below(top))
            || self.outer.as_ref().is_some_and(|repository| outer::hides(repository, path))
            || self.restrictions.is_read_only(path)
                && [true, false].into_iter().any(|is_directory| {
                    self.of_lines(path, is_directory) == Some(SyncDirection::Down)
                })
    }

    /// Returns the dependency directories that are uploaded.
    pub fn dependencies(&self) -> &Dependencies {
        &self.dependencies
    }

    /// Returns whether there are no rules.
    pub fn is_empty(&self) -> bool {
        self.patterns.is_empty()
            && self.dependencies.is_empty()
            && !self.upload_only
            && self.restrictions.is_empty()
    }

    /// Returns the only direction in which a path syncs; `None` for both. A `.git` inherits its
    /// parent's direction.
    pub fn of(&self, path: &TreePath, is_directory: bool) -> Option<SyncDirection> {
        if self.upload_only
            || self.dependencies.contains(path)
            || self.restrictions.is_read_only(path)
        {
            return Some(SyncDirection::Up);
        }
        self.of_lines(path, is_directory)
    }

    /// Returns whether a rule selects a path, so that git's ignore rules do not apply to it.
    pub(crate) fn selects(&self, path: &TreePath, is_directory: bool) -> bool {
        self.dependencies.contains(path) || self.of_lines(path, is_directory).is_some()
    }

    /// Returns the direction that `.towignore` gives a path.
    pub(crate) fn of_lines(&self, path: &TreePath, is_directory: bool) -> Option<SyncDirection> {
        if self.patterns.is_empty() {
            return None;
        }

        // The outermost component with a matching line decides. Lines do not reach into a `.git`.
        let mut above: Vec<TreePath> = vec![path.clone()];
        while let Some(parent) = above.last().and_then(TreePath::parent) {
            above.push(parent);
        }
        let goes_up = above.iter().rev().take_while(|at| at.name() != b".git").find_map(|at| {
            let is_directory = is_directory || at != path;
            self.patterns.matching(at.as_bytes(), is_directory).map(Pattern::ignores)
        });
        goes_up.map(|goes_up| if goes_up { SyncDirection::Up } else { SyncDirection::Down })
    }
}

/// Parses a line into its direction and pattern.
pub(crate) fn parse(line: &str) -> Option<(SyncDirection, &str)> {
    let (word, pattern) = line.split_once(':')?;
    let direction = match word {
        "up" => SyncDirection::Up,
        "down" => SyncDirection::Down,
        _ => return None,
    };
    let pattern = pattern.trim_start();
    // These characters start a negation or a comment.
    let is_pattern = !pattern.is_empty() && !pattern.starts_with(['!', '#']);
    if is_pattern { Some((direction, pattern)) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_rules_apply_to_descendants() {
        let rules = b"*.o\nup: /data/\ndown:dist/\r\nup: *.sdk\ndown: /one.sdk\nup: !x\nup:\n";
        let ways = DirectionRules::new(rules);
        let of = |path: &str, is_directory| {
            ways.of(&TreePath::from_bytes(path.as_bytes()).unwrap(), is_directory)
        };
        for (path, is_directory, way) in [
            ("data", true, Some(SyncDirection::Up)),
            ("data", false, None),
            ("data/dist/x", false, Some(SyncDirection::Up)),
            ("data/.git/HEAD", false, Some(SyncDirection::Up)),
            ("a/data/x", false, None),
            ("a/dist/b/c", false, Some(SyncDirection::Down)),
            ("a/b.sdk", false, Some(SyncDirection::Up)),
            ("one.sdk", false, Some(SyncDirection::Down)),
            ("x.o", false, None),
            ("x", false, None),
            (".git/dist/x", false, None),
        ] {
            assert_eq!(of(path, is_directory), way, "{path}");
        }
        assert_eq!(
            DirectionRules::default().of(&TreePath::from_bytes(b"data").unwrap(), true),
            None
        );
    }
}
