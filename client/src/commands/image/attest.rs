//! `tow image attest`, `sbom` and `provenance`: attach attestations to an image, and print them.

use anyhow::Context as _;
use clap::Args;
use serde::Serialize;
use towline_attest::predicate;
use towline_proto::v1::{self, AttestationVerdict};
use towline_sdk::human;
use towline_sdk::images::read_attestation;
use towline_workspace::images::attest::{attach, summary};
use towline_workspace::images::names::{connect_and_list, pick};
use towline_workspace::images::nodes::on_node_with_image;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::output::json::AttestedView;

/// Arguments of `tow image attest`.
#[derive(Debug, Args)]
pub struct AttestArgs {
    /// Name or digest of the image
    pub name: String,
    /// After `tow key rotate`: only sign the existing attestations with the new key
    #[arg(long, conflicts_with_all = ["replace", "no_sbom"])]
    pub resign: bool,
    /// Discard all attestations that the image has, including other signers'
    #[arg(long)]
    pub replace: bool,
    /// Leave out the SBOM
    #[arg(long)]
    pub no_sbom: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of `tow image sbom`.
#[derive(Debug, Args)]
pub struct SbomArgs {
    /// Name or digest of the image
    pub name: String,
    /// Format of the SBOM
    #[arg(long, value_enum, default_value_t = SbomFormat::Cyclonedx)]
    pub format: SbomFormat,
    /// Print the document on one line
    #[arg(long)]
    pub json: bool,
}

/// The values of `--format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum SbomFormat {
    /// CycloneDX 1.6
    Cyclonedx,
    /// SPDX 2.3
    Spdx,
}

/// Arguments of `tow image provenance`.
#[derive(Debug, Args)]
pub struct ProvenanceArgs {
    /// Name or digest of the image
    pub name: String,
    /// Print the document on one line
    #[arg(long)]
    pub json: bool,
}

pub(super) async fn run(args: AttestArgs, env: &Env) -> Outcome {
    #[derive(Serialize)]
    #[serde(tag = "schema", rename = "towline.attested-image/1")]
    struct View<'a> {
        name: &'a str,
        digest: &'a str,
        #[serde(flatten)]
        attested: AttestedView<'a>,
    }

    let (cluster, images) = connect_and_list(env).await?;
    let image = pick(&images, &args.name)?;
    let request = v1::AttestImage {
        name: image.name.clone(),
        sbom: !args.no_sbom && !args.resign,
        provenance: !args.resign,
        resign: args.resign,
        replace: args.replace,
        results: Vec::new(),
    };
    let attested = attach(&cluster, &image.digest, None, &request, env).await?;

    let name = &image.name[..];
    let digest = &image.digest[..];
    env.printer.result(&View { name, digest, attested: (&attested).into() }, digest)?;
    env.printer.hint(summary(&attested));
    Ok(Exit::OK)
}

pub(super) async fn sbom(args: SbomArgs, env: &Env) -> Outcome {
    let predicate_type = match args.format {
        SbomFormat::Cyclonedx => predicate::CYCLONEDX,
        SbomFormat::Spdx => predicate::SPDX,
    };
    print(&args.name, predicate_type, "`tow image attest` attaches one", env).await
}

pub(super) async fn provenance(args: ProvenanceArgs, env: &Env) -> Outcome {
    let hint = "`tow image attest` attaches it to an image that `tow save` has created";
    print(&args.name, predicate::PROVENANCE, hint, env).await
}

/// Prints a predicate, with a warning unless a trusted key has signed it.
async fn print(name: &str, predicate_type: &str, hint: &str, env: &Env) -> Outcome {
    let (cluster, images) = connect_and_list(env).await?;
    let image = pick(&images, name)?;
    let name = human::printable(name);
    let what = predicate::name(predicate_type);

    let read = on_node_with_image(&cluster, env, async |guest| {
        Ok(read_attestation(
            guest,
            &image.digest,
            predicate_type,
            &|_: &v1::ImageImportProgress| {},
        )
        .await?)
    });
    let Some((checked, json)) = read.await? else {
        return Err(Failure::new(format!("{name} has no {what}")).hint(hint).into());
    };

    match checked.verdict() {
        AttestationVerdict::Valid => {}
        AttestationVerdict::Invalid => {
            let problem = human::printable(&checked.problem);
            let failure = Failure::new(format!("the {what} of {name} is invalid: {problem}"));
            return Err(failure.hint("`tow image attest --replace` attaches new ones").into());
        }
        _ => env.printer.warning(format!(
            "the {what} is not signed by a current key of this project: see `tow image verify`"
        )),
    }

    let value: serde_json::Value =
        serde_json::from_slice(&json).with_context(|| format!("reading the {what}"))?;
    let text = if env.printer.json() { value.to_string() } else { format!("{value:#}") };
    env.printer.answer(escaped(&text))?;
    Ok(Exit::OK)
}

/// Escapes the control characters that JSON allows in strings, because terminals obey them.
fn escaped(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for character in json.chars() {
        match character {
            '\u{7f}'..='\u{9f}' => text.push_str(&format!("\\u{:04x}", u32::from(character))),
            _ => text.push(character),
        }
    }
    text
}
