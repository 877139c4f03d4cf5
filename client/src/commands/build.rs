//! `tow build`: builds a Dockerfile in a builder sandbox, and names the result in the project.
//!
//! `recipe.rs` decides which files the build gets, `builder.rs` manages the sandbox, and
//! `builder.sh` drives its Docker or Buildah.

mod builder;
pub(super) mod log;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use tokio::task::spawn_blocking;
use towline_policy::Pattern;
use towline_proto::v1;
use towline_sdk::images::ImageName;

use super::image::{check_name, names};
use super::queue::WaitArgs;
use crate::cluster::{Cluster, Start};
use crate::consent::Consent;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::folder::{FolderConfig, ProjectFolder};
use crate::output::json;
use crate::recipe::{Inputs, Recipe, shown};
use crate::spec::{self, SpecArgs};
use crate::{parse, user};

/// Maximum number of omitted paths that are named.
const LISTED_MAX: usize = 5;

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
    #[arg(long, value_name = "SIZE", value_parser = parse::size_mib)]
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

/// A build whose inputs have been read.
#[derive(Debug)]
pub(super) struct Build<'a> {
    folder: &'a ProjectFolder,
    recipe: &'a Recipe,
    /// The spec that provides the builder's size, policy and placement.
    like: &'a v1::SandboxSpec,
    pub(super) inputs: Inputs,
    /// The images that the project can use.
    pub(super) images: Vec<v1::Image>,
    no_cache: bool,
}

impl<'a> Build<'a> {
    /// Reads the inputs of a build for sandboxes `like` this spec.
    pub(super) async fn read(
        cluster: &Cluster,
        folder: &'a ProjectFolder,
        recipe: &'a Recipe,
        like: &'a v1::SandboxSpec,
        env: &Env,
    ) -> anyhow::Result<Self> {
        let _progress = env.printer.progress("reading the build context");
        let rules = cluster.file_rules("", &like.policy).await?;
        let (owned, path) = (recipe.clone(), folder.path.clone());
        let inputs = spawn_blocking(move || owned.read(&path, &rules)).await??;
        for word in inputs.unresolved_images().take(LISTED_MAX) {
            env.printer.warning(format!(
                "cannot tell which image `{}` names, so the builder pulls it and ignores the \
                 project's image of that name; pass the name as a build argument",
                towline_sdk::human::excerpt(word)
            ));
        }
        let images = names::list(cluster, false).await?;
        Ok(Self { folder, recipe, like, inputs, images, no_cache: false })
    }

    /// Returns the project's images that the Dockerfile refers to, each with its name there.
    pub(super) fn bases(&self) -> impl Iterator<Item = (String, &v1::Image)> {
        // An archive cannot give an image a registry's digest, so the builder pulls those itself.
        let named = self.inputs.images().filter(|name| !name.contains('@'));
        named.filter_map(|name| Some((ImageName::new(name).to_string(), find(&self.images, name)?)))
    }

    /// Builds the image into a node's store. No name changes until the caller names the result.
    pub(super) async fn run(
        &self,
        cluster: &Cluster,
        name: &str,
        wait: WaitArgs,
        env: &Env,
    ) -> anyhow::Result<v1::ImageImported> {
        let left_out = &self.inputs.left_out;
        if !left_out.is_empty() && !env.printer.quiet() {
            let listed: Vec<_> =
                left_out.iter().take(LISTED_MAX).map(|it| shown(it.as_path())).collect();
            let more = if left_out.len() > LISTED_MAX { ", …" } else { "" };
            env.printer.note(format!(
                "ignored or secret, so not in the build context: {}{more} (`tow build --all-files` \
                 or a `!` rule in .towignore includes them)",
                listed.join(", ")
            ));
        }
        Box::pin(builder::build(cluster, self, name, wait, env)).await
    }
}

/// Returns the image of this name, preferring the project's own to a shared one.
fn find<'a>(images: &'a [v1::Image], name: &str) -> Option<&'a v1::Image> {
    let same = images.iter().filter(|image| ImageName::new(&image.name) == ImageName::new(name));
    same.min_by_key(|image| (image.project.is_empty(), image.name != name))
}

/// Returns a name for something that belongs to a folder: the folder's own name and a hash.
pub(super) fn name_for(folder: &Path, identity: &[&[u8]]) -> String {
    let mut hash = blake3::Hasher::new();
    for part in [folder.as_os_str().as_encoded_bytes()].iter().chain(identity) {
        hash.update(part).update(b"\0");
    }
    let name = folder.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let name: String = name.chars().filter(char::is_ascii_alphanumeric).take(24).collect();
    format!("{name}-{}", &hash.finalize().to_hex()[..10]).trim_start_matches('-').to_owned()
}

pub(super) fn build_args(words: &[OsString]) -> Result<BTreeMap<String, String>, Failure> {
    let mut args = BTreeMap::new();
    for word in words {
        let pair = parse::env(word, |name| std::env::var_os(name)).map_err(Failure::usage)?;
        let pair = String::from_utf8(pair.unwrap_or_default())
            .map_err(|_| Failure::usage("a `--build-arg` is not UTF-8"))?;
        args.extend(pair.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    Ok(args)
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
        .map_err(|error| Failure::usage(error.to_string()).hint("build a project's directory"))?;
    let config = folder.config()?;
    let recipe = Recipe {
        is_typed: args.file.is_some(),
        dockerfile: args.file.unwrap_or_else(|| context.join("Dockerfile")),
        context,
        target: args.target,
        args: build_args(&args.build_arg)?,
        all_files: args.all_files,
    };
    let BuildArgs { cpus, memory, disk, policy, allow, pool, isolation, .. } = args;
    let flags =
        SpecArgs { cpus, memory, disk, policy, allow, pool, isolation, ..SpecArgs::default() };
    // The builder has an engine of its own, whatever the folder's sandboxes have.
    let like = flags.to_spec(None, &FolderConfig { docker: None, ..config.clone() })?;
    let consent = Consent::check((&folder, &config), &flags, &env.printer)?;
    let cluster = Cluster::open(env, Start::Always).await?;
    let build = Build::read(&cluster, &folder, &recipe, &like, env).await?;
    consent.store(&like)?;
    let build = Build { no_cache: args.no_cache, ..build };
    let built = build.run(&cluster, &args.tag[0], args.wait, env).await?;
    for name in &args.tag {
        let image = names::put(&cluster, (name, false), &built, env).await?;
        if env.printer.json() {
            env.printer.object(&json::image_record(&image))?;
        }
    }
    if !env.printer.json() {
        env.printer.answer(&built.digest)?;
    }
    env.printer.hint(format!("`tow run --new --image {}` runs it", args.tag[0]));
    Ok(Exit::OK)
}
