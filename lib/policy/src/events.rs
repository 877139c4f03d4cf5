//! The `[[on_event]]` sections: rules that raise an alert, or pause or stop a sandbox, when its events
//! match.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use serde::Deserialize;
use toml::Spanned;
use towline_proto::events;
use towline_proto::v1::{EgressDecision, FeedEntry, feed_entry::What};

use crate::mcp::glob;
use crate::{Host, Pattern, PatternError, Rules, limits};

/// Maximum number of rules in a document.
const RULES_MAX: usize = 32;
/// Maximum `count` of a rule.
const COUNT_MAX: u32 = 1000;
/// Maximum length of a rule's name or pattern in bytes.
const TEXT_MAX: usize = 200;
/// Time within which a second lookup of a name is the same attempt, for the other address family.
const LOOKUP_PAIR_MS: u64 = 1000;
const WITHIN_DEFAULT: Duration = Duration::from_secs(60);

/// The reaction to a match. Each also raises an alert.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventAction {
    Alert,
    Pause,
    Stop,
}

impl EventAction {
    /// Returns the action's name in a document.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Alert => "alert",
            Self::Pause => "pause",
            Self::Stop => "stop",
        }
    }
}

/// The events that a rule looks at.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Subject {
    Denial,
    Net,
    Secret,
    File,
    Exec,
    Process,
    Mcp,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table `[[on_event]]` with `event` and `action`")]
pub(crate) struct EventRuleText {
    name: Option<Spanned<String>>,
    event: Spanned<Subject>,
    host: Option<Spanned<String>>,
    path: Option<Spanned<String>>,
    command: Option<Spanned<String>>,
    tool: Option<Spanned<String>>,
    count: Option<Spanned<u32>>,
    pub(crate) within: Option<Spanned<String>>,
    action: EventAction,
}

/// A mistake in a rule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EventRuleError {
    #[error("the document has more than {RULES_MAX} `[[on_event]]` rules; use `*` in patterns")]
    Many,
    #[error("expected 1 to {TEXT_MAX} characters, and no control characters")]
    Text,
    #[error("`{0}` applies only where `event` is {1}")]
    Inapplicable(&'static str, &'static str),
    #[error("expected an absolute path such as \"/etc\", or a pattern such as \"*/.git/hooks\"")]
    Path,
    #[error("expected a count from 1 to {COUNT_MAX}")]
    Count,
    #[error(transparent)]
    Host(PatternError),
    #[error(transparent)]
    Within(limits::LimitError),
}

/// A valid rule.
#[derive(Debug, Clone)]
pub(crate) struct EventRule {
    name: String,
    subject: Subject,
    host: Option<Pattern>,
    /// The `path`, `command` or `tool`, whichever the subject has.
    pattern: Option<String>,
    count: usize,
    within: Duration,
    action: EventAction,
}

type Located = (usize, EventRuleError);

/// Validates a document's rules. An error comes with its byte offset.
pub(crate) fn parse(all: Vec<EventRuleText>) -> Result<Vec<EventRule>, Located> {
    if let Some(extra) = all.get(RULES_MAX) {
        return Err((extra.event.span().start, EventRuleError::Many));
    }
    all.into_iter().enumerate().map(|(index, text)| EventRule::parse(index + 1, text)).collect()
}

impl EventRule {
    fn parse(number: usize, text: EventRuleText) -> Result<Self, Located> {
        use Subject::{Denial, Exec, File, Mcp, Net, Process, Secret};
        let EventRuleText { name, event, host, path, command, tool, count, within, action } = text;
        let subject = event.into_inner();

        // Each of these keys applies only to some kinds of events.
        for (key, value, subjects, names) in [
            ("host", &host, &[Denial, Net, Secret][..], "\"denial\", \"net\" or \"secret\""),
            ("path", &path, &[File][..], "\"file\""),
            ("command", &command, &[Exec, Process][..], "\"exec\" or \"process\""),
            ("tool", &tool, &[Mcp][..], "\"mcp\""),
        ] {
            if let Some(value) = value
                && !subjects.contains(&subject)
            {
                return Err((value.span().start, EventRuleError::Inapplicable(key, names)));
            }
        }

        if let Some(path) = path.as_ref().filter(|path| !path.get_ref().starts_with(['/', '*'])) {
            return Err((path.span().start, EventRuleError::Path));
        }
        if let Some(count) =
            count.as_ref().filter(|count| !(1..=COUNT_MAX).contains(count.get_ref()))
        {
            return Err((count.span().start, EventRuleError::Count));
        }

        let host = host.map(|host| {
            Pattern::parse(host.get_ref())
                .map_err(|error| (host.span().start, EventRuleError::Host(error)))
        });
        let within = within.map(|within| {
            limits::duration(within.get_ref())
                .map_err(|error| (within.span().start, EventRuleError::Within(error)))
        });
        Ok(Self {
            name: name
                .map(checked_text)
                .transpose()?
                .unwrap_or_else(|| format!("on_event {number}")),
            subject,
            host: host.transpose()?,
            pattern: path.or(command).or(tool).map(checked_text).transpose()?,
            count: count.map_or(1, |count| count.into_inner() as usize),
            within: within.transpose()?.unwrap_or(WITHIN_DEFAULT),
            action,
        })
    }

