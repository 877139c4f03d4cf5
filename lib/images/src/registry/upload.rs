//! Uploads one blob: skips it if the registry has it, mounts it from another repository if
//! possible, and otherwise sends it, whole or in chunks as `strategy` decides.
//!
//! The registry is the authority on an upload's offset. After a failure the offset is queried and
//! the upload resumes there, or restarts if the registry has discarded it. An interrupted upload
//! never becomes visible in the registry.

use std::num::NonZeroU64;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use reqwest::header::{CONTENT_RANGE, CONTENT_TYPE, HeaderValue, LOCATION, RANGE};
use reqwest::{Method, Response, StatusCode, Url};
use tokio::task::spawn_blocking;

use super::content::Content;
use super::error::PullError;
use super::progress::LayerProgress;
use super::retry::PROGRESS_THRESHOLD;
use super::session::{Body, RegistryRequest, Session};
use super::strategy::{Piece, Strategy};
use crate::Store;
use crate::document::Blob;

/// Maximum number of repositories tried for mounting one blob.
const MOUNTS_MAX: usize = 3;
/// Interval between progress updates.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Outcome of an upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Existed,
    Mounted,
    Sent,
}

/// Repositories of the same registry from which a blob might be mounted.
#[derive(Debug, Default)]
pub(crate) struct Mounts {
    repositories: Vec<String>,
    /// Index of the repository that had the previous blob. It most likely has the next one too.
    best: AtomicUsize,
}

impl Mounts {
    pub(crate) fn new(repositories: Vec<String>) -> Mounts {
        Mounts { repositories, best: AtomicUsize::new(0) }
    }

    fn candidates(&self) -> impl Iterator<Item = (usize, &String)> {
        let best = self.best.load(Ordering::Relaxed);
        let all = self.repositories.iter().enumerate();
        all.clone().skip(best).chain(all.take(best)).take(MOUNTS_MAX)
    }
}

/// Uploads a blob unless the registry already has it.
pub(crate) async fn upload(
    session: &Session,
    store: &Store,
    blob: Blob,
    what: &str,
    mounts: &Mounts,
    layer_progress: &LayerProgress,
    chunk_size: Option<NonZeroU64>,
) -> Result<Outcome, PullError> {
    let mut upload = Upload {
        session,
        blob,
        what,
        layer_progress,
        strategy: Strategy::new(blob.size, chunk_size),
        sending: None,
        state: State::NotStarted,
        furthest: 0,
    };
    if session.retrying(|| upload.exists()).await? {
        layer_progress.finish();
        return Ok(Outcome::Existed);
    }

    let store = store.clone();
    let name = what.to_owned();
    let content = spawn_blocking(move || Content::open(&store, blob, &name));
    let content = content.await.map_err(|_| PullError::Interrupted)??;

    let mut failed = 0;
    let mut furthest_before = 0;
    let mut has_restarted = false;
    loop {
        let error = match upload.step(&content, mounts).await {
            Ok(None) => continue,
            Ok(Some(outcome)) => {
                layer_progress.finish();
                return Ok(outcome);
            }
            Err(error) => error,
        };

        // A failed data request may show that the registry wants another size. Trying that one does
        // not count as a retry.
        if upload.sending.take().is_some_and(|sent| upload.strategy.adapt(sent, &error)) {
            tracing::info!(%error, "blob upload rejected, changing the request size");
            upload.restart().await;
            continue;
        }

        // Only failures without progress in between count towards the limit.
        if upload.furthest.saturating_sub(furthest_before) >= PROGRESS_THRESHOLD {
            failed = 0;
        }
        furthest_before = upload.furthest;
        failed += 1;

        let backoff = match upload.recover(&error, &mut has_restarted) {
            Recovery::Abort => None,
            Recovery::Retry => session.retry.backoff(failed, error.transient().flatten()),
        };
        let Some(backoff) = backoff else {
            // After a transient error, a cancellation would probably just time out too.
            if error.transient().is_none() {
                upload.abort().await;
            }
            return Err(error);
        };

        tracing::info!(%error, failed, "blob upload failed, retrying");
        layer_progress.set_note(format!("retrying ({error})"));
        tokio::time::sleep(backoff).await;
        layer_progress.set_note("");
    }
}

