//! Shares: access to a sandbox through the cluster's ingress. A preview is the share of one port.

use std::time::Duration;

use tonic::{Code, Status};
use towline_proto::ids::SandboxId;
use towline_proto::shares::host_label;
use towline_proto::v1;
use towline_system::time::unix_time;

use crate::rpc::call;
use crate::session::new_key;
use crate::{Client, Error, ErrorKind, Reason, Result};

/// The port at which the ingress serves a sandbox's commands and files to E2B's SDKs.
pub const ENVD_PORT: u16 = 49983;
/// The query parameter that holds a preview's token.
pub const TOKEN_PARAMETER: &str = "towline_token";

/// Returns the origin of a sandbox's port.
pub fn origin(ingress: &v1::Ingress, sandbox: SandboxId, port: u16) -> String {
    format!("{}://{}.{}", ingress.scheme, host_label(sandbox, port), ingress.domain)
}

/// Returns the shares of a sandbox that have not expired by this machine's clock.
pub fn unexpired(sandbox: &v1::Sandbox) -> impl Iterator<Item = &v1::Share> {
    sandbox.shares.iter().filter(|share| time_left(share) != Some(Duration::ZERO))
}

/// Returns the time until a share expires by this machine's clock, unless it never does.
pub fn time_left(share: &v1::Share) -> Option<Duration> {
    if share.expires_ms == 0 {
        return None;
    }
    Some(Duration::from_millis(share.expires_ms).saturating_sub(unix_time()))
}

/// The options of a new share.
#[derive(Debug, Clone, Copy, Default)]
pub struct ShareOptions {
    /// Whether requests need no token.
    pub public: bool,
    /// The lifetime. `None` selects the default.
    pub ttl: Option<Duration>,
    /// Whether the server receives the preview's own host name in `Host`, instead of `localhost`.
    pub keep_host: bool,
}

impl Client {
    /// Returns the address of the cluster's ingress, if it has one.
    pub async fn find_ingress(&self) -> Result<Option<v1::Ingress>> {
        let ingress = self.call(|mut rpc| async move {
            let answer = rpc.get_ingress(v1::GetIngressRequest {}).await;
            answer.or_else(|status: Status| match status.code() {
                Code::Unimplemented => Ok(v1::Ingress::default().into()),
                _ => Err(status),
            })
        });
        Ok(Some(ingress.await?).filter(|ingress| !ingress.api_url.is_empty()))
    }

    /// Like [`Self::find_ingress`], but fails if the cluster has none.
    pub async fn ingress(&self) -> Result<v1::Ingress> {
        let message = "this cluster has no ingress: ask an operator to add the table `[ingress]` \
                       to a member's configuration";
        self.find_ingress()
            .await?
            .ok_or_else(|| Error::new(ErrorKind::Refused(Reason::FailedPrecondition), message))
    }

    /// Opens a port to the holders of the returned token or, if `public`, to everybody. Port 0 is
    /// the E2B API's access to commands, files and all ports. A preview lasts a day by default.
    pub async fn create_share(
        &self,
        sandbox: &v1::Sandbox,
        port: u16,
        public: bool,
        ttl: Option<Duration>,
    ) -> Result<v1::CreateShareResponse> {
        self.create_share_with(sandbox, port, ShareOptions { public, ttl, keep_host: false }).await
    }

    /// Does the same as [`Self::create_share`], with all options.
    pub async fn create_share_with(
        &self,
        sandbox: &v1::Sandbox,
        port: u16,
        ShareOptions { public, ttl, keep_host }: ShareOptions,
    ) -> Result<v1::CreateShareResponse> {
        if port == ENVD_PORT {
            let message = format!("port {port} is reserved for the E2B API: use another port");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        if ttl.is_some_and(|ttl| ttl.as_secs() == 0) {
            let message = "a preview must expire: give it a lifetime of one second or more";
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }

        let request = v1::CreateShareRequest {
            idempotency_key: new_key(),
            sandbox_id: sandbox.id.clone(),
            port: port.into(),
            public,
            ttl_s: ttl.unwrap_or_default().as_secs(),
            keep_host,
        };
        let created = call!(self.control_plane(), create_share, request).await?;

        // An older control plane ignores `keep_host`, and has then created the wrong kind of preview.
        if keep_host
            && let Some(share) = &created.share
            && !share.keep_host
        {
            self.delete_share(sandbox, &share.id).await?;
            let message = "the control plane is too old to keep a preview's host name: upgrade it";
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(created)
    }

    /// Revokes a share, which also ends its open connections.
    pub async fn delete_share(&self, sandbox: &v1::Sandbox, id: &[u8]) -> Result<()> {
        let request = v1::DeleteShareRequest {
            idempotency_key: new_key(),
            sandbox_id: sandbox.id.clone(),
            id: id.to_vec(),
        };
        call!(self.control_plane(), delete_share, request).await.map(drop)
    }
}
