//! An HTTP server for sandboxes to run, and a minimal client.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::cluster::BOOT;

/// A well-known file server for the working directory, on port 8080. Its accept backlog is only 5.
pub const SERVER: [&str; 4] = ["python3", "-m", "http.server", "8080"];

/// Sends one GET request. Returns the body, or `None` without a complete 200 response.
pub fn get(address: &str, path: &str) -> Option<Vec<u8>> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(BOOT)).ok()?;
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").ok()?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).ok()?;
    let body = answer.windows(4).position(|w| w == b"\r\n\r\n")? + 4;
    (answer.starts_with(b"HTTP/1.0 200") || answer.starts_with(b"HTTP/1.1 200"))
        .then(|| answer.split_off(body))
}
