//! `tow image scan`: lists an image's known vulnerabilities.
//!
//! A node scans the image. VEX statements and `--fail-on` are applied here, so they do not change
//! the cluster's record of the image.

mod output;
mod sarif;
mod vex;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use towline_proto::v1::{self, VulnerabilitySeverity};
use towline_sdk::images::scan;
use towline_sdk::{ErrorKind, human};

use super::database;
use crate::cluster::Cluster;
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};
use crate::tunnel::guest::Guest;
use vex::{Statement, Vex};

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

/// A scan with everything that is known about its findings.
#[derive(Debug)]
struct Scan<'a> {
    image: &'a v1::Image,
    scanned: &'a v1::Scanned,
    database: &'a v1::ScanDatabase,
    stale: bool,
    findings: Vec<Finding<'a>>,
}

#[derive(Debug)]
struct Finding<'a> {
    found: &'a v1::ScanMatch,
    /// The control plane's record, which has the deadline. It keeps only the most severe findings.
    recorded: Option<&'a v1::ImageFinding>,
    suppressed_by: Option<&'a Statement>,
}

impl Scan<'_> {
    /// Iterates over the findings that no VEX statement suppresses.
    fn open(&self) -> impl Iterator<Item = &Finding<'_>> {
        self.findings.iter().filter(|finding| finding.suppressed_by.is_none())
    }

    /// Returns the reasons why the image may have vulnerabilities that the scan cannot show.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.stale {
            warnings.push(database::describe_stale(self.database));
        }
        if self.scanned.packages == 0 {
            warnings.push("no packages were recognised, so nothing was checked".into());
        }
        if self.scanned.unmatched_packages > 0 {
            warnings.push(format!(
                "{} of the packages were not checked: the image has no /etc/os-release that names \
                 their distribution",
                self.scanned.unmatched_packages
            ));
        }
        warnings
    }
}

pub(super) async fn run(args: ScanArgs, env: &Env) -> Outcome {
    let vex = Vex::read(&args.vex)?;
    let (cluster, images) = super::list(env).await?;
    let image = super::pick(&images, &args.image)?;
    let (current, stale) = database::current(&cluster).await?;
    if stale && !args.allow_stale {
        let hint = format!("{}. --allow-stale scans with this one", database::IMPORT_HINT);
        return Err(Failure::new(database::describe_stale(&current)).hint(hint).into());
    }
    let name = human::printable(&image.name);
    let progress = env.printer.progress(format!("scanning {name}"));
    let on_step = |step: &_| progress.set(super::describe("scanning", &image.name, step));
    let scanning = on_scanning_node(&cluster, &image.holders, env, async |guest| {
        Ok(scan::run(guest, &image.digest, &on_step).await?)
    });
    let report = scanning.await.with_context(|| format!("could not scan `{name}`"))?;
    let record = cluster.image_trust(&image.digest).await?.image.and_then(|image| image.scan);
    drop(progress);

    let recorded = record.iter().flat_map(|record| &record.findings);
    let recorded: BTreeMap<_, _> = recorded.map(|it| ((&it.id, &it.package), it)).collect();
    let findings = report.matches.iter().map(|found| Finding {
        found,
        recorded: recorded.get(&(&found.id, &found.package)).copied(),
        suppressed_by: vex.suppressing(image, found),
    });
    let database = report.scanned.database.as_ref().unwrap_or(&current);
    let scan =
        Scan { image, scanned: &report.scanned, database, stale, findings: findings.collect() };
    match args.format {
        _ if args.json() => env.printer.view(&output::view(&scan))?,
        Format::Sarif => env.printer.answer(serde_json::to_string_pretty(&sarif::log(&scan))?)?,
        _ => output::table(&scan).iter().try_for_each(|line| env.printer.answer(line))?,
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
    match scan.open().filter(|finding| finding.found.severity() >= threshold).count() {
        0 => Ok(Exit::OK),
        count => {
            env.printer
                .note(format!("{} at or above the level of --fail-on", output::findings(count)));
            Ok(Exit::NO)
        }
    }
}

/// Runs `work` on the first ready node that has the scanner, trying those in `preferred` first.
pub(super) async fn on_scanning_node<T>(
    cluster: &Cluster,
    preferred: &[Vec<u8>],
    env: &Env,
    work: impl AsyncFn(&Guest<'_>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut nodes = cluster.list_nodes().await?;
    nodes.retain(|node| node.state() == v1::NodeState::Ready);
    nodes.sort_by_key(|node| !preferred.contains(&node.id));
    let unsupported = ErrorKind::Stream(v1::StreamErrorCode::Unsupported);
    let mut first = None;
    for node in nodes {
        let done = work(&Guest::image_store_of(env, cluster.context(), node.id)?).await;
        let error = match done {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        let kind = error.downcast_ref::<towline_sdk::Error>().map(towline_sdk::Error::kind);
        if kind != Some(unsupported) {
            return Err(error);
        }
        let name = human::printable(&node.name);
        first.get_or_insert(
            error.context(format!("no node can scan; the first tried was `{name}`")),
        );
    }
    Err(first.unwrap_or_else(|| {
        Failure::new("no node is ready").hint("`tow node ls` shows their state").into()
    }))
}
