//! Vulnerability scans: the streams that scan an image or import a database, and the rescans and
//! refreshes that the control plane assigns to this node. Every scan's result is reported to the control plane.

mod refresh;
mod rescan;

use std::io;
use std::sync::Arc;

use futures_util::future::join;
use tokio::sync::watch;
use towline_images::Digest;
use towline_link::stream::LinkStream;
use towline_proto::frame::FrameKind;
use towline_proto::v1::{self, StreamErrorCode, scan_open::Action};
use towline_rpc::identity::{Identity, Role};
use towline_scanner::{OnStage, Program, Report, ScanError};
use towline_streams::archive_reader;

use crate::error::chain;
use crate::gates::Refused;
use crate::image::access::ImageAccess;
use crate::image::peers::Peers;
use crate::image::{Images, pull};
use crate::streams;
pub(crate) use refresh::refresh_forever;
pub(crate) use rescan::rescan_forever;

/// Matches per frame. The scanner bounds the size of each.
const MATCHES_PER_FRAME: usize = 32;

/// The result of a stream's work.
enum Answer {
    Scanned(Report),
    Imported(v1::ScanDatabase),
}

/// The result of a scan.
struct ScanAttempt {
    scanned: Result<Report, Refused>,
    /// The control plane has accepted the report.
    is_recorded: bool,
}

/// Serves one scan or import, which ends if the client disconnects.
pub(crate) async fn serve(
    images: &Images,
    peers: &Arc<Peers>,
    caller: &Identity,
    project: &str,
    open: &v1::ScanOpen,
    stream: LinkStream,
) {
    let LinkStream { mut reader, mut writer } = stream;
    let (pieces, upload) = archive_reader();
    let (stage, mut stages) = watch::channel(String::new());

    let work = async move {
        let on_stage = |text: &str| drop(stage.send_replace(text.to_owned()));
        match &open.action {
            Some(Action::Image(digest)) => {
                drop(upload);
                let access = ImageAccess::new(peers, caller, project);
                scan_for(&access, images, peers, digest, &on_stage).await.map(Answer::Scanned)
            }
            // The owner of an embedded cluster has a user's certificate.
            Some(Action::ImportDatabase(_))
                if images.embedded || caller.role() == Role::Operator =>
            {
                let imported = images.scanner.import_database(&images.store, upload, &on_stage);
                imported.await.map(Answer::Imported).map_err(|error| refusal(&error))
            }
            Some(Action::ImportDatabase(_)) => Err(Refused::new(
                StreamErrorCode::Invalid,
                "only an operator may import a vulnerability database",
            )),
            None => Err(Refused::new(
                StreamErrorCode::Unsupported,
                "this node agent does not know this kind of scan; is it older than `tow`?",
            )),
        }
    };

    let receive = async {
        while let Ok(Some(frame)) = reader.next().await {
            // If the import has stopped reading, it returns its own error.
            if frame.is(FrameKind::ImportData) {
                let _ = pieces.send(frame.body).await;
            }
        }
    };

    let show = async {
        while stages.changed().await.is_ok() {
            let stage = stages.borrow_and_update().clone();
            let step = v1::ImageImportProgress { stage, done: 0, total: 0 };
            if writer.send_message(FrameKind::ImportProgress, &step).await.is_err() {
                return;
            }
        }
    };

    // Showing ends when the work drops its sender.
    let answer = tokio::select! {
        (answer, ()) = join(Box::pin(work), show) => answer,
        () = receive => return,
    };

    let send = async {
        match answer {
            Ok(Answer::Scanned(Report { matches, scanned })) => {
                for matches in matches.chunks(MATCHES_PER_FRAME) {
                    let part = v1::ScanMatches { matches: matches.to_vec() };
                    writer.send_message(FrameKind::ScanMatches, &part).await?;
                }
                writer.send_message(FrameKind::Scanned, &scanned).await?;
            }
            Ok(Answer::Imported(database)) => {
                tracing::info!(digest = database.digest, "vulnerability database imported");
                writer.send_message(FrameKind::ScanDatabaseImported, &database).await?;
            }
            Err(refused) => {
                streams::refuse(&mut writer, &refused).await;
                return Ok(());
            }
        }
        writer.finish().await?;
        io::Result::Ok(())
    };
    if let Err(error) = send.await {
        tracing::debug!(%error, "the client left before the result of its scan");
    }
}

