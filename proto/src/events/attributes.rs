//! An entry's attributes. Their names are those of OpenTelemetry's semantic conventions, or start
//! with `towline.`.

use std::borrow::Cow;

use super::{kind, kind_name, source_name, text};
use crate::v1::{
    AgentEvent, CommandEvent, EgressDecision, EgressProtocol, ExitStatus, FeedEntry, McpCall,
    ProcessEvent, exit_status::How, feed_entry::What,
};

/// The prefix of the attributes that only Towline sets.
const OWN_PREFIX: &str = "towline.";

/// The value of an attribute.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// A text.
    Text(String),
    /// A whole number.
    Integer(i64),
    /// A flag.
    Flag(bool),
    /// A list of texts.
    List(Vec<String>),
}

/// Attributes and their values. No name occurs twice.
pub type Attributes = Vec<(Cow<'static, str>, Value)>;

/// Returns an entry's attributes. Empty texts, and flags that are not set, are omitted.
pub fn attributes(entry: &FeedEntry) -> Attributes {
    let mut list = List::default();
    list.text("towline.event.source", source_name(entry));
    list.text("towline.event.kind", kind_name(kind(entry)));

    match &entry.what {
        Some(What::Egress(decision)) => list.egress(decision),
        Some(What::Note(note)) => list.text("towline.note", note),
        Some(What::Mcp(call)) => list.mcp(call),
        Some(What::Command(command)) => list.command(command),
        Some(What::Process(process)) => list.process(process),
        Some(What::File(file)) => {
            list.bytes("file.path", &file.path);
            list.bytes("towline.file.old_path", &file.old_path);
            list.nonzero("process.pid", file.pid);
            list.nonzero("towline.event.count", file.count);
        }
        Some(What::Connect(connect)) => {
            list.text("server.address", &connect.target);
            list.nonzero("server.port", connect.port);
            list.text("network.transport", "tcp");
            list.nonzero("process.pid", connect.pid);
            list.nonzero("towline.event.count", connect.count);
        }
        Some(What::Port(port)) => {
            let transport = if port.udp { "udp" } else { "tcp" };
            list.text("network.transport", if port.socket.is_empty() { transport } else { "unix" });
            list.nonzero("network.local.port", port.port);
            list.bytes("network.local.address", &port.socket);
            list.nonzero("process.pid", port.pid);
            list.text("user.name", &port.client);
            list.nonzero("towline.event.count", port.count);
        }
        Some(What::Sync(sync)) => {
            list.bytes("file.path", &sync.path);
            list.flag("towline.sync.copy", sync.copy);
            list.nonzero("towline.sync.files", sync.files);
            list.nonzero("towline.sync.bytes", sync.bytes);
            list.text("user.name", &sync.client);
        }
        Some(What::Agent(event)) => list.agent(event),
        Some(What::Alert(alert)) => {
            list.text("security_rule.name", &alert.rule);
            list.text("towline.alert.action", &alert.action);
            list.text("towline.alert.cause", &alert.cause);
        }
        Some(What::Dropped(dropped)) => {
            list.integer("towline.dropped.count", dropped.count);
            list.text("towline.dropped.reason", &dropped.reason);
        }
        None => {}
    }

    list.0
}

#[derive(Default)]
struct List(Attributes);

impl List {
    fn text(&mut self, name: &'static str, value: &str) {
        if !value.is_empty() {
            self.0.push((name.into(), Value::Text(value.to_owned())));
        }
    }

    fn bytes(&mut self, name: &'static str, value: &[u8]) {
        self.text(name, &text(value));
    }

    fn integer(&mut self, name: &'static str, value: impl TryInto<i64>) {
        self.0.push((name.into(), Value::Integer(value.try_into().unwrap_or(i64::MAX))));
    }

    fn nonzero(&mut self, name: &'static str, value: impl Into<u64>) {
        let value: u64 = value.into();
        if value != 0 {
            self.integer(name, value);
        }
    }

    fn flag(&mut self, name: &'static str, value: bool) {
        if value {
            self.0.push((name.into(), Value::Flag(true)));
        }
    }

    fn argv(&mut self, exec_id: &[u8], argv: &[Vec<u8>], truncated: bool) {
        let id = hex::encode(exec_id);
        self.text("towline.exec.id", &id);
        if !argv.is_empty() {
            let argv = argv.iter().map(|argument| text(argument)).collect();
            self.0.push(("process.command_args".into(), Value::List(argv)));
        }
        self.flag("towline.args.truncated", truncated);
    }

    fn exit(&mut self, exit: &ExitStatus, duration_ms: u64) {
        match exit.how {
            Some(How::Code(code)) => self.integer("process.exit.code", code),
            Some(How::Signal(signal)) => {
                self.integer("process.exit.code", 128 + i64::from(signal));
                self.integer("towline.exit.signal", signal);
            }
            None => {}
        }
        self.text("towline.exit.reason", &exit.reason);
        self.integer("towline.duration_ms", duration_ms);
    }

    fn command(&mut self, command: &CommandEvent) {
        self.argv(&command.exec_id, &command.argv, command.truncated);
        self.text("process.user.name", &command.user);
        self.text("user.name", &command.client);
        self.text("towline.traceparent", &command.traceparent);
        if let Some(exit) = &command.exit {
            self.exit(exit, command.duration_ms);
        }
    }

    fn process(&mut self, process: &ProcessEvent) {
        self.integer("process.pid", process.pid);
        self.nonzero("process.parent_pid", process.parent_pid);
        self.argv(&process.exec_id, &process.argv, process.truncated);
        self.bytes("process.executable.path", &process.executable);
        self.bytes("process.working_directory", &process.cwd);
        match &process.exit {
            Some(exit) => self.exit(exit, process.duration_ms),
            None => self.integer("process.real_user.id", process.uid),
        }
    }

    fn egress(&mut self, decision: &EgressDecision) {
        match decision.protocol() {
            EgressProtocol::Tcp => self.text("network.transport", "tcp"),
            EgressProtocol::Udp => self.text("network.transport", "udp"),
            EgressProtocol::Unspecified => self.text("dns.question.name", &decision.target),
        }

        self.text("server.address", &decision.target);
        self.nonzero("server.port", decision.port);
        self.text("network.peer.address", &decision.address);
        self.text("http.request.method", &decision.method);
        self.text("url.path", &decision.path);
        self.text("towline.secret.name", &decision.secret);

        let verdict = if decision.held { "held" } else { verdict(decision.allowed) };
        self.text("towline.decision", verdict);
        self.text("security_rule.name", &decision.rule);
        self.nonzero("towline.event.count", decision.count);
    }

    fn mcp(&mut self, call: &McpCall) {
        self.text("mcp.method.name", "tools/call");
        self.text("gen_ai.operation.name", "execute_tool");
        self.text("gen_ai.tool.name", &call.tool);
        self.text("towline.mcp.server", &call.server);
        self.text("towline.decision", verdict(call.allowed));
        self.text("security_rule.name", &call.rule);
        if !call.error.is_empty() {
            self.text("error.type", "tool_error");
            self.text("towline.mcp.error", &call.error);
        }
        self.integer("towline.duration_ms", call.duration_ms);
    }

    fn agent(&mut self, event: &AgentEvent) {
        self.text("towline.agent.service", &event.service);
        self.text("towline.agent.event", &event.name);
        self.text("towline.agent.body", &event.body);
        if let Some(duration_ms) = event.duration_ms {
            self.integer("towline.duration_ms", duration_ms);
        }

        // A program in the sandbox must not be able to forge the attributes that Towline sets.
        let custom = event.attributes.iter().filter(|(name, _)| !name.starts_with(OWN_PREFIX));
        self.0
            .extend(custom.map(|(name, value)| (name.clone().into(), Value::Text(value.clone()))));
    }
}

fn verdict(allowed: bool) -> &'static str {
    if allowed { "allowed" } else { "denied" }
}
