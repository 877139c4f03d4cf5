//! Finds the imports of a source file, and the cycles that the files of a crate form.
//!
//! This reads tokens, not syntax trees. It follows every path that starts with `crate`, `super`,
//! `self` or a module that the file declares. Comments and literals are ignored.

use std::collections::BTreeSet;

use crate::tokens::{Token, tokenize};

/// A path that a file refers to.
pub(crate) struct Import<'a> {
    /// The segments from the crate root.
    pub(crate) path: Vec<&'a str>,
    pub(crate) line: usize,
}

/// Returns the module path of a file: `["a", "b"]` for both `a/b.rs` and `a/b/mod.rs`.
pub(crate) fn module_path(file: &str) -> Vec<&str> {
    let path = file.strip_suffix("/mod.rs").or_else(|| file.strip_suffix(".rs"));
    path.unwrap_or(file).split('/').collect()
}

/// Returns the paths within its crate that the source of `module` refers to.
pub(crate) fn imports<'a>(source: &'a str, module: &[&'a str]) -> Vec<Import<'a>> {
    let tokens = tokenize(source);
    let children: Vec<&str> = tokens
        .windows(3)
        .filter(|words| words[0].text == "mod" && words[2].text == ";")
        .map(|words| words[1].text)
        .collect();

    // For each open brace, the name of the inline module that it opens.
    let mut braces = Vec::new();
    let mut imports = Vec::new();
    // The first token after the path that was followed last.
    let mut next = 0;
    for (at, token) in tokens.iter().enumerate() {
        let previous = at.checked_sub(1).map(|at| tokens[at].text);
        let follows_mod = at >= 2 && tokens[at - 2].text == "mod";
        let is_start =
            matches!(token.text, "crate" | "super" | "self") || children.contains(&token.text);
        let is_path = tokens.get(at + 1).is_some_and(|after| after.text == "::");

        match token.text {
            "{" => braces.push(if follows_mod { previous } else { None }),
            "}" => drop(braces.pop()),
            _ if at >= next && is_start && is_path && previous != Some("::") => {
                let mut base = module.to_vec();
                if !children.contains(&token.text) {
                    base.extend(braces.iter().flatten());
                }
                next = at + follow(&tokens[at..], base, &mut imports);
            }
            _ => {}
        }
    }
    imports
}

/// Records the paths of a use tree that continues `path`, and returns its number of tokens.
fn follow<'a>(
    tokens: &[Token<'a>],
    mut path: Vec<&'a str>,
    imports: &mut Vec<Import<'a>>,
) -> usize {
    let Some(first) = tokens.first() else { return 0 };
    match first.text {
        "{" => {
            let mut length = 0;
            while tokens.get(length).is_some_and(|token| token.text != "}") {
                let starts_branch = matches!(tokens[length].text, "{" | ",");
                length += 1;
                if starts_branch {
                    length += follow(&tokens[length..], path.clone(), imports);
                }
            }
            return tokens.len().min(length + 1);
        }
        "}" => return 0,
        "crate" => path.clear(),
        "super" => drop(path.pop()),
        "self" => {}
        name => path.push(name),
    }

    if tokens.get(1).is_some_and(|token| token.text == "::") {
        return 2 + follow(&tokens[2..], path, imports);
    }
    imports.push(Import { path, line: first.line });
    1
}

/// Returns each largest group of files that all import each other, however indirectly.
pub(crate) fn cycles<'a>(sources: &[&'a (String, String)]) -> BTreeSet<Vec<&'a str>> {
    let modules: Vec<_> = sources.iter().map(|(file, _)| module_path(file)).collect();
    let count = sources.len();
    let mut reaches = vec![vec![false; count]; count];

    for (from, (_, text)) in sources.iter().enumerate() {
        for import in imports(text, &modules[from]) {
            let owners = (0..count).filter(|&to| import.path.starts_with(&modules[to]));
            if let Some(to) = owners.max_by_key(|&to| modules[to].len()) {
                reaches[from][to] = true;
            }
        }
    }

    // Warshall's algorithm for the transitive closure.
    for via in 0..count {
        let onward = reaches[via].clone();
        for row in reaches.iter_mut().filter(|row| row[via]) {
            row.iter_mut().zip(&onward).for_each(|(cell, is_reached)| *cell |= is_reached);
        }
    }

    let mut groups = BTreeSet::new();
    for (file, reached) in reaches.iter().enumerate() {
        let members = (0..count).filter(|&other| reached[other] && reaches[other][file]);
        groups.insert(members.map(|other| sources[other].0.as_str()).collect());
    }
    groups
}
