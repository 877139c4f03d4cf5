//! The HTTP client for a bucket. It follows no redirects, and limits the size of responses.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService,
};
use reqwest::Url;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use towline_proxy::Proxies;

use crate::config::{BucketConfig, invalid};
use crate::error::{Error, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit on a listing or an error. The reader of an object applies its own.
const DOCUMENT_BYTES_MAX: usize = 4 << 20;

#[derive(Debug, Clone)]
pub(crate) struct Transport {
    client: reqwest::Client,
    /// Whether responses can be objects, and not only documents.
    serves_objects: bool,
}

impl Transport {
    /// Returns the transport for the requests to the bucket at `url`.
    pub(crate) fn new(config: &BucketConfig, url: &Url) -> Result<Transport> {
        let mut builder = client_builder(config, roots(config, url)?)?;

        // reqwest's own search for a proxy is disabled. Choose one by Towline's rules instead.
        let proxies = Proxies::from_env();
        let host = url.host_str().unwrap_or_default();
        let port = url.port_or_known_default().unwrap_or_default();
        let proxy = match url.scheme() {
            "https" => proxies.for_https(host, port),
            _ => proxies.for_http(host, port),
        };
        if let Some(proxy) = proxy.map_err(unusable)? {
            let proxy = reqwest::Proxy::all(proxy.url_with_credentials());
            builder = builder.proxy(proxy.map_err(|error| unusable(error.without_url()))?);
        }

        Ok(Transport { client: builder.build().map_err(unusable)?, serves_objects: true })
    }

    /// Returns the transport for the requests that fetch credentials from the cloud.
    pub(crate) fn for_identity(config: &BucketConfig) -> Result<Transport> {
        let proxies = Proxies::from_env();
        proxies.https().map_err(unusable)?;
        let proxy = reqwest::Proxy::custom(move |url| proxy_for_identity(&proxies, url));

        let builder = client_builder(config, system_roots())?.proxy(proxy);
        Ok(Transport { client: builder.build().map_err(unusable)?, serves_objects: false })
    }
}

/// Returns the URL of the proxy for a request for credentials. Only HTTPS goes through one. A
/// metadata service speaks plain HTTP and answers for whichever machine asks, so through a proxy
/// we would get the proxy's identity.
fn proxy_for_identity(proxies: &Proxies, url: &Url) -> Option<String> {
    if url.scheme() != "https" {
        return None;
    }
    let proxy = proxies.for_https(url.host_str()?, url.port_or_known_default()?).ok()??;
    Some(proxy.url_with_credentials().to_owned())
}

fn client_builder(config: &BucketConfig, roots: RootCertStore) -> Result<reqwest::ClientBuilder> {
    #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let tls = tls.map_err(unusable)?.with_root_certificates(roots);

    Ok(reqwest::Client::builder()
        .tls_backend_preconfigured(tls.with_no_client_auth())
        .user_agent(concat!("towline/", env!("CARGO_PKG_VERSION")))
        .redirect(reqwest::redirect::Policy::none())
        .retry(reqwest::retry::never())
        .http1_only()
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(Duration::from_secs(config.timeout_s))
        .no_proxy())
}

fn unusable(error: impl std::error::Error) -> Error {
    Error::Other { detail: error.to_string() }
}

fn roots(config: &BucketConfig, url: &Url) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    if let Some(path) = &config.ca_file {
        let certificates = CertificateDer::pem_file_iter(path).into_iter().flatten().flatten();
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() {
            let path = path.display();
            return Err(invalid(
                "ca_file",
                format_args!("{path} must be a readable PEM file of CAs"),
            ));
        }
    } else if url.scheme() == "https" {
        roots = system_roots();
    }
    Ok(roots)
}

fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

impl HttpConnector for Transport {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

type Response = std::result::Result<HttpResponse, HttpError>;

impl HttpService for Transport {
    fn call<'this: 'call, 'call>(
        &'this self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = Response> + Send + 'call>> {
        let is_object = self.serves_objects
            && request.method() == reqwest::Method::GET
            && request.uri().query().is_none();
        Box::pin(async move {
            let response = self.client.call(request).await?;
            if is_object && response.status().is_success() {
                return Ok(response);
            }

            Ok(response.map(|body| {
                let limited = Limited::new(body, DOCUMENT_BYTES_MAX).map_err(|error| {
                    match error.downcast::<HttpError>() {
                        Ok(error) => *error,
                        Err(other) => HttpError::new_boxed(HttpErrorKind::Decode, other),
                    }
                });
                HttpResponseBody::new(limited)
            }))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_service_is_asked_through_the_proxy_and_a_metadata_service_is_not() {
        let proxies = Proxies::from_variables(|name| {
            matches!(name, "HTTP_PROXY" | "HTTPS_PROXY")
                .then(|| "http://proxy.test:3128".to_owned())
        });
        let token_service = Url::parse("https://sts.test").unwrap();
        let metadata_service = Url::parse("http://metadata.test/token").unwrap();

        assert!(proxy_for_identity(&proxies, &token_service).unwrap().contains("proxy.test:3128"));
        assert_eq!(proxy_for_identity(&proxies, &metadata_service), None);
    }
}