    fn matches(&self, entry: &FeedEntry) -> bool {
        let pattern = self.pattern.as_deref();
        match (self.subject, &entry.what) {
            (Subject::Denial | Subject::Net | Subject::Secret, Some(What::Egress(decision))) => {
                let is_subject = match self.subject {
                    Subject::Denial => events::is_denial(entry),
                    Subject::Secret => !decision.secret.is_empty(),
                    _ => true,
                };
                is_subject && self.host.as_ref().is_none_or(|host| is_destination(host, decision))
            }
            (Subject::Denial, Some(What::Mcp(call))) => !call.allowed && self.host.is_none(),
            (Subject::Mcp, Some(What::Mcp(call))) => pattern.is_none_or(|pattern| {
                glob(pattern, &call.server)
                    || glob(pattern, &format!("{}/{}", call.server, call.tool))
            }),
            (Subject::File, Some(What::File(file))) => pattern.is_none_or(|pattern| {
                is_under(pattern, &file.path) || is_under(pattern, &file.old_path)
            }),
            (Subject::Exec, Some(What::Command(command))) => {
                command.exit.is_none()
                    && pattern.is_none_or(|pattern| is_command(pattern, &command.argv))
            }
            (Subject::Process, Some(What::Process(process))) => {
                process.exit.is_none()
                    && pattern.is_none_or(|pattern| is_command(pattern, &process.argv))
            }
            _ => false,
        }
    }

    /// Returns whether an entry says that the sandbox cannot report the rule's events.
    fn is_blinded_by(&self, entry: &FeedEntry) -> bool {
        matches!(&entry.what, Some(What::Dropped(dropped)) if dropped.count == 0)
            && matches!(self.subject, Subject::File | Subject::Process)
    }
}

/// Validates a rule's name or pattern.
fn checked_text(text: Spanned<String>) -> Result<String, Located> {
    let is_valid = (1..=TEXT_MAX).contains(&text.get_ref().len())
        && !text.get_ref().chars().any(char::is_control);
    if is_valid { Ok(text.into_inner()) } else { Err((text.span().start, EventRuleError::Text)) }
}

/// Returns whether a pattern includes a decision's destination. A lookup has no port, and matches any.
fn is_destination(pattern: &Pattern, decision: &EgressDecision) -> bool {
    let Ok(host) = Host::parse(&decision.target) else { return false };
    match u16::try_from(decision.port) {
        Ok(port @ 1..) => pattern.matches(&host, port),
        _ => pattern.matches_host(&host),
    }
}

/// Returns whether a path, or a directory above it, matches a pattern.
fn is_under(pattern: &str, path: &[u8]) -> bool {
    let pattern = pattern.trim_end_matches('/');
    let path = events::text(path);
    !path.is_empty() && (glob(pattern, &path) || glob(&format!("{pattern}/*"), &path))
}

/// Returns whether a command line starts with the words of a pattern. The program matches with or
/// without its directory.
fn is_command(pattern: &str, argv: &[Vec<u8>]) -> bool {
    let words: Vec<String> = argv.iter().map(|argument| events::text(argument)).collect();
    let line = words.join(" ") + " ";
    let pattern = format!("{pattern} *");
    let program = words.first().and_then(|word| word.rfind('/')).map_or(0, |slash| slash + 1);
    glob(&pattern, &line) || glob(&pattern, &line[program..])
}

/// The recent matches of one sandbox's rules.
#[derive(Debug, Default)]
pub struct EventWatch {
    /// The matches of each rule, by its name and position.
    matches: BTreeMap<(String, usize), Matches>,
}

#[derive(Debug, Default)]
struct Matches {
    /// The times of the matches since the rule last fired.
    times: VecDeque<u64>,
    /// The name and time of the latest match, if it was a lookup.
    lookup: Option<(String, u64)>,
}

impl Matches {
    /// Returns whether a match belongs to the previous attempt: a program looks a name up twice, and
    /// then connects to it.
    fn is_same_attempt(&mut self, entry: &FeedEntry, now_ms: u64) -> bool {
        let Some(What::Egress(decision)) = &entry.what else { return false };
        let earlier = self.lookup.take().filter(|(name, _)| *name == decision.target);
        if decision.port != 0 {
            return earlier.is_some();
        }

        let first = earlier.filter(|(_, time)| now_ms.saturating_sub(*time) < LOOKUP_PAIR_MS);
        let is_second = first.is_some();
        self.lookup = Some(first.unwrap_or_else(|| (decision.target.clone(), now_ms)));
        is_second
    }
}

