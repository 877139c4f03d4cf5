//! Integration tests of TLS, enrollment and gRPC, in one binary to save link time.

mod mutual_tls;
