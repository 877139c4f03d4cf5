//! The meaning of a feed's entries: their names, kinds and sources, their attributes under
//! OpenTelemetry's names, and their descriptions. The JSON view, the OTLP export and the rules of
//! policies all use these.

mod attributes;
mod summary;

pub use attributes::{Attributes, Value, attributes};
pub use summary::{command_line, exit_text, operation, summary};

use crate::v1::{
    EgressProtocol, FeedEntry, FeedKind, FeedOpen, FeedSource, FileAction, PortAction,
    feed_entry::What,
};

/// Maximum bytes of the arguments of a command or process in an entry.
pub const ARGV_MAX: usize = 64 << 10;

/// The start of the reason of a sandbox that a rule on its events has paused or stopped.
pub const RULE_REASON: &str = "its events matched the rule";

/// Every kind, with the name by which users select it.
pub const KINDS: [(FeedKind, &str); 11] = [
    (FeedKind::Exec, "exec"),
    (FeedKind::Process, "process"),
    (FeedKind::File, "file"),
    (FeedKind::Net, "net"),
    (FeedKind::Secret, "secret"),
    (FeedKind::Port, "port"),
    (FeedKind::Sync, "sync"),
    (FeedKind::Mcp, "mcp"),
    (FeedKind::Agent, "agent"),
    (FeedKind::Alert, "alert"),
    (FeedKind::Note, "note"),
];

/// Returns the name of a kind; empty for an unspecified one.
pub fn kind_name(kind: FeedKind) -> &'static str {
    KINDS.iter().find(|(other, _)| *other == kind).map_or("", |(_, name)| name)
}

/// Returns an entry's kind. A count of dropped events has their kind, which may be unspecified.
pub fn kind(entry: &FeedEntry) -> FeedKind {
    match &entry.what {
        Some(What::Egress(decision)) if !decision.secret.is_empty() => FeedKind::Secret,
        Some(What::Egress(_) | What::Connect(_)) => FeedKind::Net,
        Some(What::Note(_)) => FeedKind::Note,
        Some(What::Mcp(_)) => FeedKind::Mcp,
        Some(What::Command(_)) => FeedKind::Exec,
        Some(What::Process(_)) => FeedKind::Process,
        Some(What::File(_)) => FeedKind::File,
        Some(What::Port(_)) => FeedKind::Port,
        Some(What::Sync(_)) => FeedKind::Sync,
        Some(What::Agent(_)) => FeedKind::Agent,
        Some(What::Alert(_)) => FeedKind::Alert,
        Some(What::Dropped(dropped)) => dropped.kind(),
        None => FeedKind::Unspecified,
    }
}

/// Returns an entry's event name, such as `process.start`.
pub fn name(entry: &FeedEntry) -> &'static str {
    match &entry.what {
        Some(What::Egress(decision)) if !decision.secret.is_empty() => "secret.use",
        Some(What::Egress(decision)) if !decision.method.is_empty() => "http.request",
        Some(What::Egress(decision)) => match decision.protocol() {
            EgressProtocol::Unspecified => "net.lookup",
            EgressProtocol::Tcp | EgressProtocol::Udp => "net.connection",
        },
        Some(What::Connect(_)) => "net.attempt",
        Some(What::Note(_)) => "sandbox.note",
        Some(What::Mcp(_)) => "mcp.call",
        Some(What::Command(command)) if command.exit.is_some() => "exec.exit",
        Some(What::Command(_)) => "exec.start",
        Some(What::Process(process)) if process.exit.is_some() => "process.exit",
        Some(What::Process(_)) => "process.start",
        Some(What::File(file)) => match file.action() {
            FileAction::Write | FileAction::Unspecified => "file.write",
            FileAction::Delete => "file.delete",
            FileAction::Rename => "file.rename",
            FileAction::Link => "file.link",
        },
        Some(What::Port(port)) => match port.action() {
            PortAction::Listen | PortAction::Unspecified => "port.listen",
            PortAction::Connect => "port.connect",
            PortAction::Forward => "port.forward",
        },
        Some(What::Sync(sync)) if sync.upload => "sync.upload",
        Some(What::Sync(_)) => "sync.download",
        Some(What::Agent(event)) if event.duration_ms.is_some() => "agent.span",
        Some(What::Agent(_)) => "agent.log",
        Some(What::Alert(_)) => "policy.alert",
        Some(What::Dropped(_)) => "events.dropped",
        None => "unknown",
    }
}

