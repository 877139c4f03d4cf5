//! The HTTP/JSON API, single sign-on and the ingress.
//!
//! The API is a gateway. For each bearer token it holds a certificate of the token's user, and
//! calls the gRPC API and the nodes with the SDK. Authorisation, revocation and the audit log are
//! therefore those of gRPC. Searches and totals scan the member's own replica instead, through a
//! read that the core authorises in the same way.

// The proof that a proxied connection's future is `Send` nests deeper than the default allows.
#![recursion_limit = "256"]

mod assets;
mod auth;
mod backend;
mod config;
mod e2b;
mod error;
mod gateway;
mod guard;
mod ingress;
mod oidc;
mod openapi;
mod page;
mod routes;
mod search;
mod server;
mod streams;
mod tls;
mod totals;

pub use backend::{Backend, Credential};
pub use config::{Config, ConfigError};
pub use ingress::{IngressConfig, IngressConfigError, IngressError, IngressServer};
pub use oidc::{OidcConfig, OidcConfigError, OidcGroup, OidcProvider, OidcRole};
pub use server::{Server, ServerError};
