//! `tow image pull`: makes a node download an image from a registry.
//!
//! The reference becomes the image's name in the project. Pulling again points it at the registry's
//! current version. Existing sandboxes keep their image.

use clap::Args;
use towline_workspace::cluster::{self, Cluster, Start};
use towline_workspace::images::pull::fetch;
use towline_workspace::images::{check_name, names};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json;

/// Arguments of `tow image pull`.
#[derive(Debug, Args)]
pub struct PullArgs {
    /// Image reference, for example debian:12 or ghcr.io/owner/name@sha256:…
    #[arg(value_name = "REF")]
    pub name: String,
    /// Allow plain HTTP or an untrusted certificate, which are open to tampering
    #[arg(long)]
    pub insecure: bool,
    /// Publish the name to all projects (operators only)
    #[arg(long)]
    pub shared: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: PullArgs, env: &Env) -> Outcome {
    check_name(&args.name)?;
    let context = cluster::ensure(env, Start::Always).await?;
    let imported = fetch(&args.name, args.insecure, &context, env).await?;

    let cluster = Cluster::open(env, Start::UnlessDown).await?;
    let image =
        names::put(&cluster, &args.name, names::Scope::shared_if(args.shared), &imported, env)
            .await?;
    env.printer.result(&json::image_record(&image), &image.digest)?;
    Ok(Exit::OK)
}
