//! Vulnerability scans of images, and imports of the database that they use.
//!
//! Both fail with the stream error `Unsupported` on a node that lacks Syft or Grype.

use std::fs::File;

use towline_proto::frame::FrameKind;
use towline_proto::v1::{self, scan_open::Action, stream_open::Kind};

use super::import::{Source, upload};
use super::result;
use crate::transport::Transport;
use crate::{Progress, Result};

/// The result of a scan.
#[derive(Debug, Clone, PartialEq)]
pub struct Report {
    /// The findings, most severe first.
    pub matches: Vec<v1::ScanMatch>,
    /// The description of the scan.
    pub scanned: v1::Scanned,
}

/// Scans the image with this manifest digest on a node, using the cluster's database.
///
/// The scan ignores the database's age; [`Client::scan_database`](crate::Client::scan_database)
/// says whether it is stale.
pub async fn run(store: &impl Transport, digest: &str, progress: &impl Progress) -> Result<Report> {
    let mut stream = store.open_stream(open(Action::Image(digest.to_owned()))).await?;
    let kinds = [FrameKind::ScanMatches, FrameKind::Scanned];
    let mut matches = Vec::new();
    loop {
        let frame = result(&mut stream.reader, "scan", &kinds, progress).await?;
        if frame.is(FrameKind::Scanned) {
            return Ok(Report { matches, scanned: frame.decode()? });
        }
        matches.extend(frame.decode::<v1::ScanMatches>()?.matches);
    }
}

/// Uploads a Grype database to a node, for
/// [`Admin::set_scan_database`](crate::Admin::set_scan_database). Operators only.
pub async fn import_database(
    store: &impl Transport,
    file: File,
    progress: &impl Progress,
) -> Result<v1::ScanDatabase> {
    let open = open(Action::ImportDatabase(v1::ImportScanDatabase {}));
    let answer = FrameKind::ScanDatabaseImported;
    Ok(upload(store, open, (Source::Archive(file), "database"), answer, progress)
        .await?
        .decode()?)
}

fn open(action: Action) -> Kind {
    Kind::Scan(v1::ScanOpen { action: Some(action) })
}
