//! Classifies the first bytes that a guest sends on a connection, without IO.

/// The number of bytes within which [`classify`] decides.
pub const MAX_OPENING: usize = 32 << 10;

const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const MAX_METHOD: usize = 32;
const MAX_RECORD: usize = 1 << 14;
const MAX_NAME: usize = 253;
const SERVER_NAME: usize = 0;
const ENCRYPTED_CLIENT_HELLO: usize = 0xfe0d;

/// The protocol with which a connection begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Opening {
    NeedMore,
    /// A complete ClientHello.
    Tls {
        /// The SNI, in lower case and without a final dot.
        server_name: Option<String>,
        /// Whether it has an Encrypted Client Hello, which browsers also send as a decoy.
        ech: bool,
    },
    Http1,
    /// HTTP/2 without TLS.
    Http2,
    Other,
    /// The start of TLS or HTTP, but invalid or too long.
    Malformed,
}

/// Classifies all the bytes received so far.
pub fn classify(bytes: &[u8]) -> Opening {
    let bytes = &bytes[..bytes.len().min(MAX_OPENING)];
    let opening = match bytes {
        [] | [20..=22] | [20 | 21, 3] => Opening::NeedMore,
        [22, 3, ..] => tls(bytes),
        // Some servers skip an alert or a ChangeCipherSpec that precedes the ClientHello.
        [20 | 21, 3, 0..=4, ..] => Opening::Malformed,
        _ if bytes.starts_with(HTTP2_PREFACE) => Opening::Http2,
        _ if HTTP2_PREFACE.starts_with(bytes) => Opening::NeedMore,
        _ => http1(bytes),
    };
    match opening {
        Opening::NeedMore if bytes.len() == MAX_OPENING => Opening::Malformed,
        opening => opening,
    }
}

/// Recognises any request line that a lenient server would accept.
fn http1(bytes: &[u8]) -> Opening {
    let bytes = bytes.trim_ascii_start();
    let method = bytes
        .iter()
        .take(MAX_METHOD)
        .take_while(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
        .count();
    match bytes.get(method) {
        None => return Opening::NeedMore,
        Some(b' ' | b'\t') => {}
        Some(_) => return Opening::Other,
    }

    let Some(end) = memchr::memchr(b'\n', bytes) else {
        return if bytes.contains(&0) { Opening::Other } else { Opening::NeedMore };
    };
    let last = bytes[..end].trim_ascii_end().rsplit(u8::is_ascii_whitespace).next();
    match last.unwrap_or_default() {
        b"HTTP/1.1" | b"HTTP/1.0" => Opening::Http1,
        word if word.get(..5).is_some_and(|start| start.eq_ignore_ascii_case(b"HTTP/")) => {
            Opening::Malformed
        }
        _ => Opening::Other,
    }
}

/// Reassembles the first handshake message, which may span records.
fn tls(bytes: &[u8]) -> Opening {
    let mut records = Reader(bytes);
    let mut handshake = Vec::new();
    loop {
        let (Some(header), Some(length)) = (records.take(3), records.number(2)) else {
            return Opening::NeedMore;
        };
        if header[..2] != [22, 3] || length == 0 || length > MAX_RECORD {
            return Opening::Malformed;
        }
        let Some(fragment) = records.take(length) else { return Opening::NeedMore };
        handshake.extend_from_slice(fragment);

        let mut message = Reader(&handshake);
        match (message.number(1), message.number(3)) {
            (Some(1), None) => {}
            (Some(1), Some(length)) if length == message.0.len() => {
                return client_hello(message).unwrap_or(Opening::Malformed);
            }
            (Some(1), Some(length)) if (message.0.len()..MAX_OPENING).contains(&length) => {}
            _ => return Opening::Malformed,
        }
    }
}

fn client_hello(mut hello: Reader<'_>) -> Option<Opening> {
    // The version, random, session id, cipher suites and compression methods.
    hello.take(34)?;
    hello.vector(1)?;
    hello.vector(2)?;
    hello.vector(1)?;

    let mut extensions = if hello.0.is_empty() { Reader(&[]) } else { hello.vector(2)? };
    let mut server_name = None;
    let mut ech = false;
    while !extensions.0.is_empty() {
        match (extensions.number(2)?, extensions.vector(2)?) {
            // Servers disagree on which of two names counts.
            (SERVER_NAME, _) if server_name.is_some() => return None,
            (SERVER_NAME, data) => server_name = Some(only_name(data)?),
            (ENCRYPTED_CLIENT_HELLO, _) => ech = true,
            _ => {}
        }
    }
    hello.0.is_empty().then_some(Opening::Tls { server_name, ech })
}

fn only_name(mut data: Reader<'_>) -> Option<String> {
    let mut list = data.vector(2)?;
    let kind = list.number(1)?;
    let name = list.vector(2)?.0;
    let name = name.strip_suffix(b".").unwrap_or(name);
    let valid = kind == 0
        && list.0.is_empty()
        && data.0.is_empty()
        && (1..=MAX_NAME).contains(&name.len())
        && name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(byte));
    valid.then(|| String::from_utf8_lossy(name).to_ascii_lowercase())
}

/// The unread part of a TLS structure.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        self.0.split_off(..length)
    }

    fn number(&mut self, width: usize) -> Option<usize> {
        Some(self.take(width)?.iter().fold(0, |number, &byte| number << 8 | usize::from(byte)))
    }

    fn vector(&mut self, width: usize) -> Option<Self> {
        let length = self.number(width)?;
        self.take(length).map(Reader)
    }
}
