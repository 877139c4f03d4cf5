//! `tow fan NAME`: prepares the source sandbox and creates a run set.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use towline_proto::limits::{ATTEMPTS_MAX, RUN_SET_BYTES_MAX, RUN_SET_NAME_MAX};
use towline_proto::v1::{self, AllowedSecret, LayerCompression, SaveOpen};
use towline_sdk::config::EMBEDDED;
use towline_sdk::images::{self, SaveOutcome};
use towline_sdk::views::RunSetView;
use towline_sdk::{ErrorKind, human, small_file};

use super::show;
use crate::cluster::{Cluster, Start};
use crate::commands::image;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::folder::ProjectFolder;
use crate::spec::{self, EnvArgs};
use crate::sync::fork::Inheritance;
use crate::tunnel::guest::Guest;
use crate::{local_image, parse, review, sandbox};

/// Size limit of a file of `--each`. Its text must fit in one environment variable.
const PROMPT_BYTES_MAX: u64 = 120 << 10;
/// Length limit of an attempt's label, in characters.
const LABEL_MAX: usize = 60;

/// The arguments that describe a new run set.
#[derive(Debug, Args)]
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

pub(super) async fn run(args: NewRunSetArgs, env: &Env) -> Outcome {
    let mut spec = args.to_spec()?;
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let source = sandbox::find(&cluster, args.source.as_deref().unwrap_or_default()).await?;
    if cluster.context() != EMBEDDED && source.spec.as_ref().is_some_and(local_image::is_exported) {
        let text = "a run set cannot use the local image on a remote cluster: it would depend on \
                    this machine";
        return Err(Failure::new(text).hint("create the sandbox with another `--image`").into());
    }
    spec.name = choose_name(&cluster, args.name.as_deref(), &source).await?;
    spec.source_id = source.id.clone();
    let source = sandbox::ensure_running(&cluster, source, &env.printer).await?;
    let guest = Guest::of(env, cluster.clone(), &source)?;
    let state_id = review::base::run_set_state_id(&spec);
    if let Some(folder) = source.spec.as_ref().and_then(ProjectFolder::of_sandbox) {
        let synced = Box::pin(Inheritance::after_sync(&guest, &source, &folder, env)).await?;
        let _progress = env.printer.progress("recording the folder's state");
        towline_sync::forget(&state_id)?;
        synced.write_state(&state_id)?;
        synced.write_base(&folder, &state_id).await?;
    }
    if spec::host::is_local(&source) {
        let toolchains = spec::host::for_command(&source);
        spec.items.iter_mut().for_each(|item| item.env = [&toolchains[..], &item.env].concat());
    }
    match Box::pin(image_for_copies(&cluster, &guest, &source, &args, env)).await {
        Ok(digest) => spec.image_digest = digest,
        Err(error) => return towline_sync::forget(&state_id).and(Err(error)),
    }
    let set = match cluster.create_run_set(spec.clone()).await {
        Ok(set) => set,
        // After any other error, the set may exist.
        Err(error) if matches!(error.kind(), ErrorKind::Refused(_) | ErrorKind::InvalidInput) => {
            return towline_sync::forget(&state_id).and(Err(error.into()));
        }
        Err(error) => return Err(error.into()),
    };
    let name = &spec.name;
    if !args.detach {
        env.printer
            .hint(format!("run set {name} continues without this command: `tow fan show {name}`"));
        return Ok(show::verdict(&Box::pin(show::show(&cluster, set, true, env)).await?));
    }
    wait_for_snapshot(&cluster, &set, env).await?;
    match env.printer.json() {
        true => env.printer.view(&RunSetView::from(&set))?,
        false => env.printer.answer(name)?,
    }
    env.printer.hint(format!("`tow fan show {name}` shows its attempts"));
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
        let plain = v1::RunSetItem { label: String::new(), argv, env: self.variables.collect()? };
        let mut kinds: Vec<_> =
            self.each.iter().map(|file| item_for(file, &plain)).collect::<Result<_, _>>()?;
        if kinds.is_empty() {
            kinds.push(plain);
        }
        let stop_on = self.stop_on.map_or(v1::StopOn::Unspecified, |_| v1::StopOn::FirstPass);
        let spec = v1::RunSetSpec {
            items: kinds.into_iter().flat_map(|item| std::iter::repeat_n(item, count)).collect(),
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
    let read = || {
        let text = towline_proto::text::decode(&small_file::read(file, PROMPT_BYTES_MAX)?)?;
        anyhow::ensure!(!text.contains('\0'), "it contains a NUL byte");
        Ok(text)
    };
    let text = read()
        .map_err(|error| Failure::usage(format!("could not read `{shown}`")).because(error))?;
    let mut item = v1::RunSetItem { label: human::shortened(&shown, LABEL_MAX), ..plain.clone() };
    item.env.push([b"TOWLINE_ITEM=", file.as_os_str().as_bytes()].concat());
    item.env.push(format!("TOWLINE_PROMPT={text}").into_bytes());
    Ok(item)
}

/// Returns the requested name if it is free. The default is the source's name, with a suffix if that
/// is needed to keep the names of the set and its sandboxes unique.
async fn choose_name(
    cluster: &Cluster,
    requested: Option<&str>,
    source: &v1::Sandbox,
) -> anyhow::Result<String> {
    if let Some(name) = requested {
        if cluster.find_run_set(name).await?.is_none() {
            return Ok(name.to_owned());
        }
        let hint = format!("choose another `--name`, or remove it: `tow fan rm {name}`");
        return Err(Failure::new(format!("run set {name} already exists")).hint(hint).into());
    }
    let (sets, sandboxes) = (cluster.list_run_sets().await?, cluster.list_sandboxes(None).await?);
    let is_free = |name: &String| {
        let is_own = |rest: &str| rest == "base" || rest.parse::<u32>().is_ok();
        let mut taken = sandboxes.iter().filter_map(|it| Some(it.spec.as_ref()?.name.as_str()));
        !sets.iter().filter_map(|it| it.spec.as_ref()).any(|it| it.name == *name)
            && !taken.any(|it| it.strip_prefix(&format!("{name}-")).is_some_and(is_own))
    };
    let stem: String =
        sandbox::name(source).chars().take(RUN_SET_NAME_MAX - "-fan999".len()).collect();
    let stem = stem.trim_end_matches(|it: char| !it.is_ascii_alphanumeric());
    let numbered = (2..1000).map(|number| format!("{stem}-fan{number}"));
    let name = std::iter::once(stem.to_owned()).chain(numbered).find(is_free);
    name.context("no default name is free; choose one with `--name`")
}

/// Saves the source as an image if attempts may have to start from one, and returns its digest. It is
/// empty if all attempts will be forks.
async fn image_for_copies(
    cluster: &Cluster,
    guest: &Guest<'_>,
    source: &v1::Sandbox,
    args: &NewRunSetArgs,
    env: &Env,
) -> anyhow::Result<String> {
    let is_process =
        source.spec.as_ref().is_some_and(|it| it.isolation() == v1::Isolation::Process);
    let can_fork = !is_process && source.gpus.is_empty();
    // A user who may not list nodes may still have several.
    let is_alone = async || cluster.list_nodes().await.is_ok_and(|nodes| nodes.len() < 2);
    if can_fork && (spec::host::is_local(source) || is_alone().await) {
        return Ok(String::new());
    }
    let name = sandbox::name(source);
    match save(guest, source, args, env).await {
        Err(error) if can_fork => {
            env.printer.warning(format!("attempts will run only on the node of {name}: {error:#}"));
            Ok(String::new())
        }
        saved => saved.with_context(|| format!("sandbox {name} can be neither forked nor saved")),
    }
}

async fn save(
    guest: &Guest<'_>,
    source: &v1::Sandbox,
    args: &NewRunSetArgs,
    env: &Env,
) -> anyhow::Result<String> {
    let allow =
        |path: &String| AllowedSecret { path: path.clone().into(), reason: "run set".into() };
    let folder = source.spec.as_ref().and_then(|spec| spec.folder.as_ref());
    anyhow::ensure!(
        !folder.is_some_and(|folder| folder.path.starts_with(b"/tmp/")),
        "its folder is in /tmp, which images exclude; move the folder elsewhere"
    );
    let open = SaveOpen {
        keep_times: true,
        compression: LayerCompression::Zstd.into(),
        with_folder: folder.is_some(),
        allowed_secrets: args.allow_secret.iter().map(allow).collect(),
        ..SaveOpen::default()
    };
    let name = sandbox::name(source);
    let progress = env.printer.progress(format!("saving {name}"));
    let show =
        |step: &v1::ImageImportProgress| progress.set(image::describe("saving", &name, step));
    let secrets = match images::save(guest, open, &show).await? {
        SaveOutcome::Saved(saved) => return Ok(saved.digest),
        SaveOutcome::Secrets(secrets) => secrets,
    };
    let places = secrets.findings.iter().take(5);
    let places: Vec<_> =
        places.map(|it| human::excerpt(&String::from_utf8_lossy(&it.place))).collect();
    anyhow::bail!(
        "its image would expose secrets in {}; `--allow-secret PATH` allows one",
        places.join(", ")
    )
}

/// Waits until the set no longer depends on the state of its source.
async fn wait_for_snapshot(cluster: &Cluster, set: &v1::RunSet, env: &Env) -> anyhow::Result<()> {
    if !set.base_id.is_empty()
        && let Some(base) = cluster.sandbox_by_id(&set.base_id).await?
    {
        // The controller handles a base that fails, and removes one that it no longer needs.
        let _ = sandbox::wait_running(cluster, &base, &env.printer).await;
    }
    Ok(())
}
