//! Integration tests of TLS, QUIC, relays and congestion control. One binary, because each link costs seconds.

mod common;
mod congestion;
mod link;
mod mutual_tls;
mod relay;
