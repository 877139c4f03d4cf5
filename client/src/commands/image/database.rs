//! `tow image db`: imports, refreshes and shows the cluster's vulnerability database.

mod refresh;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde::Serialize;
use towline_proto::limits::SCAN_DATABASE_MAX;
use towline_proto::v1;
use towline_sdk::config::EMBEDDED;
use towline_sdk::human;
use towline_sdk::images::scan;
use towline_supply_chain::scan::describe_stale;
use towline_workspace::cluster::{Cluster, Start, operator_admin};
use towline_workspace::images::describe;
use towline_workspace::images::nodes::on_shared_scanning_node;

use self::refresh::{RefreshArgs, RefreshView};
use crate::env::Env;
use crate::error::{Exit, Failure, Outcome, to_failure};
use crate::output::time;

/// The next step when the database is missing or stale.
pub(super) const IMPORT_HINT: &str = "an operator turns on downloads with `tow image db refresh`, or \
                                      loads a Grype database with `tow image db import FILE`";

/// Subcommands of `tow image db`.
#[derive(Debug, Subcommand)]
pub enum DatabaseVerb {
    /// Import a Grype database and rescan images (operators only)
    Import(DatabaseImportArgs),
    /// Download the newest database now, and from then on regularly (operators only)
    Refresh(RefreshArgs),
    /// Show the database and its refresh; exit with 1 if it is missing or stale
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// Arguments of `tow image db import`.
#[derive(Debug, Args)]
pub struct DatabaseImportArgs {
    /// A database archive, or a vulnerability.db
    pub file: PathBuf,
    /// Accept a database that is older than the current one
    #[arg(long)]
    pub allow_older: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Serialize)]
#[serde(tag = "schema", rename = "towline.vulnerability-database/1")]
pub(super) struct DatabaseView<'a> {
    digest: &'a str,
    built_ms: u64,
    imported_ms: u64,
    bytes: u64,
    format: &'a str,
    stale: bool,
}

impl<'a> DatabaseView<'a> {
    pub(super) fn new(database: &'a v1::ScanDatabase, stale: bool) -> Self {
        let v1::ScanDatabase { digest, built_ms, bytes, schema, imported_ms } = database;
        let built_ms = *built_ms;
        let imported_ms = *imported_ms;
        let bytes = *bytes;
        Self { digest, built_ms, imported_ms, bytes, format: schema, stale }
    }
}

/// The database with its refresh, which is null if it is off.
#[derive(Debug, Serialize)]
struct StatusView<'a> {
    #[serde(flatten)]
    database: DatabaseView<'a>,
    refresh: Option<RefreshView<'a>>,
}

impl DatabaseVerb {
    pub(super) fn json(&self) -> bool {
        match self {
            Self::Import(args) => args.json,
            Self::Refresh(args) => args.json,
            Self::Status { json } => *json,
        }
    }
}

pub(super) async fn run(verb: DatabaseVerb, env: &Env) -> Outcome {
    match verb {
        DatabaseVerb::Import(args) => import(&args, env).await,
        DatabaseVerb::Refresh(args) => refresh::run(args, env).await,
        DatabaseVerb::Status { .. } => {
            let stale = show(&Cluster::open(env, Start::UnlessDown).await?, env).await?;
            Ok(if stale { Exit::NO } else { Exit::OK })
        }
    }
}

/// Returns the cluster's database and whether it is stale. Fails if there is none.
pub(super) async fn current(cluster: &Cluster) -> anyhow::Result<(v1::ScanDatabase, bool)> {
    let status = cluster.scan_database().await?;
    Ok((database_of(&status)?.clone(), status.stale))
}

