//! `tow image db refresh`: turns the automatic refresh of the vulnerability database on or off.

use std::time::Duration;

use clap::Args;
use serde::Serialize;
use towline_proto::limits::DATABASE_REFRESH_INTERVAL_S;
use towline_proto::v1;
use towline_sdk::human;
use towline_workspace::cluster::{Cluster, Start, operator_admin};
use towline_workspace::parse;

use super::{show, time_and_age};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome};

/// The source from which Grype itself downloads its database.
const DEFAULT_URL: &str = "https://grype.anchore.io/databases";
const DEFAULT_INTERVAL_S: u32 = 6 * 3600;
/// Interval at which the command looks for the result of the first attempt.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Arguments of `tow image db refresh`.
#[derive(Debug, Args)]
pub struct RefreshArgs {
    /// A mirror's latest.json, or the folder that has v6/latest.json [default: the current source, or
    /// Grype's own]
    pub url: Option<String>,
    /// Time between checks [default: the current one, or 6h]
    #[arg(long, value_name = "DURATION", value_parser = interval_s)]
    pub every: Option<u32>,
    /// Stop downloading, and keep the current database
    #[arg(long, conflicts_with_all = ["url", "every"])]
    pub off: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

fn interval_s(text: &str) -> Result<u32, String> {
    let seconds = parse::timeout_s(text).ok().and_then(|seconds| u32::try_from(seconds).ok());
    let valid = seconds.filter(|seconds| DATABASE_REFRESH_INTERVAL_S.contains(seconds));
    valid.ok_or_else(|| "expected a duration from 1s to 7d, such as 12h".to_owned())
}

#[derive(Debug, Serialize)]
pub(super) struct RefreshView<'a> {
    url: &'a str,
    interval_s: u32,
    attempted_ms: Option<u64>,
    succeeded_ms: Option<u64>,
    next_ms: u64,
    running: bool,
    error: Option<&'a str>,
}

impl<'a> From<&'a v1::DatabaseRefresh> for RefreshView<'a> {
    fn from(refresh: &'a v1::DatabaseRefresh) -> Self {
        Self {
            url: &refresh.url,
            interval_s: refresh.interval_s,
            attempted_ms: Some(refresh.attempted_ms).filter(|time_ms| *time_ms != 0),
            succeeded_ms: Some(refresh.succeeded_ms).filter(|time_ms| *time_ms != 0),
            next_ms: refresh.next_ms,
            running: refresh.running,
            error: Some(refresh.error.as_str()).filter(|error| !error.is_empty()),
        }
    }
}

/// Returns the rows about the refresh in the database's status.
pub(super) fn rows(refresh: Option<&v1::DatabaseRefresh>) -> Vec<(&'static str, String)> {
    let Some(refresh) = refresh else { return vec![("refresh", "off".into())] };
    let interval = human::timeout(refresh.interval_s.into());
    let mut rows =
        vec![("refresh", format!("every {interval} from {}", human::printable(&refresh.url)))];

    if refresh.attempted_ms != 0 {
        let result = if refresh.failures == 0 { "" } else { ", failed" };
        rows.push(("checked", format!("{}{result}", time_and_age(refresh.attempted_ms))));
    }
    rows.push(("next check", human::until(refresh.next_ms)));
    rows
}

/// Describes the failure of the refresh, unless it works.
pub(super) fn describe_failure(refresh: &v1::DatabaseRefresh) -> Option<String> {
    if refresh.error.is_empty() {
        return None;
    }
    Some(format!("the refresh failed: {}", human::printable(&refresh.error)))
}

pub(super) async fn run(args: RefreshArgs, env: &Env) -> Outcome {
    let cluster = Cluster::open(env, Start::Always).await?;
    let admin = operator_admin(&cluster, env).await?;
    let before = cluster.scan_database().await?;

    if args.off {
        admin.set_database_refresh("", 0).await?;
        if before.database.is_some() {
            show(&cluster, env).await?;
        }
        env.printer.note("the cluster no longer refreshes its vulnerability database");
        return Ok(Exit::OK);
    }

    // An empty URL would turn the refresh off, and may come from a variable that is not set.
    if args.url.as_deref() == Some("") {
        return Err(Failure::usage("the URL is empty").into());
    }
    let current = before.refresh.as_ref();
    let url = args.url.as_deref().or(current.map(|it| it.url.as_str())).unwrap_or(DEFAULT_URL);
    let interval_s = args.every.or(current.map(|it| it.interval_s)).unwrap_or(DEFAULT_INTERVAL_S);
    admin.set_database_refresh(url, interval_s).await?;

    let progress =
        env.printer.progress(format!("getting the database from {}", human::printable(url)));
    let refresh = first_result(&cluster).await?;
    drop(progress);

    if let Some(failure) = describe_failure(&refresh) {
        let hint = "the cluster keeps trying; `tow image db refresh --off` stops that";
        return Err(Failure::new(failure).hint(hint).into());
    }
    show(&cluster, env).await?;
    Ok(Exit::OK)
}

/// Waits until a node has succeeded, or the cluster has stopped trying for now.
async fn first_result(cluster: &Cluster) -> anyhow::Result<v1::DatabaseRefresh> {
    loop {
        let refresh = cluster.scan_database().await?.refresh;
        let refresh = refresh.ok_or_else(|| Failure::new("somebody has turned the refresh off"))?;
        if refresh.succeeded_ms != 0 || !refresh.running {
            return Ok(refresh);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