/// An upload in progress.
struct Upload<'a> {
    session: &'a Session,
    blob: Blob,
    what: &'a str,
    layer_progress: &'a LayerProgress,
    strategy: Strategy,
    /// The data request that is under way, or that has just failed.
    sending: Option<Piece>,
    state: State,
    /// Highest offset that the registry has acknowledged.
    furthest: u64,
}

/// State of an upload.
#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// No upload is open.
    NotStarted,
    /// The registry has this many bytes.
    At(Url, u64),
    /// A request failed, so the offset must be queried.
    Unknown(Url),
}

enum Recovery {
    Retry,
    Abort,
}

impl Upload<'_> {
    /// Advances the upload by one step. Returns `Some` once the registry has the blob.
    async fn step(
        &mut self,
        content: &Content,
        mounts: &Mounts,
    ) -> Result<Option<Outcome>, PullError> {
        match self.state.clone() {
            State::NotStarted => match self.begin(mounts).await? {
                Some(url) => self.state = State::At(url, 0),
                None => return Ok(Some(Outcome::Mounted)),
            },
            State::Unknown(url) => {
                // The lost response may have confirmed the upload.
                if self.exists().await? {
                    return Ok(Some(Outcome::Sent));
                }
                if !self.strategy.can_resume() {
                    self.restart().await;
                    return Ok(None);
                }

                self.state = self.query_offset(url).await?;
                if let State::At(_, got) = self.state {
                    self.furthest = self.furthest.max(got);
                    self.layer_progress.set(got);
                }
            }
            State::At(url, offset) => {
                // If the request fails, the registry may have received any part of it.
                self.state = State::Unknown(url.clone());
                let result = self.send_next(url.clone(), offset, content).await;
                if matches!(result, Err(PullError::TooMany { .. })) {
                    // A rate-limited request was not processed, so the offset is unchanged.
                    self.state = State::At(url, offset);
                }
                return result;
            }
        }
        Ok(None)
    }

    /// Sends the blob or its next chunk, or completes the upload.
    async fn send_next(
        &mut self,
        url: Url,
        offset: u64,
        content: &Content,
    ) -> Result<Option<Outcome>, PullError> {
        self.sending =
            if offset < self.blob.size { Some(self.strategy.next(offset)) } else { None };
        let Some(Piece::Chunk(length)) = self.sending else {
            self.complete(url, offset, content).await?;
            return Ok(Some(Outcome::Sent));
        };

        let (url, offset) = self.send_chunk(url, offset, offset + length, content).await?;
        self.sending = None;
        self.furthest = self.furthest.max(offset);
        self.layer_progress.set(offset);
        self.state = State::At(url, offset);
        Ok(None)
    }

    /// Decides whether to retry after a failed step.
    fn recover(&mut self, error: &PullError, has_restarted: &mut bool) -> Recovery {
        let is_open = self.state != State::NotStarted;
        // The registry has discarded the upload.
        if is_open && is_absent(error) {
            self.state = State::NotStarted;
            return Recovery::Retry;
        }
        // The registry rejected the range. Restart from the beginning, once.
        let is_bad_range = matches!(error, PullError::Status { status: 400 | 409 | 416, .. });
        if is_open && is_bad_range && !*has_restarted {
            *has_restarted = true;
            self.state = State::NotStarted;
            return Recovery::Retry;
        }
        if error.transient().is_some() { Recovery::Retry } else { Recovery::Abort }
    }

    async fn exists(&self) -> Result<bool, PullError> {
        let url = self.session.url(&format!("blobs/{}", self.blob.digest))?;
        match self.send_request(Method::HEAD, url, Vec::new(), Body::Empty).await {
            Ok(_) => Ok(true),
            Err(error) if is_absent(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Opens an upload. Returns `None` if the blob was mounted from another repository instead.
    async fn begin(&self, mounts: &Mounts) -> Result<Option<Url>, PullError> {
        let mut open_upload: Option<Url> = None;
        for (number, from) in mounts.candidates() {
            let path = format!("blobs/uploads/?mount={}&from={from}", self.blob.digest);
            match self.post(&path).await {
                Ok(None) => {
                    mounts.best.store(number, Ordering::Relaxed);
                    self.cancel(open_upload).await;
                    return Ok(None);
                }
                // The mount failed, and the registry opened an upload instead.
                Ok(Some(url)) => self.cancel(open_upload.replace(url)).await,
                Err(error) if error.transient().is_some() => return Err(error),
                // The source repository is not readable, or the registry does not support mounts.
                Err(error) => tracing::debug!(%error, from, "blob mount failed"),
            }
        }

        match open_upload {
            Some(url) => Ok(Some(url)),
            None => match self.post("blobs/uploads/").await? {
                Some(url) => Ok(Some(url)),
                None => Err(self.session.protocol("a new upload is reported as complete")),
            },
        }
    }

    async fn post(&self, path: &str) -> Result<Option<Url>, PullError> {
        let url = self.session.url(path)?;
        let response = self.send_request(Method::POST, url, Vec::new(), Body::Empty).await?;
        match response.status() {
            StatusCode::CREATED => Ok(None),
            StatusCode::ACCEPTED => Ok(Some(self.next_url(&response)?)),
            status => Err(self
                .session
                .protocol(&format!("unexpected status {status} when starting an upload"))),
        }
    }

    /// Sends one chunk, and returns the new upload URL and offset.
    async fn send_chunk(
        &self,
        url: Url,
        from: u64,
        end: u64,
        content: &Content,
    ) -> Result<(Url, u64), PullError> {
        let range = (CONTENT_RANGE, format!("{from}-{}", end - 1));
        let headers = vec![binary(), range];
        let body = Body::Part(content, from..end);
        let request = self.send_request(Method::PATCH, url, headers, body);
        let response = self.with_progress(request, content, from).await?;

        // Amazon ECR stores every chunk, but keeps reporting the end of the first. If a chunk is
        // really lost, the registry rejects the next one or the digest.
        let got = range_end(&response).filter(|got| from == 0 || *got > from).unwrap_or(end);
        if got > end {
            return Err(self.session.protocol("acknowledged more bytes than were sent"));
        }
        if got <= from {
            let host = self.session.host();
            return Err(PullError::Cut { host, what: self.what.into(), got, size: self.blob.size });
        }
        Ok((self.next_url(&response)?, got))
    }

    /// Queries the upload's offset.
    async fn query_offset(&self, url: Url) -> Result<State, PullError> {
        let response = match self.send_request(Method::GET, url, Vec::new(), Body::Empty).await {
            Ok(response) => response,
            // The upload cannot be resumed, so restart it.
            Err(error) if error.transient().is_none() && !is_fatal(&error) => {
                return Ok(State::NotStarted);
            }
            Err(error) => return Err(error),
        };

        let got = range_end(&response).unwrap_or(0);
        // An offset beyond the blob's size cannot belong to this upload.
        if got > self.blob.size {
            return Ok(State::NotStarted);
        }

        let has_moved = response.headers().contains_key(LOCATION);
        let url = if has_moved { self.next_url(&response)? } else { response.url().clone() };
        Ok(State::At(url, got))
    }

    /// Completes the upload. A whole blob is sent as the body of this request.
    async fn complete(
        &self,
        mut url: Url,
        offset: u64,
        content: &Content,
    ) -> Result<(), PullError> {
        url.query_pairs_mut().append_pair("digest", &self.blob.digest.to_string());
        if offset == self.blob.size {
            content.verify()?;
            self.send_request(Method::PUT, url, vec![binary()], Body::Empty).await?;
            return Ok(());
        }

        let body = Body::Part(content, 0..self.blob.size);
        let request = self.send_request(Method::PUT, url, vec![binary()], body);
        self.with_progress(request, content, 0).await?;
        Ok(())
    }

    /// Updates the progress while a request is being sent.
    async fn with_progress(
        &self,
        request: impl Future<Output = Result<Response, PullError>>,
        content: &Content,
        from: u64,
    ) -> Result<Response, PullError> {
        let watch = async {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                self.layer_progress.set(from + content.bytes_sent().load(Ordering::Relaxed));
            }
        };
        tokio::select! {
            response = request => response,
            () = watch => Err(PullError::Interrupted),
        }
    }

    async fn send_request(
        &self,
        method: Method,
        url: Url,
        headers: Vec<(reqwest::header::HeaderName, String)>,
        body: Body<'_>,
    ) -> Result<Response, PullError> {
        self.session
            .send_request(&RegistryRequest { method, url, headers, body, what: self.what })
            .await
    }

    /// Returns the URL for the upload's next request.
    fn next_url(&self, response: &Response) -> Result<Url, PullError> {
        let location: Option<&HeaderValue> = response.headers().get(LOCATION);
        let location = location
            .ok_or_else(|| self.session.protocol("upload response has no Location header"))?;
        self.session.resolve_location(response.url(), location, "upload location")
    }

    /// Cancels an upload. Errors are ignored, because registries expire abandoned uploads.
    async fn cancel(&self, url: Option<Url>) {
        if let Some(url) = url {
            let result = self.send_request(Method::DELETE, url, Vec::new(), Body::Empty).await;
            tracing::debug!(ok = result.is_ok(), "upload cancelled");
        }
    }

    /// Cancels the upload, so that the next step opens a new one.
    async fn restart(&mut self) {
        self.abort().await;
        self.state = State::NotStarted;
    }

    async fn abort(&self) {
        match &self.state {
            State::At(url, _) | State::Unknown(url) => self.cancel(Some(url.clone())).await,
            State::NotStarted => {}
        }
    }
}

fn binary() -> (reqwest::header::HeaderName, String) {
    (CONTENT_TYPE, "application/octet-stream".into())
}

/// Returns the number of bytes that the registry has, from `Range: 0-LAST` or `Range:
/// bytes=0-LAST`. Most registries send `0-0` for zero bytes as well as for one.
fn range_end(response: &Response) -> Option<u64> {
    parse_upload_range(response.headers().get(RANGE)?.to_str().ok()?)
}

/// Parses `0-LAST`, with or without its unit, as a byte count.
pub(crate) fn parse_upload_range(range: &str) -> Option<u64> {
    let range = range.strip_prefix("bytes=").unwrap_or(range);
    let last: u64 = range.strip_prefix("0-")?.parse().ok()?;
    if last == 0 { Some(0) } else { last.checked_add(1) }
}

fn is_absent(error: &PullError) -> bool {
    matches!(error, PullError::NotFound { .. } | PullError::Status { status: 404, .. })
}

fn is_fatal(error: &PullError) -> bool {
    matches!(error, PullError::Unauthorized { .. } | PullError::Image(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_upload_ranges() {
        for (range, bytes) in [
            ("0-99", Some(100)),
            ("bytes=0-99", Some(100)),
            ("0-0", Some(0)),
            ("1-99", None),
            ("0--1", None),
            ("", None),
            ("0-18446744073709551615", None),
        ] {
            assert_eq!(parse_upload_range(range), bytes, "{range}");
        }
    }

    #[test]
    fn last_successful_mount_source_is_tried_first() {
        let mounts = Mounts::new(["a", "b", "c", "d"].map(str::to_owned).to_vec());
        let names = || mounts.candidates().map(|(_, name)| name.as_str()).collect::<Vec<_>>();
        assert_eq!(names(), ["a", "b", "c"]);
        mounts.best.store(2, Ordering::Relaxed);
        assert_eq!(names(), ["c", "d", "a"]);
    }
}
