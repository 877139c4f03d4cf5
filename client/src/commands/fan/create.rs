//! `tow fan NAME`: prepares the source sandbox and creates a run set.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use towline_proto::limits::{ATTEMPTS_MAX, RUN_SET_BYTES_MAX};
use towline_proto::v1::{self};
use towline_sdk::views::RunSetView;
use towline_sdk::{human, run_sets, small_file};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::images::second_copy;
use towline_workspace::{parse, run_set, sandbox};

use super::show;
use crate::args::{AddedFlags, EnvArgs};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Size limit of a file of `--each`. Its text must fit in one environment variable.
const PROMPT_BYTES_MAX: u64 = 120 << 10;
/// Length limit of an attempt's label, in characters.
const LABEL_MAX: usize = 60;

/// The arguments that describe a new run set.
#[derive(Debug, Args)]
#[command(arg = AddedFlags::branch("End each attempt as the local git branch BRANCH-NUMBER"))]
pub struct NewRunSetArgs {
    /// Name or ID of the prepared sandbox that each attempt is a copy of
    #[arg(value_name = "NAME", required = true)]
    pub source: Option<String>,
    /// Number of attempts; with --each, per file
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub count: u16,
    /// Run attempts for each file, with its path in $TOWLINE_ITEM and its text in $TOWLINE_PROMPT
    #[arg(long, value_name = "FILE", num_args = 1..)]
    pub each: Vec<PathBuf>,
    /// Command line of each attempt, for /bin/sh
    #[arg(long, value_name = "COMMAND", required = true)]
    pub cmd: Option<OsString>,
    /// Command line that judges a result, after a restart and without a network
    #[arg(long, value_name = "COMMAND")]
    pub check: Option<OsString>,
    /// Name of the run set [default: the sandbox's]
    #[arg(long, value_name = "SET")]
    pub name: Option<String>,
    /// Run at most this many attempts at once
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=256))]
    pub parallel: Option<u32>,
    /// Time limit of each command and of each check, for example 30m
    #[arg(long, value_name = "DURATION", value_parser = parse::timeout_s)]
    pub timeout: Option<u64>,
    /// Cancel the remaining attempts on this event
    #[arg(long, value_enum, value_name = "EVENT")]
    pub stop_on: Option<StopOn>,
    /// Give up on attempts after waiting this long for capacity or quota [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = wait_s)]
    pub wait: Option<u64>,
    /// Environment flags.
    #[command(flatten)]
    pub variables: EnvArgs,
    /// Allow secrets at this absolute path in the image from which copies start (repeatable)
    #[arg(long, value_name = "PATH")]
    pub allow_secret: Vec<String>,
    /// Print the run set's name instead of waiting for its results
    #[arg(short, long)]
    pub detach: bool,
}

/// The values of `--stop-on`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum StopOn {
    /// An attempt has passed
    FirstPass,
}

fn wait_s(text: &str) -> Result<u64, String> {
    match parse::timeout_s(text) {
        Ok(0) => Err("expected a duration, such as 30m".to_owned()),
        parsed => parsed,
    }
}

pub(super) async fn run(args: NewRunSetArgs, branch: Option<String>, env: &Env) -> Outcome {
    let spec = args.to_spec()?;

    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let source = sandbox::find(&cluster, args.source.as_deref().unwrap_or_default()).await?;
    if let Some(prefix) = &branch {
        run_set::branches::check(&source, prefix, spec.items.len()).await?;
    }

    let name = args.name.as_deref();
    let set = run_set::create(&cluster, source, spec, name, &args.allow_secret, env).await?;
    if !set.budget_warning.is_empty() {
        env.printer.warning(human::printable(&set.budget_warning));
    }
    if let Some(prefix) = &branch {
        run_set::branches::request(&set, prefix)?;
    }

    let name = &run_sets::name(&set);
    if !args.detach {
        env.printer
            .hint(format!("run set {name} continues without this command: `tow fan show {name}`"));
        return Ok(show::verdict(&show::show(&cluster, set, true, env).await?));
    }

    run_set::wait_for_snapshot(&cluster, &set, env).await?;
    second_copy::wait_for_run_set(&cluster, &set, env).await;
    env.printer.result(&RunSetView::from(&set), name)?;
    let branches = if branch.is_some() { ", and creates their branches" } else { "" };
    env.printer.hint(format!("`tow fan show {name}` shows its attempts{branches}"));
    Ok(Exit::OK)
}

