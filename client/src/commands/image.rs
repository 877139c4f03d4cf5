//! `tow image`: manages images.
//!
//! `import` uploads an archive to a node's store and `pull` makes a node download from a registry.
//! The node verifies the image, and the name is then recorded in the control plane. `export` and
//! `push` do the reverse.

mod attest;
mod build_base;
mod check;
mod database;
mod export;
mod harden;
mod migrate;
mod overdue;
pub mod pull;
pub mod push;
mod rebase;
mod scan;
mod testing;
mod verify;

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use towline_proto::v1;
use towline_sdk::config::EMBEDDED;
use towline_sdk::images::import::{self, Source};
use towline_sdk::{ErrorKind, Reason, human};
use towline_workspace::cluster::{self, Cluster, Start};
use towline_workspace::guest::Guest;
use towline_workspace::images::names::{self, connect_and_list, pick};
use towline_workspace::images::{archive, check_name, describe, short};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json;

/// Subcommands of `tow image`.
#[derive(Debug, Subcommand)]
pub enum ImageVerb {
    /// Pull an image from a registry, or update it to the latest version
    Pull(pull::PullArgs),
    /// Import an OCI layout (directory or archive) or a `docker save` archive; - reads stdin
    Import(ImportArgs),
    /// Push an image to a registry, skipping layers that it already has
    Push(push::PushArgs),
    /// Export an image as an OCI layout or as an archive for `docker load`
    Export(export::ExportArgs),
    /// List images
    Ls(ImageLsArgs),
    /// Show detailed information on images
    Inspect(ImageNamesArgs),
    /// List an image's known vulnerabilities
    Scan(scan::ScanArgs),
    /// Import, refresh or show the vulnerability database
    #[command(subcommand)]
    Db(database::DatabaseVerb),
    /// Add a name to an image
    Tag(TagArgs),
    /// Remove images; existing sandboxes are not affected
    Rm(ImageNamesArgs),
    /// Sign an image, and attach its SBOM and provenance
    Attest(attest::AttestArgs),
    /// Print an image's software bill of materials
    Sbom(attest::SbomArgs),
    /// Print how an image was created
    Provenance(attest::ProvenanceArgs),
    /// Check an image's content and signatures
    Verify(verify::VerifyArgs),
    /// Report root, setuid files, shells, secrets and other risks
    Check(check::CheckArgs),
    /// Remove the packages that a test does not use, and drop root
    Harden(Box<harden::HardenArgs>),
    /// Move an image's saved layers to another base, and test it
    Rebase(Box<rebase::RebaseArgs>),
    /// Print a patch that moves a Dockerfile to another base
    Migrate(Box<migrate::MigrateArgs>),
    /// Build a hardened base image, and its variant for build stages
    BuildBase(Box<build_base::BuildBaseArgs>),
}

/// Arguments of `tow image import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// Path of the layout or archive, or - for stdin
    pub path: PathBuf,
    /// Name of the image, for example debian:12
    pub name: String,
    /// Publish the name to all projects (operators only)
    #[arg(long)]
    pub shared: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `tow image ls`.
