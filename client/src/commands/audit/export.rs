//! `tow audit export`: downloads the log, verifying it on the way.

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use towline_audit::export::{checkpoint_line, entry_line};
use towline_audit::{Flaw, Verified, Verifier, csv};
use towline_proto::v1;
use towline_sdk::Admin;

use super::{not_enabled, range};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::operator::OperatorArgs;
use crate::output::time;

/// Arguments of `tow audit export`.
#[derive(Debug, Args)]
pub struct AuditExportArgs {
    /// Write to this new file instead of stdout
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Export only the entries after this one, the last of the previous export
    #[arg(long, value_name = "ENTRY")]
    after: Option<u64>,
    /// Format of the file
    #[arg(long, value_enum, default_value_t = Format::Jsonl)]
    format: Format,
    #[command(flatten)]
    operator: OperatorArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Format {
    /// JSON Lines, which `tow audit verify` checks
    Jsonl,
    /// For spreadsheets; cannot be verified
    Csv,
}

/// A range of the cluster's log, of which the first page has been read.
pub(super) struct Download<'a> {
    admin: &'a Admin,
    checkpoint: v1::AuditCheckpoint,
    verifier: Verifier,
    page: Vec<v1::AuditEntry>,
}

impl<'a> Download<'a> {
    /// Requests a checkpoint of the retained entries after `after`.
    pub(super) async fn start(admin: &'a Admin, after: u64) -> anyhow::Result<Self> {
        let request =
            v1::ListAuditRequest { after_sequence: after, checkpoint: true, ..Default::default() };
        let first = admin.list_audit(request).await?;
        let checkpoint = first.checkpoint.ok_or_else(not_enabled)?;
        let key = first.status.unwrap_or_default().public_key;
        let verifier = Verifier::new(checkpoint.clone(), &key).map_err(damaged)?;
        Ok(Self { admin, checkpoint, verifier, page: first.entries })
    }

    /// Passes each entry of the range to `each`, once it is verified.
    pub(super) async fn finish(
        mut self,
        env: &Env,
        mut each: impl FnMut(&v1::AuditEntry) -> std::io::Result<()>,
    ) -> anyhow::Result<Verified> {
        let last = self.checkpoint.last_sequence;
        let progress = env.printer.progress("reading the audit log");
        loop {
            for entry in &self.page {
                self.verifier.push(entry).map_err(damaged)?;
                each(entry)?;
            }

            let after_sequence = self.verifier.position();
            if self.page.is_empty() || after_sequence == last {
                return Ok(self.verifier.finish().map_err(damaged)?);
            }

            progress.set(format!("reading the audit log: entry {after_sequence} of {last}"));
            let before_sequence = last.saturating_add(1);
            let next =
                v1::ListAuditRequest { after_sequence, before_sequence, ..Default::default() };
            let next = self.admin.list_audit(next).await?;
            if next.status.is_some_and(|status| status.first_sequence > after_sequence + 1) {
                let failure = Failure::new("the log dropped entries faster than they were read");
                return Err(failure
                    .hint("try again, or raise `tow audit enable --entries`")
                    .into());
            }
            self.page = next.entries;
        }
    }
}

fn damaged(flaw: Flaw) -> Failure {
    Failure::new("the cluster's audit log is not intact")
        .because(flaw)
        .hint("keep a copy of the members' data directories, and compare earlier exports")
}

pub(super) async fn run(args: AuditExportArgs, env: &Env) -> Outcome {
    let file = args.output.as_deref().map(create).transpose()?;
    let admin = args.operator.connect(env).await?;
    let download = Download::start(&admin, args.after.unwrap_or(0)).await?;

    let first = download.checkpoint.first_sequence;
    let last = download.checkpoint.last_sequence;
    match args.after {
        Some(after) if after > last => {
            let message = format!("the log has no entry {after}: it ends at {last}");
            return Err(Failure::new(message).hint("check the cluster and --after").into());
        }
        Some(after) if after + 1 < first => {
            let lost = range(after + 1, first - 1);
            env.printer.warning(format!("entries {lost} have been dropped: export more often"));
        }
        _ => {}
    }

    if let (Some(file), Some(path)) = (file, args.output) {
        write(download, args.format, file.as_file(), env).await?;
        persist(file, &path).with_context(|| format!("could not write `{}`", path.display()))?;
    } else {
        write(download, args.format, std::io::stdout(), env).await?;
    }

    env.printer
        .hint(format!("exported entries: {}; continue with --after {last}", range(first, last)));
    Ok(Exit::OK)
}

/// Creates the temporary file that becomes `path`. An earlier export is never replaced.
fn create(path: &Path) -> anyhow::Result<tempfile::NamedTempFile> {
    if path.symlink_metadata().is_ok() {
        let failure = Failure::new(format!("`{}` already exists", path.display()));
        return Err(failure.hint("choose a new file for each export").into());
    }
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    tempfile::NamedTempFile::new_in(dir)
        .with_context(|| format!("could not create `{}`", path.display()))
}

/// Gives a complete export its name, once it is on the disk.
fn persist(file: tempfile::NamedTempFile, path: &Path) -> std::io::Result<()> {
    file.as_file().sync_all()?;
    file.persist_noclobber(path).map_err(|error| error.error)?;
    Ok(())
}

async fn write(
    download: Download<'_>,
    format: Format,
    out: impl Write,
    env: &Env,
) -> anyhow::Result<()> {
    let mut out = BufWriter::new(out);
    match format {
        Format::Jsonl => writeln!(out, "{}", checkpoint_line(&download.checkpoint))?,
        Format::Csv => writeln!(out, "{}", csv::HEADING)?,
    }

    download
        .finish(env, |entry| match format {
            Format::Jsonl => writeln!(out, "{}", entry_line(entry)),
            Format::Csv => writeln!(out, "{}", csv::row(entry, &time::rfc3339(entry.time_ms))),
        })
        .await?;
    Ok(out.flush()?)
}
