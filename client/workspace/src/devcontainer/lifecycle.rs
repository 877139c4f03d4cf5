//! Prepares a dev container for a command: its services, paths and entrypoints after each start, and
//! the lifecycle commands that are due.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use towline_proto::ids::SandboxId;
use towline_proto::v1;
use towline_sdk::user::UserSpec;
use towline_sdk::{ErrorKind, exec, human, ids};

use super::hooks::{self, Notes, PERSISTENT, VOLATILE, quote, shell};
use super::layer::Stage;
use super::record::{Record, Setup, has_record};
use super::{probe, services};
use crate::command::relay::Relay;
use crate::error::{Context as _, Exit, Failure, Result};
use crate::frontend::Reporter;
use crate::guest::Guest;
use crate::lock;
use crate::signal::Termination;

const SETUP: &str = include_str!("setup.sh");
/// The time that a command waits for a `postStartCommand`, which may be a server.
const POST_START_TIMEOUT: Duration = Duration::from_secs(30);
/// The time in which a stage after `waitFor` can still show its output, or fail.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of the sandbox's warnings that are shown.
const WARNINGS_MAX: usize = 20;

/// The reason for running lifecycle commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// The sandbox is about to be used.
    Start,
    /// A user also opens a shell, so `postAttachCommand` runs too.
    Attach,
}

/// The exclusive right to run a sandbox's lifecycle commands. Empty for other sandboxes.
pub struct LifecycleCommands(Option<(Record, Notes, File)>);

impl std::fmt::Debug for LifecycleCommands {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LifecycleCommands").finish_non_exhaustive()
    }
}

/// Returns the last stage that a caller waits for, and how long it waits for the later ones.
///
/// A person at a shell follows the specification. A program needs the results of the stages that run
/// once, so it waits for them unless the file says otherwise.
fn patience(wait_for: Option<Stage>, is_interactive: bool) -> (Stage, Duration) {
    match wait_for {
        Some(stage) => (stage, BACKGROUND_TIMEOUT),
        None if is_interactive => (Stage::UpdateContent, BACKGROUND_TIMEOUT),
        None => (Stage::PostCreate, POST_START_TIMEOUT),
    }
}

/// Returns the stages that have commands and have not finished.
fn due(record: &Record, notes: &Notes, occasion: Occasion) -> Vec<Stage> {
    let unfinished = Stage::ALL.into_iter().filter(|stage| match stage {
        Stage::PostAttach => occasion == Occasion::Attach,
        other => !record.done.contains(other) && !notes.has_finished(*other),
    });
    unfinished.filter(|stage| record.commands(*stage).next().is_some()).collect()
}

impl LifecycleCommands {
    /// Waits for other `tow` processes, and sets up a sandbox that has just started. Cancel-safe.
    pub async fn lock(
        guest: &Guest<'_>,
        sandbox: &v1::Sandbox,
        reporter: &dyn Reporter,
    ) -> Result<Self> {
        if !has_record(sandbox) {
            return Ok(Self(None));
        }

        let id = ids::id_text::<SandboxId>(&sandbox.id);
        let name = format!("devcontainer-{id}");
        let lock = lock::take(&name, "the lifecycle commands of another `tow`", reporter).await?;
        let Some(mut record) = Record::load(sandbox)? else { return Ok(Self(None)) };
        let notes = match Notes::read(guest).await {
            // An image without a shell can be used as long as nothing has to be run in it.
            Err(error) if lacks_shell(&error) && !record.needs_shell() => {
                record.env = Some(probe::remote_env(&record, "")?);
                return record.store(sandbox).map(|()| Self(None));
            }
            notes => notes?,
        };

        let of_first_version = Setup::default();
        let setup = record.setup.as_ref().unwrap_or(&of_first_version);
        // A fork has its parent's notes and processes, but not its services or host names. The note
        // of the set-up therefore has the sandbox's id in its name.
        let note = format!("{VOLATILE}-root/{id}");
        let is_set_up = notes.has(&note);
        let hosts = services::provide(guest, sandbox, &setup.services, is_set_up).await?;
        if !is_set_up {
            let has_workdir = set_up(guest, sandbox, setup, &hosts, &note).await?;
            start_entrypoint(guest, setup, &notes).await?;
            record.workdir = if has_workdir { setup.mounts.workdir.clone() } else { None };

            // The variables may differ after a start, so `record_progress` has to find them again.
            record.env = None;
        }

        record_progress(guest, sandbox, &mut record, &notes).await?;
        Ok(Self(Some((record, notes, lock))))
    }

