//! Integration tests of QUIC, relays and congestion control, in one binary to save link time.

mod congestion;
mod link;
mod relay;
