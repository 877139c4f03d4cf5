//! The HTTP client for the identity provider. It follows no redirects, and bounds time and size.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openidconnect::{AsyncHttpClient, HttpRequest, HttpResponse};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use towline_rpc::config_file;

use super::config::is_protected;

/// Deadline for one request to the provider.
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response.
const BODY_MAX: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    Request(#[from] reqwest::Error),
    #[error("the provider names an endpoint that does not use HTTPS")]
    Plain,
    #[error("the response is larger than {} KiB", BODY_MAX >> 10)]
    TooLarge,
}

#[derive(Debug)]
pub(super) struct Fetcher(reqwest::Client);

impl Fetcher {
    /// Creates a client that trusts the CAs in a file, or else the system's. Unless `is_direct`, it
    /// uses the proxy in the environment.
    pub(super) fn new(ca_file: Option<&Path>, is_direct: bool) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match ca_file {
            Some(path) => read_certificates(path)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots)
            .with_no_client_auth();

        let builder = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .user_agent(concat!("towline/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .timeout(FETCH_TIMEOUT);
        let builder = if is_direct { builder.no_proxy() } else { builder };
        builder.build().map(Self).map_err(|error| error.to_string())
    }

    async fn fetch(&self, request: HttpRequest) -> Result<HttpResponse, FetchError> {
        let request = reqwest::Request::try_from(request)?;
        if !is_protected(request.url()) {
            return Err(FetchError::Plain);
        }

        let mut received = self.0.execute(request).await?;
        let mut response = HttpResponse::default();
        *response.status_mut() = received.status();
        response.headers_mut().clone_from(received.headers());
        while let Some(chunk) = received.chunk().await? {
            if response.body().len() + chunk.len() > BODY_MAX {
                return Err(FetchError::TooLarge);
            }
            response.body_mut().extend_from_slice(&chunk);
        }
        Ok(response)
    }
}

impl<'c> AsyncHttpClient<'c> for Fetcher {
    type Error = FetchError;
    type Future = BoxFuture<'c, Result<HttpResponse, FetchError>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(self.fetch(request))
    }
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let pem = config_file::read(path, config_file::CONFIG_BYTES_MAX)
        .map_err(|error| format!("`{}`: {error}", path.display()))?;
    match CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ => Err(format!("`{}` has no certificates in PEM format", path.display())),
    }
}
