//! The `Filesystem` service and the `/files` routes: checks each request, and passes it to a worker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_DISPOSITION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE};
use http::{HeaderMap, HeaderValue, StatusCode, Uri};
use hyper::body::Incoming;
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use rustix::rand::{GetRandomFlags, getrandom};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::connect::{self, Call, Reply, Request, Response, header, next_data};
use super::envelope::{CHUNK, END, MESSAGE};
use super::error::{Error, Result};
use super::job::{Download, Head, METADATA_PREFIX, Metadata, Task, Upload};
use super::worker::{Worker, garbled};
use crate::exec::ExecTable;

/// Maximum file operations at once. Further ones wait.
const OPERATIONS_MAX: usize = 64;
/// Maximum watchers at once.
const WATCHERS_MAX: usize = 64;
/// Maximum length of an extended attribute's name, as in Linux.
const ATTRIBUTE_NAME_MAX: usize = 255;
/// Maximum size of a file's metadata, counted as extended attributes.
const METADATA_MAX: usize = 4096;
/// Maximum length of a form's boundary, as in RFC 2046.
const BOUNDARY_MAX: usize = 70;
/// Time for which the rest of a refused upload is read, so that its client gets the error.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);
const OCTET_STREAM: &str = "application/octet-stream";

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct SelectWatcher {
    #[serde(alias = "watcherId")]
    watcher_id: String,
}

#[derive(Debug)]
pub(super) struct Files {
    execs: Arc<ExecTable>,
    operations: Arc<Semaphore>,
    watches: Arc<Semaphore>,
    /// The polling watchers, by id.
    watchers: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Watcher>>>>,
}

#[derive(Debug)]
struct Watcher {
    worker: Worker,
    /// Whether an answer is outstanding. If a poll is abandoned, the next one takes over its answer.
    is_asked: bool,
}

impl Files {
    pub(super) fn new(execs: Arc<ExecTable>) -> Self {
        Self {
            execs,
            operations: Arc::new(Semaphore::new(OPERATIONS_MAX)),
            watches: Arc::new(Semaphore::new(WATCHERS_MAX)),
            watchers: Mutex::default(),
        }
    }

    /// Serves a call of the named method.
    pub(super) async fn call(&self, name: &str, request: Request) -> Response {
        connect::serve(request, name == "WatchDir", |call| self.run(name, call)).await
    }