/// Scans an image that the caller may read, with the cluster's current database.
async fn scan_for(
    access: &ImageAccess,
    images: &Images,
    peers: &Peers,
    digest: &str,
    on_stage: OnStage<'_>,
) -> Result<Report, Refused> {
    let image = parse(digest)?;
    access.authorize_read(digest).await?;
    let database = access.trust(digest).await?.database;
    let database = database.ok_or_else(|| {
        Refused::new(StreamErrorCode::Invalid, "there is no vulnerability database")
    })?;
    scan_and_report(images, peers, image, &database, on_stage).await
}

/// Scans an image, fetching it and the database if necessary, and reports the result.
///
/// Fails with `Unsupported`, and reports nothing, if this node cannot scan at all.
pub(crate) async fn scan_and_report(
    images: &Images,
    peers: &Peers,
    image: Digest,
    database: &v1::ScanDatabase,
    on_stage: OnStage<'_>,
) -> Result<Report, Refused> {
    prepare(images, peers, database).await?;
    let fetched = peers.fetch(&images.store, image, |stage| on_stage(&stage)).await;
    fetched.map_err(|failure| Refused::new(StreamErrorCode::Unreachable, failure.reason))?;
    attempt(images, peers, image, database, on_stage).await.scanned
}

/// Checks that this node has both programs, and fetches the database if it is missing.
async fn prepare(
    images: &Images,
    peers: &Peers,
    database: &v1::ScanDatabase,
) -> Result<(), Refused> {
    for program in [Program::Syft, Program::Grype] {
        images.scanner.find(program).await.map_err(|error| refusal(&error))?;
    }
    let digest = parse(&database.digest)?;
    peers.fetch_artifact(&images.store, digest, digest).await.map_err(|failure| {
        tracing::debug!(reason = failure.reason, "could not fetch the vulnerability database");
        let why = "no reachable node has the vulnerability database; an operator can run `tow \
                   image db import` again";
        Refused::new(StreamErrorCode::Unreachable, why)
    })
}

/// Scans a stored image with a stored database, and reports the findings or the failure.
async fn attempt(
    images: &Images,
    peers: &Peers,
    image: Digest,
    database: &v1::ScanDatabase,
    on_stage: OnStage<'_>,
) -> ScanAttempt {
    let scanned = images.scanner.scan(&images.store, image, database, on_stage).await;
    let scanned = scanned.map_err(|error| refusal(&error));

    let request = v1::ReportScanRequest {
        digest: image.to_string(),
        database: database.digest.clone(),
        findings: scanned.iter().flat_map(|report| &report.matches).map(finding).collect(),
        error: scanned.as_ref().err().map(|refused| refused.message.clone()).unwrap_or_default(),
        detailed: true,
    };
    let reported = peers.report_scan(request).await;
    // The control plane repeats its request for a scan that it has not recorded.
    if let Err(error) = &reported {
        tracing::info!(%image, %error, "could not report a scan");
    }
    ScanAttempt { scanned, is_recorded: reported.is_ok() }
}

fn parse(digest: &str) -> Result<Digest, Refused> {
    let parsed = digest.parse::<Digest>();
    parsed.map_err(|error| Refused::new(StreamErrorCode::Invalid, error.to_string()))
}

fn finding(scan_match: &v1::ScanMatch) -> v1::ImageFinding {
    v1::ImageFinding {
        id: scan_match.id.clone(),
        aliases: scan_match.aliases.clone(),
        severity: scan_match.severity,
        package: scan_match.package.clone(),
        version: scan_match.version.clone(),
        fixed_in: scan_match.fixed_in.clone(),
        known_exploited: scan_match.known_exploited,
        fixed_ms: scan_match.fixed_ms,
        origin: scan_match.origin,
        ..Default::default()
    }
}

fn refusal(error: &ScanError) -> Refused {
    let code = match error {
        _ if error.is_unavailable() => StreamErrorCode::Unsupported,
        ScanError::Image(error) => pull::image_code(error),
        ScanError::BadDatabase(_) => StreamErrorCode::Invalid,
        ScanError::NoSpace => StreamErrorCode::NoSpace,
        ScanError::Limit { .. } | ScanError::TimedOut { .. } => StreamErrorCode::Limit,
        _ => StreamErrorCode::Internal,
    };
    Refused::new(code, chain(error))
}
