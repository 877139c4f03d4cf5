//! Runs lifecycle commands in a sandbox, and reads their progress.
//!
//! The commands may outlive `tow`, so they note their progress in the sandbox. A sandbox that changes
//! those notes affects only its own commands.

use std::fmt::Write as _;
use std::time::Duration;

use towline_proto::v1;
use towline_sdk::{exec, human};

use super::layer::Stage;
use super::record::Record;
use crate::command::relay::Relay;
use crate::error::{Exit, Failure, Result};
use crate::guest::Guest;

const RUNNER: &str = include_str!("hooks.sh");
/// The notes that last until the sandbox stops.
pub(super) const VOLATILE: &str = "/dev/shm/.towline-devcontainer";
/// The logs, and the notes that survive a restart. `tow save` leaves them out.
pub(super) const PERSISTENT: &str = "/tmp/towline-devcontainer";
/// The note of a finished `postStartCommand`.
const STARTED: &str = "/dev/shm/.towline-devcontainer-started";

/// Quotes text as one word of a shell.
pub(super) fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Returns a command that runs a script with arguments.
pub(super) fn shell<'a>(
    script: &'a str,
    words: impl IntoIterator<Item = &'a str>,
) -> v1::ExecStart {
    exec::command(["/bin/sh", "-c", script, "sh"].into_iter().chain(words))
}

/// Returns the log of the commands that begin with `stage`.
pub(super) fn log(stage: Stage) -> String {
    format!("{PERSISTENT}/{}.log", stage.key())
}

/// The notes in a sandbox, by their paths.
#[derive(Debug, Default)]
pub(super) struct Notes(String);

impl Notes {
    pub(super) async fn read(guest: &Guest<'_>) -> Result<Self> {
        let script = format!(
            "for note in {STARTED} {PERSISTENT}/* {VOLATILE}*/*; do [ -e $note ] && echo $note; done
            read -r pid <{VOLATILE}/pid && kill -0 $pid && echo busy"
        );
        let output = exec::output(guest, shell(&script, [])).await?;
        Ok(Self(String::from_utf8_lossy(&output.stdout).into_owned()))
    }

    pub(super) fn has(&self, note: &str) -> bool {
        self.0.lines().any(|line| line == note)
    }

    pub(super) fn has_any(&self, prefix: &str) -> bool {
        self.0.lines().any(|line| line.starts_with(prefix))
    }

    pub(super) fn has_finished(&self, stage: Stage) -> bool {
        note_of(stage).is_some_and(|note| self.has(&note))
    }

    /// Returns whether commands from before `postAttachCommand` are running.
    pub(super) fn is_busy(&self) -> bool {
        self.has("busy")
    }
}

fn note_of(stage: Stage) -> Option<String> {
    match stage {
        Stage::PostAttach => None,
        Stage::PostStart => Some(STARTED.to_owned()),
        once => Some(format!("{PERSISTENT}/{}", once.key())),
    }
}

/// Returns the script that runs `stages` in order, and the description of each of its commands.
fn script(record: &Record, stages: &[Stage]) -> (String, Vec<String>) {
    let mut script = String::new();
    let mut descriptions = Vec::new();
    for stage in stages {
        // The pid file tells other `tow` processes that a stage is running. It is removed once the
        // stage's note is written.
        let note = note_of(*stage);
        if note.is_some() {
            let _ = writeln!(script, "echo $$ >{VOLATILE}/pid");
        }

        for (origin, commands) in record.commands(*stage) {
            // The commands of one layer run in parallel, each as a numbered job. The layers run one
            // after the other.
            let numbers = descriptions.len()..descriptions.len() + commands.len();
            for (number, (name, argv)) in numbers.clone().zip(commands) {
                let words: Vec<String> = argv.iter().map(|word| quote(word)).collect();
                let _ = writeln!(script, "(exec {}) & job{number}=$!", words.join(" "));
                descriptions.push(describe(*stage, name, origin));
            }

            // All commands end before the first failure among them is reported.
            for number in numbers.clone() {
                let _ = writeln!(script, "wait $job{number}; code{number}=$?");
            }
            for number in numbers {
                let fail = format!(": >{VOLATILE}/failed.{number}; exit $code{number}");
                let _ = writeln!(script, "if [ $code{number} != 0 ]; then {fail}; fi");
            }
        }

        if let Some(note) = note {
            let _ = writeln!(script, ": >{note}; rm -f {VOLATILE}/pid");
        }
    }
    (script, descriptions)
}

/// Describes a command by its stage, and by its name and its origin if it has them.
fn describe(stage: Stage, name: &str, origin: &str) -> String {
    let mut description = stage.key().to_owned();
    if !name.is_empty() {
        let _ = write!(description, " `{}`", human::excerpt(name));
    }
    if !origin.is_empty() {
        let _ = write!(description, " of `{}`", human::excerpt(origin));
    }
    description
}

/// Runs `stages` and shows their output. After `timeout`, they continue in the background.
pub(super) async fn run(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    record: &Record,
    stages: &[Stage],
    timeout: Option<Duration>,
    relay: &impl Relay,
) -> Result<()> {
    let Some(first) = stages.first() else { return Ok(()) };
    let keys = stages.iter().map(|stage| stage.key()).collect::<Vec<_>>().join(", ");
    if !guest.reporter().is_quiet() {
        guest.reporter().note(format!("running {keys}"));
    }

    let (script, descriptions) = script(record, stages);
    let seconds = timeout.map(|timeout| timeout.as_secs().to_string()).unwrap_or_default();
    let log = log(*first);
    let mut start = shell(RUNNER, [&*log, &seconds, &script]);
    record.apply(sandbox, &mut start);
    let exit = relay.run_hook(guest, start).await?.exit();
    if exit == Exit::OK {
        return Ok(());
    }

    // The script has left a note with the number of the command that failed.
    let notes = Notes::read(guest).await?;
    let failed =
        (0..descriptions.len()).find(|number| notes.has(&format!("{VOLATILE}/failed.{number}")));
    let what = failed.map_or(&keys, |number| &descriptions[number]);
    let hint = format!(
        "`tow run --devcontainer` tries again with the current file; `tow exec {} -- CMD` skips it",
        guest.name()
    );
    Err(Failure::new(format!("devcontainer.json: {what} failed with exit code {}", exit.0))
        .hint(hint))
}
