//! The vulnerability database: an artifact in the image store with the file that was imported, and
//! Grype's unpacked copy of it.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::json;
use towline_images::artifact::{self, Descriptor, Writer};
use towline_images::limits::DOCUMENT_MAX;
use towline_images::{Digest, ImageError, Store};
use towline_proto::limits::SCAN_DATABASE_MAX;
use towline_proto::v1;

use crate::error::excerpt;
use crate::job::{Job, Run, parse};
use crate::{Installed, Program, ScanError};

const ARTIFACT_TYPE: &str = "application/vnd.towline.vulnerability-database.v1";
const EMPTY_CONFIG: &str = "application/vnd.oci.empty.v1+json";
/// The first bytes of a database that is not in an archive.
const SQLITE: &[u8; 16] = b"SQLite format 3\0";
/// Allowed difference between the clocks of the node and of the database's builder.
const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_hours(24);

/// The output of `grype db status`.
#[derive(Deserialize)]
struct Status {
    #[serde(rename = "schemaVersion")]
    schema: String,
    built: String,
}

#[derive(Deserialize)]
struct Manifest {
    #[serde(rename = "artifactType")]
    artifact_type: String,
    layers: [Descriptor; 1],
}

/// Checks a database with Grype, and adds it to the store.
pub(crate) fn import(
    job: &Job<'_>,
    store: &Store,
    input: impl Read,
) -> Result<v1::ScanDatabase, ScanError> {
    let grype = job.find(Program::Grype)?;
    job.stage("receiving");
    let file = receive(job, input)?;

    let (dir, status) = unpack(job, &grype, &file).map_err(|error| match error {
        ScanError::Failed { status, message, .. } if status.code() == Some(1) => {
            ScanError::BadDatabase(format!(
                "expected an archive of Grype's schema 6 or its vulnerability.db; grype says: {message}"
            ))
        }
        error => error,
    })?;
    let built_ms = built_ms(&status.built, Timestamp::now())?;

    job.stage("storing");
    let mut writer = Writer::new(store)?;
    let layer = writer.add(&mut File::open(&file).map_err(ScanError::io("read the database"))?)?;
    let config = Descriptor { media_type: EMPTY_CONFIG.into(), ..writer.add(&mut &b"{}"[..])? };
    let digest = writer.add(&mut manifest(&config, &layer).as_bytes())?.digest;
    writer.finish(digest)?;

    // Keep the unpacked copy, so that the first scan need not unpack the database again.
    let _lock = job.cache().lock_databases();
    let cached = job.cache().database(&digest, &grype);
    if !cached.exists() {
        publish(&dir, &cached)?;
    }
    job.cache().sweep_databases(&cached);

    let digest = digest.to_string();
    let schema = excerpt(&status.schema, 32);
    Ok(v1::ScanDatabase { digest, built_ms, bytes: layer.size, schema, imported_ms: 0 })
}

/// Returns the directory in which Grype finds a stored database, unpacking it if necessary.
pub(crate) fn unpacked(
    job: &Job<'_>,
    grype: &Installed,
    store: &Store,
    database: &v1::ScanDatabase,
) -> Result<PathBuf, ScanError> {
    let digest: Digest = database.digest.parse().map_err(|_| other_kind())?;

    let _lock = job.cache().lock_databases();
    let cached = job.cache().database(&digest, grype);
    if !cached.exists() {
        let manifest = artifact::read(store, &digest, DOCUMENT_MAX)?;
        let manifest = serde_json::from_slice::<Manifest>(&manifest).ok();
        let manifest =
            manifest.filter(|it| it.artifact_type == ARTIFACT_TYPE).ok_or_else(other_kind)?;
        let file = receive(job, artifact::open(store, &manifest.layers[0].digest)?)?;
        publish(&unpack(job, grype, &file)?.0, &cached)?;
    }
    job.cache().sweep_databases(&cached);
    Ok(cached)
}

fn other_kind() -> ScanError {
    ScanError::BadDatabase("its artifact is of another kind".into())
}

