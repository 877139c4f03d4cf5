//! Starts an exec: creates its descriptors, clones the child, reads its report and spawns the IO
//! tasks.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};
use rustix::process::Pid;
use tokio::io::AsyncReadExt;
use towline_proto::v1::{ExecInfo, ExecStart, ProcessEvent, StreamErrorCode, Terminal, User};

use super::child::{Child, REPORT_LEN, Stage};
use super::input_wait::{self, Input};
use super::output::Output;
use super::plan::{Plan, plan};
use super::pumps::{OutputKind, pump_output, pump_terminal_input, settle};
use super::spool::Spool;
use super::table::ExecTable;
use super::{Exec, ExecKey, Phase, Running, end, hang_up, input_pipe, job};
use crate::events;
use crate::fuse::stale;
use crate::nonblocking::NonBlocking;
use crate::refusal::Refusal;
use crate::workload::{ExecCgroup, Workload};

/// The guest agent's ends of a process's stdio.
struct ParentStdio {
    stdin: Option<OwnedFd>,
    stdout: OwnedFd,
    stderr: Option<OwnedFd>,
    terminal: bool,
}

/// Creates the outputs of a new exec, spooled if it is detached.
pub(crate) fn outputs(
    start: &ExecStart,
    key: &ExecKey,
    workload: &Workload,
) -> Result<[Output; 2], Refusal> {
    if !start.detached {
        return Ok([Output::in_memory(), Output::in_memory()]);
    }

    let name = hex::encode(key);
    Ok([spooled_output(workload, &name, "out")?, spooled_output(workload, &name, "err")?])
}

fn spooled_output(workload: &Workload, name: &str, extension: &str) -> Result<Output, Refusal> {
    let spool = Spool::create(&workload.spool().join(format!("{name}.{extension}")))
        .map_err(|error| Refusal::io("cannot create the spool for the command's output", &error))?;
    Ok(Output::spooled(spool))
}

/// Starts the process and the tasks that serve it. On success the exec is `Running`.
pub(crate) async fn start(
    table: &Arc<ExecTable>,
    exec: &Arc<Exec>,
    start: ExecStart,
) -> Result<(), Refusal> {
    let workload = table.workload();
    let settings = table.settings();
    let become_user = workload.becomes_users();
    let is_followed = exec.lock().stdout.is_followed();
    let no_stdin =
        start.stdin_closed || (start.detached && start.terminal.is_none() && !is_followed);
    if is_followed {
        events::requested(&exec.key, &start);
    }

    // Reads sandbox files, which may block on a remote image.
    let plan =
        tokio::task::spawn_blocking(move || plan(&start, &settings, become_user)).await.map_err(
            |_| Refusal::new(StreamErrorCode::Internal, "could not prepare the command"),
        )??;
    let plan = with_engine(workload, plan).await;

    // Create everything that the child needs.
    let (ends, stdio) = match &plan.terminal {
        Some(terminal) => terminal_ends(workload, terminal, &plan)
            .map_err(|error| Refusal::io("cannot create a terminal", &error))?,
        None => pipe_ends(no_stdin, plan.user.as_ref())
            .map_err(|error| Refusal::io("cannot create pipes for the command", &error))?,
    };
    let entry = workload.enter().await?;
    let cgroup = workload.exec_cgroup(&exec.key)?;
    let (report, child_report) = pipe_with(PipeFlags::CLOEXEC)
        .map_err(|error| Refusal::io("cannot create a pipe for the command", &error.into()))?;

    let description = describe(&plan);
    let job_control = plan.job_control;
    let cgroup_folder = cgroup.as_ref().map(ExecCgroup::open).transpose()?;
    let command = announce(exec, &plan, cgroup_folder.as_ref());
    let child = Child::new(plan, stdio, child_report, entry.init.clone(), cgroup_folder);
    let (pid, pidfd) = entry.spawner.spawn(child).await.map_err(|error| no_process(&error))?;

    match child_result(report, &description).await {
        Ok(ns_pid) => {
            if job_control && let Err(error) = job::watch(Arc::clone(exec), pid) {
                crate::agent::log(&format!("cannot watch a command for stops: {error}"));
            }
            run(table, exec, ends, (pid, ns_pid), pidfd, cgroup, command)
                .map_err(|error| Refusal::io("cannot register the command's descriptors", &error))
        }
        Err(refusal) => {
            // The child exits by itself but must be reaped.
            if let Ok(exit) = NonBlocking::new(pidfd) {
                tokio::spawn(async move {
                    let _ = exit.ready().await;
                    let _ =
                        rustix::process::waitpid(Some(pid), rustix::process::WaitOptions::NOHANG);
                    drop(cgroup);
                });
            }
            Err(refusal)
        }
    }
}

/// Announces a command to the sandbox's feed.
fn announce(exec: &Exec, plan: &Plan, cgroup: Option<&OwnedFd>) -> events::Command {
    let user = plan.user.clone().unwrap_or_default();
    let process = ProcessEvent {
        argv: plan.argv.iter().map(|argument| argument.as_bytes().to_vec()).collect(),
        cwd: plan.cwd.as_bytes().to_vec(),
        uid: user.uid,
        ..ProcessEvent::default()
    };
    events::Command::new(&exec.key, process, user.name, cgroup)
}