#[derive(Debug, Args)]
pub struct ImageLsArgs {
    /// List the images of every project (operators only)
    #[arg(long)]
    pub all_projects: bool,
    /// List the images with vulnerabilities past their deadline, and their running sandboxes
    #[arg(long)]
    pub overdue: bool,
    /// Print one JSON object per image
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `tow image tag`.
#[derive(Debug, Args)]
pub struct TagArgs {
    /// Name or digest of an existing image
    #[arg(value_name = "REF")]
    pub image: String,
    /// New name
    pub name: String,
    /// Publish the name to all projects (operators only)
    #[arg(long)]
    pub shared: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `tow image inspect` and `rm`.
#[derive(Debug, Args)]
pub struct ImageNamesArgs {
    /// Image names or digests
    #[arg(required = true, value_name = "REF")]
    pub names: Vec<String>,
    /// Select shared names, including those that your project shadows (operators only)
    #[arg(long, conflicts_with = "project")]
    pub shared: bool,
    /// Select the names of this project (operators only)
    #[arg(long, value_name = "PROJECT")]
    pub project: Option<String>,
    /// Print one JSON object per image
    #[arg(long)]
    pub json: bool,
}

impl ImageNamesArgs {
    /// Returns the images in the scope that the flags select.
    async fn candidates(&self, env: &Env) -> anyhow::Result<(Cluster, Vec<v1::Image>)> {
        let owner = if self.shared { Some("") } else { self.project.as_deref() };
        let cluster = Cluster::open(env, Start::UnlessDown).await?;
        if let Some(project) = self.project.as_ref().filter(|project| !project.is_empty()) {
            cluster::operator_admin(&cluster, env).await?.check_project(project).await?;
        }

        let mut images = match names::list(&cluster, owner.is_some(), env).await {
            // Only operators may list all projects. For another user, the check above has shown that
            // the project is their own, so the ordinary list will do.
            Err(error)
                if !self.shared
                    && error.sdk_kind() == Some(ErrorKind::Refused(Reason::Forbidden)) =>
            {
                cluster.list_images().await?
            }
            result => result?,
        };
        images.retain(|image| owner.is_none_or(|owner| image.project == owner));
        Ok((cluster, images))
    }
}

impl ImageVerb {
    pub(crate) fn json(&self) -> bool {
        match self {
            Self::Pull(args) => args.json,
            Self::Import(args) => args.json,
            Self::Push(args) => args.json,
            Self::Export(args) => args.json,
            Self::Scan(args) => args.json(),
            Self::Db(verb) => verb.json(),
            Self::Tag(args) => args.json,
            Self::Attest(args) => args.json,
            Self::Sbom(args) => args.json,
            Self::Provenance(args) => args.json,
            Self::Verify(args) => args.json,
            Self::Check(args) => args.json,
            Self::Harden(args) => args.json,
            Self::Rebase(args) => args.json,
            Self::Migrate(args) => args.json,
            Self::BuildBase(args) => args.json,
            Self::Ls(args) => args.json,
            Self::Inspect(args) | Self::Rm(args) => args.json,
        }
    }
}

pub(super) async fn run(verb: ImageVerb, env: &Env) -> Outcome {
    match verb {
        ImageVerb::Pull(args) => pull::run(args, env).await,
        ImageVerb::Import(args) => import(args, env).await,
        ImageVerb::Push(args) => push::run(args, env).await,
        ImageVerb::Export(args) => export::run(args, env).await,
        ImageVerb::Scan(args) => scan::run(args, env).await,
        ImageVerb::Db(verb) => database::run(verb, env).await,
        ImageVerb::Tag(args) => tag(args, env).await,
        ImageVerb::Attest(args) => attest::run(args, env).await,
        ImageVerb::Sbom(args) => attest::sbom(args, env).await,
        ImageVerb::Provenance(args) => attest::provenance(args, env).await,
        ImageVerb::Verify(args) => verify::run(args, env).await,
        ImageVerb::Check(args) => check::run(args, env).await,
        ImageVerb::Harden(args) => harden::run(*args, env).await,
        ImageVerb::Rebase(args) => rebase::run(*args, env).await,
        ImageVerb::Migrate(args) => migrate::run(*args, env).await,
        ImageVerb::BuildBase(args) => build_base::run(*args, env).await,
        ImageVerb::Ls(args) => ls(args, env).await,
        ImageVerb::Inspect(args) => inspect(args, env).await,
        ImageVerb::Rm(args) => rm(args, env).await,
    }
}

async fn import(args: ImportArgs, env: &Env) -> Outcome {
    check_name(&args.name)?;
    let source = Source::open(&args.path)?;
    if !matches!(source, Source::Stdin) {
        archive::check_platform(&args.path)?;
    }

    let context = cluster::ensure(env, Start::Always).await?;
    let guest = Guest::image_store(env, &context)?;
    let progress = env.printer.progress(format!("importing {}", args.name));
    let imported = import::run(&guest, &args.name, source, &|step: &v1::ImageImportProgress| {
        progress.set(describe("importing", &args.name, step));
    })
    .await?;
    drop(progress);

    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let image =
        names::put(&cluster, &args.name, names::Scope::shared_if(args.shared), &imported, env)
            .await?;
    env.printer.result(&json::image_record(&image), &image.digest)?;
    Ok(Exit::OK)
}

async fn ls(args: ImageLsArgs, env: &Env) -> Outcome {
    if args.overdue {
        return overdue::run(args.all_projects, env).await;
    }

    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let images = names::list(&cluster, args.all_projects, env).await?;
    if env.printer.json() {
        images.iter().try_for_each(|image| env.printer.object(&json::image_record(image)))?;
        return Ok(Exit::OK);
    }

    let mut rows = vec![["NAME", "DIGEST", "SIZE", "AGE", "PROJECT"].map(str::to_owned).to_vec()];
    rows.extend(images.iter().map(|image| {
        let age = human::age(image.created_ms);
        let name = human::printable(&image.name);
        let size = if image.lost { "lost".to_owned() } else { human::bytes(image.bytes) };
        vec![name, short(&image.digest), size, age, names::owner(image)]
    }));

    if cluster.context() == EMBEDDED && !args.all_projects {
        // Omit the project column: the owner of an embedded cluster can change every listed name.
        for row in &mut rows {
            row.pop();
        }
    }
    env.printer.answer_lines(&human::table(&rows))?;
    Ok(Exit::OK)
}

async fn inspect(args: ImageNamesArgs, env: &Env) -> Outcome {
    let (_, images) = args.candidates(env).await?;
    for name in &args.names {
        let object = json::image_record(pick(&images, name)?);
        env.printer.result(&object, serde_json::to_string_pretty(&object)?)?;
    }
    Ok(Exit::OK)
}

async fn tag(args: TagArgs, env: &Env) -> Outcome {
    check_name(&args.name)?;
    let (cluster, images) = connect_and_list(env).await?;
    let image = pick(&images, &args.image)?;

    let content = v1::ImageImported {
        digest: image.digest.clone(),
        bytes: image.bytes,
        source: image.source,
        ..Default::default()
    };
    let image =
        names::put(&cluster, &args.name, names::Scope::shared_if(args.shared), &content, env)
            .await?;
    env.printer.result(&json::image_record(&image), &image.digest)?;
    Ok(Exit::OK)
}

async fn rm(args: ImageNamesArgs, env: &Env) -> Outcome {
    let (cluster, images) = args.candidates(env).await?;
    for name in &args.names {
        let image = pick(&images, name)?;
        let deletion = names::delete(&cluster, image, args.project.is_some(), env).await;
        deletion.with_context(|| format!("removing image `{name}`"))?;
        env.printer.result(&json::image_record(image), format!("removed image {}", image.name))?;
    }
    Ok(Exit::OK)
}

/// Lists only the names of images, for `-q`.
pub(super) async fn print_names(args: &ImageLsArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let images = names::list(&cluster, args.all_projects, env).await?;
    images.iter().try_for_each(|image| env.printer.answer(human::printable(&image.name)))?;
    Ok(Exit::OK)
}
