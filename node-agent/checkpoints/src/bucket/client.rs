//! The requests to a bucket, whose objects are named `PREFIX/CLUSTER/LINEAGE/KIND/HEX`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::client::{HttpError, HttpErrorKind};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{
    BackoffConfig, ListResult, ObjectStore, ObjectStoreExt, RetryConfig, RetryError,
    StaticCredentialProvider,
};

use super::config::{BucketConfig, invalid};
use super::transport::Transport;
use crate::error::{Error, Place, Result};
use crate::format::MANIFEST_BYTES_MAX;
use crate::{Digest, Lineage, Object};

const RETRIES_MAX: usize = 3;
/// The limit on the entries of one listing. A page counts as at least 1,000.
const LISTED_MAX: usize = 2_000_000;
const PREFIX_BYTES_MAX: usize = 512;
/// The error codes with which AWS, Ceph, MinIO and others report an exhausted quota or disk.
const FULL_CODES: [&str; 5] = [
    "QuotaExceeded",
    "InsufficientCapacity",
    "StorageFull",
    "XMinioAdminBucketQuotaExceeded",
    "XMinioStorageFull",
];

/// The name of an object within its lineage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Name {
    /// A collection's lock, with a random name. An empty one has been released.
    Lock(Digest),
    Manifest(Digest),
    Pack(Digest),
}

impl Name {
    pub(super) fn of(object: Object) -> Name {
        if object.size.is_some() {
            Name::Pack(object.digest)
        } else {
            Name::Manifest(object.digest)
        }
    }

    fn parse(text: &str) -> Option<Name> {
        match text.split_once('/')? {
            ("locks", hex) => Digest::parse(hex).map(Name::Lock),
            ("manifests", hex) => Digest::parse(hex).map(Name::Manifest),
            ("packs", hex) => Digest::parse(hex).map(Name::Pack),
            _ => None,
        }
    }
}

/// A listed object.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    pub name: Name,
    pub size: u64,
    /// The time of its upload, by the bucket's clock.
    pub written: SystemTime,
}

/// Makes clients with the current credentials.
#[derive(Debug)]
pub(super) struct Connector {
    config: BucketConfig,
    endpoint: String,
    root: Path,
    transport: Transport,
}

impl Connector {
    pub(super) fn new(config: &BucketConfig, cluster_id: &str) -> Result<Connector> {
        let url = config.validate()?;
        let prefix = Path::parse(&config.prefix).ok();
        let prefix =
            prefix.filter(|_| config.prefix.len() <= PREFIX_BYTES_MAX).ok_or_else(|| {
                let rule =
                    format_args!("must be a path such as a/b, of at most {PREFIX_BYTES_MAX} bytes");
                invalid("prefix", rule)
            })?;
        if cluster_id.is_empty() {
            return Err(Error::Invalid("a bucket needs the cluster's id".into()));
        }
        Ok(Connector {
            config: config.clone(),
            endpoint: url.as_str().trim_end_matches('/').to_owned(),
            root: prefix.join(cluster_id),
            transport: Transport::new(config, &url)?,
        })
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_secs(self.config.timeout_s)
    }

    /// Reads the credentials, and returns a client that uses them.
    pub(super) fn client(&self) -> Result<Client> {
        let retry = RetryConfig {
            backoff: BackoffConfig::default(),
            max_retries: RETRIES_MAX,
            retry_timeout: self.timeout() * 3 / 2,
        };
        let s3 = AmazonS3Builder::new()
            // Explicit credentials keep the library away from the cloud's metadata service.
            .with_credentials(Arc::new(StaticCredentialProvider::new(self.config.credentials()?)))
            // In this style the library uses the endpoint as it is, and never the name.
            .with_virtual_hosted_style_request(true)
            .with_endpoint(&self.endpoint)
            .with_bucket_name("unused")
            .with_region(&self.config.region)
            .with_allow_http(true)
            .with_http_connector(self.transport.clone())
            .with_retry(retry)
            .build();
        Ok(Client { s3: s3.map_err(explain)?, root: self.root.clone() })
    }
}

pub(super) struct Client {
    s3: AmazonS3,
    root: Path,
}

impl Client {
    fn path(&self, lineage: Lineage, name: Name) -> Path {
        let (kind, digest) = match name {
            Name::Lock(digest) => ("locks", digest),
            Name::Manifest(digest) => ("manifests", digest),
            Name::Pack(digest) => ("packs", digest),
        };
        self.root.clone().join(lineage.to_string()).join(kind).join(digest.to_string())
    }

    /// Writes an object. The signature covers its content, so the bucket verifies what it receives.
    pub(super) async fn put(&self, lineage: Lineage, name: Name, bytes: Vec<u8>) -> Result<()> {
        self.s3.put(&self.path(lineage, name), bytes.into()).await.map(drop).map_err(explain)
    }