/// Waits for the sandbox's container engine, if it has one, and adds its variable to the plan.
async fn with_engine(workload: &Workload, mut plan: Plan) -> Plan {
    let Some(engine) = workload.engine() else { return plan };
    // A command may repair an engine that is down. One that fails is told of the fault.
    let _ = engine.ready().await;
    if let Some((name, value)) = plan.user.as_ref().and_then(|user| engine.variable_for(user)) {
        let prefix = format!("{name}=");
        if !plan.env.iter().any(|variable| variable.as_bytes().starts_with(prefix.as_bytes())) {
            plan.env.extend(std::ffi::CString::new(prefix + &value));
        }
    }
    plan
}

/// The command, directory and user, for error messages.
pub(super) struct Description {
    command: String,
    cwd: String,
    user: String,
}

pub(super) fn describe(plan: &Plan) -> Description {
    Description {
        command: plan.argv[0].to_string_lossy().into_owned(),
        cwd: plan.cwd.to_string_lossy().into_owned(),
        user: plan.user.as_ref().map_or_else(String::new, |user| user.name.clone()),
    }
}

fn no_process(error: &io::Error) -> Refusal {
    if error.kind() == io::ErrorKind::WouldBlock {
        return Refusal::new(
            StreamErrorCode::Limit,
            "the sandbox has reached its process limit: stop some processes, or `tow stop` it",
        );
    }
    Refusal::io("cannot create a process", error)
}

/// Spawns the IO and exit tasks, after which the exec runs independently.
fn run(
    table: &Arc<ExecTable>,
    exec: &Arc<Exec>,
    ends: ParentStdio,
    (pid, ns_pid): (Pid, u32),
    pidfd: OwnedFd,
    cgroup: Option<ExecCgroup>,
    mut command: events::Command,
) -> io::Result<()> {
    command.started(ns_pid);
    let exit = NonBlocking::new(pidfd)?;
    let stdout = Arc::new(NonBlocking::new(ends.stdout)?);
    let stderr = ends.stderr.map(NonBlocking::new).transpose()?.map(Arc::new);
    let terminal = ends.terminal.then(|| Arc::clone(&stdout));
    let stdin = match (&terminal, ends.stdin) {
        (Some(terminal), _) => Some(Arc::clone(terminal)),
        (None, Some(stdin)) => Some(Arc::new(NonBlocking::new(stdin)?)),
        (None, None) => None,
    };
    let is_terminal = terminal.is_some();

    let logs = table.workload().logs().clone();
    if exec.keeps_log {
        logs.begin(ExecInfo { pid: ns_pid, ..exec.info.clone() });
    }
    if exec.lock().stdout.is_followed() {
        logs.begin_shared();
    }

    // Publish the running state before any task can act on it.
    exec.change(|state| {
        if stdin.is_none() {
            state.stdin.kill();
        }
        state.stderr.closed = stderr.is_none();
        state.ns_pid = ns_pid;
        state.phase = Phase::Running(Running { pid, terminal, exited: None });
    });
    if exec.is_detached_main() {
        table.report_detached();
    }

    if let Some(stdin) = stdin {
        let input = if is_terminal { Input::Terminal } else { Input::pipe(&*stdin) };
        tokio::spawn(input_wait::watch(Arc::clone(table), Arc::clone(exec), input));
        if is_terminal {
            hang_up::spawn_pump(exec, pump_terminal_input(Arc::clone(exec), stdin));
        } else {
            tokio::spawn(input_pipe::pump(Arc::clone(exec), stdin));
        }
    }
    let stdout_pump = pump_output(Arc::clone(exec), OutputKind::Stdout, stdout, logs.clone());
    hang_up::spawn_pump(exec, stdout_pump);
    if let Some(stderr) = stderr {
        tokio::spawn(pump_output(Arc::clone(exec), OutputKind::Stderr, stderr, logs.clone()));
    }

    let table = Arc::clone(table);
    let exec = Arc::clone(exec);
    tokio::spawn(async move {
        let engine = table.workload().engine();
        let ending = end::wait_for_exit(&exec, pid, exit, cgroup.as_ref(), engine).await;
        logs.exited(&exec.key, &ending.status);
        if exec.is_detached_main() {
            table.restarts().exited(exec.key, &ending.status).await;
        }
        command.exited(&exec, &ending.status);
        table.ended(&exec, &ending);
        drop(cgroup);
        settle(&exec).await;
        logs.finish(&exec.key);
    });
    Ok(())
}

