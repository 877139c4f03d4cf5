//! `tow image export`: writes an image as an archive or an OCI layout for other tools.

use std::path::{Path, PathBuf};

use clap::Args;
use towline_sdk::human;
use towline_sdk::images::export::Destination;
use towline_workspace::images::export::{self, Attestations};
use towline_workspace::images::names::{connect_and_list, pick};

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

pub(super) async fn run(args: ExportArgs, env: &Env) -> Outcome {
    if args.json && args.path == Path::new("-") {
        let failure = Failure::usage("cannot write both the archive and JSON to stdout");
        return Err(failure.hint("specify a file, or omit --json").into());
    }

    let to = Destination::at(&args.path)?;
    let (cluster, images) = connect_and_list(env).await?;
    let image = pick(&images, &args.name)?;
    let attestations =
        if args.no_attestations { Attestations::Omit } else { Attestations::Include };
    let bytes = export::write(&cluster, image, &to, attestations, env).await?;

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
