//! `tow image export`: writes an image as an archive or an OCI layout for other tools.

use std::path::{Path, PathBuf};

use clap::Args;
use towline_proto::v1;
use towline_sdk::human;
use towline_sdk::images::export::{self, Destination};

use crate::cluster::Cluster;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::json;

/// Arguments of `tow image export`.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Name or digest of the image
    pub name: String,
    /// Output: a path ending in .tar for an archive, - for stdout, otherwise a new directory
    pub path: PathBuf,
    /// Leave out the image's attestations, for tools that expect a single manifest
    #[arg(long)]
    pub no_attestations: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Exports an image and returns the size of the archive.
pub(in crate::commands) async fn write(
    cluster: &Cluster,
    image: &v1::Image,
    (to, with_attestations): (&Destination, bool),
    env: &Env,
) -> anyhow::Result<u64> {
    let progress = env.printer.progress(format!("exporting {}", image.name));
    let show = |step: &_| progress.set(super::describe("exporting", &image.name, step));
    super::on_node_with_image(cluster, env, async |guest| {
        let (digest, name) = (&image.digest, &image.name);
        Ok(match with_attestations {
            true => export::run_with_attestations(guest, digest, name, to, &show).await?,
            false => export::run(guest, digest, name, to, &show).await?,
        })
    })
    .await
}

pub(super) async fn run(args: ExportArgs, env: &Env) -> Outcome {
    if args.json && args.path == Path::new("-") {
        let failure = Failure::usage("cannot write both the archive and JSON to stdout");
        return Err(failure.hint("specify a file, or omit --json").into());
    }
    let to = Destination::at(&args.path)?;
    let (cluster, images) = super::list(env).await?;
    let image = super::pick(&images, &args.name)?;
    let bytes = write(&cluster, image, (&to, !args.no_attestations), env).await?;
    let shown = args.path.display();
    match (to, env.printer.json()) {
        (Destination::Stdout, _) => {}
        (_, true) => env.printer.object(&json::image_exported(image, &args.path, bytes))?,
        (to, false) => {
            env.printer.answer(&image.digest)?;
            let next = match to {
                Destination::Archive(_) => format!(": `docker load -i {shown}` reads it"),
                Destination::Layout(_) => format!(": `skopeo copy oci:{shown} …` reads it"),
                Destination::Stdout => String::new(),
            };
            env.printer.hint(format!("wrote {}{next}", human::bytes(bytes)));
        }
    }
    Ok(Exit::OK)
}
