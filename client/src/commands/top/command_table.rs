//! Prints the commands of a sandbox. The guest chooses every value.

use towline_proto::signal;
use towline_proto::v1::exit_status::How;
use towline_sdk::exec::commands::Command;
use towline_sdk::human;

use crate::output::json;

const HEADING: [&str; 4] = ["ID", "STATUS", "AGE", "COMMAND"];
/// Maximum characters of a command line in the table.
const COMMAND_CHARS_MAX: usize = 200;
/// Maximum characters of the reason for an exit.
const REASON_CHARS_MAX: usize = 40;

pub(super) fn table(all: &[Command]) -> Vec<String> {
    let mut rows = vec![HEADING.map(str::to_owned).to_vec()];
    rows.extend(all.iter().map(|command| {
        let line = match json::bytes(&command.info.argv.join(&b' ')) {
            line if line.is_empty() => "(the image's command)".to_owned(),
            line => human::shortened(&line.replace(['\n', '\t'], " "), COMMAND_CHARS_MAX),
        };
        vec![
            command.id.to_string(),
            status(command),
            human::age(command.info.started_unix_ms),
            line,
        ]
    }));
    human::table(&rows)
}

fn status(command: &Command) -> String {
    let Some(exit) = &command.info.exited else { return command.state.as_str().to_owned() };
    match exit.how {
        Some(How::Code(code)) => format!("exited ({code})"),
        // Such as `killed: out of memory`.
        _ if !exit.reason.is_empty() => human::shortened(&exit.reason, REASON_CHARS_MAX),
        Some(How::Signal(number)) => match signal::name(number) {
            Some(name) => format!("killed (SIG{name})"),
            None => format!("killed (signal {number})"),
        },
        None => "exited".to_owned(),
    }
}
