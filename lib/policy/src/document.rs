//! Parses and validates a policy or a ceiling.
//!
//! Documents are stored as text, so a later release must accept everything that this one does.

use std::borrow::Cow;

use serde::Deserialize;
use toml::Spanned;
use towline_proto::v1::NodeFeature;
use towline_settings::UnknownKey;

use crate::events::{self, EventRule, EventRuleError, EventRuleText};
use crate::files::{self, FileError, Files};
use crate::http::{self, HttpError, HttpRule, PathPattern};
use crate::images::{ImageRules, ImagesError, ImagesText};
use crate::include::{self, INCLUDING_BYTES_MAX, INCLUDING_RULES_MAX};
use crate::isolation::{self, IsolationError};
use crate::layer::Layer;
use crate::limits::{self, LimitError, Limits};
use crate::lists::{HostList, UnknownList};
use crate::mcp::{self, McpPattern, McpPatternError, McpRules};
use crate::pattern::{Pattern, PatternError};
use crate::spelling::{self, Quantity, SpellingError};

/// Maximum size of a document in bytes.
pub const DOCUMENT_MAX: usize = 256 << 10;
/// Maximum number of `[egress]` rules in a document.
pub const RULES_MAX: usize = 10_000;

/// A valid policy or ceiling.
#[derive(Debug, Clone, Default)]
pub struct Document {
    /// The file rules.
    pub files: Files,
    /// The limits.
    pub limits: Limits,
    /// The image rules.
    pub images: ImageRules,
    /// The features without which a node agent cannot read the document.
    pub node_features: Vec<NodeFeature>,
    pub(crate) egress: Layer,
    pub(crate) mcp: McpRules,
    pub(crate) on_event: Vec<EventRule>,
    /// The document has an `allow`, `ask` or `http` key. A ceiling without one only denies.
    pub(crate) lists_destinations: bool,
    /// A name has a `deny`, `ask` or `http` rule, which dialling its address would evade.
    pub(crate) restricts_names: bool,
    requires_vm: bool,
    asks: bool,
    rule_count: usize,
}

/// A mistake in a document.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {problem}")]
pub struct DocumentError {
    /// The line, counted from 1.
    pub line: usize,
    /// The character in the line, counted from 1.
    pub column: usize,
    problem: Problem,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Problem {
    #[error(
        "the document is larger than {} KiB; replace lists of hosts with patterns such as \
         `*.example.com`", DOCUMENT_MAX >> 10
    )]
    Large,
    #[error(
        "the document has more than {RULES_MAX} rules; replace lists of hosts with patterns such \
         as `*.example.com`"
    )]
    ManyRules,
    #[error(
        "a document with `include` has at most {} KiB and {INCLUDING_RULES_MAX} rules of its own; \
         shorten it, or copy the lists' rules into it", INCLUDING_BYTES_MAX >> 10
    )]
    NoRoomForLists,
    #[error(transparent)]
    List(#[from] UnknownList),
    #[error(
        "the list has more than {} patterns; name their directories instead",
        files::PATTERNS_MAX
    )]
    ManyFiles,
    #[error("the list has more than {} patterns; use `*` in names", mcp::PATTERNS_MAX)]
    ManyTools,
    #[error("{0}")]
    Key(UnknownKey),
    #[error(transparent)]
    Spelling(SpellingError),
    #[error("{0}")]
    Toml(String),
    #[error(transparent)]
    Pattern(#[from] PatternError),
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    Limit(#[from] LimitError),
    #[error(transparent)]
    Isolation(#[from] IsolationError),
    #[error(transparent)]
    Images(ImagesError),
    #[error(transparent)]
    Event(EventRuleError),
    #[error(transparent)]
    Mcp(#[from] McpPatternError),
}

/// A problem and its byte offset.
type Located = (usize, Problem);
type Text = Spanned<String>;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
struct DocumentText {
    egress: EgressText,
    files: FilesText,
    images: Option<ImagesText>,
    isolation: Option<Text>,
    limits: LimitsText,
    mcp: McpText,
    on_event: Vec<EventRuleText>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "the table `[mcp]`")]
struct McpText {
    allow: Option<Vec<Text>>,
    deny: Vec<Text>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "the table `[egress]`")]
struct EgressText {
    include: Option<Spanned<Vec<Text>>>,
    allow: Option<Vec<Text>>,
    deny: Vec<Text>,
    ask: Option<Vec<Text>>,
    http: Option<Vec<HttpText>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with `host`, `methods` and `path`")]
struct HttpText {
    host: Text,
    methods: Option<Spanned<Vec<Text>>>,
    path: Option<Text>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "the table `[files]`")]
struct FilesText {
    hide: Vec<Text>,
    read_only: Vec<Text>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "the table `[limits]`")]
