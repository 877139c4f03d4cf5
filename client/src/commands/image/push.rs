//! `tow image push`: uploads an image to a registry.
//!
//! A node sends the image with this user's credentials. Layers that came from the same registry are
//! mounted across repositories instead of uploaded.

use clap::Args;
use towline_sdk::human;
use towline_workspace::images::names::{connect_and_list, pick};
use towline_workspace::images::push::{destination, send, summary};

use crate::env::Env;
use crate::error::{Exit, Outcome};
use crate::output::json;

/// Arguments of `tow image push`.
#[derive(Debug, Args)]
pub struct PushArgs {
    /// Name or digest of the image
    pub name: String,
    /// Target reference, for example ghcr.io/owner/name:tag [default: the image's name]
    pub target: Option<String>,
    /// Allow plain HTTP or an untrusted certificate, which are open to tampering
    #[arg(long)]
    pub insecure: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: PushArgs, env: &Env) -> Outcome {
    let target = args.target.as_deref().unwrap_or(&args.name);
    let reference = destination(target)?;

    let (cluster, images) = connect_and_list(env).await?;
    let image = pick(&images, &args.name)?;
    let pushed = send(&cluster, image, &images, target, &reference, args.insecure, env).await?;

    if env.printer.json() {
        env.printer.object(&json::image_pushed(&image.name, &pushed))?;
    } else {
        env.printer.answer(human::printable(&pushed.digest))?;
        env.printer.hint(summary(&pushed));
    }
    Ok(Exit::OK)
}