/// Returns the child's pid in the workload's namespace, or the reason why it failed to start.
pub(super) async fn child_result(
    report: OwnedFd,
    description: &Description,
) -> Result<u32, Refusal> {
    let bytes = read_report(report)
        .await
        .map_err(|error| Refusal::io("cannot read the command's start report", &error))?;

    let mut pid = None;
    let mut failure = None;
    let (chunks, _) = bytes.as_chunks::<REPORT_LEN>();
    for chunk in chunks {
        let number = i32::from_le_bytes([chunk[1], chunk[2], chunk[3], chunk[4]]);
        match Stage::from_number(chunk[0]) {
            Some(Stage::Pid) => pid = u32::try_from(number).ok(),
            Some(stage) => failure = Some((stage, number)),
            None => {}
        }
    }

    match (failure, pid) {
        (Some((stage, errno)), _) => Err(explain(stage, errno, description)),
        (None, Some(pid)) => Ok(pid),
        (None, None) => Err(Refusal::new(
            StreamErrorCode::Limit,
            format!("`{}` was killed before it started", description.command),
        )),
    }
}

async fn read_report(report: OwnedFd) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let pipe = tokio::net::unix::pipe::Receiver::from_owned_fd(report)?;
    pipe.take(2 * REPORT_LEN as u64).read_to_end(&mut bytes).await?;
    Ok(bytes)
}

fn cannot_execute(message: String) -> Refusal {
    Refusal::new(StreamErrorCode::CannotExecute, message)
}

fn explain(stage: Stage, errno: i32, description: &Description) -> Refusal {
    let error = io::Error::from_raw_os_error(errno);
    let Description { command, cwd, user } = description;
    // These errors can mean that the program's file has changed on the client, under a local image.
    let is_stale = [libc::ESTALE, libc::EIO].contains(&errno) && stale::latest().is_some();

    match stage {
        Stage::Execute | Stage::Interpreter if is_stale => {
            cannot_execute(format!("cannot execute `{command}`: {}", stale::EXPLANATION))
        }
        Stage::Execute if errno == libc::ENOENT => Refusal::new(
            StreamErrorCode::CommandNotFound,
            if command.contains('/') {
                format!("`{command}` does not exist in the sandbox")
            } else {
                format!("`{command}`: command not found")
            },
        ),
        Stage::Execute => cannot_execute(format!("cannot execute `{command}`: {error}")),
        Stage::Interpreter if errno == libc::ENOENT => cannot_execute(format!(
            "cannot execute `{command}`: its interpreter or loader does not exist"
        )),
        Stage::Interpreter => cannot_execute(format!(
            "cannot execute `{command}`: exec format error; check its architecture"
        )),
        Stage::WorkingDirectory => cannot_execute(format!(
            "cannot enter the working directory `{cwd}` as `{user}`: {error}"
        )),
        Stage::User => cannot_execute(format!("cannot become user `{user}`: {error}")),
        Stage::Namespaces => Refusal::io("cannot enter the workload", &error),
        Stage::Terminal | Stage::Pid => Refusal::io("cannot set up the terminal", &error),
    }
}

/// Capacity of a command's pipes. Moderate, because the guest agent may have hundreds.
const PIPE_BYTES: usize = 256 << 10;

fn pipe_ends(no_stdin: bool, user: Option<&User>) -> io::Result<(ParentStdio, [OwnedFd; 3])> {
    let (stdout, child_stdout) = pipe_with(PipeFlags::CLOEXEC)?;
    let (stderr, child_stderr) = pipe_with(PipeFlags::CLOEXEC)?;
    let (child_stdin, stdin) = if no_stdin {
        (std::fs::File::open("/dev/null")?.into(), None)
    } else {
        let (read, write) = pipe_with(PipeFlags::CLOEXEC)?;
        (read, Some(write))
    };

    if let Some(user) = user {
        // Opening /dev/stdout and the like checks the pipe's owner.
        let owner = rustix::fs::Uid::from_raw(user.uid);
        for pipe in stdin.iter().chain([&stdout, &stderr]) {
            rustix::fs::fchown(pipe, Some(owner), None)?;
        }
    }

    for pipe in stdin.iter().chain([&stdout]) {
        // Larger pipes mean fewer context switches on an emulated CPU. Failure is harmless.
        let _ = fcntl_setpipe_size(pipe, PIPE_BYTES);
    }

    let ends = ParentStdio { stdin, stdout, stderr: Some(stderr), terminal: false };
    Ok((ends, [child_stdin, child_stdout, child_stderr]))
}

fn terminal_ends(
    workload: &Workload,
    terminal: &Terminal,
    plan: &Plan,
) -> io::Result<(ParentStdio, [OwnedFd; 3])> {
    let (master, slave) = workload.open_terminal()?;
    rustix::termios::tcsetwinsize(&master, window(terminal.rows, terminal.columns))?;
    if let Some(user) = &plan.user {
        let owner = rustix::fs::Uid::from_raw(user.uid);
        rustix::fs::fchown(&slave, Some(owner), None)?;
    }

    let stdio = [slave.try_clone()?, slave.try_clone()?, slave.try_clone()?];
    Ok((ParentStdio { stdin: None, stdout: master, stderr: None, terminal: true }, stdio))
}

/// Returns a window size, saturating each dimension at 65535.
pub(crate) fn window(rows: u32, columns: u32) -> rustix::termios::Winsize {
    rustix::termios::Winsize {
        ws_row: u16::try_from(rows).unwrap_or(u16::MAX),
        ws_col: u16::try_from(columns).unwrap_or(u16::MAX),
        ws_xpixel: 0,
        ws_ypixel: 0,
    }
}
