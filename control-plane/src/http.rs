//! Connects the HTTP API and the ingress to this member.

use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Result;
use futures_util::future::BoxFuture;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tonic::Status;
use towline_control_core::{Answer, Caller, Request};
use towline_http::{Backend, Credential, IngressServer, OidcProvider, Server};
use towline_proto::v1::{SignOnRequest, SignOnResponse};
use towline_rpc::authority::{CaCertificate, write_private};
use towline_rpc::identity::Identity;
use towline_rpc::peer::Peer;
use tracing::info;

use crate::api::{Service, revoked};
use crate::config::Config;

/// The file in the data directory that holds the base URL, if the API is served.
const URL_FILE: &str = "http-url";
/// The same for the URL of the ingress's E2B API.
const INGRESS_URL_FILE: &str = "ingress-url";

/// Binds the API's address, if one is configured.
pub(crate) async fn bind(config: &Config) -> Result<Option<Server>> {
    let url_file = config.data_dir.join(URL_FILE);
    let Some(http) = &config.http else {
        let _ = std::fs::remove_file(url_file);
        return Ok(None);
    };
    let oidc = config.oidc.clone().map(OidcProvider::open).transpose()?;
    let server = Server::bind(http).await?.with_oidc(oidc);
    write_private(&url_file, &format!("{}\n", server.url()))?;
    info!(url = server.url(), "serving the HTTP API");
    Ok(Some(server))
}

/// Serves until `stop` completes. `address` is that of this member's gRPC API.
pub(crate) async fn serve(
    server: Server,
    service: Service,
    address: String,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    tokio::select! {
        () = server.serve(Arc::new(Member { service, address })) => Ok(()),
        () = stop => Ok(()),
    }
}

/// Binds the ingress's address, if one is configured.
pub(crate) async fn bind_ingress(config: &Config) -> Result<Option<IngressServer>> {
    let url_file = config.data_dir.join(INGRESS_URL_FILE);
    let Some(ingress) = &config.ingress else {
        let _ = std::fs::remove_file(url_file);
        return Ok(None);
    };
    let descriptors = raise_descriptor_limit(IngressServer::DESCRIPTORS_WANTED);
    let server = IngressServer::bind(ingress, descriptors).await?;
    write_private(&url_file, &format!("{}\n", server.address().api_url))?;
    info!(domain = server.address().domain, "serving the ingress");
    Ok(Some(server))
}

/// Raises the limit on open files towards `wanted`, and returns the new limit.
fn raise_descriptor_limit(wanted: u64) -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = current.unwrap_or(u64::MAX);
    let raised = wanted.min(maximum.unwrap_or(u64::MAX)).max(current);
    setrlimit(Resource::Nofile, Rlimit { current: Some(raised), maximum })
        .map_or(current, |()| raised)
}

/// Like [`serve`], for the ingress.
pub(crate) async fn serve_ingress(
    server: IngressServer,
    service: Service,
    address: String,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let key = service.keys.share_key();
    tokio::select! {
        () = server.serve(Arc::new(Member { service, address }), key) => Ok(()),
        () = stop => Ok(()),
    }
}

#[derive(Debug)]
struct Member {
    service: Service,
    address: String,
}

impl Backend for Member {
    fn read(&self, caller: Caller, request: Request) -> BoxFuture<'_, Result<Answer, Status>> {
        Box::pin(self.service.core.request(caller, request))
    }

    fn check(&self, credential: &Credential) -> Result<(), Status> {
        let peer = Peer::issued_to(credential.identity.clone(), credential.issued);
        revoked::check(&self.service.core, &peer)
    }

    fn admit(&self, identity: Identity) -> BoxFuture<'_, Result<Credential, Status>> {
        Box::pin(async move {
            // Read the revocation before the time, so that a new one in between still applies.
            let earliest = self.service.core.issue_at(&identity, SystemTime::UNIX_EPOCH);
            let issued = earliest.max(self.service.core.time().await?);
            Ok(Credential { identity, issued })
        })
    }

    fn certify(&self, credential: &Credential, csr_pem: &str) -> Result<String, Status> {
        Ok(self.service.certify(&credential.identity, csr_pem, credential.issued)?.certificate_pem)
    }

    fn ca(&self) -> &CaCertificate {
        &self.service.rotation.trust
    }

    fn members(&self) -> Vec<String> {
        let others = self.service.core.members().into_iter().map(|member| member.address);
        let others = others.filter(|address| *address != self.address);
        std::iter::once(self.address.clone()).chain(others).collect()
    }

    fn record_refused_login(&self) {
        self.service.core.record_refused_login("", "console link");
    }

    fn sign_on(&self, request: SignOnRequest) -> BoxFuture<'_, Result<SignOnResponse, Status>> {
        Box::pin(async move {
            let mut admitted = self.service.sign_on_at_leader(request).await?;
            // A cluster that has only ever had one member does not record its address.
            if admitted.members.is_empty() {
                admitted.members = self.members();
            }
            Ok(admitted)
        })
    }

    fn record_refused_sign_on(&self, reason: &str) {
        self.service.core.record_refused_login("", &format!("single sign-on; {reason}"));
    }
}
