//! Checks the direction of imports between the top-level modules of a crate.
//!
//! The checker reads tokens, not syntax trees. It finds every path that starts at the crate root:
//! `crate::a`, `crate::{a, b::c}`, and `super::` chains that climb to the root. Comments and
//! literals are ignored. `lib.rs`, `main.rs`, `bin/` and `compat.rs` may import anything, and any
//! module may re-export its old names from `compat`.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fmt, fs, io};

/// A constraint on the imports of one crate.
#[derive(Debug, Clone, Copy)]
pub enum Rule {
    /// A module imports only modules that come later in this list. Every module must be listed.
    Layers(&'static [&'static str]),
    /// No module imports an item that `lib.rs` defines or re-exports.
    NoRootItems,
    /// Only the listed importers import any of the listed modules.
    Restricted {
        /// The protected modules.
        modules: &'static [&'static str],
        /// The modules that may import them.
        importers: &'static [&'static str],
    },
}

/// The checked crates: source directory, relative to the workspace root, and rules.
pub const TABLE: &[(&str, &[Rule])] = &[
    (
        "client/src",
        &[Rule::Restricted { modules: &["commands", "cli"], importers: &["commands", "cli"] }],
    ),
    ("node-agent/src", &[Rule::Layers(NODE_AGENT_LAYERS), Rule::NoRootItems]),
];

const NODE_AGENT_LAYERS: &[&str] = &[
    "doctor",
    "node",
    "sandbox",
    "tunnel",
    "image",
    "cluster",
    "config",
    "gpu",
    "guest",
    "usage",
    "egress",
    "access",
    "feed",
    "history",
    "gpu_driver",
    "vm",
    "streams",
    "gates",
    "store",
    "traces",
    "crashes",
    "memory",
    "host",
    "error",
];

/// Top-level modules and files to which no rule applies.
const EXEMPT: &[&str] = &["lib", "main", "bin", "compat"];

/// One breach of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The file, relative to the source directory.
    pub file: String,
    /// The line, counted from 1.
    pub line: usize,
    /// A description of the breach.
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.file, self.line, self.message)
    }
}

/// A source file: its path relative to the source directory, and its text.
pub type Source = (String, String);

/// Reads all Rust files below a source directory.
pub fn read_sources(src: &Path) -> io::Result<Vec<Source>> {
    let (mut sources, mut dirs) = (Vec::new(), vec![src.to_owned()]);
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let name = path.strip_prefix(src).map_err(io::Error::other)?;
                sources.push((name.to_string_lossy().into_owned(), fs::read_to_string(&path)?));
            }
        }
    }
    sources.sort();
    Ok(sources)
}

/// Returns the violations of `rules` in the sources of one crate.
pub fn check(sources: &[Source], rules: &[Rule]) -> Vec<Violation> {
    let modules: BTreeSet<&str> = sources.iter().map(|(file, _)| module_path(file)[0]).collect();
    let mut violations = Vec::new();
    for (file, text) in sources {
        let path = module_path(file);
        let from = path[0];
        if EXEMPT.contains(&from) {
            continue;
        }
        let mut report =
            |line, message| violations.push(Violation { file: file.clone(), line, message });
        let omits = |rule: &Rule| matches!(rule, Rule::Layers(order) if !order.contains(&from));
        if rules.iter().any(omits) {
            report(1, format!("`{from}` is missing from the layers in tests/tidy/src/imports.rs"));
        }
        for Token { text: to, line } in root_imports(text, path.len()) {
            for message in rules.iter().filter_map(|rule| rule.breach(from, to, &modules)) {
                report(line, message);
            }
        }
    }
    violations
}

impl Rule {
    /// Describes the breach, if this rule forbids module `from` to import `crate::<to>`.
    fn breach(&self, from: &str, to: &str, all: &BTreeSet<&str>) -> Option<String> {
        match self {
            Self::Layers(order) => {
                let layer = |name| order.iter().position(|module| *module == name);
                (layer(to)? < layer(from)?)
                    .then(|| format!("`{from}` imports `{to}`, which is a higher layer"))
            }
            Self::NoRootItems => {
                (!all.contains(to)).then(|| format!("`{from}` imports `{to}` from lib.rs"))
            }
            Self::Restricted { modules, importers } => {
                (from != to && modules.contains(&to) && !importers.contains(&from))
                    .then(|| format!("`{from}` may not import `{to}`"))
            }
        }
    }
}

