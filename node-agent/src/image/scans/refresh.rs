//! Refreshes the vulnerability database, when the control plane assigns an attempt to this node.
//!
//! The archive is imported like one from an operator. The cluster's database changes only when the
//! control plane accepts the report, so a failure at any step leaves the current one.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use towline_images::Digest;
use towline_images::registry::{Download, PullError, download_url};
use towline_proto::limits::SCAN_DATABASE_MAX;
use towline_proto::v1;
use towline_scanner::listing::{LISTING_MAX, Listing, ListingError, listing_url};
use towline_scanner::{Program, ScanError};
use towline_streams::archive_reader;

use crate::error::chain;
use crate::image::Images;
use crate::image::peers::Peers;

/// Time limit of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3600);
/// Delay before repeating the report of an attempt that the control plane still assigns.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The reason why an attempt has failed.
#[derive(Debug, thiserror::Error)]
enum RefreshError {
    #[error("could not download {url}: {reason}")]
    Download { url: String, reason: String },
    #[error(transparent)]
    Listing(#[from] ListingError),
    #[error("the source no longer publishes databases of schema 6: upgrade Towline")]
    Ended,
    #[error("the archive is larger than the limit of {} GiB", SCAN_DATABASE_MAX >> 30)]
    TooLarge,
    #[error("the archive's checksum is {found}, but the listing has {expected}")]
    Checksum { expected: Digest, found: Digest },
    #[error("the archive has an older database than the listing says")]
    Older,
    #[error(transparent)]
    Scanner(#[from] ScanError),
    #[error("the attempt took more than {} minutes", ATTEMPT_TIMEOUT.as_secs() / 60)]
    TimedOut,
}

impl RefreshError {
    fn download(url: &str, error: PullError) -> Self {
        // These errors would call the server a registry.
        let reason = match error {
            PullError::Unreachable { source, .. } => chain(&*source),
            PullError::UnknownHost { source, .. } => source.to_string(),
            PullError::Protocol { why, .. } => why,
            PullError::Status { status, .. } => format!("HTTP {status}"),
            error => chain(&error),
        };
        Self::Download { url: url.to_owned(), reason }
    }
}

/// Makes each assigned attempt, and abandons it if the control plane withdraws it.
pub(crate) async fn refresh_forever(images: &Images, peers: &Peers) -> ! {
    let mut updates = peers.duties();
    loop {
        let duty = updates.borrow_and_update().refresh.clone();
        let work = async {
            match &duty {
                Some(duty) => carry_out(images, peers, duty).await,
                None => std::future::pending().await,
            }
        };
        let replaced = async { updates.wait_for(|duties| duties.refresh != duty).await.is_ok() };

        let has_sender = tokio::select! {
            never = Box::pin(work) => never,
            has_sender = replaced => has_sender,
        };
        if !has_sender {
            std::future::pending::<!>().await;
        }
    }
}

/// Makes an attempt and reports it. The control plane then withdraws the duty, which ends this function.
async fn carry_out(images: &Images, peers: &Peers, duty: &v1::RefreshDuty) -> ! {
    let outcome = timeout(ATTEMPT_TIMEOUT, attempt(images, peers, &duty.url)).await;
    let mut report =
        v1::ReportDatabaseRefreshRequest { attempt: duty.attempt, ..Default::default() };
    match outcome.unwrap_or(Err(RefreshError::TimedOut)) {
        Ok(database) => {
            tracing::info!(is_new = database.is_some(), "vulnerability database checked");
            report.database = database;
        }
        Err(error) => {
            report.error = chain(&error);
            report.lacks_scanner =
                matches!(&error, RefreshError::Scanner(it) if it.is_unavailable());
            tracing::warn!(reason = report.error, "could not refresh the vulnerability database");
        }
    }

    loop {
        if let Err(error) = peers.report_refresh(&report).await {
            tracing::info!(%error, "could not report the refresh of the vulnerability database");

            // The attempt would never end if the control plane kept refusing its database.
            if !error.may_retry() && report.database.take().is_some() {
                report.error = format!("the control plane refused the database: {error}");
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Stores the source's database and returns it, unless the cluster needs none.
async fn attempt(
    images: &Images,
    peers: &Peers,
    source: &str,
) -> Result<Option<v1::ScanDatabase>, RefreshError> {
    images.scanner.find(Program::Grype).await?;

    let url = listing_url(source);
    let text = download_url(&url, LISTING_MAX).await;
    let listing =
        Listing::parse(&url, &text.map_err(|error| RefreshError::download(&url, error))?)?;

    // The same database is downloaded again only if the nodes that had it are gone.
    let current = peers.duties().borrow().database.clone();
    if let Some(current) = &current
        && !listing.is_newer_than(current.built_ms)
        && (listing.is_older_than(current.built_ms) || is_available(images, peers, current).await)
    {
        return if listing.has_ended { Err(RefreshError::Ended) } else { Ok(None) };
    }

    let (parts, archive) = archive_reader();
    let importing = images.scanner.import_database(&images.store, archive, &|_| {});
    let (downloaded, imported) = tokio::join!(download(&listing, parts), importing);
    // A failed download explains more than the importer's error about its incomplete input.
    downloaded?;
    let database = imported?;

    if listing.is_newer_than(database.built_ms) {
        return Err(RefreshError::Older);
    }
    images.scanner.try_database(&images.store, &database).await?;
    Ok(Some(database))
}

/// Returns whether this node has a database, or gets it from another.
async fn is_available(images: &Images, peers: &Peers, database: &v1::ScanDatabase) -> bool {
    let Ok(digest) = database.digest.parse() else { return false };
    peers.fetch_artifact(&images.store, digest, digest).await.is_ok()
}

/// Passes the listed archive to the importer, which limits its size. The importer sees the end only if
/// the checksum is right, so Grype never opens an archive that has not been verified.
async fn download(listing: &Listing, parts: mpsc::Sender<Bytes>) -> Result<(), RefreshError> {
    let failed = |error| RefreshError::download(&listing.url, error);
    let mut download = Download::start(&listing.url).await.map_err(failed)?;
    if download.announced_bytes().is_some_and(|bytes| bytes > SCAN_DATABASE_MAX) {
        return Err(RefreshError::TooLarge);
    }

    while let Some(part) = download.next_part().await.map_err(failed)? {
        // An empty part would mark the end. If the importer has stopped, it returns its own error.
        if !part.is_empty() && parts.send(part).await.is_err() {
            return Ok(());
        }
    }

    let found = download.digest();
    if found != listing.checksum {
        return Err(RefreshError::Checksum { expected: listing.checksum, found });
    }
    let _ = parts.send(Bytes::new()).await;
    Ok(())
}