struct LimitsText {
    memory: Option<Text>,
    idle: Option<Text>,
    egress_bytes: Option<Text>,
}

impl DocumentText {
    fn parse(text: &str) -> Result<Self, Located> {
        if text.len() > DOCUMENT_MAX {
            return Err((DOCUMENT_MAX, Problem::Large));
        }
        toml::from_str(text).map_err(|error| {
            let problem = match UnknownKey::of::<Self>(text, &error) {
                Some(unknown) => Problem::Key(unknown),
                None => Problem::Toml(reword(error.message())),
            };
            (error.span().map_or(0, |span| span.start), problem)
        })
    }

    /// Returns all sizes and durations.
    fn quantities(&self) -> impl Iterator<Item = (&Text, Quantity)> {
        let LimitsText { memory, idle, egress_bytes } = &self.limits;
        let limits = [
            (memory, Quantity::Memory),
            (idle, Quantity::Duration),
            (egress_bytes, Quantity::Bytes),
        ];
        let windows = self.on_event.iter().map(|rule| (&rule.within, Quantity::Duration));
        let ages = self.images.iter().flat_map(ImagesText::ages).map(|age| (age, Quantity::Age));
        let all = limits.into_iter().chain(windows).chain(ages);
        all.filter_map(|(text, quantity)| Some((text.as_ref()?, quantity)))
    }
}

impl DocumentError {
    fn new(text: &str, (offset, problem): Located) -> Self {
        let before = &text[..text.floor_char_boundary(offset)];
        let line = before.rsplit('\n').next().unwrap_or_default();
        Self { line: 1 + before.matches('\n').count(), column: 1 + line.chars().count(), problem }
    }
}

impl Document {
    /// Validates a document that a user wrote, and returns the text to store.
    ///
    /// Sizes and durations follow the grammar of all settings. One that an older member or node
    /// agent could not read is respelt, such as `1.5g` as `1536MiB`. The rest of the text stays.
    #[doc(hidden)] // internal
    pub fn admit(text: &str) -> Result<Cow<'_, str>, DocumentError> {
        let body = without_bom(text);
        let document =
            DocumentText::parse(body).map_err(|error| DocumentError::new(body, error))?;
        let respelt = spelling::respell(body, document.quantities())
            .map_err(|(at, error)| DocumentError::new(body, (at, Problem::Spelling(error))))?;

