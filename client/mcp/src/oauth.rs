//! Sign-ins to remote servers, with OAuth as the MCP specification describes it.
//!
//! `login` obtains a sign-in with the user's browser, which returns to `callback`. `store` keeps it
//! on the user's machine, and `tokens` refreshes and revokes it. All requests to an authorisation
//! server leave from this machine, through `http`.
//!
//! Invariant: a token reaches neither the control plane nor a sandbox.

mod callback;
mod http;
mod login;
mod store;
mod tokens;

use std::error::Error;
use std::io;
use std::path::PathBuf;

use towline_sdk::human;

pub(crate) use http::tls_config;
pub use login::{Answer, Login};
pub use store::{SignIns, Status};
pub(crate) use tokens::Tokens;
pub use tokens::{SignedOut, sign_out};

/// Maximum number of characters that a message quotes from a server.
const QUOTE_MAX: usize = 600;

/// A failure to sign in, or to use a sign-in. A model may read its text, so it has no token.
#[derive(Debug, thiserror::Error)]
pub enum OAuthError {
    #[error("it asks for a sign-in. A person can sign in with `tow mcp login {0}`")]
    NotSignedIn(String),
    #[error("its sign-in is no longer valid. A person can sign in again with `tow mcp login {0}`")]
    Expired(String),
    #[error(
        "its sign-in lacks a permission ({}). A person can grant it with `tow mcp login {server}`",
        human::excerpt(scopes)
    )]
    Scope { server: String, scopes: String },
    #[error("its token could not be refreshed, so try again later: {0}")]
    Refresh(String),
    #[error("the catalog has no such entry; `tow mcp catalog add NAME --url URL` adds one")]
    NoEntry,
    #[error("only a remote server with an `https://` address takes a sign-in")]
    NotHttps,
    #[error("it needs configuration; supply that with `{0}`")]
    Unconfigured(String),
    #[error("its address has a secret or an unset value, which a sign-in cannot be bound to")]
    IncompleteUrl,
    #[error("it asks for no sign-in, and has no OAuth metadata")]
    NotOffered,
    #[error(
        "it has no OAuth metadata, and registers no client; if it takes a token, add that with \
         `tow mcp catalog add --header`"
    )]
    NoMetadata,
    #[error("its metadata was not found within {}", human::duration(login::DISCOVERY_TIMEOUT))]
    DiscoveryTimeout,
    #[error(
        "its authorisation server does not register new clients; register one with its provider, \
         and set `oauth.client_id` in the server's catalog entry"
    )]
    NoRegistration,
    #[error(
        "it now names another authorisation server, `{}`, which would receive your \
         `oauth.client_secret`. If you trust that one, run `tow mcp logout {server}` and sign in again",
        human::printable(&human::shortened(endpoint, QUOTE_MAX))
    )]
    OtherIssuer { server: String, endpoint: String },
    #[error("could not listen at `{0}` for the browser: {1}")]
    Listen(String, io::Error),
    #[error("this is not the address of the browser's last page in this sign-in")]
    ForeignAnswer,
    #[error("the authorisation server refused: {0}")]
    Refused(String),
    #[error("the browser did not return within {}", human::duration(login::BROWSER_TIMEOUT))]
    Timeout,
    #[error("{0}")]
    Protocol(String),
    #[error("could not use the sign-in `{}`: {}", .0.display(), .1)]
    Store(PathBuf, io::Error),
}

impl OAuthError {
    fn protocol(error: impl Error) -> Self {
        Self::Protocol(with_causes(&error))
    }
}

/// Returns the text of an error and its causes. They may quote a hostile server.
fn with_causes(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let addition = cause.to_string();
        if !text.contains(&addition) {
            text = format!("{text}: {addition}");
        }
        source = cause.source();
    }
    human::printable(&human::shortened(&text, QUOTE_MAX))
}
