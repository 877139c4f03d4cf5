//! HTTP rules: methods and path patterns.
//!
//! Servers disagree on how to normalise a path, so no request is rewritten. A path that servers
//! could read as different resources matches only a rule for all paths. An encoded slash is common in
//! package names, so such a path must match both with and without decoding it as a separator.

use std::collections::BTreeMap;

/// Maximum length in bytes of a path pattern.
const PATTERN_MAX: usize = 1024;
/// Maximum length in bytes of a path that patterns are matched against.
const PATH_MAX: usize = 8192;
/// Maximum length of a method's name.
const METHOD_MAX: usize = 20;
/// The pattern that matches every path.
pub(crate) const ALL_PATHS: &str = "/**";

/// A mistake in an `http` rule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HttpError {
    #[error("`{0}` is not an HTTP method; use names such as `GET` and `POST`")]
    Method(String),
    #[error("`methods` is empty; leave it out to allow every method")]
    NoMethods,
    #[error("a path pattern has at most {PATTERN_MAX} bytes")]
    Long,
    #[error("a path pattern cannot match a query; remove the `?` and the rest")]
    Query,
    #[error("`**` must be a whole segment and appear only once, as in `/repos/**/issues`")]
    DoubleStar,
    #[error("a path pattern cannot match `*` literally; replace `%2A` with `*`")]
    EncodedStar,
    #[error("a path pattern starts with `/` and has no `//`, `;`, `\\`, `#` or dot segments")]
    Ambiguous,
}

/// Validates a method and returns it in upper case.
pub(crate) fn method(text: &str) -> Result<String, HttpError> {
    let is_valid = (1..=METHOD_MAX).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_alphabetic() || b == b'-');
    if is_valid {
        Ok(text.to_ascii_uppercase())
    } else {
        Err(HttpError::Method(crate::excerpt(text)))
    }
}

/// The percent-decoded segments of an unambiguous path.
#[derive(Debug, Clone)]
pub(crate) struct Path {
    /// The segments if an encoded slash is a separator.
    split: Vec<String>,
    /// The segments if it is not.
    joined: Vec<String>,
}

impl Path {
    /// Parses a request's path, ignoring its query. Returns `None` if the path is ambiguous.
    pub(crate) fn parse(target: &str) -> Option<Self> {
        let path = target.split_once('?').map_or(target, |(path, _)| path).strip_prefix('/')?;
        if path.len() > PATH_MAX || path.contains('#') {
            return None;
        }
        let joined: Vec<String> = path.split('/').map(decode).collect::<Option<_>>()?;
        let split: Vec<String> =
            joined.iter().flat_map(|segment| segment.split('/')).map(str::to_owned).collect();

        let (last, inner) = split.split_last()?;
        let is_ambiguous = inner.iter().any(|segment| is_dot_segment(segment))
            || (!last.is_empty() && is_dot_segment(last));
        if is_ambiguous { None } else { Some(Self { split, joined }) }
    }
}

/// Returns whether a segment has nothing but dots and spaces, which includes an empty one. Windows
/// servers drop trailing dots and spaces, so `.. ` is a dot segment too.
fn is_dot_segment(segment: &str) -> bool {
    segment.bytes().all(|b| b == b'.' || b == b' ')
}

/// Returns the byte that an escape at the start of `bytes` stands for.
fn escape(bytes: &[u8]) -> Option<u8> {
    let [b'%', high, low, ..] = bytes else { return None };
    u8::try_from(char::from(*high).to_digit(16)? * 16 + char::from(*low).to_digit(16)?).ok()
}

/// Decodes a segment. Refuses bad or double encoding, and characters that some servers treat as
/// separators or terminators.
fn decode(segment: &str) -> Option<String> {
    let mut rest = segment.as_bytes();
    let mut bytes = Vec::with_capacity(segment.len());
    while let Some(&first) = rest.first() {
        let (byte, length) = if first == b'%' { (escape(rest)?, 3) } else { (first, 1) };
        bytes.push(byte);
        rest = &rest[length..];
    }

    let has_unsafe_byte = bytes.iter().any(|b| b.is_ascii_control() || matches!(b, b'\\' | b';'));
    let is_doubly_encoded = bytes.windows(3).any(|three| escape(three).is_some());
    if has_unsafe_byte || is_doubly_encoded {
        return None;
    }
    String::from_utf8(bytes).ok()
}

