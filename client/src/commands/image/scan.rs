//! `tow image scan`: lists an image's known vulnerabilities.
//!
//! A node scans the image. VEX statements and `--fail-on` are applied here, so they do not change
//! the cluster's record of the image.

mod output;

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use towline_proto::v1::VulnerabilitySeverity;
use towline_sdk::human;
use towline_sdk::images::scan;
use towline_supply_chain::sarif;
use towline_supply_chain::scan::{Scan, describe_stale};
use towline_supply_chain::vex::{self, Vex};
use towline_workspace::images::describe;
use towline_workspace::images::names::{connect_and_list, pick};
use towline_workspace::images::nodes::on_scanning_node;
use towline_workspace::input;

use super::database;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// Arguments of `tow image scan`.
#[derive(Debug, Args)]
pub struct ScanArgs {
    /// Name or digest of the image
    #[arg(value_name = "REF")]
    pub image: String,
    /// Exit with 1 if a finding has at least this severity
    #[arg(long, value_name = "SEVERITY", ignore_case = true)]
    pub fail_on: Option<Threshold>,
    /// Suppress findings that this OpenVEX document calls not_affected or fixed (repeatable)
    #[arg(long, value_name = "FILE")]
    pub vex: Vec<PathBuf>,
    /// Scan even if the database is stale
    #[arg(long)]
    pub allow_stale: bool,
    /// Output format
    #[arg(long, value_name = "FORMAT", default_value = "table")]
    pub format: Format,
    /// Print JSON, like --format json
    #[arg(long, conflicts_with = "format")]
    pub json: bool,
}

/// The value of `--fail-on`.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Threshold {
    /// Any finding, even one without a severity
    Any,
    /// Low, medium, high or critical
    Low,
    /// Medium, high or critical
    Medium,
    /// High or critical
    High,
    /// Only critical
    Critical,
}

/// The value of `--format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// One row per finding
    Table,
    /// One JSON object
    Json,
    /// SARIF 2.1.0, for code scanning services
    Sarif,
}

impl ScanArgs {
    pub(super) fn json(&self) -> bool {
        self.json || self.format == Format::Json
    }
}

impl Threshold {
    fn severity(self) -> VulnerabilitySeverity {
        match self {
            Self::Any => VulnerabilitySeverity::Unspecified,
            Self::Low => VulnerabilitySeverity::Low,
            Self::Medium => VulnerabilitySeverity::Medium,
            Self::High => VulnerabilitySeverity::High,
            Self::Critical => VulnerabilitySeverity::Critical,
        }
    }
}

fn read_vex(paths: &[PathBuf]) -> Result<Vex, Failure> {
    let mut vex = Vex::default();
    for path in paths {
        let shown = human::printable(&path.to_string_lossy());
        let text = input::read(path, vex::DOCUMENT_MAX)
            .map_err(|error| Failure::usage(format!("could not read `{shown}`")).because(error))?;
        vex.add(&text).map_err(|error| {
            let reason = human::excerpt(&error.to_string());
            Failure::usage(format!("`{shown}` is not valid OpenVEX: {reason}"))
                .hint("use OpenVEX 0.2 in JSON; CSAF and CycloneDX VEX are not supported")
        })?;
    }
    Ok(vex)
}

pub(super) async fn run(args: ScanArgs, env: &Env) -> Outcome {
    let vex = read_vex(&args.vex)?;
    let (cluster, images) = connect_and_list(env).await?;
    let image = pick(&images, &args.image)?;

    let (current, stale) = database::current(&cluster).await?;
    if stale && !args.allow_stale {
        let hint = format!("{}. --allow-stale scans with this one", database::IMPORT_HINT);
        return Err(Failure::new(describe_stale(&current)).hint(hint).into());
    }

    let name = human::printable(&image.name);
    let progress = env.printer.progress(format!("scanning {name}"));
    let on_step = |step: &_| progress.set(describe("scanning", &image.name, step));
    let scanning = on_scanning_node(&cluster, &image.holders, env, async |guest| {
        Ok(scan::run(guest, &image.digest, &on_step).await?)
    });
    let report = scanning.await.with_context(|| format!("could not scan `{name}`"))?;
    let record = cluster.image_trust(&image.digest).await?.image.and_then(|image| image.scan);
    drop(progress);

    let recorded = record.map(|record| record.findings).unwrap_or_default();
    let mut scan = Scan::new(image, &report.scanned, &current);
    scan.is_stale = stale;
    scan.add_findings(&report.matches, &recorded, &vex);

    match args.format {
        _ if args.json() => env.printer.view(&output::view(&scan))?,
        Format::Sarif => env.printer.answer(serde_json::to_string_pretty(&sarif::log(&scan))?)?,
        _ => env.printer.answer_lines(&output::table(&scan))?,
    }

    for warning in scan.warnings() {
        env.printer.warning(warning);
    }
    if !args.vex.is_empty()
        && !scan.findings.is_empty()
        && scan.open().count() == scan.findings.len()
    {
        env.printer.note("no VEX statement suppresses a finding of this image");
    }

    let Some(threshold) = args.fail_on.map(Threshold::severity) else { return Ok(Exit::OK) };
    match scan.count_at_least(threshold) {
        0 => Ok(Exit::OK),
        count => {
            env.printer
                .note(format!("{} at or above the level of --fail-on", output::findings(count)));
            Ok(Exit::NO)
        }
    }
}
