//! `tow image rebase`: moves an image's saved layers to another base, and tests the result.

use clap::Args;
use serde_json::{Value, json};
use towline_harden::documents;
use towline_harden::rebase::{Decision, Rebased, Trees};
use towline_images::rootfs::Files;
use towline_proto::v1;
use towline_sdk::human;
use towline_supply_chain::trial::{self, Trial};
use towline_supply_chain::unpacked::{self, Unpacked};
use towline_workspace::cluster::Cluster;
use towline_workspace::images::check_name;
use towline_workspace::images::names::connect_and_list;

use super::harden::LISTED_MAX;
use super::testing::TestArgs;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Maximum number of hidden files that a warning names.
const HIDDEN_MAX: usize = 5;

/// Arguments of `tow image rebase`.
#[derive(Debug, Args)]
#[command(mut_arg("test", |test| test.required(true)))]
pub struct RebaseArgs {
    /// Name or digest of the image
    pub image: String,
    /// Name of the rebased image
    pub new: String,
    /// The new base image
    #[arg(long, value_name = "BASE")]
    pub onto: String,
    /// The old base image [default: the layers beneath the saved ones]
    #[arg(long, value_name = "BASE")]
    pub from: Option<String>,
    /// Run the test even if the new base lacks something that the layers need
    #[arg(long)]
    pub allow_missing: bool,
    /// The test.
    #[command(flatten)]
    pub testing: TestArgs,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: RebaseArgs, env: &Env) -> Outcome {
    check_name(&args.new)?;
    let (cluster, images) = connect_and_list(env).await?;

    let test = args.testing.to_test();
    let mut trial = Trial::new(&cluster, &test, env)?;
    let outcome =
        trial::interruptible(Box::pin(work(&args, &images, &cluster, &mut trial, env))).await;
    trial.finish().await;
    outcome
}

async fn work(
    args: &RebaseArgs,
    images: &[v1::Image],
    cluster: &Cluster,
    trial: &mut Trial<'_>,
    env: &Env,
) -> Outcome {
    let source = unpacked::find(images, &args.image)?;
    let base = unpacked::find(images, &args.onto)?;
    let old = match &args.from {
        Some(name) => {
            Some(Unpacked::read(cluster, unpacked::find(images, name)?, env).await?.image)
        }
        None => None,
    };
    let own = Unpacked::read(cluster, source, env).await?;
    let new = Unpacked::read(cluster, base, env).await?;

    let name = base.name.clone();
    let base_layers = documents::base_layers(&own.image, old.as_ref(), (&name, &new.image));
    let base_layers = base_layers.map_err(unpacked::printable)?.min(own.layers.len());
    let moved_layers = own.layers.len() - base_layers;
    if !env.printer.quiet() && !env.printer.json() {
        env.printer.note(format!("moving the top {moved_layers} of {} layers", own.layers.len()));
    }

    let (new, rebased, image, missing) = unpacked::compute("rebasing".into(), env, move || {
        let own = own;
        let below = Files::of(&own.layers[..base_layers])?;
        let rebased = Trees { old: &below, image: &own.files, new: &new.files }.rebase()?;
        let from = (&own.image, old.as_ref());
        let onto = (name.as_str(), &new.image, &new.files);
        let image = documents::write_rebased(&new.layout, from, onto, &rebased.files)?;
        let missing = rebased.missing(&own.files, &own.image.settings, &image.settings)?;
        Ok((new, rebased, image, missing))
    })
    .await?;

    let mut result = json!({
        "source": {"name": source.name, "digest": source.digest},
        "base": {"name": base.name, "digest": base.digest},
        "moved_layers": moved_layers,
        "missing": missing.iter().take(LISTED_MAX).collect::<Vec<_>>(),
        "packages": rebased.packages.iter().take(LISTED_MAX).collect::<Vec<_>>(),
        "hidden": rebased.hidden.iter().take(LISTED_MAX).collect::<Vec<_>>(),
        "tests": [],
    });
    if !env.printer.json() {
        show(&rebased, env);
        unpacked::show_missing(&missing, env);
    }

    if !missing.is_empty() && !args.allow_missing {
        report(result, None, env)?;
        let text = format!("{} lacks what the saved layers need; nothing was tagged", args.onto);
        return Err(Failure::new(text)
            .hint("choose another base, or let the test decide with --allow-missing")
            .into());
    }

    // The rebased image gets its name only if it passes the test.
    let candidate = trial.upload(&new, &args.new).await?;
    let run = trial.test(&candidate, &image.settings, false).await?;
    result["tests"] = json!([run]);
    if let Some(why) = run.failure {
        report(result, None, env)?;
        return Err(Failure::new(format!(
            "the test fails on the new base: {why}; nothing was tagged"
        ))
        .into());
    }

    let acceptance =
        trial.accept(&candidate, &args.new, v1::ClientResultKind::Rebase, &result).await?;
    report(result, Some(acceptance), env)?;
    Ok(Exit::OK)
}

/// Prints the decisions that the user may not expect.
fn show(rebased: &Rebased, env: &Env) {
    for package in rebased.packages.iter().filter(|it| it.decision == Decision::Superseded) {
        let [mine, theirs] =
            [&package.image_version, &package.base_version].map(|it| it.as_deref().unwrap_or(""));
        let text = format!("{}: the new base's {theirs} replaces {mine}", package.name);
        env.printer.note(human::excerpt(&text));
    }

    if !rebased.hidden.is_empty() {
        let paths: Vec<_> =
            rebased.hidden.iter().take(HIDDEN_MAX).map(|it| human::excerpt(it)).collect();
        let more = if rebased.hidden.len() > HIDDEN_MAX { ", …" } else { "" };
        env.printer
            .warning(format!("the saved layers hide the new base's {}{more}", paths.join(", ")));
    }
}

/// Prints the result: the named image, if there is one, and whether it is attested.
fn report(
    mut result: Value,
    accepted: Option<(v1::Image, bool)>,
    env: &Env,
) -> std::io::Result<()> {
    if !env.printer.json() {
        return accepted.map_or(Ok(()), |(image, _)| env.printer.answer(image.digest));
    }

    result["schema"] = json!("towline.rebased/1");
    result["attested"] = json!(accepted.as_ref().is_some_and(|it| it.1));
    result["image"] = json!(accepted.map(|it| crate::output::json::image_record(&it.0)));
    env.printer.object(&result)
}