fn database_of(status: &v1::ScanDatabaseStatus) -> Result<&v1::ScanDatabase, Failure> {
    const MISSING: &str = "the cluster has no vulnerability database";
    status.database.as_ref().ok_or_else(|| match &status.refresh {
        None => Failure::new(MISSING).hint(IMPORT_HINT),
        Some(refresh) => match refresh::describe_failure(refresh) {
            Some(failure) => Failure::new(format!("{MISSING}, and {failure}")).hint(IMPORT_HINT),
            None => Failure::new(format!("{MISSING} yet")).hint("a node is downloading one"),
        },
    })
}

async fn import(args: &DatabaseImportArgs, env: &Env) -> Outcome {
    // Reject an unusable file before starting the cluster.
    let path = &args.file;
    open(path)?;
    let cluster = Cluster::open(env, Start::Always).await?;
    if cluster.context() != EMBEDDED && !cluster.is_operator() {
        return Err(Failure::new("only an operator may import a vulnerability database").into());
    }

    let progress = env.printer.progress("importing the database");
    let on_step = |step: &_| progress.set(describe("importing", "the database", step));
    let import = on_shared_scanning_node(&cluster, env, async |guest| {
        Ok(scan::import_database(guest, open(path).map_err(to_failure)?, &on_step).await?)
    });
    let database = import.await?;
    drop(progress);

    let current = cluster.scan_database().await?.database.unwrap_or_default();
    if database.built_ms < current.built_ms && !args.allow_older {
        let [new, current] = [database.built_ms, current.built_ms].map(time::local);
        let text = format!("this database was built on {new}, before the cluster's ({current})");
        return Err(Failure::new(text).hint("--allow-older imports it anyway").into());
    }

    operator_admin(&cluster, env).await?.set_scan_database(database, args.allow_older).await?;
    show(&cluster, env).await?;
    env.printer.hint("nodes now rescan their images; `tow image ls --overdue` shows what is late");
    Ok(Exit::OK)
}

/// Opens a regular file within the size limit.
fn open(path: &Path) -> anyhow::Result<File> {
    let shown = human::printable(&path.to_string_lossy());
    let meta = fs::metadata(path).map_err(|error| unreadable(&shown, error))?;
    if !meta.is_file() {
        let failure = Failure::usage(format!("`{shown}` is not a file"));
        return Err(failure.hint("specify a Grype database archive or a vulnerability.db").into());
    }
    if meta.len() > SCAN_DATABASE_MAX {
        let limit = human::bytes(SCAN_DATABASE_MAX);
        return Err(Failure::usage(format!("`{shown}` is larger than the limit of {limit}")).into());
    }

    Ok(File::open(path).map_err(|error| unreadable(&shown, error))?)
}

fn unreadable(name: &str, error: std::io::Error) -> Failure {
    Failure::new(format!("could not read `{name}`")).because(error)
}

fn time_and_age(unix_ms: u64) -> String {
    format!("{} ({} ago)", time::local(unix_ms), human::age(unix_ms))
}

/// Prints the current database, and returns whether it is stale.
async fn show(cluster: &Cluster, env: &Env) -> anyhow::Result<bool> {
    let status = cluster.scan_database().await?;
    let database = database_of(&status)?;
    let stale = status.stale;
    let refresh = status.refresh.as_ref();

    if env.printer.json() {
        let database = DatabaseView::new(database, stale);
        env.printer.view(&StatusView { database, refresh: refresh.map(RefreshView::from) })?;
    } else {
        let rows = [
            ("digest", database.digest.clone()),
            ("format", database.schema.clone()),
            ("size", human::bytes(database.bytes)),
            ("built", time_and_age(database.built_ms)),
            ("imported", time_and_age(database.imported_ms)),
        ];
        let rows = rows.into_iter().chain(refresh::rows(refresh));
        let rows: Vec<_> = rows.map(|(name, value)| vec![name.to_owned(), value]).collect();
        env.printer.answer_lines(&human::table(&rows))?;
    }

    if let Some(failure) = refresh.and_then(refresh::describe_failure) {
        env.printer.warning(failure);
    }
    if stale {
        env.printer.warning(describe_stale(database));
    }
    Ok(stale)
}
