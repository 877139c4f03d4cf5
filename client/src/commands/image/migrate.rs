//! `tow image migrate`: prints a patch that moves a Dockerfile to another base, and shows that the
//! result works. It changes no file and names no image.

mod agent;

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use towline_harden::needs::{Missing, System};
use towline_proto::v1;
use towline_sdk::human;
use towline_supply_chain::migration::{self, Comparison, Judge, Source, Transcript, Verdict};
use towline_supply_chain::trial;
use towline_supply_chain::unpacked::{self, Unpacked};
use towline_workspace::build::{self, Build};
use towline_workspace::cluster::Cluster;
use towline_workspace::folder::ProjectFolder;
use towline_workspace::images::check_name;
use towline_workspace::images::names::connect_and_list;
use towline_workspace::recipe::migration::Migration;
use towline_workspace::recipe::migration::plan::{Base, Draft, Plan, variant_names};
use towline_workspace::recipe::shown;
use towline_workspace::{error, user};

use self::agent::Helper;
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
    /// Build and compare even if the Dockerfile has no RUN
    #[arg(long)]
    build: bool,
    /// If the rules fail, let this coding agent finish in a private sandbox
    #[arg(long, value_name = "AGENT")]
    agent: Option<String>,
    /// The test, which is optional.
    #[command(flatten)]
    pub testing: TestArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Everything that the steps of a migration share.
struct Job<'a> {
    args: &'a MigrateArgs,
    cluster: &'a Cluster,
    images: &'a [v1::Image],
    source: &'a Source,
    /// The original Dockerfile.
    text: &'a str,
    /// That Dockerfile with only a new base.
    simple: &'a Migration,
    transcript: &'a Transcript<'a>,
    env: &'a Env,
}

/// The outcome of the rules.
#[derive(Default)]
struct Attempt {
    draft: Draft,
    missing: Vec<Missing>,
    /// The name of the base's build variant, if the project has one.
    variant: Option<String>,
    /// Whether the rules have changed where steps run, which only a build can confirm.
    changes_build: bool,
    /// Whether the Dockerfile makes files that the rules cannot see without a build.
    has_run: bool,
    verdict: Verdict,
    /// The error of a build.
    error: Option<Failure>,
}

pub(super) async fn run(args: MigrateArgs, env: &Env) -> Outcome {
    check_name(&args.onto)?;
    let text = migration::read(&args.dockerfile)?;
    let values = build::build_args(&args.build_arg)?;
    let simple = Migration::new(&text, &values, args.target.as_deref(), &args.onto)
        .map_err(|why| invalid(&args, &why))?;

    let dockerfile = std::path::absolute(&args.dockerfile)?;
    let context = args.build_context.as_deref().or(dockerfile.parent());
    let context = std::path::absolute(context.unwrap_or(&dockerfile))?;
    let folder = ProjectFolder::find(&context, user::home().as_deref())
        .map_err(|error| Failure::usage(error.to_string()).hint("name a project's Dockerfile"))?;
    let target = args.target.clone();
    let source = Source { folder, dockerfile, context, target, args: values, is_copy: false };
    let helper = args.agent.as_deref().map(|name| Helper::new(name, &source)).transpose()?;

    let (cluster, images) = connect_and_list(env).await?;
    let transcript = Transcript::new(env);
    let job = Job {
        args: &args,
        cluster: &cluster,
        images: &images,
        source: &source,
        text: &text,
        simple: &simple,
        transcript: &transcript,
        env,
    };

    let test = args.testing.to_test();
    let base = unpacked::find(&images, &args.onto)?;
    let mut judge = Judge::new(&cluster, &test, &source, &text, base, &transcript)?;
    let outcome = trial::interruptible(Box::pin(job.work(base, helper, &mut judge))).await;
    judge.finish().await;
    outcome
}

fn invalid(args: &MigrateArgs, why: &str) -> Failure {
    Failure::usage(format!("`{}`: {}", shown(&args.dockerfile), human::excerpt(why)))
}

fn base_of<'a>(name: &'a str, image: &'a Unpacked) -> Result<Base<'a>, Failure> {
    Base::new(name, &image.files, &image.image.settings).map_err(unpacked::printable)
}