    /// Returns the verified content of an object.
    pub(super) async fn get(&self, lineage: Lineage, object: Object) -> Result<Vec<u8>> {
        let place = Place::Bucket;
        let corrupt = Error::Corrupt { place, object: object.digest };
        let response = match self.s3.get(&self.path(lineage, Name::of(object))).await {
            Err(error) if answer(&error).is_some_and(|answer| answer.is_no_such_key()) => {
                return Err(Error::Missing { place, object: object.digest });
            }
            response => response.map_err(explain)?,
        };
        let size = response.meta.size.min(object.size.unwrap_or(MANIFEST_BYTES_MAX));
        let size = usize::try_from(size).unwrap_or(0);
        let mut bytes = Vec::with_capacity(size);
        let mut hasher = blake3::Hasher::new();
        let mut chunks = response.into_stream();
        while let Some(chunk) = chunks.try_next().await.map_err(explain)? {
            if bytes.len() + chunk.len() > size {
                return Err(corrupt);
            }
            hasher.update(&chunk);
            bytes.extend_from_slice(&chunk);
        }
        if Digest(hasher.finalize().into()) == object.digest { Ok(bytes) } else { Err(corrupt) }
    }

    /// Deletes objects, with one request for each 1,000.
    pub(super) async fn delete(&self, lineage: Lineage, names: &[Name]) -> Result<()> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(lineage, *name))).collect();
        let deleted = self.s3.delete_stream(stream::iter(paths).boxed());
        deleted.try_collect::<Vec<Path>>().await.map(drop).map_err(explain)
    }

    /// Lists a lineage in the order of its names. Objects with foreign names are skipped.
    pub(super) async fn list(&self, lineage: Lineage, mut each: impl FnMut(Entry)) -> Result<()> {
        let prefix = format!("{}/{lineage}/", self.root);
        let each_page = |page: ListResult| {
            for object in page.objects {
                let name = object.location.as_ref().strip_prefix(&prefix).and_then(Name::parse);
                if let Some(name) = name {
                    each(Entry { name, size: object.size, written: object.last_modified.into() });
                }
            }
        };
        self.pages(&prefix, None, each_page).await
    }

    pub(super) async fn lineages(&self) -> Result<Vec<Lineage>> {
        let mut lineages = Vec::new();
        let each_page = |page: ListResult| {
            let folders = page.common_prefixes.iter();
            lineages.extend(folders.filter_map(|folder| Lineage::parse(folder.filename()?)));
        };
        self.pages(&format!("{}/", self.root), Some("/"), each_page).await?;
        Ok(lineages)
    }

    async fn pages(
        &self,
        prefix: &str,
        delimiter: Option<&'static str>,
        mut each: impl FnMut(ListResult),
    ) -> Result<()> {
        let mut options =
            PaginatedListOptions { delimiter: delimiter.map(Into::into), ..Default::default() };
        let mut listed = 0;
        while listed < LISTED_MAX {
            let page = self.s3.list_paginated(Some(prefix), options.clone()).await;
            let page = page.map_err(explain)?;
            listed += (page.result.objects.len() + page.result.common_prefixes.len()).max(1000);
            each(page.result);
            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() {
                return Ok(());
            }
        }
        Err(Error::Bucket { detail: format!("a listing has more than {LISTED_MAX} entries") })
    }
}

/// A response that reports an error.
struct Answer<'body> {
    status: reqwest::StatusCode,
    /// The S3 error code, or nothing.
    code: &'body str,
}

impl Answer<'_> {
    fn is_no_such_key(&self) -> bool {
        self.status == 404 && self.code != "NoSuchBucket"
    }
}

fn causes(error: &object_store::Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error as &dyn std::error::Error), |error| error.source())
}

fn answer(error: &object_store::Error) -> Option<Answer<'_>> {
    let failure = causes(error).find_map(|cause| cause.downcast_ref::<RetryError>())?;
    let code = failure.body().and_then(|body| body.split_once("<Code>")?.1.split_once("</Code>"));
    let code = code.map(|(code, _)| code).filter(|code| {
        code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'.')
    });
    Some(Answer { status: failure.status()?, code: code.unwrap_or_default() })
}

/// Converts an error. Users see the result, so it quotes neither a response nor the bucket's URL.
fn explain(error: object_store::Error) -> Error {
    if let Some(Answer { status, code }) = answer(&error) {
        let detail = format!("HTTP {} {code}", status.as_u16()).trim_end().to_owned();
        return match status.as_u16() {
            507 => Error::NoSpace { place: Place::Bucket },
            _ if FULL_CODES.contains(&code) => Error::NoSpace { place: Place::Bucket },
            401 | 403 => Error::Forbidden { detail },
            408 | 504 => Error::TimedOut,
            300..500 => Error::Bucket {
                detail: format!("it answered {detail}; check the node's `url` and `region`"),
            },
            _ => Error::Bucket { detail: format!("it answered {detail}") },
        };
    }
    let transport = causes(&error).find_map(|cause| cause.downcast_ref::<HttpError>());
    if transport.is_some_and(|error| error.kind() == HttpErrorKind::Timeout) {
        return Error::TimedOut;
    }
    let cause = causes(&error).last().map(ToString::to_string).unwrap_or_default();
    let printable = cause.chars().filter(|character| !character.is_control());
    Error::Bucket { detail: printable.take(200).collect() }
}
