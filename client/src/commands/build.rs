//! `tow build`: builds a Dockerfile in a builder sandbox, and names the result in the project.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use towline_policy::Pattern;
use towline_proto::v1;
use towline_workspace::build::{Build, build_args};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::consent::Consent;
use towline_workspace::folder::{FolderConfig, ProjectFolder};
use towline_workspace::images::{check_name, names};
use towline_workspace::recipe::{Recipe, shown};
use towline_workspace::{parse, spec, user};

use crate::args::{SpecArgs, WaitArgs};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::json;

/// Arguments of `tow build`.
#[derive(Debug, Args)]
pub struct BuildArgs {
    /// Name of the image, for example app:1 (repeatable)
    #[arg(short, long, value_name = "NAME", required = true)]
    pub tag: Vec<String>,
    /// Path of the Dockerfile, or - for stdin [default: DIR/Dockerfile]
    #[arg(short, long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Set a build argument; NAME alone passes the local value
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub build_arg: Vec<OsString>,
    /// Stage to build [default: the last]
    #[arg(long, value_name = "STAGE")]
    pub target: Option<String>,
    /// Run every step again
    #[arg(long)]
    pub no_cache: bool,
    /// Include ignored and secret files in the build context
    #[arg(long)]
    pub all_files: bool,
    /// Number of virtual CPUs of the builder
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub cpus: Option<u32>,
    /// Memory size of the builder, for example 4g
    #[arg(short, long, value_name = "SIZE", value_parser = parse::size_mib)]
    pub memory: Option<u64>,
    /// Disk size of the builder, for example 40g
    #[arg(long, value_name = "SIZE", value_parser = parse::size_mib)]
    pub disk: Option<u64>,
    /// Policy of the builder [default: that of the folder's sandboxes]
    #[arg(long, value_name = "NAME", value_parser = spec::policy)]
    pub policy: Option<String>,
    /// Allow a destination in addition to the policy's (repeatable)
    #[arg(long, value_name = "HOST", value_parser = Pattern::parse)]
    pub allow: Vec<Pattern>,
    /// Build on a node in this pool
    #[arg(long, value_name = "NAME")]
    pub pool: Option<String>,
    /// Isolation of the builder: `vm`, or `process` with Buildah on nodes that allow it
    #[arg(long, value_name = "KIND", value_parser = spec::isolation)]
    pub isolation: Option<v1::Isolation>,
    /// Queueing flags.
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Directory of the build context
    #[arg(id = "directory", value_name = "DIR", default_value = ".")]
    pub directory: PathBuf,
}

pub(super) async fn run(args: BuildArgs, env: &Env) -> Outcome {
    args.tag.iter().try_for_each(|name| check_name(name))?;
    if !args.directory.is_dir() {
        let text = format!("the build context `{}` is not a directory", shown(&args.directory));
        return Err(Failure::usage(text)
            .hint("`tow build -t NAME .` builds this directory")
            .into());
    }

    let context = std::path::absolute(&args.directory).context("finding the working directory")?;
    let folder = ProjectFolder::find(&context, user::home().as_deref())
        .map_err(|error| Failure::usage(error.to_string()).hint("build a workspace folder"))?;
    let config = folder.config()?;

    let mut recipe = Recipe::new(context, args.file);
    recipe.target = args.target;
    recipe.args = build_args(&args.build_arg)?;
    recipe.all_files = args.all_files;

    let BuildArgs { cpus, memory, disk, policy, allow, pool, isolation, .. } = args;
    let flags =
        SpecArgs { cpus, memory, disk, policy, allow, pool, isolation, ..SpecArgs::default() }
            .options();
    // The builder has an engine of its own, whatever the folder's sandboxes have.
    let template = flags.to_spec(None, &FolderConfig { docker: None, ..config.clone() })?;
    let consent = Consent::check(&folder, &config, &flags, &env.printer)?;

    let cluster = Cluster::open(env, Start::Always).await?;
    let build = Build::read(&cluster, &folder, &recipe, &template, env).await?;
    consent.store(&template)?;
    let build = if args.no_cache { build.without_cache() } else { build };
    let built_image = build.run(&cluster, &args.tag[0], args.wait.wait(), env).await?;

    for name in &args.tag {
        let image = names::put(&cluster, name, names::Scope::Project, &built_image, env).await?;
        if env.printer.json() {
            env.printer.object(&json::image_record(&image))?;
        }
    }

    if !env.printer.json() {
        env.printer.answer(&built_image.digest)?;
    }
    env.printer.hint(format!("`tow run --new --image {}` runs it", args.tag[0]));
    Ok(Exit::OK)
}
