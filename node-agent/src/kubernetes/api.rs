//! The four calls to Kubernetes' API that drain guards need, with the pod's service account.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use reqwest::{RequestBuilder, Response, StatusCode, Url};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use serde::Deserialize;
use towline_rpc::config_file;

const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Pod {
    pub(super) metadata: Metadata,
    pub(super) spec: Spec,
    pub(super) status: Status,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) deletion_timestamp: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    pub(super) node_name: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    pub(super) phase: String,
}

#[derive(Deserialize)]
struct PodList {
    items: Vec<Pod>,
}

/// A client for the pods of this pod's namespace.
pub(super) struct Api {
    client: reqwest::Client,
    pods: String,
}

impl Api {
    pub(super) fn of_this_pod() -> Result<Self> {
        let host = variable("KUBERNETES_SERVICE_HOST")?;
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let port = variable("KUBERNETES_SERVICE_PORT")?;

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(account("ca.crt")?.as_bytes()).flatten(),
        );
        #[expect(deprecated, reason = "ring is the only provider; deny.toml says why")]
        let tls =
            ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
                .with_safe_default_protocol_versions()?
                .with_root_certificates(roots)
                .with_no_client_auth();
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .timeout(REQUEST_TIMEOUT)
            .no_proxy()
            .build()?;

        let pods =
            format!("https://{host}:{port}/api/v1/namespaces/{}/pods", account("namespace")?);
        Ok(Self { client, pods })
    }

    pub(super) async fn pods(&self, selector: &str) -> Result<Vec<Pod>> {
        // With this version, the API server answers from its cache.
        let url = Url::parse_with_params(
            &self.pods,
            [("labelSelector", selector), ("resourceVersion", "0")],
        )?;
        let list = body(send(self.client.get(url)).await?).await?;
        Ok(serde_json::from_slice::<PodList>(&list)?.items)
    }

    /// Returns `None` if the pod is gone, or `helm uninstall` has removed this account or its role.
    pub(super) async fn pod(&self, name: &str) -> Result<Option<Pod>> {
        let response = send(self.client.get(format!("{}/{name}", self.pods))).await?;
        match response.status() {
            StatusCode::NOT_FOUND | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Ok(None),
            _ => Ok(Some(serde_json::from_slice(&body(response).await?)?)),
        }
    }

    pub(super) async fn create(&self, pod: &serde_json::Value) -> Result<()> {
        let request = self.client.post(&self.pods).header("content-type", "application/json");
        body(send(request.body(pod.to_string())).await?).await.map(drop)
    }

    pub(super) async fn delete(&self, name: &str) -> Result<()> {
        body(send(self.client.delete(format!("{}/{name}", self.pods))).await?).await.map(drop)
    }
}

fn variable(name: &str) -> Result<String> {
    std::env::var(name).with_context(|| format!("{name} is not set: run this in a pod"))
}

fn account(file: &str) -> Result<String> {
    let path = Path::new(ACCOUNT_DIR).join(file);
    let text = config_file::read(&path, config_file::CONFIG_BYTES_MAX);
    Ok(text.with_context(|| format!("reading `{}`", path.display()))?.trim().to_owned())
}

/// Sends a request with the current token, which the kubelet rotates.
async fn send(request: RequestBuilder) -> Result<Response> {
    Ok(request.bearer_auth(account("token")?).send().await?)
}

async fn body(response: Response) -> Result<Bytes> {
    let status = response.status();
    let body = response.bytes().await?;
    ensure!(
        status.is_success(),
        "Kubernetes answered {status}: {}",
        config_file::shorten(&String::from_utf8_lossy(&body))
    );
    Ok(body)
}
