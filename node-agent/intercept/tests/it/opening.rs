//! The classification of a connection's first bytes.

use proptest::prelude::*;
use towline_intercept::{Authority, MAX_OPENING, Opening, classify};

use crate::support::{H1, client_config};

fn vector(bytes: &[u8]) -> Vec<u8> {
    [&u16::try_from(bytes.len()).unwrap().to_be_bytes(), bytes].concat()
}

fn server_name(name: &str) -> Vec<u8> {
    [vec![0, 0], vector(&vector(&[vec![0], vector(name.as_bytes())].concat()))].concat()
}

/// Returns a ClientHello in records of at most `size` bytes.
fn hello(extensions: &[u8], size: usize) -> Vec<u8> {
    let body = [&[3; 34][..], &[0, 0, 2, 0x13, 1, 1, 0], &vector(extensions)].concat();
    let message = [vec![1, 0], vector(&body)].concat();
    message.chunks(size).flat_map(|part| [vec![22, 3, 1], vector(part)].concat()).collect()
}

fn tls(name: Option<&str>, ech: bool) -> Opening {
    Opening::Tls { server_name: name.map(Into::into), ech }
}

#[test]
fn an_opening_is_known_at_its_last_byte() {
    let config = client_config(Authority::create().unwrap().certificate(), H1);
    let mut client =
        rustls::ClientConnection::new(config, "a.example".try_into().unwrap()).unwrap();
    let mut real = Vec::new();
    client.write_tls(&mut real).unwrap();
    let ech = [server_name("A.Example."), vec![0xfe, 0x0d, 0, 0]].concat();
    for (bytes, expected) in [
        (real, tls(Some("a.example"), false)),
        (hello(&ech, 1), tls(Some("a.example"), true)),
        (hello(&[], 100), tls(None, false)),
        (hello(&server_name("a.example").repeat(2), 100), Opening::Malformed),
        (hello(&server_name("a.example\0.b"), 100), Opening::Malformed),
        (vec![21, 3, 3], Opening::Malformed),
        (b"\r\nGET /a HTTP/1.1\r\n".into(), Opening::Http1),
        (b"get  /a\tHTTP/1.0\n".into(), Opening::Http1),
        (b"GET / http/1.2\r\n".into(), Opening::Malformed),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".into(), Opening::Http2),
        (b"SSH-2.".into(), Opening::Other),
        (b"EHLO a.example\r\n".into(), Opening::Other),
        (vec![0], Opening::Other),
    ] {
        assert_eq!(classify(&bytes), expected, "{bytes:?}");
        assert!((0..bytes.len()).all(|end| classify(&bytes[..end]) == Opening::NeedMore));
    }
}

#[test]
fn an_endless_opening_is_malformed() {
    let padding = [vec![0, 21], vector(&[0; 20_000])].concat();
    for bytes in [hello(&padding, 1), [&b"GET /"[..], &[b'a'; MAX_OPENING]].concat()] {
        assert_eq!(classify(&bytes[..MAX_OPENING]), Opening::Malformed);
    }
}

proptest! {
    #[test]
    fn more_bytes_never_change_a_decision(at in 0..70_usize, byte: u8, size in 1..80_usize, rest: Vec<u8>) {
        let mut bytes = hello(&server_name("a.example"), size);
        bytes[at] = byte;
        let first = classify(&bytes);
        prop_assert!(first == Opening::NeedMore || first == classify(&[bytes, rest].concat()));
    }
}