impl Job<'_> {
    async fn work(
        &self,
        base: &v1::Image,
        helper: Option<Helper>,
        judge: &mut Judge<'_>,
    ) -> Outcome {
        let Self { args, env, .. } = *self;
        let mut attempt = self.apply_rules(base, judge).await?;
        let patch = patch(&args.dockerfile, self.text, &attempt.draft.text);
        if !env.printer.json() {
            attempt.draft.notes.iter().for_each(|note| env.printer.note(human::printable(note)));
            unpacked::show_missing(&attempt.missing, env);
        }

        // Without an agent, the patch is the answer whatever follows.
        let prints_patch = !env.printer.json();
        if prints_patch && helper.is_none() {
            print_patch(&patch, env)?;
        }
        self.verify(&mut attempt, judge).await;

        // An agent can mend a Dockerfile, but not the cluster.
        let is_mendable = attempt.error.as_ref().is_none_or(migration::is_failed_build);
        let mut handover = None;
        if let Some(helper) = helper {
            if attempt.verdict.failure.is_some() && is_mendable {
                handover = Some(helper.finish(self, &mut attempt, judge).await?);
            } else if prints_patch {
                print_patch(&patch, env)?;
            }
        }

        let Attempt { draft, missing, verdict, error, .. } = attempt;
        if env.printer.json() {
            env.printer.object(&json!({
                "schema": "towline.migration/1",
                "line": self.simple.line,
                "from": self.simple.from,
                "base": {"name": base.name, "digest": base.digest},
                "patch": patch,
                "missing": missing,
                "notes": draft.notes,
                "tests": verdict.run.as_slice(),
                "comparison": verdict.comparison,
                "agent": handover,
                "failure": verdict.failure,
            }))?;
        } else {
            verdict.comparison.iter().for_each(|comparison| print_comparison(comparison, env));
            handover.iter().for_each(|handover| env.printer.note(handover.advice(&verdict)));
        }

        // An error of the build is returned only now, so that the JSON result is printed in any case.
        let Some(mut failure) = error.or(verdict.failure.map(Failure::new)) else {
            return Ok(Exit::OK);
        };
        if args.agent.is_none() && is_mendable && error::hint(&failure).is_none() {
            failure = failure.hint("`--agent NAME` lets your coding agent finish the migration");
        }
        Err(failure.into())
    }

    /// Rewrites the Dockerfile, and finds what the result still lacks.
    async fn apply_rules(
        &self,
        base: &v1::Image,
        judge: &mut Judge<'_>,
    ) -> Result<Attempt, Failure> {
        let Self { args, cluster, source, env, .. } = *self;
        let image = Unpacked::read(cluster, base, env).await?;
        let base = base_of(&args.onto, &image)?;

        let names = variant_names(&args.onto);
        let variant = names.iter().find_map(|it| Some((it, unpacked::find(self.images, it).ok()?)));
        let mut attempt = Attempt { variant: variant.map(|it| it.0.clone()), ..Attempt::default() };
        let plan = {
            let files = match variant {
                Some((name, record)) => Some((name, Unpacked::read(cluster, record, env).await?)),
                None => None,
            };
            let variant = files.as_ref().map(|(name, image)| base_of(name, image)).transpose()?;
            Plan::new(self.text, &source.args, args.target.as_deref(), &base, variant.as_ref())
        };
        let mut plan = plan.map_err(|why| invalid(args, &why))?;
        attempt.changes_build = plan.changes_build();
        attempt.has_run = plan.has_run();

        // If the build stage fails, the user still gets a patch to start from.
        let mut stage = None;
        match judge.build_stage(&mut plan).await {
            Ok(built) => stage = built,
            Err(error) => attempt.error = Some(error),
        }
        let draft = plan.finish(stage.as_ref().map(|stage| stage.built()), &source.manifest());
        attempt.draft = draft.map_err(|why| Failure::new(human::excerpt(&why)))?;

        if attempt.error.is_some() {
            let note =
                "the build stage did not build, so the patch copies only its working directory";
            attempt.draft.notes.push(note.to_owned());
        } else if let Some(missing) = attempt.draft.missing.take() {
            attempt.missing = missing;
        } else {
            attempt.missing = self.check_statically(&mut attempt.draft, &image, judge).await?;
        }
        if plan.lacks_variant() && !attempt.missing.is_empty() {
            let note =
                format!("its steps can move to a build stage if the project has {}", names[0]);
            attempt.draft.notes.push(note);
        }
        Ok(attempt)
    }

    /// Returns the requirements of a draft without a build stage that the new base does not meet.
    async fn check_statically(
        &self,
        draft: &mut Draft,
        new: &Unpacked,
        judge: &Judge<'_>,
    ) -> Result<Vec<Missing>, Failure> {
        let Self { args, cluster, source, env, .. } = *self;
        let migration =
            Migration::new(&draft.text, &source.args, args.target.as_deref(), &args.onto)
                .map_err(|why| invalid(args, &why))?;
        let (recipe, _directory) = source.recipe(&draft.text)?;
        let build = Build::read(cluster, &source.folder, &recipe, judge.template(), env).await?;

        // The old base takes part only if the project has that image.
        let old = match unpacked::find(self.images, &self.simple.from) {
            Ok(old) => Some(Unpacked::read(cluster, old, env).await?),
            Err(_) => None,
        };
        let old = old.as_ref().map(|old| System::new(&old.files, &old.image.settings));
        let old = old.transpose().map_err(unpacked::printable)?;
        let mut system =
            System::new(&new.files, &new.image.settings).map_err(unpacked::printable)?;

        let user = &new.image.settings.user;
        if !system.is_root(user)
            && let Some(line) = self.simple.first_run_as_base_user()
        {
            draft.notes.push(format!(
                "line {line} now runs as the base's user {user}: precede it with `USER 0` if it needs \
                 root"
            ));
        }
        migration.missing(&build.inputs, &mut system, old.as_ref()).map_err(unpacked::printable)
    }

    /// Builds and judges the draft, if that is wanted and can succeed.
    async fn verify(&self, attempt: &mut Attempt, judge: &mut Judge<'_>) {
        let args = self.args;
        let is_wanted = attempt.changes_build
            || args.build
            || args.agent.is_some()
            || !args.testing.to_test().commands.is_empty();

        if !attempt.missing.is_empty() && !args.allow_missing {
            attempt.verdict.failure =
                Some(format!("{} lacks what the Dockerfile needs", args.onto));
        } else if attempt.error.is_none() && is_wanted {
            match judge.judge(self.source, &attempt.draft.text).await {
                Ok(verdict) => attempt.verdict = verdict,
                Err(error) => attempt.error = Some(error),
            }
        } else if !is_wanted && attempt.has_run {
            // A program from another stage may not start on the new base. The patch does not change
            // how that program is built, so a failed build is no reason to refuse the patch.
            match judge.judge(self.source, &attempt.draft.text).await {
                Ok(verdict) => attempt.verdict = verdict,
                Err(error) if error::wanted_code(&error).is_some() => attempt.error = Some(error),
                Err(error) => self.env.printer.warning(format!("the patch is untested: {error:#}")),
            }
        } else if !is_wanted {
            self.env.printer.hint("`--build` builds the result, and compares it with the original");
        }

        if let Some(error) = &attempt.error {
            attempt.verdict.failure = Some(format!("{error:#}"));
        }
    }
}

fn print_comparison(comparison: &Comparison, env: &Env) {
    comparison.doubts.iter().for_each(|doubt| env.printer.warning(doubt));
    if comparison.differences.is_empty() {
        env.printer.caveat(format!("the migrated image {}", comparison.agreement()));
    }

    let size = human::bytes(comparison.migrated.bytes);
    let original = human::bytes(comparison.original.bytes);
    env.printer.caveat(format!("its size is {size}, and the original's {original}"));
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

    // A terminal gets text that is safe to show. Anything else gets the exact patch.
    let is_terminal = std::io::stdout().is_terminal();
    for line in patch.split_terminator('\n') {
        if is_terminal {
            env.printer
                .answer(human::printable(&line.trim_end_matches('\r').replace('\t', "    ")))?;
        } else {
            env.printer.answer(line)?;
        }
    }
    Ok(())
}