        let stored = respelt.map_or(Cow::Borrowed(text), Cow::Owned);
        Self::parse(&stored)?;
        Ok(stored)
    }

    /// Parses a stored document. One that a user wrote goes through [`Self::admit`] first.
    pub fn parse(text: &str) -> Result<Self, DocumentError> {
        let text = without_bom(text);
        let (document, expanded) =
            Self::build(text).map_err(|error| DocumentError::new(text, error))?;
        let Some(expanded) = expanded else { return Ok(document) };

        // An offset in the expanded text means nothing to the user, so an error points to the start.
        let (document, _) = Self::build(&expanded)
            .map_err(|(_, problem)| DocumentError::new(text, (0, problem)))?;
        Ok(document)
    }

    /// Returns an equivalent document with the rules of its host lists in place of `include`. A
    /// document that has no `include`, or is invalid, is returned as it is.
    pub fn expand(text: &str) -> Cow<'_, str> {
        if include::includes_lists(text)
            && let Ok((_, Some(expanded))) = Self::build(without_bom(text))
        {
            expanded.into()
        } else {
            text.into()
        }
    }

    /// Returns whether the document has an `ask` rule.
    pub fn asks(&self) -> bool {
        self.asks
    }

    /// Returns whether the document has `isolation = "vm"`.
    #[doc(hidden)] // internal
    pub fn requires_vm(&self) -> bool {
        self.requires_vm
    }

    /// Returns the number of `[egress]` rules, including those of host lists.
    pub fn rule_count(&self) -> usize {
        self.rule_count
    }

    /// Returns the document without its host lists, and its expanded text if it has `include`.
    fn build(text: &str) -> Result<(Self, Option<String>), Located> {
        let DocumentText { egress, files, images, isolation, limits, mcp, on_event } =
            DocumentText::parse(text)?;
        let mut document = Self {
            files: Files { hide: file_list(files.hide)?, read_only: file_list(files.read_only)? },
            limits: Limits {
                memory_mib: limits.memory.map(|text| at(&text, limits::mebibytes)).transpose()?,
                idle: limits.idle.map(|text| at(&text, limits::duration)).transpose()?,
                egress_bytes: limits
                    .egress_bytes
                    .map(|text| at(&text, limits::bytes))
                    .transpose()?,
            },
            mcp: McpRules {
                allow: mcp.allow.as_deref().map(mcp_list).transpose()?,
                deny: mcp_list(&mcp.deny)?,
            },
            lists_destinations: egress.allow.is_some()
                || egress.ask.is_some()
                || egress.http.is_some(),
            ..Self::default()
        };

        if let Some(text) = &isolation {
            at(text, isolation::check)?;
            document.requires_vm = true;
        }

        // Only node agents with the matching feature can read these two sections.
        document.on_event =
            events::parse(on_event).map_err(|(at, error)| (at, Problem::Event(error)))?;
        if !document.on_event.is_empty() {
            document.node_features.push(NodeFeature::EventRules);
        }
        if let Some(images) = images {
            if images.uses_advisory_details() {
                document.node_features.push(NodeFeature::AdvisoryDetails);
            }
            document.images = images.build().map_err(|(at, error)| (at, Problem::Images(error)))?;
            document.node_features.push(NodeFeature::ImageAdmission);
        }

        for text in egress.allow.iter().flatten() {
            document.rule(text)?.allow = true;
        }
        for text in &egress.deny {
            document.rule(text)?.deny = true;
        }
        for text in egress.ask.iter().flatten() {
            document.rule(text)?.ask = true;
            document.asks = true;
        }
        for text in egress.http.iter().flatten() {
            document.rule(&text.host)?.http.insert(http_rule(text)?);
        }

        document.restricts_names = document.egress.restricts_names();
        let expanded = egress.include.map(|names| document.with_lists(text, &names)).transpose()?;
        Ok((document, expanded))
    }

    /// Returns this document's text with the rules of the named lists.
    fn with_lists(&self, text: &str, names: &Spanned<Vec<Text>>) -> Result<String, Located> {
        let lists = names.get_ref().iter().map(|name| at(name, HostList::named));
        let mut lists: Vec<&HostList> = lists.collect::<Result<_, _>>()?;
        lists.sort_unstable_by_key(|list| list.name);
        lists.dedup_by_key(|list| list.name);

        let has_room = text.len() <= INCLUDING_BYTES_MAX && self.rule_count <= INCLUDING_RULES_MAX;
        let expanded = if has_room { include::expand(text, &self.egress, &lists) } else { None };
        expanded.ok_or((names.span().start, Problem::NoRoomForLists))
    }

    /// Counts a rule and returns the entry of its pattern.
    fn rule(&mut self, pattern: &Text) -> Result<&mut crate::layer::Entry, Located> {
        self.rule_count += 1;
        if self.rule_count > RULES_MAX {
            return Err((pattern.span().start, Problem::ManyRules));
        }
        Ok(self.egress.entry(at(pattern, Pattern::parse)?))
    }
}

/// Returns a text without its byte order mark.
pub(crate) fn without_bom(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text)
}

/// Parses a value, and attaches its position to an error.
fn at<T, E: Into<Problem>>(text: &Text, parse: fn(&str) -> Result<T, E>) -> Result<T, Located> {
    parse(text.get_ref()).map_err(|error| (text.span().start, error.into()))
}

fn http_rule(text: &HttpText) -> Result<HttpRule, Located> {
    let methods = match &text.methods {
        Some(list) if list.get_ref().is_empty() => {
            return Err((list.span().start, HttpError::NoMethods.into()));
        }
        Some(list) => list.get_ref().iter().map(|text| at(text, http::method)).collect(),
        None => Ok(Vec::new()),
    };
    let all = Spanned::new(text.host.span(), http::ALL_PATHS.to_owned());
    let path = at(text.path.as_ref().unwrap_or(&all), PathPattern::parse)?;
    Ok(HttpRule { methods: methods?, path })
}

fn file_list(patterns: Vec<Text>) -> Result<Vec<String>, Located> {
    if let Some(extra) = patterns.get(files::PATTERNS_MAX) {
        return Err((extra.span().start, Problem::ManyFiles));
    }
    patterns
        .into_iter()
        .map(|text| at(&text, files::check_pattern).map(|()| text.into_inner()))
        .collect()
}

fn mcp_list(patterns: &[Text]) -> Result<Vec<McpPattern>, Located> {
    if let Some(extra) = patterns.get(mcp::PATTERNS_MAX) {
        return Err((extra.span().start, Problem::ManyTools));
    }
    patterns.iter().map(|text| at(text, McpPattern::parse)).collect()
}

/// Shortens a parser's message, and replaces serde's word for a list.
fn reword(message: &str) -> String {
    let message = message.replace("a sequence", "a list in brackets");
    match message.rsplit_once(", expected ") {
        Some((actual, expected)) => {
            format!("{}, expected {}", crate::excerpt(actual), crate::excerpt(expected))
        }
        None => crate::excerpt(&message),
    }
}
