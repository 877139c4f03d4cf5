//! The requests to one folder of a bucket.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{
    BackoffConfig, ListResult, ObjectStore, ObjectStoreExt, RetryConfig, StaticCredentialProvider,
};

use crate::config::{BucketConfig, invalid};
use crate::error::{Error, Result, explain, is_no_such_key};
use crate::transport::Transport;

const RETRIES_MAX: usize = 3;
/// The limit on the entries of one listing. A page counts as at least 1,000.
const LISTED_MAX: usize = 2_000_000;
const PREFIX_BYTES_MAX: usize = 512;
const BACKUPS: &str = "backups";

/// A folder under the configured prefix. No two overlap.
#[derive(Debug, Clone, Copy)]
pub enum Folder<'id> {
    /// The checkpoints of the cluster with this id.
    Checkpoints(&'id str),
    /// The backups of control planes.
    Backups,
}

/// A listed object.
#[derive(Debug, Clone, Copy)]
pub struct Listed<'name> {
    /// The name, relative to the folder that was listed.
    pub name: &'name str,
    /// The size in bytes.
    pub size: u64,
    /// The time of its upload, by the bucket's clock.
    pub written: SystemTime,
}

/// Makes clients with the current credentials.
#[derive(Debug)]
pub struct Connector {
    config: BucketConfig,
    endpoint: String,
    root: Path,
    transport: Transport,
}

impl Connector {
    /// Checks the settings other than the credentials, and sends no request.
    pub fn new(config: &BucketConfig, folder: Folder<'_>) -> Result<Connector> {
        let url = config.validate()?;

        let prefix = match Path::parse(&config.prefix) {
            Ok(prefix) if config.prefix.len() <= PREFIX_BYTES_MAX => prefix,
            _ => {
                let rule =
                    format_args!("must be a path such as a/b, of at most {PREFIX_BYTES_MAX} bytes");
                return Err(invalid("prefix", rule));
            }
        };
        let folder = match folder {
            // With either id, the cluster's folder would overlap that of the backups.
            Folder::Checkpoints("" | BACKUPS) => {
                return Err(Error::Invalid("a bucket needs the cluster's id".into()));
            }
            Folder::Checkpoints(cluster_id) => cluster_id,
            Folder::Backups => BACKUPS,
        };

        Ok(Connector {
            config: config.clone(),
            endpoint: url.as_str().trim_end_matches('/').to_owned(),
            root: prefix.join(folder),
            transport: Transport::new(config, &url)?,
        })
    }

    /// Returns the limit on one request.
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.config.timeout_s)
    }

    /// Reads the credentials, and returns a client that uses them.
    pub fn client(&self) -> Result<Client> {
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
            // A bucket with Object Lock refuses an upload without a checksum header.
            .with_checksum_algorithm(object_store::aws::Checksum::SHA256)
            .with_http_connector(self.transport.clone())
            .with_retry(retry)
            .build();
        Ok(Client { s3: s3.map_err(explain)?, root: self.root.clone() })
    }
}

/// A client with fixed credentials. Names are relative to its [`Folder`], and may contain `/`.
pub struct Client {
    s3: AmazonS3,
    root: Path,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("root", &self.root).finish_non_exhaustive()
    }
}

impl Client {
    fn path(&self, name: &str) -> Path {
        name.split_terminator('/').fold(self.root.clone(), Path::join)
    }

    /// Writes an object. The signature covers its content, so the bucket verifies what it receives.
    pub async fn put(&self, name: &str, bytes: Vec<u8>) -> Result<()> {
        self.s3.put(&self.path(name), bytes.into()).await.map(drop).map_err(explain)
    }

    /// Returns the content of an object of at most `limit` bytes.
    pub async fn get(&self, name: &str, limit: u64) -> Result<Vec<u8>> {
        let response = match self.s3.get(&self.path(name)).await {
            Err(error) if is_no_such_key(&error) => return Err(Error::Missing),
            response => response.map_err(explain)?,
        };

        let size = usize::try_from(response.meta.size.min(limit)).unwrap_or(0);
        let mut bytes = Vec::with_capacity(size);
        let mut chunks = response.into_stream();
        while let Some(chunk) = chunks.try_next().await.map_err(explain)? {
            if bytes.len() + chunk.len() > size {
                return Err(Error::TooLarge);
            }
            bytes.extend_from_slice(&chunk);
        }
        Ok(bytes)
    }

    /// Deletes objects, with one request for each 1,000.
    pub async fn delete(&self, names: &[String]) -> Result<()> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path(name))).collect();
        let deleted = self.s3.delete_stream(stream::iter(paths).boxed());
        deleted.try_collect::<Vec<Path>>().await.map(drop).map_err(explain)
    }

    /// Lists the objects beneath a subfolder, or all if it is empty, in the order of their names.
    pub async fn list(&self, subfolder: &str, mut each: impl FnMut(Listed<'_>)) -> Result<()> {
        let prefix = format!("{}/", self.path(subfolder));
        self.pages(&prefix, None, |page| {
            for object in page.objects {
                if let Some(name) = object.location.as_ref().strip_prefix(&prefix) {
                    each(Listed { name, size: object.size, written: object.last_modified.into() });
                }
            }
        })
        .await
    }

    /// Lists the names of the direct subfolders.
    pub async fn subfolders(&self, mut each: impl FnMut(&str)) -> Result<()> {
        self.pages(&format!("{}/", self.root), Some("/"), |page| {
            page.common_prefixes.iter().filter_map(Path::filename).for_each(&mut each);
        })
        .await
    }

    async fn pages(
        &self,
        prefix: &str,
        delimiter: Option<&'static str>,
        mut each: impl FnMut(ListResult),
    ) -> Result<()> {
        let mut options =
            PaginatedListOptions { delimiter: delimiter.map(Into::into), ..Default::default() };
        let mut entry_count = 0;
        while entry_count < LISTED_MAX {
            let page = self.s3.list_paginated(Some(prefix), options.clone()).await;
            let page = page.map_err(explain)?;
            entry_count +=
                (page.result.objects.len() + page.result.common_prefixes.len()).max(1000);
            each(page.result);

            options.page_token = page.page_token.filter(|token| !token.is_empty());
            if options.page_token.is_none() {
                return Ok(());
            }
        }
        Err(Error::Other { detail: format!("a listing has more than {LISTED_MAX} entries") })
    }
}
