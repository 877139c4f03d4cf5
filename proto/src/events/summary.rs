//! Descriptions of entries for people. They quote a guest's texts, so a terminal needs their control
//! characters replaced.

use super::{kind_name, text};
use crate::v1::{
    AgentEvent, CommandEvent, EgressDecision, EgressProtocol, ExitStatus, FeedEntry, FileAction,
    FileEvent, McpCall, PortAction, PortEvent, SyncEvent, exit_status::How, feed_entry::What,
};

/// Maximum length of a request's path in a description, in characters.
const URL_PATH_MAX: usize = 200;
/// The attributes by which coding agents name a tool.
const TOOL_ATTRIBUTES: [&str; 3] = ["gen_ai.tool.name", "tool_name", "function_name"];

/// Describes an entry in one line.
pub fn summary(entry: &FeedEntry) -> String {
    match &entry.what {
        Some(What::Egress(decision)) => egress(decision),
        Some(What::Note(note)) => note.clone(),
        Some(What::Mcp(call)) => mcp(call),
        Some(What::Command(event)) => command(event),
        Some(What::Process(it)) => match &it.exit {
            Some(exit) => format!("process {} {}", it.pid, exit_text(exit, it.duration_ms)),
            None => format!("process {}: {}", it.pid, command_line(&it.argv, it.truncated)),
        },
        Some(What::File(event)) => format!("process {} {}", event.pid, file(event)),
        Some(What::Connect(it)) => {
            let host = host(&it.target);
            let count = times(it.count);
            format!("process {} connects to {host}:{}{count}", it.pid, it.port)
        }
        Some(What::Port(event)) => port(event),
        Some(What::Sync(event)) => sync(event),
        Some(What::Agent(event)) => agent(event),
        Some(What::Alert(it)) => format!("{}: rule `{}` matched: {}", it.action, it.rule, it.cause),
        Some(What::Dropped(it)) if it.count == 0 => {
            format!("files, sockets and short processes are not recorded: {}", it.reason)
        }
        Some(What::Dropped(it)) => {
            let kind = kind_name(it.kind());
            let space = if kind.is_empty() { "" } else { " " };
            format!("dropped: {} {kind}{space}events ({})", it.count, it.reason)
        }
        None => "unknown event from a newer version".into(),
    }
}

/// Joins arguments, and quotes those that a shell would not read as one word.
pub fn command_line(argv: &[Vec<u8>], truncated: bool) -> String {
    let mut words: Vec<String> = argv.iter().map(|argument| shell_word(text(argument))).collect();
    if truncated {
        words.push("…".to_owned());
    }
    words.join(" ")
}

