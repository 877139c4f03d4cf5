//! The loopback listener to which the browser returns with the authorisation server's answer.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use axum::Router;
use axum::http::{StatusCode, Uri, header};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::{CancellationToken, DropGuard};
use url::{Host, Url};

use super::OAuthError;
use super::login::Answer;

const DEFAULT_URI: &str = "http://127.0.0.1:0/callback";

/// A port that is reserved for the browser.
pub(super) struct Port {
    listener: TcpListener,
    /// The redirect address that leads to it.
    pub(super) uri: String,
}

/// The answers that reach the listener. Dropping this closes it.
#[derive(Debug)]
pub(super) struct Callback {
    pub(super) answers: mpsc::Receiver<Answer>,
    _open: DropGuard,
}

impl Port {
    /// Listens at a client's registered address, or else at a free port.
    pub(super) async fn bind(registered: Option<&str>) -> Result<Self, OAuthError> {
        let text = registered.unwrap_or(DEFAULT_URI);
        let url = Url::parse(text).map_err(OAuthError::protocol)?;
        let is_ipv6 = matches!(url.host(), Some(Host::Ipv6(_)));
        let address: IpAddr =
            if is_ipv6 { Ipv6Addr::LOCALHOST.into() } else { Ipv4Addr::LOCALHOST.into() };

        let failed = |error| OAuthError::Listen(text.to_owned(), error);
        let port = url.port_or_known_default().unwrap_or_default();
        let listener = TcpListener::bind((address, port)).await.map_err(failed)?;

        let uri = match registered {
            Some(uri) => uri.to_owned(),
            None => format!("http://{}/callback", listener.local_addr().map_err(failed)?),
        };
        Ok(Self { listener, uri })
    }

    /// Serves the port. Any page or local user can reach it, so only an answer with `state` counts.
    pub(super) fn serve(self, state: String) -> Callback {
        let (sender, answers) = mpsc::channel(1);
        let router = Router::new().fallback(async move |uri: Uri| {
            let page = match Answer::parse(&uri.to_string(), &state) {
                Ok(answer) => {
                    let _ = sender.try_send(answer);
                    (StatusCode::OK, "You can close this page, and return to the terminal.\n")
                }
                Err(_) => (StatusCode::BAD_REQUEST, "This is not part of the current sign-in.\n"),
            };
            (page.0, [(header::CACHE_CONTROL, "no-store")], page.1)
        });

        let closed = CancellationToken::new();
        let server = axum::serve(self.listener, router);
        tokio::spawn(server.with_graceful_shutdown(closed.clone().cancelled_owned()).into_future());
        Callback { answers, _open: closed.drop_guard() }
    }
}
