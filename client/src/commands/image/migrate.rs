//! `tow image migrate`: prints a patch that moves a Dockerfile to another base, and names the
//! requirements that the base lacks. It changes no file and names no image.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use towline_harden::needs::System;
use towline_proto::v1;
use towline_sdk::{human, small_file};
use towline_supply_chain::trial::{self, Run, Trial};
use towline_supply_chain::unpacked::{self, Unpacked};
use towline_workspace::build::{self, Build};
use towline_workspace::cluster::Cluster;
use towline_workspace::folder::ProjectFolder;
use towline_workspace::images::check_name;
use towline_workspace::images::names::connect_and_list;
use towline_workspace::queue::Wait;
use towline_workspace::recipe::migration::Migration;
use towline_workspace::recipe::{Recipe, TEXT_MAX, shown};
use towline_workspace::user;

use super::testing::TestArgs;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Arguments of `tow image migrate`.
#[derive(Debug, Args)]
pub struct MigrateArgs {
    /// Path of the Dockerfile
    pub dockerfile: PathBuf,
    /// The new base image
    #[arg(long, value_name = "BASE")]
    pub onto: String,
    /// Stage whose base changes [default: the last]
    #[arg(long, value_name = "STAGE")]
    pub target: Option<String>,
    /// Set a build argument; NAME alone passes the local value
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub build_arg: Vec<OsString>,
    /// Directory of the build context [default: the Dockerfile's]
    #[arg(long, value_name = "DIR")]
    pub build_context: Option<PathBuf>,
    /// Build and test even if the new base seems to lack something
    #[arg(long, requires = "test")]
    pub allow_missing: bool,
    /// The test, which is optional.
    #[command(flatten)]
    pub testing: TestArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Reads a Dockerfile as it is stored, with any byte order mark, so that the patch applies.
fn read(path: &Path) -> Result<String, Failure> {
    let failed = || Failure::usage(format!("could not read `{}`", shown(path)));
    let bytes = small_file::read(path, TEXT_MAX as u64).map_err(|error| failed().because(error))?;
    String::from_utf8(bytes).map_err(|_| failed().hint("save it as UTF-8, which a patch needs"))
}

pub(super) async fn run(args: MigrateArgs, env: &Env) -> Outcome {
    check_name(&args.onto)?;
    let text = read(&args.dockerfile)?;
    let values = build::build_args(&args.build_arg)?;
    let migration =
        Migration::new(&text, &values, args.target.as_deref(), &args.onto).map_err(|why| {
            Failure::usage(format!("`{}`: {}", shown(&args.dockerfile), human::excerpt(&why)))
        })?;
    let (cluster, images) = connect_and_list(env).await?;
    let test = args.testing.to_test();
    let mut trial = Trial::new(&cluster, &test, env)?;
    let work = work(&args, (&text, &migration), &images, &cluster, &mut trial, env);
    let done = trial::interruptible(Box::pin(work)).await;
    trial.finish().await;
    done
}

async fn work(
    args: &MigrateArgs,
    (text, migration): (&str, &Migration),
    images: &[v1::Image],
    cluster: &Cluster,
    trial: &mut Trial<'_>,
    env: &Env,
) -> Outcome {
    let base = unpacked::find(images, &args.onto)?;
    let temporary = tempfile::tempdir()?;
    let recipe = patched_recipe(args, migration, temporary.path())?;
    let folder = ProjectFolder::find(&recipe.context, user::home().as_deref())
        .map_err(|error| Failure::usage(error.to_string()).hint("name a project's Dockerfile"))?;
    let template = args.testing.to_test().spec(&base.digest)?;
    let build = Build::read(cluster, &folder, &recipe, &template, env).await?;
    let new = Unpacked::read(cluster, base, env).await?;
    let old = match unpacked::find(images, &migration.from) {
        Ok(old) => Some(Unpacked::read(cluster, old, env).await?),
        Err(_) => None,
    };
    let missing = || {
        let old =
            old.as_ref().map(|old| System::new(&old.files, &old.image.settings)).transpose()?;
        migration.missing(
            &build.inputs,
            &mut System::new(&new.files, &new.image.settings)?,
            old.as_ref(),
        )
    };
    let missing = missing().map_err(unpacked::printable)?;
    let patch = patch(&args.dockerfile, text, &migration.patched);
    let user = &new.image.settings.user;
    let is_root = System::new(&new.files, &new.image.settings).is_ok_and(|it| it.is_root(user));
    let notes = Vec::from_iter(migration.first_run_as_base_user().filter(|_| !is_root).map(|line| {
        format!("line {line} now runs as the base's user {user}: precede it with `USER 0` if it needs root")
    }));
    if !env.printer.json() {
        notes.iter().for_each(|note| env.printer.note(human::excerpt(note)));
        unpacked::show_missing(&missing, env);
        print_patch(&patch, env)?;
    }
    let is_complete = missing.is_empty() || args.allow_missing;
    let run = match is_complete && !args.testing.to_test().commands.is_empty() {
        true => Some(build_and_test(&build, cluster, trial, env).await),
        false => None,
    };
    let failure = match &run {
        Some(Ok(run)) => {
            run.failure.as_ref().map(|why| format!("the test fails on the new base: {why}"))
        }
        Some(Err(error)) => Some(format!("{error:#}")),
        None => (!is_complete).then(|| format!("{} lacks what the Dockerfile needs", args.onto)),
    };
    if env.printer.json() {
        env.printer.object(&json!({
            "schema": "towline.migration/1",
            "line": migration.line,
            "from": migration.from,
            "base": {"name": base.name, "digest": base.digest},
            "patch": patch,
            "missing": missing,
            "notes": notes,
            "tests": Vec::from_iter(run.iter().flatten()),
            "failure": failure,
        }))?;
    }
    run.transpose()?;
    failure.map_or(Ok(Exit::OK), |text| Err(Failure::new(text).into()))
}

/// Writes the patched Dockerfile into `folder`, and returns its build.
fn patched_recipe(
    args: &MigrateArgs,
    migration: &Migration,
    folder: &Path,
) -> anyhow::Result<Recipe> {
    let original = std::path::absolute(&args.dockerfile)?;
    let dockerfile = folder.join("Dockerfile");
    std::fs::write(&dockerfile, &migration.patched)?;
    let mut ignore = original.clone().into_os_string();
    ignore.push(".dockerignore");
    if Path::new(&ignore).is_file() {
        std::os::unix::fs::symlink(ignore, folder.join("Dockerfile.dockerignore"))?;
    }
    let context = args.build_context.as_deref().or(original.parent()).unwrap_or(folder);
    let mut recipe = Recipe::new(std::path::absolute(context)?, Some(dockerfile));
    recipe.target.clone_from(&args.target);
    recipe.args = build::build_args(&args.build_arg)?;
    Ok(recipe)
}

async fn build_and_test(
    build: &Build<'_>,
    cluster: &Cluster,
    trial: &mut Trial<'_>,
    env: &Env,
) -> anyhow::Result<Run> {
    let built = build.run(cluster, "migration", Wait::default(), env).await?;
    let candidate = trial.nominate(&built).await?;
    let settings = match trial.needs_settings() {
        true => Unpacked::read(cluster, &candidate, env).await?.image.settings,
        false => towline_images::ImageConfig::default(),
    };
    Ok(trial.test(&candidate, &settings, false).await?)
}

/// Returns a unified diff for `patch -p1` in the working directory, or nothing if the texts are equal.
fn patch(path: &Path, before: &str, after: &str) -> String {
    if before == after {
        return String::new();
    }
    let here = std::env::current_dir().unwrap_or_default();
    let name = shown(path.strip_prefix(here).or(path.strip_prefix(".")).unwrap_or(path));
    let mut options = diffy::DiffOptions::new();
    options.set_original_filename(format!("a/{name}")).set_modified_filename(format!("b/{name}"));
    options.create_patch(before, after).to_string()
}

fn print_patch(patch: &str, env: &Env) -> std::io::Result<()> {
    if patch.is_empty() {
        env.printer.note("the Dockerfile already has this base");
    }
    let is_terminal = std::io::stdout().is_terminal();
    patch.split_terminator('\n').try_for_each(|line| match is_terminal {
        true => {
            env.printer.answer(human::printable(&line.trim_end_matches('\r').replace('\t', "    ")))
        }
        false => env.printer.answer(line),
    })
}