    async fn run(&self, name: &str, mut call: Call) -> Result<Reply> {
        let task = match name {
            "Stat" => Task::Stat(call.request().await?),
            "MakeDir" => Task::MakeDir(call.request().await?),
            "Move" => Task::Move(call.request().await?),
            "ListDir" => Task::ListDir(call.request().await?),
            "Remove" => Task::Remove(call.request().await?),
            "WatchDir" => Task::Watch(call.request().await?),
            "CreateWatcher" => Task::Poll(call.request().await?),
            "GetWatcherEvents" => return self.poll(call.request().await?).await,
            "RemoveWatcher" => {
                let SelectWatcher { watcher_id } = call.request().await?;
                let removed = self.watchers.lock().remove(&watcher_id);
                return removed.map(|_| Reply::empty()).ok_or_else(|| no_watcher(&watcher_id));
            }
            _ => return Err(Error::unsupported(format!("the method `Filesystem/{name}`"))),
        };

        let worker = self.start(&call.options.user, task).await?;
        match name {
            "WatchDir" => Ok(Reply::Stream(worker.rest(), r#"{"keepalive":{}}"#)),
            "CreateWatcher" => self.add_watcher(worker).await,
            _ => Ok(Reply::Message(worker.answer().await?)),
        }
    }

    async fn start(&self, user: &str, task: Task) -> Result<Worker> {
        let permit = match task {
            Task::Watch(_) | Task::Poll(_) => Arc::clone(&self.watches).try_acquire_owned().ok(),
            _ => Arc::clone(&self.operations).acquire_owned().await.ok(),
        };
        Worker::start(&self.execs, user, task, permit.ok_or_else(too_many_watchers)?).await
    }

    async fn add_watcher(&self, mut worker: Worker) -> Result<Reply> {
        worker.expect().await?;

        // The id is random, so that an id from an earlier boot cannot select another watcher.
        let mut id = [0; 12];
        getrandom(&mut id, GetRandomFlags::INSECURE)
            .map_err(|error| Error::io("cannot choose an id for the watcher", &error.into()))?;
        let id = hex::encode(id);

        let mut watchers = self.watchers.lock();
        if watchers.len() >= WATCHERS_MAX {
            return Err(too_many_watchers());
        }
        watchers.insert(id.clone(), Arc::new(Watcher { worker, is_asked: false }.into()));
        Ok(Reply::of(json!({ "watcherId": id }).to_string()))
    }

    async fn poll(&self, SelectWatcher { watcher_id }: SelectWatcher) -> Result<Reply> {
        let watcher = self.watchers.lock().get(&watcher_id).cloned();
        let watcher = watcher.ok_or_else(|| no_watcher(&watcher_id))?;
        let mut watcher = watcher.lock().await;

        if !watcher.is_asked {
            watcher.worker.send(MESSAGE, b"").await;
            watcher.is_asked = true;
        }

        let events = watcher.worker.expect().await;
        watcher.is_asked = false;
        if events.is_err() {
            self.watchers.lock().remove(&watcher_id);
        }
        events.map(Reply::of)
    }

    /// Serves `GET /files`.
    pub(super) async fn download(&self, request: Request) -> Result<Response> {
        let (path, user) = query(request.uri())?;
        let path = path.unwrap_or_default();
        let name =
            utf8_percent_encode(path.rsplit('/').next().unwrap_or_default(), NON_ALPHANUMERIC);
        let disposition = format!("inline; filename*=UTF-8''{name}");

        let range = range(request.headers())?;
        let gzip = range.is_none() && wants_gzip(request.headers())?;
        let mut worker = self.start(&user, Task::Download(Download { path, gzip, range })).await?;
        let head: Head = serde_json::from_slice(&worker.expect().await?).map_err(|_| garbled())?;

        let mut response = connect::streamed(OCTET_STREAM, worker.rest());
        if head.range.is_some() {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        for (name, value) in [
            (CONTENT_DISPOSITION, Some(disposition)),
            (CONTENT_ENCODING, gzip.then(|| "gzip".to_owned())),
            (CONTENT_LENGTH, head.length.map(|length| length.to_string())),
            (CONTENT_RANGE, head.range.map(|(from, to, size)| format!("bytes {from}-{to}/{size}"))),
        ] {
            if let Some(Ok(value)) = value.map(HeaderValue::try_from) {
                response.headers_mut().insert(name, value);
            }
        }
        Ok(response)
    }

    /// Serves `POST /files`.
    pub(super) async fn upload(&self, request: Request) -> Result<Response> {
        let (head, mut body) = request.into_parts();
        let response = self.store(&head.uri, &head.headers, &mut body).await;
        let discard = async { while let Ok(Some(_)) = next_data(&mut body).await {} };
        let _ = timeout(DISCARD_TIMEOUT, discard).await;
        response
    }

    async fn store(&self, uri: &Uri, headers: &HeaderMap, body: &mut Incoming) -> Result<Response> {
        let (path, user) = query(uri)?;
        let mut worker = self.start(&user, Task::Upload(upload(path, headers)?)).await?;

        let mut data = Bytes::new();
        // A worker that gets no end message takes the upload as failed.
        while data.is_empty() || worker.send(MESSAGE, &data.split_to(data.len().min(CHUNK))).await {
            if data.is_empty() {
                let Some(next) = next_data(body).await? else {
                    worker.send(END, b"").await;
                    break;
                };
                data = next;
            }
        }

        Ok(connect::streamed("application/json", worker.answer().await?))
    }
}

fn no_watcher(id: &str) -> Error {
    Error::not_found(format!("watcher with id {id} not found"))
}

fn too_many_watchers() -> Error {
    Error::limit(format!("{WATCHERS_MAX} watchers already exist in this sandbox: stop one first"))
}

/// Returns the path and the user in a query.
fn query(uri: &Uri) -> Result<(Option<String>, String)> {
    let mut path = None;
    let mut user = None;
    for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let slot = match name {
            "path" => &mut path,
            "username" => &mut user,
            _ => return Err(Error::invalid(format!("unknown query parameter `{name}`"))),
        };

        let value = value.replace('+', " ");
        let value = percent_decode_str(&value).decode_utf8();
        let value = value.map_err(|_| Error::invalid(format!("`{name}` is not UTF-8")))?;
        if slot.replace(value.into_owned()).is_some() {
            return Err(Error::invalid(format!("the query has `{name}` twice")));
        }
    }
    Ok((path, user.unwrap_or_default()))
}

/// Returns a request's only byte range. HTTP lets a server answer any other with the whole file.
fn range(headers: &HeaderMap) -> Result<Option<(Option<u64>, Option<u64>)>> {
    let Some(text) = header(headers, "range")? else { return Ok(None) };
    if headers.contains_key("if-range") {
        return Ok(None);
    }
    Ok(parse_range(text))
}

/// Parses `bytes=FIRST-LAST`, in which one of the numbers may be missing.
fn parse_range(text: &str) -> Option<(Option<u64>, Option<u64>)> {
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    if first.is_empty() && last.is_empty() {
        return None;
    }

    let first = if first.is_empty() { None } else { Some(first.parse().ok()?) };
    let last = if last.is_empty() { None } else { Some(last.parse().ok()?) };
    Some((first, last))
}

/// Returns whether a client asks for gzip in particular. Most merely list it among their defaults,
/// and compression would slow their downloads.
fn wants_gzip(headers: &HeaderMap) -> Result<bool> {
    let mut accepted = Vec::new();
    let mut refuses_identity = false;
    for item in header(headers, "accept-encoding")?.unwrap_or_default().split(',') {
        let item = item.replace(' ', "").to_ascii_lowercase();
        let (name, weight) = item.split_once(";q=").unwrap_or((&item, "1"));
        if weight.parse::<f32>().is_ok_and(|weight| weight <= 0.0) {
            refuses_identity |= name == "identity";
        } else {
            accepted.push(name.to_owned());
        }
    }

    if refuses_identity && !accepted.iter().any(|name| name == "gzip" || name == "*") {
        let message = "the only encodings are `identity` and `gzip`";
        return Err(Error::new(StatusCode::NOT_ACCEPTABLE, message));
    }
    Ok(refuses_identity || accepted == ["gzip"])
}

fn upload(path: Option<String>, headers: &HeaderMap) -> Result<Upload> {
    let boundary = match connect::media_type(headers)?.to_ascii_lowercase().as_str() {
        OCTET_STREAM if path.is_some() => None,
        OCTET_STREAM => return Err(Error::invalid("an octet stream needs the parameter `path`")),
        "multipart/form-data" => {
            let boundary = multer::parse_boundary(header(headers, "content-type")?.unwrap_or(""));
            let boundary = boundary.ok().filter(|it| (1..=BOUNDARY_MAX).contains(&it.len()));
            Some(boundary.ok_or_else(|| Error::invalid("the form has no valid boundary"))?)
        }
        _ => {
            let message = format!("an upload is `multipart/form-data` or `{OCTET_STREAM}`");
            return Err(Error::invalid(message));
        }
    };

    let gzip = match header(headers, "content-encoding")?.map(str::to_ascii_lowercase).as_deref() {
        None | Some("" | "identity") => false,
        Some("gzip") => true,
        Some(_) => return Err(Error::invalid("the only encodings are `identity` and `gzip`")),
    };
    Ok(Upload { path, boundary, gzip, metadata: metadata(headers)? })
}

fn metadata(headers: &HeaderMap) -> Result<Metadata> {
    let mut metadata = Metadata::new();
    let mut size = 0;
    for name in headers.keys() {
        let Some(key) = name.as_str().strip_prefix("x-metadata-") else { continue };
        let value = header(headers, name.as_str())?.unwrap_or_default();
        let key_max = ATTRIBUTE_NAME_MAX - METADATA_PREFIX.len();
        if !(1..=key_max).contains(&key.len()) {
            return Err(Error::invalid(format!("a key of the metadata has 1 to {key_max} bytes")));
        }
        size += METADATA_PREFIX.len() + key.len() + value.len();
        metadata.insert(key.to_owned(), value.to_owned());
    }

    if size > METADATA_MAX {
        return Err(Error::invalid(format!("the metadata exceeds {METADATA_MAX} bytes")));
    }
    Ok(metadata)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn headers(name: &str, value: &str) -> HeaderMap {
        HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())])
    }

    proptest! {
        #[test]
        fn any_path_survives_the_query(path: String, plus: bool) {
            let encoded = utf8_percent_encode(&path, NON_ALPHANUMERIC).to_string();
            let encoded = if plus { encoded.replace("%20", "+") } else { encoded };
            let uri = format!("/files?path={encoded}&username=me").parse().unwrap();
            prop_assert_eq!(query(&uri), Ok((Some(path), "me".to_owned())));
        }

        #[test]
        fn a_range_is_used_only_if_it_is_single(text in "bytes=[0-9,-]{0,6}") {
            let parsed = range(&headers("range", &text)).unwrap();
            let is_single = text.matches('-').count() == 1 && !text.contains(',');
            prop_assert_eq!(parsed.is_some(), is_single && text != "bytes=-");
        }
    }

    #[test]
    fn unknown_and_excessive_options_are_refused() {
        for uri in ["/files?mode=1", "/files?path=a&path=b", "/files?path=%ff"] {
            assert!(query(&uri.parse().unwrap()).is_err(), "{uri}");
        }
        assert!(metadata(&headers(&format!("x-metadata-{}", "k".repeat(247)), "")).is_err());
        assert!(metadata(&headers("x-metadata-k", &"v".repeat(4086))).is_ok());
        assert!(metadata(&headers("x-metadata-k", &"v".repeat(4087))).is_err());
        assert!(upload(None, &headers("content-type", OCTET_STREAM)).is_err());
    }

    #[test]
    fn only_a_particular_request_is_compressed() {
        for (value, expected) in [
            ("gzip", Some(true)),
            ("gzip, deflate", Some(false)),
            ("gzip;q=0", Some(false)),
            ("br, GZIP, identity; q=0", Some(true)),
            ("br, identity;q=0", None),
        ] {
            assert_eq!(wants_gzip(&headers("accept-encoding", value)).ok(), expected, "{value}");
        }
    }
}