    /// Runs the commands that are due, and forwards signals to them. A stage that fails runs again
    /// before the next command.
    pub async fn run(
        self,
        guest: &Guest<'_>,
        sandbox: &v1::Sandbox,
        occasion: Occasion,
        relay: &impl Relay,
    ) -> Result<()> {
        let Some((mut record, mut notes, _lock)) = self.0 else { return Ok(()) };
        let reporter = guest.reporter();
        let is_interactive = occasion == Occasion::Attach && reporter.is_terminal();
        let (last, timeout) = patience(record.wait_for(), is_interactive);
        let mut stages = due(&record, &notes, occasion);

        // Run the stages that the caller waits for, one by one. An earlier `tow` may have left one
        // running in the background, and then that run counts.
        while let Some(stage) = stages.first().copied().filter(|stage| *stage <= last) {
            if notes.is_busy() {
                notes = wait_for(guest, stage).await?;
            }
            if !notes.has_finished(stage) {
                hooks::run(guest, sandbox, &record, &[stage], None, relay).await?;
                notes = Notes::read(guest).await?;
            }
            record_progress(guest, sandbox, &mut record, &notes).await?;
            stages.remove(0);
            stages.retain(|stage| !notes.has_finished(*stage));
        }

        // Start the later stages, which go on in the background after the timeout. The longer timeout
        // is not meant for `postAttachCommand`, so with it each stage runs by itself.
        let group_size = if timeout > BACKGROUND_TIMEOUT { 1 } else { Stage::ALL.len() };
        for group in stages.chunks(group_size) {
            if notes.is_busy() {
                break;
            }
            let timeout = if group[0] == Stage::PostAttach { BACKGROUND_TIMEOUT } else { timeout };
            hooks::run(guest, sandbox, &record, group, Some(timeout), relay).await?;
            notes = Notes::read(guest).await?;
            let unfinished = group.iter().find(|stage| !notes.has_finished(**stage));
            if let Some(stage) = unfinished
                && notes.is_busy()
                && !reporter.is_quiet()
            {
                reporter.note(format!(
                    "{0} continues in the background, with its output in {1}; \
                     `\"waitFor\": \"{0}\"` waits for it",
                    stage.key(),
                    hooks::log(group[0])
                ));
            }
        }

        record_progress(guest, sandbox, &mut record, &notes).await
    }
}

/// Prepares a dev container that was started without a command. Its first commands need the synced
/// folder, so a sandbox that has yet to run them is left alone.
pub(crate) async fn resume(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    relay: &impl Relay,
) -> Result<()> {
    let Some(record) = Record::load(sandbox)?.filter(|record| record.env.is_some()) else {
        return Ok(());
    };
    let notes = Notes::read(guest).await?;
    if due(&record, &notes, Occasion::Start).iter().any(|stage| stage.runs_once()) {
        return Ok(());
    }
    let lifecycle = LifecycleCommands::lock(guest, sandbox, guest.reporter()).await?;
    lifecycle.run(guest, sandbox, Occasion::Start, relay).await
}