impl EventWatch {
    /// Counts an event, and returns the name and action of each rule that it completes. A rule whose
    /// events the sandbox cannot report fires at once, so that it never fails silently.
    pub fn check(
        &mut self,
        rules: &Rules,
        entry: &FeedEntry,
        now_ms: u64,
    ) -> Vec<(String, EventAction)> {
        let mut fired = Vec::new();
        for (index, (origin, rule)) in rules.event_rules().enumerate() {
            let is_blind = rule.is_blinded_by(entry);
            if !is_blind && !rule.matches(entry) {
                continue;
            }

            let name = format!("{}: {}", rules.describe(origin), rule.name);
            let matches = self.matches.entry((name.clone(), index)).or_default();
            if matches.is_same_attempt(entry, now_ms) {
                continue;
            }

            let times = &mut matches.times;
            times.retain(|time| Duration::from_millis(now_ms.saturating_sub(*time)) < rule.within);
            times.push_back(now_ms);
            if is_blind || times.len() >= rule.count {
                times.clear();
                fired.push((name, rule.action));
            }
        }
        fired
    }
}

#[cfg(test)]
mod tests {
    use towline_proto::v1::{
        DroppedEvents, EgressDecision, FileEvent, ProcessEvent, SandboxAccess,
    };

    use super::*;
    use crate::Document;

    /// Returns whether a policy with one rule fires for each event, ten seconds apart.
    fn fires<const N: usize>(rule: &str, all: [What; N]) -> Vec<bool> {
        let document = format!("[[on_event]]\naction = 'stop'\n{rule}");
        let access = SandboxAccess { policy: "p".into(), document, ..SandboxAccess::default() };
        let rules = Rules::new(&access).unwrap();
        let mut watch = EventWatch::default();
        let check = |(what, step): (What, u64)| {
            let entry = FeedEntry { what: Some(what), ..FeedEntry::default() };
            !watch.check(&rules, &entry, step * 10_000).is_empty()
        };
        all.into_iter().zip(0..).map(check).collect()
    }

    #[test]
    fn denials_count_within_their_window() {
        let decision = |allowed| What::Egress(EgressDecision { allowed, ..Default::default() });
        let all = [false, true, true, false, false, false].map(decision);
        let fired = fires("event = 'denial'\ncount = 2\nwithin = '15s'", all);
        assert_eq!(fired, [false, false, false, false, true, false]);
    }

    #[test]
    fn a_lookup_and_its_connection_are_one_attempt() {
        let to = |port| What::Egress(EgressDecision { port, ..Default::default() });
        let fired = fires("event = 'denial'", [0, 443, 443, 0].map(to));
        assert_eq!(fired, [true, false, true, true]);
    }

    #[test]
    fn paths_and_commands_match_whole_names() {
        let file = |path: &str| What::File(FileEvent { path: path.into(), ..Default::default() });
        let all = ["/etc", "/etc/ssh/config", "/etcetera", "/home/etc"].map(file);
        assert_eq!(fires("event = 'file'\npath = '/etc/'", all), [true, true, false, false]);
        let process = |line: &str| {
            let argv = line.split(' ').map(Vec::from).collect();
            What::Process(ProcessEvent { argv, ..Default::default() })
        };
        let all = ["/usr/bin/git push", "git push -f", "git pushy", "echo git push"].map(process);
        assert_eq!(
            fires("event = 'process'\ncommand = 'git push'", all),
            [true, true, false, false]
        );
    }

    #[test]
    fn a_rule_that_cannot_be_checked_fires() {
        let blind = || [What::Dropped(DroppedEvents::default())];
        assert_eq!(fires("event = 'file'\ncount = 9", blind()), [true]);
        assert_eq!(fires("event = 'denial'", blind()), [false]);
    }

    #[test]
    fn mistakes_are_named_with_their_line() {
        for (rule, expected) in [
            ("event = 'denial'\npath = '/etc'", "line 4, column 8: `path` applies only"),
            ("event = 'file'\npath = 'etc'", "line 4, column 8: expected an absolute path"),
            ("event = 'file'\ncount = 0", "line 4, column 9: expected a count"),
            ("event = 'file'\npaht = '/'", "line 4, column 1: unknown key `paht`: did you mean"),
            ("event = 'files'", "line 3, column 9: unknown variant `files`"),
        ] {
            let error =
                Document::parse(&format!("[[on_event]]\naction = 'stop'\n{rule}")).unwrap_err();
            assert!(error.to_string().starts_with(expected), "{error}");
        }
    }
}
