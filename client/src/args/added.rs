//! The flags that were added to commands after their release: those that put a sandbox's commits on a
//! local branch, `tow run --job`, `tow doctor --cluster`, `tow up --isolation`, and a shortened `--exec`.
//!
//! The fields of the commands' argument types are released, and a new one would break code that builds
//! them. These flags are therefore read separately, and passed to a command beside its arguments.

use clap::{Arg, ArgAction, ArgMatches};
use towline_proto::ids::ExecId;
use towline_sdk::ids;

const BRANCH: &str = "sandbox-branch";
const CLUSTER: &str = "test-cluster";
const EXEC: &str = "exec";
const HOST_ISOLATION: &str = "host-isolation";
const JOB: &str = "as-job";
const SQUASH: &str = "squash-commits";

/// The values of the flags.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct AddedFlags {
    /// The branch of new sandboxes.
    pub(crate) branch: Option<String>,
    /// Whether `tow apply --branch` makes a single commit.
    pub(crate) squash: bool,
    /// Whether `tow run` submits a job.
    pub(crate) job: bool,
    /// Whether `tow doctor` tests the cluster.
    pub(crate) cluster: bool,
    /// Whether `tow up --host` sets up nodes with process isolation.
    pub(crate) process_hosts: bool,
    /// The value of `--exec`, if it is only the start of an id.
    pub(crate) exec_start: Option<String>,
}

impl AddedFlags {
    /// Reads the flags of the innermost command.
    pub(crate) fn of(matches: &ArgMatches) -> Self {
        if let Some((_, nested)) = matches.subcommand() {
            return Self::of(nested);
        }
        Self {
            branch: matches.try_get_one::<String>(BRANCH).ok().flatten().cloned(),
            squash: matches!(matches.try_get_one::<bool>(SQUASH), Ok(Some(true))),
            job: matches!(matches.try_get_one::<bool>(JOB), Ok(Some(true))),
            cluster: matches!(matches.try_get_one::<bool>(CLUSTER), Ok(Some(true))),
            process_hosts: matches!(matches.try_get_one::<String>(HOST_ISOLATION), Ok(Some(_))),
            exec_start: exec_start(matches),
        }
    }

    /// Returns the definition of `--branch`.
    pub(crate) fn branch(help: &'static str) -> Arg {
        Arg::new(BRANCH).long("branch").value_name("BRANCH").help_heading(None).help(help)
    }

    /// Returns the definition of `--cluster`.
    pub(crate) fn cluster() -> Arg {
        Arg::new(CLUSTER)
            .long("cluster")
            .action(ArgAction::SetTrue)
            .conflicts_with_all(["fix", "self_test"])
            .help_heading(None)
            .help("Test the cluster instead, with the largest free sandbox on each kind of node")
    }

    /// Returns the definition of `tow up --isolation`.
    pub(crate) fn host_isolation() -> Arg {
        Arg::new(HOST_ISOLATION)
            .long("isolation")
            .value_name("ISOLATION")
            .value_parser(["process"])
            .requires("host")
            .help("Share each machine's kernel and GPUs with the sandboxes of one project")
    }

    /// Returns the definition of `--job`.
    pub(crate) fn job() -> Arg {
        Arg::new(JOB)
            .long("job")
            .action(ArgAction::SetTrue)
            .help_heading(None)
            .help("Queue the command with a copy of the folder, and print the job's name")
    }

    /// Returns the definition of `--squash`.
    pub(crate) fn squash() -> Arg {
        Arg::new(SQUASH)
            .long("squash")
            .action(ArgAction::SetTrue)
            .requires("branch")
            .help("With --branch, make a single commit instead of keeping the sandbox's")
    }
}

/// Parses the value of `--exec`. The start of an id is padded with zeros, which only fills the command's
/// field until the whole id has been looked up.
pub(crate) fn parse_exec_id(text: &str) -> Result<ExecId, String> {
    if !ids::is_shortened(text, ExecId::PREFIX) {
        return text.parse::<ExecId>().map_err(|error| error.to_string());
    }

    let width = ExecId::from_bytes([0; 16]).to_string().len();
    format!("{text:0<width$}").parse().map_err(|_| {
        "this is not the start of an ID; `tow top --commands` lists the IDs".to_owned()
    })
}

fn exec_start(matches: &ArgMatches) -> Option<String> {
    let text = matches.try_get_raw(EXEC).ok()??.next()?.to_str()?;
    if ids::is_shortened(text, ExecId::PREFIX) { Some(text.to_owned()) } else { None }
}