/// Waits until a stage that an earlier command left in the background has ended. A signal ends the
/// wait, and leaves the stage running.
async fn wait_for(guest: &Guest<'_>, stage: Stage) -> Result<Notes> {
    let mut signals = Termination::listen().context("installing signal handlers")?;
    if !guest.reporter().is_quiet() {
        guest
            .reporter()
            .note(format!("waiting for {}, whose output is in {PERSISTENT}", stage.key()));
    }

    let polling = Box::pin(async {
        loop {
            let notes = Notes::read(guest).await?;
            if !notes.is_busy() || notes.has_finished(stage) {
                return Ok(notes);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    signals.or(polling).await.map_err(|signal| {
        Failure::new(format!("interrupted; {} continues in the background", stage.key()))
            .code(Exit::of_signal(signal).0)
    })?
}

/// Records the stages that have finished, and finds the variables again if any has.
async fn record_progress(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    record: &mut Record,
    notes: &Notes,
) -> Result<()> {
    let finished: Vec<Stage> = Stage::ALL
        .into_iter()
        .filter(|stage| {
            stage.runs_once() && notes.has_finished(*stage) && !record.done.contains(stage)
        })
        .collect();
    if finished.is_empty() && record.env.is_some() {
        return Ok(());
    }
    record.done.extend(finished);
    probe::update(guest, record).await?;
    record.store(sandbox)
}

/// Creates the links and directories, and adds `hosts` to `/etc/hosts`. Returns whether the working
/// directory exists.
async fn set_up(
    guest: &Guest<'_>,
    sandbox: &v1::Sandbox,
    setup: &Setup,
    hosts: &str,
    note: &str,
) -> Result<bool> {
    let folder = sandbox.spec.as_ref().and_then(|spec| spec.folder.as_ref());
    let folder = quote(&String::from_utf8_lossy(folder.map_or(&[], |folder| &folder.path)));

    // The script's last command decides its exit status. With a working directory, that is the test
    // of whether it exists.
    let mut lines = vec![SETUP.to_owned(), "exec 2>&1".to_owned()];
    for (link, source) in &setup.mounts.links {
        lines.push(format!("link {} {}", quote_path(link), quote_path(source)));
    }
    for (path, source) in &setup.mounts.directories {
        let source = source.as_deref().map(quote_path).unwrap_or_default();
        // The workspace folder belongs to the sandbox's user.
        lines
            .push(format!("directory {} \"$(stat -c %u:%g {folder})\" {source}", quote_path(path)));
    }
    lines.push(format!("printf %s {} >>/etc/hosts", quote(hosts)));
    lines.push(format!(
        "mkdir -p {PERSISTENT} {VOLATILE}-root && chmod 1777 {PERSISTENT} && : >{note}"
    ));
    if let Some(workdir) = setup.mounts.workdir.as_deref().map(quote_path) {
        lines.push(format!("[ -e {workdir} ] || link {workdir} {folder}; [ -d {workdir} ]"));
    }

    let script = lines.join("\n");
    let mut command = shell(&script, []);
    as_user("0", &mut command)?;
    let output = exec::output(guest, command).await?;
    for line in String::from_utf8_lossy(&output.stdout).lines().take(WARNINGS_MAX) {
        guest.reporter().warning(format!("devcontainer.json: {}", human::excerpt(line)));
    }
    Ok(output.status.success())
}

fn quote_path(path: &Path) -> String {
    quote(&path.to_string_lossy())
}

/// Starts the entrypoints of the features, and the container's own command, in the background.
async fn start_entrypoint(guest: &Guest<'_>, setup: &Setup, notes: &Notes) -> Result<()> {
    if setup.entrypoint.is_empty() || notes.has_any(&format!("{VOLATILE}-root/")) {
        return Ok(());
    }
    let script = format!(r#"/bin/sh -c "$1" </dev/null >{PERSISTENT}/entrypoint.log 2>&1 &"#);
    let mut command = shell(&script, [&*setup.entrypoint]);
    as_user(&setup.entrypoint_user, &mut command)?;
    exec::output(guest, command).await?;
    Ok(())
}

fn lacks_shell(error: &Failure) -> bool {
    error.sdk_kind() == Some(ErrorKind::Stream(v1::StreamErrorCode::CommandNotFound))
}

fn as_user(user: &str, command: &mut v1::ExecStart) -> Result<()> {
    user.parse::<UserSpec>().map_err(Failure::other)?.apply(command);
    Ok(())
}