impl NewRunSetArgs {
    /// Validates the arguments. The name, the source and the image are left empty.
    fn to_spec(&self) -> anyhow::Result<v1::RunSetSpec> {
        let count = usize::from(self.count);
        let total = count * self.each.len().max(1);
        if total > ATTEMPTS_MAX {
            let text = format!("{total} attempts are over the limit of {ATTEMPTS_MAX}");
            return Err(Failure::usage(text).into());
        }
        if let Some(path) = self.allow_secret.iter().find(|path| !path.starts_with('/')) {
            return Err(
                Failure::usage(format!("`{}` is not absolute", human::excerpt(path))).into()
            );
        }

        let argv = shell_line("--cmd", self.cmd.as_ref())?;
        let plain = v1::RunSetItem { argv, env: self.variables.collect()?, ..Default::default() };
        let mut distinct_items: Vec<_> =
            self.each.iter().map(|file| item_for(file, &plain)).collect::<Result<_, _>>()?;
        if distinct_items.is_empty() {
            distinct_items.push(plain);
        }

        let stop_on = self.stop_on.map_or(v1::StopOn::Unspecified, |_| v1::StopOn::FirstPass);
        let spec = v1::RunSetSpec {
            items: distinct_items
                .into_iter()
                .flat_map(|item| std::iter::repeat_n(item, count))
                .collect(),
            check: shell_line("--check", self.check.as_ref())?,
            parallel: self.parallel.unwrap_or(0),
            timeout_s: self.timeout.unwrap_or(0),
            stop_on: stop_on.into(),
            wait_s: self.wait.unwrap_or(0),
            ..v1::RunSetSpec::default()
        };

        if prost::Message::encoded_len(&spec) > RUN_SET_BYTES_MAX {
            let limit = human::bytes(RUN_SET_BYTES_MAX as u64);
            let text =
                format!("the commands and prompts of all attempts are over the limit of {limit}");
            return Err(Failure::usage(text).hint("keep long texts in files of the folder").into());
        }
        Ok(spec)
    }
}

/// Returns the arguments that run a command line; none without a line.
fn shell_line(flag: &str, line: Option<&OsString>) -> Result<Vec<Vec<u8>>, Failure> {
    match line.map(|line| line.as_bytes()) {
        None => Ok(Vec::new()),
        Some(line) if line.trim_ascii().is_empty() => {
            Err(Failure::usage(format!("`{flag}` is empty")))
        }
        Some(line) => Ok(vec![b"/bin/sh".to_vec(), b"-c".to_vec(), line.to_vec()]),
    }
}

/// Returns the item for a file of `--each`. Its name and text are passed only in variables, so the shell
/// never interprets them.
fn item_for(file: &Path, plain: &v1::RunSetItem) -> Result<v1::RunSetItem, Failure> {
    let shown = human::printable(&file.to_string_lossy());
    let text = read_prompt(file)
        .map_err(|error| Failure::usage(format!("could not read `{shown}`")).because(error))?;

    let mut item = v1::RunSetItem { label: human::shortened(&shown, LABEL_MAX), ..plain.clone() };
    item.env.push([b"TOWLINE_ITEM=", file.as_os_str().as_bytes()].concat());
    item.env.push(format!("TOWLINE_PROMPT={text}").into_bytes());
    Ok(item)
}

fn read_prompt(file: &Path) -> anyhow::Result<String> {
    let text = towline_proto::text::decode(&small_file::read(file, PROMPT_BYTES_MAX)?)?;
    anyhow::ensure!(!text.contains('\0'), "it contains a NUL byte");
    Ok(text)
}
