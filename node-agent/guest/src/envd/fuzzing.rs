//! The entry point for fuzzing the parsers of a client's requests.

use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue};

use super::connect::{self, Options};
use super::envelope::Decoder;
use super::job::{Job, Places};
use super::{process, program};

/// Maximum size of a message.
const MESSAGE_MAX: usize = 1 << 16;

/// Processes arbitrary bytes as a stream of envelopes, a message, a header, a path and a form.
pub fn request(bytes: &[u8]) {
    let mut decoder = Decoder::new(MESSAGE_MAX);
    decoder.push(bytes);
    while let Ok(Some((_, message))) = decoder.next() {
        assert!(message.len() <= MESSAGE_MAX);
        process::parse_all(&message);
    }

    process::parse_all(bytes);
    drop(connect::parse::<Job>(bytes));

    if let Ok(value) = HeaderValue::from_bytes(bytes) {
        for name in [AUTHORIZATION.as_str(), "connect-timeout-ms", "keepalive-ping-interval"] {
            let mut headers = HeaderMap::new();
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            headers.insert(name, value.clone());
            drop(Options::parse(&headers, false));
        }
    }

    let places = Places { home: "/home/user".into(), workdir: "~".into() };
    if let Ok(path) = places.resolve(&String::from_utf8_lossy(bytes)) {
        assert!(path.is_absolute());
    }

    let mut stored = 0;
    drop(program::read_form(&mut &*bytes, "boundary", &mut |_, content| {
        stored += std::io::copy(content, &mut std::io::sink()).unwrap_or_default();
        Ok(())
    }));
    assert!(stored <= bytes.len() as u64);
}
