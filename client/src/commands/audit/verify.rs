//! `tow audit verify`: checks exports against their checkpoints, each other and the cluster.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use towline_audit::{Flaw, Verified, export, from_hex};
use towline_proto::v1::{self, AuditCheckpoint};
use towline_sdk::{Admin, human};

use super::export::Download;
use super::{range, status};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::OperatorArgs;
use crate::output::time;

/// Arguments of `tow audit verify`.
#[derive(Debug, Args)]
pub struct AuditVerifyArgs {
    /// Exports, which must join up without a gap [default: the cluster's log]
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Verify without a cluster, with the public key from `tow audit status`
    #[arg(long, value_name = "HEX", value_parser = public_key, requires = "files")]
    key: Option<[u8; 32]>,
    /// Print a JSON object
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    operator: OperatorArgs,
}

fn public_key(text: &str) -> Result<[u8; 32], &'static str> {
    let bytes = from_hex(text.trim()).and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or("expected 64 hexadecimal digits")
}

pub(super) async fn run(args: AuditVerifyArgs, env: &Env) -> Outcome {
    let (range, compared) = match args.key {
        Some(key) => (verify_files(&args.files, &key, env)?, false),
        None => {
            let admin = args.operator.connect(env).await?;
            if args.files.is_empty() {
                let log = Download::start(&admin, 0).await?.finish(env, |_| Ok(())).await?;
                (log.checkpoint().clone(), true)
            } else {
                let range = verify_files(&args.files, &status(&admin).await?.public_key, env)?;
                let compared = compare(&admin, &range).await?;
                (range, compared)
            }
        }
    };
    report(&range, compared, env)
}

/// Verifies exports, and returns the checkpoint of the one that ends last, extended to the start of
/// the first.
fn verify_files(paths: &[PathBuf], key: &[u8], env: &Env) -> anyhow::Result<AuditCheckpoint> {
    let progress = env.printer.progress("verifying");
    let mut exports = Vec::new();
    for path in paths {
        progress.set(format!("verifying {}", name(path)));
        exports.push((verify_file(path, key)?, path));
    }

    // Exports may overlap, so each must continue the one that reaches furthest so far.
    exports.sort_by_key(|(export, _)| export.checkpoint().first_sequence);
    let mut exports = exports.into_iter();
    let (mut newest, mut newest_path) = exports.next().context("no file was given")?;
    let first_sequence = newest.checkpoint().first_sequence;
    for (export, path) in exports {
        newest
            .check_continued_by(&export)
            .with_context(|| format!("{} does not continue {}", name(path), name(newest_path)))?;
        if export.checkpoint().last_sequence >= newest.checkpoint().last_sequence {
            newest = export;
            newest_path = path;
        }
    }
    Ok(AuditCheckpoint { first_sequence, ..newest.checkpoint().clone() })
}

fn verify_file(path: &Path, key: &[u8]) -> anyhow::Result<Verified> {
    let file = File::open(path).with_context(|| unreadable(path))?;
    match export::verify(BufReader::new(file), key) {
        Err(export::ExportError::Io(error)) => Err(error).with_context(|| unreadable(path)),
        result => result.with_context(|| format!("{} is not an intact export", name(path))),
    }
}

fn unreadable(path: &Path) -> String {
    format!("could not read {}", name(path))
}

fn name(path: &Path) -> String {
    format!("`{}`", human::printable(&path.to_string_lossy()))
}

/// Checks that the cluster's log still has the exported history. Returns `false` if the last entry
/// has been dropped, or is hidden from the caller.
async fn compare(admin: &Admin, exported: &AuditCheckpoint) -> anyhow::Result<bool> {
    let last = exported.last_sequence;
    let request = v1::ListAuditRequest {
        after_sequence: last.saturating_sub(1),
        before_sequence: last.saturating_add(1),
        ..Default::default()
    };
    let page = admin.list_audit(request).await?;

    let end = page.status.unwrap_or_default().last_sequence;
    let flaw = match page.entries.first() {
        _ if end < last => Flaw::Missing(end + 1, last),
        Some(entry) if entry.hash != exported.last_hash => Flaw::Forked(last),
        entry => return Ok(entry.is_some()),
    };
    Err(Failure::new("the export is intact, but the cluster's log no longer contains it")
        .because(flaw)
        .hint(
            "`tow audit ls --action cluster.recover` shows whether the cluster was recovered; \
                 keep this export, which has the lost entries",
        )
        .into())
}

fn report(verified: &AuditCheckpoint, compared: bool, env: &Env) -> Outcome {
    if env.printer.json() {
        env.printer.object(&serde_json::json!({
            "schema": "towline.audit-verification/1",
            "cluster_id": verified.cluster_id,
            "first_sequence": verified.first_sequence,
            "last_sequence": verified.last_sequence,
            "signed_ms": verified.time_ms,
            "matches_cluster": if compared { Some(true) } else { None },
        }))?;
        return Ok(Exit::OK);
    }
    env.printer.answer(format!(
        "intact: entries {} of {}, signed {}{}",
        range(verified.first_sequence, verified.last_sequence),
        human::printable(&verified.cluster_id),
        time::local(verified.time_ms),
        if compared { "" } else { "; not compared with the cluster's log" }
    ))?;
    Ok(Exit::OK)
}
