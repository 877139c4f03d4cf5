//! Turns clients' streams and guests' reports into entries: sets their source, bounds them and
//! removes secrets from their arguments.

use std::sync::Arc;

use towline_images::secrets::redact_arguments;
use towline_proto::events::truncate_argv;
use towline_proto::v1::stream_open::Kind;
use towline_proto::v1::{
    CommandEvent, ConnectEvent, CopyDirection, DroppedEvents, ExecOpen, ExecStart, ExitStatus,
    FeedEntry, FeedSource, FileEvent, GuestEvents, PortAction, PortEvent, ProcessEvent, StreamOpen,
    SyncEvent, exec_open, feed_entry::What, forward_open::Listener, tcp_open,
};

use super::{Feed, entry, unix_ms};

/// Maximum length of a path: Linux's, and one more name.
const PATH_MAX: usize = 4096 + 260;
/// Maximum length of any other text, in characters.
const TEXT_MAX: usize = 300;
const EXEC_ID_LEN: usize = 16;
/// Maximum age of an event that a guest can claim.
const AGE_MAX_MS: u64 = 60_000;
/// Number of commands that are remembered, to recognise a repeated start and to complete an exit.
const COMMANDS_MAX: usize = 64;
/// The client of a command whose start the guest reports. No user or token can have this name.
const ENVD_CLIENT: &str = "the E2B API";

impl Feed {
    /// Records a stream to the guest, if it is of interest. `client` is empty for the node's own.
    pub(crate) fn add_stream(self: &Arc<Self>, open: &StreamOpen, client: &str) {
        let what = match &open.kind {
            Some(Kind::Exec(ExecOpen { exec_id, how: Some(exec_open::How::Start(start)) })) => {
                let command = CommandEvent {
                    exec_id: id(exec_id.clone()),
                    client: client.to_owned(),
                    traceparent: excerpt(&open.traceparent),
                    ..CommandEvent::default()
                };
                if !self.remember(&command) {
                    return;
                }
                What::Command(with_request(command, start))
            }
            Some(Kind::Envd(_)) => {
                self.lock().has_envd = true;
                return;
            }
            Some(Kind::Tcp(tcp)) => match &tcp.how {
                Some(tcp_open::How::Connect(to)) => {
                    port_event(client, PortAction::Connect, to.port, false, &to.unix_path)
                }
                _ => return,
            },
            Some(Kind::Udp(udp)) => port_event(client, PortAction::Connect, udp.port, true, b""),
            Some(Kind::Forward(forward)) => match &forward.listener {
                Some(Listener::Port(it)) => {
                    port_event(client, PortAction::Forward, it.port, false, b"")
                }
                Some(Listener::UdpPort(it)) => {
                    port_event(client, PortAction::Forward, it.port, true, b"")
                }
                Some(Listener::SshAgent(_)) => {
                    port_event(client, PortAction::Forward, 0, false, b"ssh-agent")
                }
                None => return,
            },
            Some(Kind::Copy(copy)) => What::Sync(SyncEvent {
                upload: copy.direction() == CopyDirection::ToSandbox,
                copy: true,
                path: path(copy.path.clone()),
                client: client.to_owned(),
                ..SyncEvent::default()
            }),
            _ => return,
        };

        self.record(entry(FeedSource::Node, what));
    }

    /// Remembers a command. Returns false if its client only repeats the start.
    fn remember(&self, command: &CommandEvent) -> bool {
        let commands = &mut self.lock().commands;
        if commands
            .iter()
            .any(|it| (&it.exec_id, &it.client) == (&command.exec_id, &command.client))
        {
            return false;
        }

        commands.truncate(COMMANDS_MAX - 1);
        commands.push_front(command.clone());
        true
    }

    /// Records a guest's events. Any that only the node can know are counted as invalid.
    pub(crate) fn add_from_guest(self: &Arc<Self>, batch: GuestEvents) {
        let now_ms = unix_ms();
        let mut invalid = 0;
        for reported in batch.entries {
            // The node records the start of a command itself, so a guest may report only its end.
            // The exception is the E2B API, whose commands the node does not see.
            let what = match reported.what {
                Some(What::Command(start)) if start.exit.is_none() && self.lock().has_envd => {
                    let client = ENVD_CLIENT.to_owned();
                    Some(What::Command(CommandEvent { client, ..reported_command(start) }))
                }
                what => of_guest(what),
            };
            let Some(mut what) = what else {
                invalid += 1;
                continue;
            };

            if let What::Command(exit) = &mut what
                && let Some(start) =
                    self.lock().commands.iter().find(|it| it.exec_id == exit.exec_id)
            {
                exit.traceparent.clone_from(&start.traceparent);
            }

            // The guest's clock is not trusted. Only an event's age is taken from it, within a limit.
            let age_ms = batch.now_ms.saturating_sub(reported.unix_ms).min(AGE_MAX_MS);
            let unix_ms = now_ms.saturating_sub(age_ms);
            self.record(FeedEntry { unix_ms, ..entry(FeedSource::Guest, what) });
        }

        if invalid > 0 {
            let dropped = DroppedEvents { kind: 0, count: invalid, reason: "invalid".into() };
            self.record(entry(FeedSource::Guest, What::Dropped(dropped)));
        }
    }
}