fn manifest(config: &Descriptor, layer: &Descriptor) -> String {
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": artifact::MANIFEST,
        "artifactType": ARTIFACT_TYPE,
        "config": config,
        "layers": [layer],
    });
    manifest.to_string()
}

/// Copies a database to the job's inputs, under the name by which Grype recognises its format.
fn receive(job: &Job<'_>, mut input: impl Read) -> Result<PathBuf, ScanError> {
    let mut piece = read_piece(&mut input)?;
    if piece.is_empty() {
        return Err(ScanError::BadDatabase("the file is empty".into()));
    }

    let name = if piece.starts_with(SQLITE) { "vulnerability.db" } else { "archive" };
    let path = job.inputs().join(name);

    let failed = ScanError::io("store the database");
    let mut file = File::create(&path).map_err(&failed)?;
    let mut bytes = 0;
    while !piece.is_empty() {
        bytes += piece.len() as u64;
        if bytes > SCAN_DATABASE_MAX {
            return Err(ScanError::too_large("the database", SCAN_DATABASE_MAX));
        }
        job.check()?;
        file.write_all(&piece).map_err(&failed)?;
        piece = read_piece(&mut input)?;
    }
    Ok(path)
}

/// Reads up to 1 MiB. The result is empty at the end of the input.
fn read_piece(input: impl Read) -> Result<Vec<u8>, ImageError> {
    let mut piece = Vec::new();
    input.take(1 << 20).read_to_end(&mut piece).map_err(ImageError::Input)?;
    Ok(piece)
}

fn unpack(job: &Job<'_>, grype: &Installed, file: &Path) -> Result<(PathBuf, Status), ScanError> {
    job.stage("unpacking the database");
    let dir = job.work().join("database");

    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let args = &["db", "import", &format!("../inputs/{name}")];
    job.run(grype, &Run { args, database: Some(&dir), ..Run::default() })?;

    let args = &["db", "status", "--output=json"];
    let output = job.run(grype, &Run { args, database: Some(&dir), ..Run::default() })?;
    let status = parse(Program::Grype, &output)?;
    Ok((dir, status))
}

fn publish(from: &Path, to: &Path) -> Result<(), ScanError> {
    sync_files(from)
        .and_then(|()| fs::rename(from, to))
        .map_err(ScanError::io("store the unpacked database"))
}

/// Flushes an unpacked database, which has a directory for each schema.
fn sync_files(database: &Path) -> io::Result<()> {
    for schema in fs::read_dir(database)? {
        for file in fs::read_dir(schema?.path()).into_iter().flatten() {
            File::open(file?.path())?.sync_all()?;
        }
    }
    Ok(())
}

/// Parses a build time. One in the future is refused, because the database would never be stale.
fn built_ms(built: &str, now: Timestamp) -> Result<u64, ScanError> {
    let time: Timestamp = built.parse().map_err(|_| bad_build_time(built, "cannot be read"))?;
    if time.duration_since(now) > CLOCK_SKEW_MAX {
        return Err(bad_build_time(built, "is in the future; check the node's clock"));
    }
    u64::try_from(time.as_millisecond()).map_err(|_| bad_build_time(built, "is before 1970"))
}

fn bad_build_time(built: &str, why: &str) -> ScanError {
    ScanError::BadDatabase(format!("its build time `{}` {why}", excerpt(built, 40)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_build_time_must_be_in_the_past() {
        let now: Timestamp = "1970-01-02T00:00:00Z".parse().unwrap();
        assert_eq!(built_ms("1970-01-01T00:00:01Z", now).unwrap(), 1000);
        for invalid in ["1970-01-04T00:00:00Z", "0001-01-01T00:00:00Z", "soon"] {
            assert!(matches!(built_ms(invalid, now), Err(ScanError::BadDatabase(_))), "{invalid}");
        }
    }

    #[test]
    fn the_first_format_of_the_artifact_stays_readable() {
        let golden = include_str!("database-1.json");
        let parsed: Manifest = serde_json::from_str(golden).unwrap();
        assert_eq!((&*parsed.artifact_type, parsed.layers[0].size), (ARTIFACT_TYPE, 2));
    }
}