/// A path pattern: `*` matches within a segment, and one `**` matches any number of segments.
/// Matching takes time linear in the path's length.
#[derive(Debug, Clone)]
pub(crate) struct PathPattern {
    text: String,
    segments: Path,
}

impl PathPattern {
    pub(crate) fn parse(text: &str) -> Result<Self, HttpError> {
        if text.len() > PATTERN_MAX {
            return Err(HttpError::Long);
        } else if text.contains('?') {
            return Err(HttpError::Query);
        } else if text.contains("%2a") || text.contains("%2A") {
            return Err(HttpError::EncodedStar);
        }

        let segments = Path::parse(text).ok_or(HttpError::Ambiguous)?;
        let mut doubled = segments.joined.iter().filter(|segment| segment.contains("**"));
        if doubled.next().is_some_and(|segment| segment != "**") || doubled.next().is_some() {
            return Err(HttpError::DoubleStar);
        }
        Ok(Self { text: text.into(), segments })
    }

    fn matches(&self, path: Option<&Path>) -> bool {
        self.text == ALL_PATHS
            || path.is_some_and(|path| {
                segments_match(&self.segments.split, &path.split)
                    && segments_match(&self.segments.joined, &path.joined)
            })
    }
}

fn segments_match(pattern: &[String], path: &[String]) -> bool {
    let Some(at) = pattern.iter().position(|segment| segment == "**") else {
        return pattern.len() == path.len() && match_pairwise(pattern, path);
    };
    let head = &pattern[..at];
    let tail = &pattern[at + 1..];
    path.len() >= head.len() + tail.len()
        && match_pairwise(head, path)
        && match_pairwise(tail, &path[path.len() - tail.len()..])
}

fn match_pairwise(pattern: &[String], path: &[String]) -> bool {
    pattern.iter().zip(path).all(|(pattern, segment)| segment_matches(pattern, segment))
}

/// Matches one segment. Taking the leftmost occurrence of each literal needs no backtracking.
fn segment_matches(pattern: &str, segment: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == segment };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let inner = segment.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
    let remainder = inner.and_then(|inner| {
        middle.split('*').try_fold(inner, |rest, literal| Some(rest.split_once(literal)?.1))
    });
    remainder.is_some() && !segment.is_empty()
}

/// The methods and paths of one `http` rule.
#[derive(Debug, Clone)]
pub(crate) struct HttpRule {
    /// Empty: every method.
    pub(crate) methods: Vec<String>,
    pub(crate) path: PathPattern,
}

impl HttpRule {
    /// Formats the rule for a host pattern: `http GET,HEAD api.example/v1/**`.
    pub(crate) fn describe(&self, host: &crate::Pattern) -> String {
        let space = if self.methods.is_empty() { "" } else { " " };
        format!("http {}{space}{host}{}", self.methods.join(","), self.path.text)
    }
}

/// The `http` rules of one host pattern, indexed by the literal segments that start their paths.
#[derive(Debug, Clone, Default)]
pub(crate) struct HttpRules {
    by_prefix: BTreeMap<Vec<String>, Vec<HttpRule>>,
    /// The number of segments of the longest prefix.
    depth: usize,
}

impl HttpRules {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    pub(crate) fn insert(&mut self, rule: HttpRule) {
        let literal = rule.path.segments.split.iter().take_while(|segment| !segment.contains('*'));
        let prefix: Vec<String> = literal.cloned().collect();
        self.depth = self.depth.max(prefix.len());
        self.by_prefix.entry(prefix).or_default().push(rule);
    }

    /// Returns a rule that matches a request. `path` is `None` if it is ambiguous.
    pub(crate) fn find(&self, method: &str, path: Option<&Path>) -> Option<&HttpRule> {
        let segments = path.map_or(&[][..], |path| &path.split);
        let prefixes = (0..=segments.len().min(self.depth)).rev().map(|length| &segments[..length]);
        prefixes.filter_map(|prefix| self.by_prefix.get(prefix)).flatten().find(|rule| {
            (rule.methods.is_empty() || rule.methods.iter().any(|allowed| allowed == method))
                && rule.path.matches(path)
        })
    }
}
