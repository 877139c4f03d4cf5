//! Tries a database before the cluster adopts it without an operator.
//!
//! Grype imports a database whose advisories are missing or unreadable, and then finds nothing in any
//! image. Such a database would open admission.

use serde::Deserialize;
use serde::de::IgnoredAny;
use towline_images::Store;
use towline_proto::v1;

use crate::job::{Job, Run, parse};
use crate::{Program, ScanError, database};

/// Reads the advisories of some packages that every published database has. Unlike a scan, a search
/// fails on a record that it cannot decode.
const SEARCH: &[&str] =
    &["db", "search", "--pkg=django", "--pkg=lodash", "--pkg=zlib", "--limit=0", "--output=json"];
/// Matches one of those packages. Unlike a search, a scan fails on a record that is missing.
const SCAN: &[&str] = &["pkg:pypi/django@1.0", "--output=json"];

/// An entry in the output of `grype db providers`.
#[derive(Deserialize)]
struct Provider {
    name: String,
}

pub(crate) fn run(
    job: &Job<'_>,
    store: &Store,
    stored: &v1::ScanDatabase,
) -> Result<(), ScanError> {
    let grype = job.find(Program::Grype)?;
    let dir = database::unpacked(job, &grype, store, stored)?;
    let variables = &[("GRYPE_LOG_LEVEL", "error")];
    let run_grype = |args: &[&str]| {
        job.run(&grype, &Run { args, database: Some(&dir), results: &[], variables })
    };

    run_grype(SCAN).map_err(unreadable)?;
    match run_grype(SEARCH) {
        // A search crashes on some records that scans handle, such as known exploitation without a
        // due date. Only an error that Grype reports itself counts against the database.
        Err(ScanError::Failed { status, .. }) if status.code() != Some(1) => {}
        searched => drop(searched.map_err(unreadable)?),
    }

    let providers = run_grype(&["db", "providers", "--output=json"]).map_err(unreadable)?;
    let providers: Option<Vec<Provider>> = parse(Program::Grype, &providers)?;
    let filters: Vec<_> =
        providers.iter().flatten().map(|it| format!("--provider={}", it.name)).collect();
    if filters.is_empty() {
        return Err(empty());
    }

    // A search fails when it reaches its limit, so this one succeeds only if it finds nothing.
    let mut search = vec!["db", "search", "--limit=1", "--output=json"];
    search.extend(filters.iter().map(String::as_str));
    match run_grype(&search) {
        Ok(output) => {
            let advisories: Vec<IgnoredAny> = parse(Program::Grype, &output)?;
            if advisories.is_empty() { Err(empty()) } else { Ok(()) }
        }
        Err(ScanError::Failed { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

fn empty() -> ScanError {
    ScanError::BadDatabase("it has no advisories".into())
}

fn unreadable(error: ScanError) -> ScanError {
    match error {
        ScanError::Failed { message, .. } => {
            ScanError::BadDatabase(format!("its advisories cannot be read; grype says: {message}"))
        }
        error => error,
    }
}
