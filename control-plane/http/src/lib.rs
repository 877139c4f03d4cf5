//! The HTTP/JSON API and single sign-on.
//!
//! The API is a gateway. For each bearer token it holds a certificate of the token's user, and
//! calls the gRPC API and the nodes with the SDK. Authorisation, revocation and the audit log are
//! therefore those of gRPC. Searches and totals scan the member's own replica instead, through a
//! read that the core authorises in the same way.

mod assets;
mod auth;
mod backend;
mod config;
mod error;
mod gateway;
mod guard;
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
pub use oidc::{OidcConfig, OidcConfigError, OidcGroup, OidcProvider, OidcRole};
pub use server::{Server, ServerError};