/// Returns the module path of a file: `["a", "b"]` for both `a/b.rs` and `a/b/mod.rs`.
fn module_path(file: &str) -> Vec<&str> {
    let path = file.strip_suffix("/mod.rs").or_else(|| file.strip_suffix(".rs"));
    path.unwrap_or(file).split('/').collect()
}

/// A word, `::`, or a single punctuation character.
#[derive(Debug, Clone, Copy)]
struct Token<'a> {
    text: &'a str,
    line: usize,
}

/// Returns the first segment of each path from the crate root, in a file `depth` modules deep.
fn root_imports(source: &str, depth: usize) -> Vec<Token<'_>> {
    let tokens = tokenize(source);
    // For each open brace, whether it opens an inline module.
    let (mut braces, mut found) = (Vec::new(), Vec::new());
    for (at, token) in tokens.iter().enumerate() {
        let before = |back| at.checked_sub(back).map(|at: usize| tokens[at].text);
        match token.text {
            "{" => braces.push(before(2) == Some("mod")),
            "}" => drop(braces.pop()),
            "crate" | "super" if before(1) != Some("::") => {
                let depth = depth + braces.iter().filter(|is_module| **is_module).count();
                follow(&tokens[at..], depth, &mut found);
            }
            _ => {}
        }
    }
    found
}

/// Follows a path or use tree that starts `depth` modules below the root, and records the names
/// that it takes from the root.
fn follow<'a>(tokens: &[Token<'a>], depth: usize, found: &mut Vec<Token<'a>>) {
    match tokens {
        [Token { text: "crate", .. }, Token { text: "::", .. }, rest @ ..] => {
            follow(rest, 0, found);
        }
        [Token { text: "super", .. }, Token { text: "::", .. }, rest @ ..] => {
            follow(rest, depth.saturating_sub(1), found);
        }
        [Token { text: "{", .. }, ..] => {
            let mut nesting = 0;
            for (at, token) in tokens.iter().enumerate() {
                match token.text {
                    "{" => nesting += 1,
                    "}" if nesting == 1 => break,
                    "}" => nesting -= 1,
                    _ => {}
                }
                if nesting == 1 && matches!(token.text, "{" | ",") {
                    follow(&tokens[at + 1..], depth, found);
                }
            }
        }
        [name, ..] if depth == 0 && name.text != "}" => found.push(*name),
        _ => {}
    }
}

/// Splits source text into tokens, without comments and string or character literals.
fn tokenize(source: &str) -> Vec<Token<'_>> {
    let (mut tokens, mut rest, mut line) = (Vec::new(), source, 1);
    while let Some(first) = rest.chars().next() {
        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        let (len, is_token) = match ignored_len(rest) {
            Some(len) => (len, false),
            None if is_word(first) => (rest.find(|c| !is_word(c)).unwrap_or(rest.len()), true),
            None if rest.starts_with("::") => (2, true),
            None => (first.len_utf8(), !first.is_whitespace()),
        };
        let (text, after) = rest.split_at(len);
        if is_token {
            tokens.push(Token { text, line });
        }
        line += text.matches('\n').count();
        rest = after;
    }
    tokens
}

/// Returns the length of the comment or literal at the start of `text`, if there is one.
fn ignored_len(text: &str) -> Option<usize> {
    let through = |from: usize, end: &str| {
        text[from..].find(end).map_or(text.len(), |at| from + at + end.len())
    };
    if let Some(raw) = ["r", "br", "cr"].iter().find_map(|prefix| text.strip_prefix(prefix)) {
        let body = raw.trim_start_matches('#');
        let end = format!("\"{}", &raw[..raw.len() - body.len()]);
        return body.starts_with('"').then(|| through(text.len() - body.len() + 1, &end));
    }
    let mut chars = text.char_indices();
    match (chars.next()?.1, chars.next()?.1) {
        ('/', '/') => Some(through(2, "\n")),
        ('/', '*') => Some(through(2, "*/")),
        ('\'', '\\') => Some(through(chars.nth(1)?.0, "'")),
        // Without a closing quote it is a lifetime.
        ('\'', _) => chars.next().filter(|(_, c)| *c == '\'').map(|(at, _)| at + 1),
        ('"', _) => {
            let mut escaped = false;
            let end = text[1..].find(|c| {
                let closes = c == '"' && !escaped;
                escaped = c == '\\' && !escaped;
                closes
            });
            Some(end.map_or(text.len(), |at| at + 2))
        }
        _ => None,
    }
}
