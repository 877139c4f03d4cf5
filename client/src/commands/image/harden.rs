//! `tow image harden`: traces a test, removes the files that it did not use, and tests the result.

use std::path::PathBuf;

use clap::Args;
use serde_json::json;
use towline_harden::harden::{Options, harden};
use towline_harden::{check, documents};
use towline_images::rootfs::Files;
use towline_proto::v1;
use towline_sdk::human;
use towline_supply_chain::trial::{self, Trial};
use towline_supply_chain::unpacked::{self, Unpacked};
use towline_workspace::cluster::Cluster;
use towline_workspace::images::check_name;
use towline_workspace::images::names::connect_and_list;

use super::testing::TestArgs;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Maximum number of items in a list of the result, which has to fit in an attestation.
pub(super) const LISTED_MAX: usize = 200;

/// Arguments of `tow image harden`.
#[derive(Debug, Args)]
#[command(mut_arg("test", |test| test.required(true)))]
pub struct HardenArgs {
    /// Name or digest of the image
    pub image: String,
    /// Name of the hardened image
    pub new: String,
    /// Keep this file or directory tree, with the libraries that it needs (repeatable)
    #[arg(long, value_name = "PATH", value_parser = absolute)]
    pub keep: Vec<PathBuf>,
    /// Give this directory tree to the new user (repeatable)
    #[arg(long, value_name = "PATH", value_parser = absolute)]
    pub chown: Vec<PathBuf>,
    /// User of the hardened image [default: the image's, or 65532 instead of root]
    #[arg(long, value_name = "USER[:GROUP]")]
    pub user: Option<String>,
    /// The test.
    #[command(flatten)]
    pub testing: TestArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

fn absolute(text: &str) -> Result<PathBuf, &'static str> {
    if text.starts_with('/') {
        Ok(text.into())
    } else {
        Err("expected an absolute path in the image")
    }
}

pub(super) async fn run(args: HardenArgs, env: &Env) -> Outcome {
    check_name(&args.new)?;
    let (cluster, images) = connect_and_list(env).await?;
    let source = unpacked::find(&images, &args.image)?;

    let test = args.testing.to_test();
    let mut trial = Trial::new(&cluster, &test, env)?;
    let outcome =
        trial::interruptible(Box::pin(work(&args, source, &cluster, &mut trial, env))).await;
    trial.finish().await;
    outcome
}

async fn work(
    args: &HardenArgs,
    source: &v1::Image,
    cluster: &Cluster,
    trial: &mut Trial<'_>,
    env: &Env,
) -> Outcome {
    let copy = Unpacked::read(cluster, source, env).await?;
    let options =
        Options { keep: args.keep.clone(), chown: args.chown.clone(), user: args.user.clone() };
    options.check(&copy.files, &copy.image.settings).map_err(unpacked::printable)?;

    // A traced run on the original image shows which files the test uses.
    let mut before = trial.test(source, &copy.image.settings, true).await?;
    if let Some(why) = &before.failure {
        let text = format!("the test fails on the original image: {why}; nothing was tagged");
        return Err(Failure::new(text).into());
    }

    let used = std::mem::take(&mut before.paths);
    let (copy, hardened, image, findings) = unpacked::compute("hardening".into(), env, move || {
        let hardened = harden(&copy.files, &copy.image.settings, &used, &options)?;
        let image = documents::write_hardened(&copy.layout, &copy.image, &hardened)?;
        let layers = copy.layout.unpack(&image.layers)?;
        let findings = check::check(&image, &layers, &Files::of(&layers)?)?;
        Ok((copy, hardened, image, findings))
    })
    .await?;

    // The hardened image gets its name only if it passes the same test.
    let candidate = trial.upload(&copy, &args.new).await?;
    let after = trial.test(&candidate, &image.settings, false).await?;
    if let Some(why) = &after.failure {
        let text = format!("the test fails on the hardened image: {why}; nothing was tagged");
        let hint = format!(
            "it now runs as the user {}: `--chown PATH` gives it a directory, and `--keep PATH` \
             keeps more files",
            hardened.user
        );
        return Err(Failure::new(text).hint(hint).into());
    }

    let mut result = json!({
        "source": {"name": source.name, "digest": source.digest},
        "before": measurements(&copy.files, hardened.packages.0),
        "after": measurements(&hardened.files, hardened.packages.1),
        "user": hardened.user,
        "keep": args.keep,
        "chown": args.chown,
        "stripped": hardened.stripped.iter().take(LISTED_MAX).collect::<Vec<_>>(),
        "findings": findings.iter().take(LISTED_MAX).collect::<Vec<_>>(),
        "tests": [before, after],
    });

    let acceptance = trial.accept(&candidate, &args.new, v1::ClientResultKind::Hardening, &result);
    let (named_image, is_attested) = acceptance.await?;

    if env.printer.json() {
        result["schema"] = json!("towline.hardened/1");
        result["image"] = crate::output::json::image_record(&named_image);
        result["attested"] = json!(is_attested);
        env.printer.object(&result)?;
        return Ok(Exit::OK);
    }
    if !env.printer.quiet() {
        let was = human::bytes(copy.files.bytes());
        let is = human::bytes(hardened.files.bytes());
        let (had, has) = hardened.packages;
        let user = &hardened.user;
        env.printer
            .note(format!("kept {is} of {was} and {has} of {had} packages; the user is {user}"));
    }
    for group in findings.chunk_by(|a, b| a.id == b.id) {
        let id = group[0].id;
        let path = human::excerpt(&group[0].path);
        env.printer
            .warning(format!("{id} remains: {path}; `tow image check {}` lists all", args.new));
    }
    env.printer.answer(&named_image.digest)?;
    Ok(Exit::OK)
}

/// Returns the size of an image, for the result.
fn measurements(files: &Files, packages: usize) -> serde_json::Value {
    json!({"bytes": files.bytes(), "entries": files.iter().count(), "packages": packages})
}