fn shell_word(word: String) -> String {
    let is_plain = word.chars().all(|c| c.is_alphanumeric() || "_-+=/.,:@%".contains(c));
    if is_plain && !word.is_empty() { word } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// Describes an exit, such as `exited with 1 after 20 ms`.
pub fn exit_text(exit: &ExitStatus, duration_ms: u64) -> String {
    let how = match exit.how {
        Some(How::Code(code)) => format!("exited with {code}"),
        Some(How::Signal(signal)) => format!("was killed by signal {signal}"),
        None => "ended".to_owned(),
    };
    match exit.reason.as_str() {
        "" => format!("{how} after {duration_ms} ms"),
        reason => format!("{how} after {duration_ms} ms ({reason})"),
    }
}

/// Describes the operation that was decided, such as `connect to mirror.example:443 (10.0.0.1)` or
/// `GET api.example:443/user`.
pub fn operation(decision: &EgressDecision) -> String {
    let target = host(&decision.target);
    let port = decision.port;
    let path = crate::text::shortened(&decision.path, URL_PATH_MAX);
    match (decision.method.as_str(), decision.secret.as_str()) {
        ("", "") => {}
        (method, "") => return format!("{method} {target}:{port}{path}"),
        (_, secret) => return format!("use the secret {secret} at {target}:{port}{path}"),
    }

    let verb = match decision.protocol() {
        EgressProtocol::Tcp => "connect to",
        EgressProtocol::Udp => "send to",
        EgressProtocol::Unspecified => return format!("look up {target}"),
    };
    match decision.address.as_str() {
        "" => format!("{verb} {target}:{port}"),
        address => format!("{verb} {target}:{port} ({address})"),
    }
}

fn egress(decision: &EgressDecision) -> String {
    let what = operation(decision);
    let rule = &decision.rule;
    if decision.held {
        return format!("held: {what} by rule `{rule}`; {}", decision.hint);
    }
    let word = if decision.allowed { "allowed" } else { "blocked" };
    format!("{word}: {what} by rule `{rule}`{}", times(decision.count))
}

fn mcp(call: &McpCall) -> String {
    let McpCall { server, tool, allowed, rule, error, duration_ms } = call;
    match (allowed, error.as_str()) {
        (false, _) => format!("blocked: MCP call {server}/{tool} by rule `{rule}`"),
        (true, "") => {
            format!("allowed: MCP call {server}/{tool} by rule `{rule}`, {duration_ms} ms")
        }
        (true, _) => format!("failed: MCP call {server}/{tool} after {duration_ms} ms: {error}"),
    }
}

fn command(event: &CommandEvent) -> String {
    let line = if event.argv.is_empty() {
        "the image's command".to_owned()
    } else {
        command_line(&event.argv, event.truncated)
    };
    let user = phrase("as", &event.user);
    match &event.exit {
        Some(exit) => format!("command{user} {}: {line}", exit_text(exit, event.duration_ms)),
        None => format!("command{}{user}: {line}", phrase("by", &event.client)),
    }
}

/// Returns a phrase such as ` as root`, or nothing if the name is empty.
fn phrase(preposition: &str, name: &str) -> String {
    if name.is_empty() { String::new() } else { format!(" {preposition} {name}") }
}

fn file(event: &FileEvent) -> String {
    let path = text(&event.path);
    let count = times(event.count);
    match event.action() {
        FileAction::Write | FileAction::Unspecified => format!("wrote {path}{count}"),
        FileAction::Delete => format!("deleted {path}{count}"),
        FileAction::Rename => format!("renamed {} to {path}{count}", text(&event.old_path)),
        FileAction::Link => format!("linked {path}{count}"),
    }
}

fn port(event: &PortEvent) -> String {
    let port = if event.socket.is_empty() {
        format!("port {}{}", event.port, if event.udp { "/udp" } else { "" })
    } else {
        text(&event.socket)
    };
    let client = &event.client;
    let count = times(event.count);
    match event.action() {
        PortAction::Listen | PortAction::Unspecified => {
            format!("process {} listens on {port}{count}", event.pid)
        }
        PortAction::Connect => format!("{client} connected to {port}{count}"),
        PortAction::Forward => format!("{client} forwards {port} to their machine{count}"),
    }
}

fn sync(event: &SyncEvent) -> String {
    let SyncEvent { upload, copy, path, files, bytes, client } = event;
    let direction = if *upload { "to" } else { "from" };
    let path = text(path);
    match (copy, files) {
        (true, _) => format!("{client} copies {direction} {path}"),
        (false, 1) => format!("synced 1 change ({bytes} bytes) {direction} {path}"),
        (false, _) => format!("synced {files} changes ({bytes} bytes) {direction} {path}"),
    }
}

fn agent(event: &AgentEvent) -> String {
    let tool = TOOL_ATTRIBUTES.iter().find_map(|name| event.attributes.get(*name));
    let body = Some(&event.body).filter(|body| **body != event.name);
    let duration = event.duration_ms.map(|ms| format!("{ms} ms"));
    let parts = [Some(&event.name), tool, body, duration.as_ref()].into_iter().flatten();
    let parts: Vec<&str> = parts.map(String::as_str).filter(|part| !part.is_empty()).collect();

    let service = if event.service.is_empty() { "a program" } else { &event.service };
    format!("telemetry of {service}: {}", parts.join(", "))
}

fn host(target: &str) -> String {
    if target.contains(':') { format!("[{target}]") } else { target.to_owned() }
}

fn times(count: u32) -> String {
    if count > 1 { format!(", {count} times") } else { String::new() }
}
