//! Reads and writes collections of certificates: DER, PEM and Java's trust stores.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

const OCTET_STRING: u8 = 0x04;
const OID: u8 = 0x06;
const BMP_STRING: u8 = 0x1e;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const EXPLICIT: u8 = 0xa0;

const DATA: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x07\x01";
const CERT_BAG: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x0c\x0a\x01\x03";
const X509_CERTIFICATE: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x09\x16\x01";
const FRIENDLY_NAME: &[u8] = b"\x2a\x86\x48\x86\xf7\x0d\x01\x09\x14";
/// The attribute without which Java ignores a certificate, and its value for any purpose.
const TRUSTED_KEY_USAGE: &[u8] = b"\x60\x86\x48\x01\x86\xf9\x66\xad\xca\x7b\x01\x01";
const ANY_USAGE: &[u8] = b"\x55\x1d\x25\x00";

/// Splits off the certificate with which `bytes` begins.
pub(super) fn split_der(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let length = match *bytes {
        [SEQUENCE, 0x81, length, ..] => 3 + usize::from(length),
        [SEQUENCE, 0x82, high, low, ..] => 4 + usize::from(u16::from_be_bytes([high, low])),
        _ => return None,
    };
    bytes.split_at_checked(length)
}

/// Returns the certificates that are concatenated in `bytes`.
pub(super) fn der_sequence(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(split_der(bytes), |(_, rest)| split_der(rest)).map(|(first, _)| first)
}

/// Returns the version 3 certificates in a JKS file or an unencrypted PKCS #12 file. Both formats
/// embed them as plain DER.
pub(super) fn embedded_certificates(mut store: &[u8]) -> Vec<&[u8]> {
    let mut certificates = Vec::new();
    while !store.is_empty() {
        if let [SEQUENCE, 0x82, _, _, SEQUENCE, 0x82, _, _, EXPLICIT, 3, 2, 1, 2, ..]
        | [SEQUENCE, 0x82, _, _, SEQUENCE, 0x81, _, EXPLICIT, 3, 2, 1, 2, ..] = store
            && let Some((certificate, rest)) = split_der(store)
        {
            certificates.push(certificate);
            store = rest;
        } else {
            store = &store[1..];
        }
    }
    certificates
}

pub(super) fn is_pem(text: &[u8]) -> bool {
    text.windows(BEGIN.len()).any(|window| window == BEGIN.as_bytes())
}

pub(super) fn pem<'a>(certificates: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut text = String::new();
    for certificate in certificates {
        let lines: String =
            certificate.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
        text.extend([BEGIN, "\n", &lines, END, "\n"]);
    }
    text.into_bytes()
}

/// Returns the certificates in PEM text. A damaged one is skipped, because Java would reject the
/// whole store.
pub(super) fn from_pem(text: &[u8]) -> Vec<Vec<u8>> {
    String::from_utf8_lossy(text).split(BEGIN).skip(1).filter_map(decode_block).collect()
}

/// Decodes the text after a `BEGIN` line, if it is exactly one certificate.
fn decode_block(block: &str) -> Option<Vec<u8>> {
    let encoded: String = block.split_once(END)?.0.split_ascii_whitespace().collect();
    let der = STANDARD.decode(encoded).ok()?;
    let (_, rest) = split_der(&der)?;
    rest.is_empty().then_some(der)
}

/// Returns a PKCS #12 trust store without encryption or a MAC, which Java opens with any password.
pub(super) fn pkcs12(certificates: &[&[u8]]) -> Vec<u8> {
    let mut bags = Vec::new();
    for (index, certificate) in certificates.iter().enumerate() {
        let alias: Vec<u8> = format!("root-{index}").bytes().flat_map(|byte| [0, byte]).collect();
        let attributes = [
            der(SEQUENCE, &typed(TRUSTED_KEY_USAGE, SET, &der(OID, ANY_USAGE))),
            der(SEQUENCE, &typed(FRIENDLY_NAME, SET, &der(BMP_STRING, &alias))),
        ];
        let bag = typed(CERT_BAG, EXPLICIT, &wrapped(X509_CERTIFICATE, certificate));
        bags.extend(der(SEQUENCE, &[bag, der(SET, &attributes.concat())].concat()));
    }

    let safe = der(SEQUENCE, &wrapped(DATA, &der(SEQUENCE, &bags)));
    let version = vec![2, 1, 3];
    der(SEQUENCE, &[version, wrapped(DATA, &safe)].concat())
}

/// Encodes an object identifier, followed by a value of that type.
fn typed(oid: &[u8], tag: u8, value: &[u8]) -> Vec<u8> {
    [der(OID, oid), der(tag, value)].concat()
}

/// Encodes bytes as an octet string in a sequence that names their type.
fn wrapped(oid: &[u8], bytes: &[u8]) -> Vec<u8> {
    der(SEQUENCE, &typed(oid, EXPLICIT, &der(OCTET_STRING, bytes)))
}

fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let digits = &length[length.iter().take_while(|&&byte| byte == 0).count()..];
    match digits {
        [] => vec![tag, 0],
        [short @ ..0x80] => [&[tag, *short], content].concat(),
        _ => [&[tag, 0x80 | digits.len().to_le_bytes()[0]], digits, content].concat(),
    }
}