/// Returns the party that an entry comes from: `node`, `guest`, `agent` or `client`.
pub fn source_name(entry: &FeedEntry) -> &'static str {
    match FeedSource::try_from(entry.source) {
        Ok(FeedSource::Unspecified) if matches!(entry.what, Some(What::Mcp(_))) => "client",
        Ok(FeedSource::Unspecified | FeedSource::Node) => "node",
        Ok(FeedSource::Guest) => "guest",
        Ok(FeedSource::Agent) => "agent",
        Ok(FeedSource::Client) => "client",
        Err(_) => "unknown",
    }
}

/// Returns whether an entry is a denial by a policy or by the node.
pub fn is_denial(entry: &FeedEntry) -> bool {
    match &entry.what {
        Some(What::Egress(decision)) => !decision.allowed && !decision.held,
        Some(What::Mcp(call)) => !call.allowed,
        _ => false,
    }
}

/// Returns whether a reader has asked for an entry.
pub fn is_selected(open: &FeedOpen, entry: &FeedEntry) -> bool {
    let is_wanted = match kind(entry) {
        _ if open.kinds.is_empty() => {
            matches!(entry.what, Some(What::Egress(_) | What::Note(_) | What::Mcp(_)))
        }
        FeedKind::Unspecified => true,
        kind => open.kinds.contains(&kind.into()),
    };
    is_wanted && entry.sequence > open.after_sequence && entry.unix_ms >= open.since_unix_ms
}

/// Converts a path or an argument to text. A byte that is not UTF-8 becomes `\xNN`.
pub fn text(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text
}

/// Cuts arguments to [`ARGV_MAX`], counting one byte more for each. Returns whether it cut any.
pub fn truncate_argv(argv: &mut Vec<Vec<u8>>) -> bool {
    let mut room = ARGV_MAX;
    for (index, argument) in argv.iter_mut().enumerate() {
        if argument.len() >= room {
            argument.truncate(room);
            argv.truncate(index + 1);
            return true;
        }
        room -= argument.len() + 1;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{AgentEvent, ProcessEvent};

    fn entry(what: What, source: FeedSource) -> FeedEntry {
        FeedEntry { sequence: 1, unix_ms: 1, what: Some(what), source: source.into() }
    }

    #[test]
    fn a_process_has_opentelemetry_attributes_and_a_quoted_summary() {
        let argv = vec![b"cc".to_vec(), b"a b\xff".to_vec(), Vec::new()];
        let process = ProcessEvent { pid: 7, argv, ..ProcessEvent::default() };
        let entry = entry(What::Process(process), FeedSource::Guest);
        assert_eq!((name(&entry), kind(&entry)), ("process.start", FeedKind::Process));
        let list = Value::List(vec!["cc".into(), "a b\\xff".into(), String::new()]);
        assert!(attributes(&entry).contains(&("process.command_args".into(), list)));
        assert_eq!(summary(&entry), "process 7: cc 'a b\\xff' ''");
    }

    #[test]
    fn telemetry_cannot_set_the_attributes_of_the_node() {
        let own = [("towline.event.source", "node"), ("tool_name", "Bash")];
        let own = own.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
        let event = AgentEvent { attributes: own.collect(), ..AgentEvent::default() };
        let all = attributes(&entry(What::Agent(event), FeedSource::Agent));
        let sources: Vec<_> = all.iter().filter(|it| it.0 == "towline.event.source").collect();
        assert_eq!(sources, [&("towline.event.source".into(), Value::Text("agent".into()))]);
        assert!(all.iter().any(|it| it.0 == "tool_name"));
    }

    #[test]
    fn arguments_are_cut_at_the_limit() {
        let mut argv = vec![Vec::new(); 2 * ARGV_MAX];
        assert!(truncate_argv(&mut argv) && argv.len() == ARGV_MAX + 1);
        let mut argv = vec![vec![b'x'; ARGV_MAX - 1]];
        assert!(!truncate_argv(&mut argv));
    }
}
