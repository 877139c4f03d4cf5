//! Authenticated RPC between Towline's processes: identities, TLS, the cluster CA, enrollment,
//! tickets, error statuses, retries and the gRPC services.
//!
//! Messages are defined in `towline-proto` and the QUIC link in `towline-link`. Invariant: a peer's
//! certificate is accepted only if the cluster's own CA issued it.

pub mod authority;
pub mod config_file;
pub mod details;
pub mod enroll;
pub mod grpc;
pub mod identity;
pub mod leader;
pub mod members;
pub mod peer;
pub mod retry;
pub mod revoked;
pub mod route;
pub mod secret;
pub mod status;
pub mod ticket;
pub mod tls;

/// Services generated from `proto/schema`; `tests/tidy` checks that they are current.
#[allow(missing_docs, missing_debug_implementations, unreachable_pub, clippy::all, clippy::pedantic)]
#[rustfmt::skip]
#[path = "generated/towline.v1.rs"]
pub mod generated;
