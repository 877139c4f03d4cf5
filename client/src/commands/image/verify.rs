//! `tow image verify`: checks an image's content, and the signatures of its attestations.

use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;
use towline_attest::PublicKey;
use towline_proto::v1::{self, AttestationVerdict, CheckedAttestation};
use towline_sdk::human;
use towline_sdk::images::{verify_image, verify_remote_image};
use towline_supply_chain::verify::{self, Requirement, Unverified, kind};
use towline_workspace::cluster::{Cluster, Start};
use towline_workspace::guest::Guest;
use towline_workspace::images::names::{connect_and_list, pick};
use towline_workspace::images::nodes::on_node_with_image;
use towline_workspace::images::{describe, pull, short};
use towline_workspace::input;

use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Maximum size of a file of public keys, in bytes.
const KEY_FILE_MAX: usize = 64 << 10;
/// Maximum number of the project's keys, and of the shared ones, that are sent to a node.
const KEYS_MAX: usize = 16;

/// Arguments of `tow image verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Name or digest of the image, or its reference with --remote
    pub name: String,
    /// Trust only the public keys in this PEM file [default: the current keys of the project and of shared images]
    #[arg(long, value_name = "FILE")]
    pub key: Vec<PathBuf>,
    /// Fail unless this attestation is among the valid ones
    #[arg(long, value_enum, value_name = "KIND", value_delimiter = ',')]
    pub require: Vec<Required>,
    /// Verify the image in its registry instead of the cluster's copy
    #[arg(long)]
    pub remote: bool,
    /// Allow plain HTTP or an untrusted certificate for --remote
    #[arg(long, requires = "remote")]
    pub insecure: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

/// The values of `--require`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Required {
    /// An SBOM in either format
    Sbom,
    /// SLSA provenance
    Provenance,
}

impl Required {
    fn requirement(self) -> Requirement {
        match self {
            Self::Sbom => Requirement::Sbom,
            Self::Provenance => Requirement::Provenance,
        }
    }
}

pub(super) async fn run(args: VerifyArgs, env: &Env) -> Outcome {
    let mut keys = Vec::new();
    for path in &args.key {
        keys.extend(read_keys(path)?);
    }
    let request = v1::VerifyImage { keys: keys.iter().map(PublicKey::to_der).collect() };

    let name = human::printable(&args.name);
    let progress = env.printer.progress(format!("verifying {name}"));
    let show = |step: &v1::ImageImportProgress| progress.set(describe("verifying", &name, step));
    let verified = if args.remote {
        remote(&args, request, &show, env).await?
    } else {
        let (cluster, images) = connect_and_list(env).await?;
        let image = pick(&images, &args.name)?;
        on_node_with_image(&cluster, env, async |guest| {
            Ok(verify_image(guest, &image.digest, request.clone(), &show).await?)
        })
        .await?
    };
    drop(progress);

    let required: Vec<_> = args.require.iter().map(|kind| kind.requirement()).collect();
    let problem = verify::check(&verified.attestations, &required).err();
    print(&args.name, &verified, problem.as_ref().map(ToString::to_string).as_deref(), env)?;
    match problem {
        Some(problem) => {
            let failure = Failure::new(format!("{name} is not verified: {problem}"));
            Err(failure.hint(next_step(&problem)).into())
        }
        None => {
            env.printer.hint(format!("{name} is verified: {}", human::printable(&verified.digest)));
            Ok(Exit::OK)
        }
    }
}

fn read_keys(path: &Path) -> Result<Vec<PublicKey>, Failure> {
    let text = input::read(path, KEY_FILE_MAX).map_err(|error| error.to_string());
    let keys =
        text.and_then(|text| PublicKey::all_from_pem(&text).map_err(|error| error.to_string()));
    keys.map_err(|why| Failure::usage(format!("cannot use `{}`: {why}", path.display())))
}

/// Verifies an image in a registry, by default against the project's and the shared keys.
async fn remote(
    args: &VerifyArgs,
    mut request: v1::VerifyImage,
    show: &impl towline_sdk::Progress,
    env: &Env,
) -> anyhow::Result<v1::ImageVerified> {
    let reference = pull::reference(&args.name)?;
    let cluster = Cluster::open(env, Start::UnlessDown).await?;

    let mut retired = Vec::new();
    if request.keys.is_empty() {
        for project in [None, Some("")] {
            let keys = cluster.signing_keys(project, false).await?.keys;
            for key in keys.into_iter().take(KEYS_MAX) {
                if key.retired_ms != 0 {
                    retired.push(key.id);
                }
                request.keys.push(key.public_der);
            }
        }
    }

    let credentials = pull::login(&reference, env).await;
    let image =
        v1::ImagePullOpen { reference: args.name.clone(), credentials, insecure: args.insecure };
    let guest = Guest::image_store(env, cluster.context())?;
    let mut verified = verify_remote_image(&guest, image, request, show).await?;

    // The node trusts every key that it was given. It cannot know which of them are retired.
    for checked in &mut verified.attestations {
        if checked.verdict() == AttestationVerdict::Valid && retired.contains(&checked.key_id) {
            checked.set_verdict(AttestationVerdict::RetiredKey);
        }
    }
    Ok(verified)
}

fn next_step(problem: &Unverified) -> &'static str {
    match problem {
        Unverified::Unsigned => "`tow image attest` signs an image that you trust",
        Unverified::RetiredKey => "`tow image attest --resign` signs it with the current key",
        Unverified::UnknownKey => "`--key FILE` trusts its signer's public key",
        Unverified::Missing(_) => "`tow image attest` attaches one",
        _ => "do not use this copy; get the image from its publisher again",
    }
}

fn verdict(checked: &CheckedAttestation) -> &'static str {
    match checked.verdict() {
        AttestationVerdict::Valid => "valid",
        AttestationVerdict::RetiredKey => "retired-key",
        AttestationVerdict::UnknownKey | AttestationVerdict::Unspecified => "unknown-key",
        AttestationVerdict::Invalid => "invalid",
    }
}

fn print(
    name: &str,
    verified: &v1::ImageVerified,
    problem: Option<&str>,
    env: &Env,
) -> std::io::Result<()> {
    #[derive(Serialize)]
    #[serde(tag = "schema", rename = "towline.verified-image/1")]
    struct View<'a> {
        name: &'a str,
        digest: &'a str,
        verified: bool,
        problem: Option<&'a str>,
        attestations: Vec<Row<'a>>,
    }
    #[derive(Serialize)]
    struct Row<'a> {
        predicate_type: &'a str,
        key: &'a str,
        result: &'static str,
    }

    let digest = &verified.digest[..];
    let all = &verified.attestations;
    if env.printer.json() {
        let rows = all.iter().map(|it| Row {
            predicate_type: &it.predicate_type,
            key: &it.key_id,
            result: verdict(it),
        });
        let verified = problem.is_none();
        let attestations = rows.collect();
        return env.printer.view(&View { name, digest, verified, problem, attestations });
    }

    if all.is_empty() {
        return Ok(());
    }
    let mut rows = vec![["ATTESTATION", "KEY", "RESULT"].map(str::to_owned).to_vec()];
    rows.extend(all.iter().map(|it| {
        let key = if it.key_id.is_empty() { "-".into() } else { short(&it.key_id) };
        vec![kind(it), human::printable(&key), verdict(it).to_owned()]
    }));
    env.printer.answer_lines(&human::table(&rows))
}
