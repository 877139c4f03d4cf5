//! Secrets behind an encoding.

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::random::Random;
use super::scan;
use crate::secrets::FileScan;

fn key() -> String {
    let body = Random::new(3).armor(25);
    let kind = "RSA PRIVATE KEY";
    format!("-----BEGIN {kind}-----\n{body}\n-----END {kind}-----\n")
}

fn wrapped(text: &str, width: usize, separator: &str) -> String {
    let lines = text.as_bytes().chunks(width).map(|line| str::from_utf8(line).unwrap());
    lines.collect::<Vec<_>>().join(separator)
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn an_encoded_key_is_found_on_its_first_line_however_the_file_is_chunked() {
    let base64 = STANDARD.encode(key());
    let release = format!("{{\"manifest\": \"{}\\ntls.key: {base64}\"}}", "# text ".repeat(2000));
    let hex: String = key().bytes().map(|byte| format!("{byte:02x}")).collect();
    for value in [
        base64.clone(),
        URL_SAFE_NO_PAD.encode(key()),
        wrapped(&base64, 76, "\r\n    "),
        format!("\"\\n{}\"", wrapped(&base64, 64, "\\n")),
        STANDARD.encode(STANDARD.encode(gzip(&release))),
        wrapped(&hex, 60, "\n"),
        utf8_percent_encode(&key(), NON_ALPHANUMERIC).to_string(),
    ] {
        let manifest = format!("kind: Secret\ndata:\n  tls.key: {value}\ntype: Opaque\n");
        for size in [1, 7, 4096, manifest.len()] {
            let mut file = FileScan::new(b"/app/tls.yaml");
            manifest.as_bytes().chunks(size).for_each(|chunk| file.data(chunk));
            let found: Vec<_> = file.finish().into_iter().map(|it| (it.rule, it.line)).collect();
            assert_eq!(found, [("private-key", 3)], "{size}: {}", &value[..40]);
        }
    }
}

#[test]
fn a_key_is_found_in_utf16() {
    let text = format!("\u{feff}first\r\n{}", key());
    for order in [u16::to_le_bytes, u16::to_be_bytes] {
        let content: Vec<u8> = text.encode_utf16().flat_map(order).collect();
        let found = scan("/app/key.txt", &content);
        assert_eq!((found[0].rule, found[0].line), ("private-key", 2));
    }
}

#[test]
fn an_encoded_certificate_is_no_finding() {
    let certificate = key().replace("RSA PRIVATE KEY", "CERTIFICATE");
    let manifest = format!("tls.crt: {}\n", STANDARD.encode(certificate));
    assert_eq!(scan("/app/tls.yaml", manifest.as_bytes()), []);
}

#[test]
fn decoding_is_bounded() {
    let nested = |times| (0..times).fold(key(), |text, _| STANDARD.encode(text));
    assert_eq!(scan("/a", nested(4).as_bytes()).len(), 1);
    assert_eq!(scan("/a", nested(5).as_bytes()), []);
    let bomb = STANDARD.encode(gzip(&format!("{}{}", " ".repeat(1 << 20), key())));
    assert_eq!(scan("/a", bomb.as_bytes()), []);
}
