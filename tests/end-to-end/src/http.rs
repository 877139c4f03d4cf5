//! A server that a sandbox can run, and requests to it.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::cluster::BOOT;

/// A server of the files where it runs, at port 8080: one that everybody knows, with an accept queue
/// of 5.
pub const SERVER: [&str; 4] = ["python3", "-m", "http.server", "8080"];

/// One request; `None` while nobody answers it whole.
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
