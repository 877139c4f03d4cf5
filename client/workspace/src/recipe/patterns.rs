//! Docker's path patterns, as in `.dockerignore` and the sources of `COPY`. Pure.
//!
//! Unlike git's, they are anchored at the context, and `!` can include a path inside an excluded
//! directory.

use std::path::Path;

use globset::{GlobBuilder, GlobSet, GlobSetBuilder};

/// Patterns that cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Invalid {
    #[error("line {0} is not a valid pattern")]
    Line(usize),
    #[error("it has too many wildcard patterns")]
    TooComplex,
}

/// An ordered list of patterns, of which the last match decides.
#[derive(Debug, Default)]
pub(super) struct Patterns {
    globs: GlobSet,
    /// For each pattern, its text if it is an exception.
    exceptions: Vec<Option<String>>,
    /// A source is the context itself.
    has_root: bool,
}

impl Patterns {
    pub(super) fn of_ignore_file(text: &str) -> Result<Self, Invalid> {
        let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.starts_with('#'));
        Self::compile(lines.map(|(number, line)| match line.trim().strip_prefix('!') {
            Some(rest) => (number, rest.trim(), true),
            None => (number, line.trim(), false),
        }))
    }

    pub(super) fn of_sources(sources: &[String]) -> Result<Self, Invalid> {
        let has_root = sources.iter().any(|source| clean(source).is_empty());
        Ok(Self {
            has_root,
            ..Self::compile(sources.iter().map(|source| (0, source.as_str(), false)))?
        })
    }

    fn compile<'a>(lines: impl Iterator<Item = (usize, &'a str, bool)>) -> Result<Self, Invalid> {
        let mut globs = GlobSetBuilder::new();
        let mut exceptions = Vec::new();
        for (number, line, is_exception) in lines {
            let pattern = clean(line);
            if pattern.is_empty() {
                continue;
            }
            let glob = GlobBuilder::new(&translate(&pattern)).literal_separator(true).build();
            globs.add(glob.map_err(|_| Invalid::Line(number))?);
            exceptions.push(is_exception.then_some(pattern));
        }
        let globs = globs.build().map_err(|_| Invalid::TooComplex)?;
        Ok(Self { globs, exceptions, has_root: false })
    }

    /// Returns whether a pattern matches the path itself.
    pub(super) fn names(&self, path: &Path) -> bool {
        self.globs.is_match(path)
    }

    /// Returns whether the last pattern that matches the path or a parent is not an exception.
    pub(super) fn covers(&self, path: &Path) -> bool {
        let paths = path.ancestors().filter(|above| !above.as_os_str().is_empty());
        let last = paths.flat_map(|above| self.globs.matches(above)).max();
        self.has_root || last.is_some_and(|index| self.exceptions[index].is_none())
    }

    /// Returns whether a directory is covered with all that it may contain.
    pub(super) fn prunes(&self, directory: &Path) -> bool {
        // An exception with a wildcard may match anything, and a plain one may lie in the directory.
        self.covers(directory)
            && !self.exceptions.iter().flatten().any(|exception| {
                exception.contains(['*', '?', '[', '\\'])
                    || Path::new(exception).starts_with(directory)
            })
    }
}

/// Removes `.`, `..` and redundant slashes.
fn clean(pattern: &str) -> String {
    let mut parts = Vec::new();
    for part in pattern.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    parts.join("/")
}

/// Translates a pattern to globset's grammar, which has braces, and `**` only as a whole component.
fn translate(pattern: &str) -> String {
    let parts = pattern.split('/').map(|part| match part.strip_prefix("**") {
        Some(rest) if !rest.is_empty() => format!("**/*{rest}"),
        _ => part.to_owned(),
    });
    parts.collect::<Vec<_>>().join("/").replace('{', "[{]").replace('}', "[}]")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignore_files_match_as_in_docker() {
        let text = "# x\r\n*.log\n/build/\n**/*.pyc\n**.tmp\ndocs\n! docs/keep.md\n./a/../{b}\n.\n";
        let patterns = Patterns::of_ignore_file(text).unwrap();
        for path in ["a.log", "build/x/y", "a.pyc", "a/b/c.pyc", "a/b.tmp", "docs/a.md", "{b}"] {
            assert!(patterns.covers(Path::new(path)), "{path}");
        }
        for path in ["sub/a.log", "sub/build", "docs/keep.md", "b", "# x"] {
            assert!(!patterns.covers(Path::new(path)), "{path}");
        }
        assert!(patterns.prunes(Path::new("build")) && !patterns.prunes(Path::new("docs")));
        assert_eq!(Patterns::of_ignore_file("a\n[").unwrap_err(), Invalid::Line(2));
    }

    #[test]
    fn sources_cover_directories_and_name_files() {
        let some = Patterns::of_sources(&["./src/".into(), "package*.json".into()]).unwrap();
        assert!(some.covers(Path::new("src/a")) && !some.names(Path::new("src/a")));
        assert!(some.names(Path::new("package-lock.json")) && !some.covers(Path::new("other")));
        let all = Patterns::of_sources(&[".".into()]).unwrap();
        assert!(all.covers(Path::new("a/b")) && !all.names(Path::new("a")));
    }
}
