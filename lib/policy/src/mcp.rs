//! The `[mcp]` section: the servers and tools that a sandbox may call through the MCP gateway.

/// Maximum number of patterns in each list of one document.
pub(crate) const PATTERNS_MAX: usize = 1024;
/// Maximum length of a pattern in bytes.
const PATTERN_MAX: usize = 200;

/// The decision on a server or on one of its tools.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct McpDecision {
    pub allowed: bool,
    /// The policy's `allow` names the server, which grants it its own network and secrets.
    pub is_granted: bool,
    /// The rule that decided, with its source: `policy web: deny github/delete_*`.
    pub rule: String,
    /// The change that would allow the call; empty if it is allowed.
    pub hint: String,
}

/// `SERVER` or `SERVER/TOOL`, in which `*` matches any text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct McpPattern(String);

/// The error for an invalid pattern.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not an MCP pattern: write `server` in lower case or `server/tool`, with `*` for any \
     text and at most {PATTERN_MAX} characters"
)]
pub(crate) struct McpPatternError(String);

impl McpPattern {
    pub(crate) fn parse(text: &str) -> Result<Self, McpPatternError> {
        let pattern = Self(text.to_owned());
        let (server, tool) = pattern.parts();
        let is_valid = text.len() <= PATTERN_MAX
            && !server.is_empty()
            && !tool.is_empty()
            && server
                .bytes()
                .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'*'))
            && tool.bytes().all(|b| b.is_ascii_graphic());
        if is_valid { Ok(pattern) } else { Err(McpPatternError(crate::excerpt(text))) }
    }

    fn parts(&self) -> (&str, &str) {
        self.0.split_once('/').unwrap_or((&self.0, "*"))
    }

    fn names(&self, server: &str) -> bool {
        self.parts().0 == server
    }

    /// Returns whether the pattern includes a tool, or without one, any tool of the server.
    fn includes(&self, server: &str, tool: Option<&str>) -> bool {
        let (servers, tools) = self.parts();
        glob(servers, server) && tool.is_none_or(|tool| glob(tools, tool))
    }
}

/// The `[mcp]` rules of one document.
#[derive(Debug, Clone, Default)]
pub(crate) struct McpRules {
    /// `None`: everything that is not denied.
    pub(crate) allow: Option<Vec<McpPattern>>,
    pub(crate) deny: Vec<McpPattern>,
}

/// One document's verdict.
pub(crate) enum McpVerdict<'a> {
    /// The document has no `allow` list.
    Unrestricted,
    Allowed {
        pattern: &'a str,
        is_named: bool,
    },
    Denied(&'a str),
    Unlisted,
}

impl McpRules {
    /// Decides on a tool, or without one, on whether the server has any permitted tools.
    pub(crate) fn decide(&self, server: &str, tool: Option<&str>) -> McpVerdict<'_> {
        // A whole server is denied only by a pattern for all of its tools.
        let denial = self.deny.iter().find(|pattern| {
            pattern.includes(server, tool) && (tool.is_some() || pattern.parts().1 == "*")
        });
        if let Some(pattern) = denial {
            return McpVerdict::Denied(&pattern.0);
        }
        let Some(allow) = &self.allow else { return McpVerdict::Unrestricted };

        // A wildcard must not extend the grant of a named server to its other tools.
        let is_named = allow.iter().any(|pattern| pattern.names(server));
        let mut applicable = allow.iter().filter(|pattern| !is_named || pattern.names(server));
        match applicable.find(|pattern| pattern.includes(server, tool)) {
            Some(pattern) => McpVerdict::Allowed { pattern: &pattern.0, is_named },
            None => McpVerdict::Unlisted,
        }
    }
}

/// Returns whether `text` matches a pattern in which `*` stands for any text.
pub(crate) fn glob(pattern: &str, text: &str) -> bool {
    let Some((head, last)) = pattern.rsplit_once('*') else { return pattern == text };
    let mut pieces = head.split('*');
    let rest = text.strip_prefix(pieces.next().unwrap_or_default());
    let rest = rest.and_then(|rest| {
        pieces.try_fold(rest, |rest, piece| rest.split_once(piece).map(|(_, after)| after))
    });
    rest.is_some_and(|rest| rest.ends_with(last))
}
