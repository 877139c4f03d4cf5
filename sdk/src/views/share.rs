//! The views of shares.

use schemars::JsonSchema;
use serde::Serialize;
use towline_proto::ids::{SandboxId, ShareId};
use towline_proto::v1;

use super::non_zero;
use crate::ids::id_text;
use crate::shares::{self, TOKEN_PARAMETER};

/// A preview, or the E2B API's access to a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[non_exhaustive]
pub struct ShareView {
    /// Always `towline.share/1`.
    pub schema: &'static str,
    /// The id.
    pub id: String,
    /// The sandbox's id.
    pub sandbox_id: String,
    /// The sandbox's name.
    pub sandbox: String,
    /// The port. Null for the E2B API's access to commands, files and all ports.
    pub port: Option<u16>,
    /// Whether requests need no token, provided that the ingress allows public previews.
    pub public: bool,
    /// The URL. It includes the token only when a private preview is created. Null without a port
    /// or an ingress.
    pub url: Option<String>,
    /// The token, for the header `X-Towline-Token`. It is shown only when the preview is created.
    pub token: Option<String>,
    /// The user, or the id of the scoped token, that created it.
    pub creator: String,
    /// Unix time of creation.
    pub created_ms: u64,
    /// Unix time of expiry. Null if it lasts as long as its creator's credential.
    pub expires_ms: Option<u64>,
}

impl ShareView {
    /// Returns the view of one of a sandbox's shares.
    pub fn new(sandbox: &v1::Sandbox, share: &v1::Share, ingress: Option<&v1::Ingress>) -> Self {
        let port = u16::try_from(share.port).ok().filter(|port| *port != 0);
        let id = SandboxId::try_from(sandbox.id.as_slice()).ok();
        let url = match (ingress, id, port) {
            (Some(ingress), Some(id), Some(port)) => {
                Some(format!("{}/", shares::origin(ingress, id, port)))
            }
            _ => None,
        };

        Self {
            schema: "towline.share/1",
            id: id_text::<ShareId>(&share.id),
            sandbox_id: id_text::<SandboxId>(&sandbox.id),
            sandbox: sandbox.spec.as_ref().map(|spec| spec.name.clone()).unwrap_or_default(),
            port,
            public: share.public,
            url,
            token: None,
            creator: share.creator.clone(),
            created_ms: share.created_ms,
            expires_ms: non_zero(share.expires_ms),
        }
    }

    /// Returns the views of a sandbox's shares that have not expired.
    pub fn all(sandbox: &v1::Sandbox, ingress: Option<&v1::Ingress>) -> impl Iterator<Item = Self> {
        shares::unexpired(sandbox).map(move |share| Self::new(sandbox, share, ingress))
    }

    /// Returns the view of a new preview, with its token.
    pub fn created(
        sandbox: &v1::Sandbox,
        created: v1::CreateShareResponse,
        ingress: &v1::Ingress,
    ) -> Self {
        let mut view = Self::new(sandbox, &created.share.unwrap_or_default(), Some(ingress));
        if !view.public {
            view.url = view.url.map(|url| format!("{url}?{TOKEN_PARAMETER}={}", created.token));
        }
        Self { token: Some(created.token), ..view }
    }
}