fn port_event(client: &str, action: PortAction, port: u32, udp: bool, socket: &[u8]) -> What {
    What::Port(PortEvent {
        action: action.into(),
        port,
        udp,
        socket: path(socket.to_vec()),
        pid: 0,
        client: client.to_owned(),
        count: 1,
    })
}

fn with_request(command: CommandEvent, start: &ExecStart) -> CommandEvent {
    let mut argv = start.argv.clone();
    if !start.builtin.is_empty() {
        argv.splice(..argv.len().min(1), [start.builtin.clone().into_bytes()]);
    }
    let (argv, truncated) = arguments(argv, false);
    let user = match (start.user_spec.as_str(), &start.user) {
        ("", Some(user)) => excerpt(&user.name),
        (spec, _) => excerpt(spec),
    };
    CommandEvent { argv, truncated, user, ..command }
}

/// Returns the part of an event that a guest may report, within the limits.
pub(super) fn of_guest(what: Option<What>) -> Option<What> {
    Some(match what? {
        What::Command(mut it) => {
            let exit = Some(reported_exit(it.exit.take()?));
            let duration_ms = it.duration_ms;
            What::Command(CommandEvent { exit, duration_ms, ..reported_command(it) })
        }
        What::Process(it) => {
            let (argv, truncated) = arguments(it.argv, it.truncated);
            What::Process(ProcessEvent {
                exec_id: id(it.exec_id),
                argv,
                truncated,
                executable: path(it.executable),
                cwd: path(it.cwd),
                exit: it.exit.map(reported_exit),
                ..it
            })
        }
        What::File(it) => What::File(FileEvent {
            path: path(it.path),
            old_path: path(it.old_path),
            count: 1,
            ..it
        }),
        What::Connect(it) => {
            What::Connect(ConnectEvent { target: excerpt(&it.target), count: 1, ..it })
        }
        What::Port(PortEvent { port, pid, .. }) => {
            let action = PortAction::Listen.into();
            What::Port(PortEvent { action, port, pid, count: 1, ..PortEvent::default() })
        }
        What::Sync(it) => {
            What::Sync(SyncEvent { path: path(it.path), copy: false, client: String::new(), ..it })
        }
        What::Dropped(it) => {
            let count = it.count.min(u32::MAX.into());
            What::Dropped(DroppedEvents {
                kind: it.kind().into(),
                count,
                reason: excerpt(&it.reason),
            })
        }
        What::Egress(_) | What::Note(_) | What::Mcp(_) | What::Agent(_) | What::Alert(_) => {
            return None;
        }
    })
}

fn reported_exit(exit: ExitStatus) -> ExitStatus {
    ExitStatus { how: exit.how, reason: excerpt(&exit.reason), usage: None }
}

/// Returns the id, the arguments and the user of a command that a guest reports.
fn reported_command(command: CommandEvent) -> CommandEvent {
    let (argv, truncated) = arguments(command.argv, command.truncated);
    let exec_id = id(command.exec_id);
    let user = excerpt(&command.user);
    CommandEvent { exec_id, argv, truncated, user, ..CommandEvent::default() }
}

/// Returns arguments without secrets and within the limit, and whether they are incomplete.
fn arguments(mut argv: Vec<Vec<u8>>, was_cut: bool) -> (Vec<Vec<u8>>, bool) {
    let is_cut = truncate_argv(&mut argv);
    redact_arguments(&mut argv);
    // The mark of a secret can be longer than the secret.
    let is_cut_again = truncate_argv(&mut argv);
    argv.shrink_to_fit();
    (argv, was_cut || is_cut || is_cut_again)
}

fn id(bytes: Vec<u8>) -> Vec<u8> {
    if bytes.len() == EXEC_ID_LEN { bytes } else { Vec::new() }
}

fn path(bytes: Vec<u8>) -> Vec<u8> {
    bytes.get(..PATH_MAX).map(<[u8]>::to_vec).unwrap_or(bytes)
}

pub(super) fn excerpt(text: &str) -> String {
    text.chars().take(TEXT_MAX).collect()
}
