//! Searches for a spelling of a value that the mask misses.
//!
//! `TOWLINE_MASK_S` sets the seconds for which each property is tried with further cases.

mod encoders;

use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use bytes::Bytes;
use flate2::write::GzDecoder;
use flate2::{Compression, GzBuilder};
use http::HeaderMap;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use self::encoders::{Dice, encode};
use crate::filter::{Filter, FilterError};
use crate::inflate::Inflater;
use crate::mask::{Mask, Masker, Progress};
use crate::patterns::Patterns;
use crate::{Secret, websocket};

const PLACEHOLDER: &str = "placeholder";
/// The pieces of values and of the text around them, many of which look like escapes.
const PIECES: [&str; 32] = [
    "a", "Z", "k", "u", "x", "n", "0", "5", "2", "F", "=", "+", "/", " ", "-", "_", "\"", "'", "<",
    "\t", "\\", "%", "&", "#", ";", "%41", "\\u", "&amp;", "&#", "é", "€", "😀",
];

fn mask(value: &str) -> Mask {
    let secret = Secret { placeholder: PLACEHOLDER.into(), ..Secret::default() };
    let patterns = Arc::new(Patterns::new(&[(&secret, value.as_bytes())]));
    Mask { patterns, on_match: Arc::new(|_| {}) }
}

fn check(cases: u32, property: impl Fn(&mut Dice)) {
    let seconds = std::env::var("TOWLINE_MASK_S").map_or(0, |text| text.parse().unwrap());
    let deadline = Instant::now() + Duration::from_secs(seconds);
    loop {
        let config = Config { cases, failure_persistence: None, ..Config::default() };
        let result = TestRunner::new(config).run(&any::<u64>().no_shrink(), |seed| {
            property(&mut Dice::new(seed));
            Ok(())
        });
        result.unwrap();
        if Instant::now() >= deadline {
            return;
        }
    }
}

fn text(dice: &mut Dice, most: usize) -> String {
    (0..dice.below(most + 1)).map(|_| *dice.pick(&PIECES)).collect()
}

/// Returns a value whose middle does not occur by chance.
fn value(dice: &mut Dice) -> String {
    format!("{}Qw7{}", text(dice, 5), text(dice, 5))
}

/// Returns what is released after each chunk, and then at the end.
fn releases(mask: &Mask, chunks: &[&[u8]], progress: Progress) -> Vec<Bytes> {
    let mut masker = Masker::new(mask.clone());
    let mut released = Vec::new();
    for chunk in chunks {
        masker.push(chunk);
        while !masker.is_searched() {
            masker.search();
        }
        released.push(masker.take(progress));
    }
    released.push(masker.take(Progress::Ended));
    released
}

fn stars(length: usize) -> String {
    "*".repeat(length)
}

#[test]
fn every_spelling_is_masked_wherever_the_stream_is_split() {
    check(48, |dice| {
        let value = value(dice);
        let echoed = if dice.below(8) == 0 && value.len().is_multiple_of(3) && value.len() > 5 {
            STANDARD.encode(&value)
        } else {
            value.clone()
        };
        let spelling = encode(dice, &echoed);
        let before = text(dice, 6);
        let stream = format!("{before}{spelling}{}", text(dice, 6));
        let mask = mask(&value);
        let whole = mask.bytes(stream.as_bytes());
        let covered = &whole[before.len()..before.len() + spelling.len()];
        assert!(covered == stars(spelling.len()).as_bytes(), "{value:?} in {stream:?}");

        let bytes: Vec<&[u8]> = stream.as_bytes().chunks(1).collect();
        assert_eq!(releases(&mask, &bytes, Progress::Flowing).concat(), whole);
        for at in 0..=stream.len() {
            let (first, second) = stream.as_bytes().split_at(at);
            let released = releases(&mask, &[first, second], Progress::Flowing);
            assert_eq!(released.concat(), whole, "{value:?} in {stream:?} at {at}");
        }
    });
}

#[test]
fn only_the_value_is_changed() {
    check(128, |dice| {
        let value = format!("K{}J", value(dice));
        let mask = mask(&value);
        let spelling = encode(dice, &value);
        let other = encode(dice, &value.replace("Qw7", "Qv7"));
        let line = |echo: &str| format!("{other}~{echo}~{other}");
        let masked = mask.bytes(line(&spelling).as_bytes());
        assert_eq!(String::from_utf8_lossy(&masked), line(&stars(spelling.len())), "{value:?}");

        let headers = |url: &str, echo: &str| {
            let pairs = [("location", url), ("x-echo", echo)].into_iter();
            let pairs = pairs.map(|(name, text)| {
                (name.parse().unwrap(), http::HeaderValue::from_bytes(text.as_bytes()).unwrap())
            });
            pairs.collect::<HeaderMap>()
        };
        let mut received = headers(&line(&spelling), &line(&spelling));
        mask.headers(&mut received);
        assert_eq!(received, headers(&line(PLACEHOLDER), &line(&stars(spelling.len()))));
    });
}

#[test]
fn a_pause_reveals_at_most_the_first_three_characters() {
    check(128, |dice| {
        let start = encode(dice, "sk-");
        let rest = format!("K{}J", value(dice));
        let value = format!("sk-{rest}");
        let rest = encode(dice, &rest);
        let stream = format!("{start}{rest}");
        let bytes: Vec<&[u8]> = stream.as_bytes().chunks(1).collect();
        let released = releases(&mask(&value), &bytes, Progress::Paused).concat();
        assert!(released[start.len()..] == *stars(rest.len()).as_bytes(), "{value:?}: {stream:?}");
    });
}

#[test]
fn the_sizes_of_chunks_do_not_confirm_a_guess() {
    check(128, |dice| {
        let guess = value(dice);
        let stream = format!("{}{}{}", text(dice, 30), encode(dice, &guess), text(dice, 30));
        let chunks = dice.split(stream.as_bytes());
        let sizes = |value: &str| -> Vec<usize> {
            releases(&mask(value), &chunks, Progress::Flowing).iter().map(Bytes::len).collect()
        };
        assert_eq!(sizes(&format!("{guess}~~~~")), sizes(&format!("~~~~{guess}")));
    });
}

/// Returns what the guest gets of a gzip body, and whether that is all of it.
fn preserve(mask: Mask, chunks: &[&[u8]]) -> (Vec<u8>, bool) {
    let mut filter = Filter::preserving(mask, Inflater::new("gzip").unwrap());
    let mut released = Vec::new();
    for chunk in chunks.iter().map(Some).chain([None]) {
        match chunk {
            Some(chunk) => filter.push(Bytes::copy_from_slice(chunk)),
            None => filter.end(),
        }
        while filter.is_busy() {
            match filter.work() {
                Ok(()) => released.extend(filter.take(Progress::Flowing)),
                Err(FilterError::Echo) => return (released, false),
                Err(error) => panic!("{error}"),
            }
        }
    }
    released.extend(filter.take(Progress::Ended));
    (released, true)
}

#[test]
fn gzip_passes_unchanged_or_ends_before_the_value() {
    check(64, |dice| {
        let value = value(dice);
        let before = text(dice, 400);
        let spelling = encode(dice, &value);
        let place = *dice.pick(&["nowhere", "text", "comment"]);
        let echo = |here: &str| if place == here { spelling.as_str() } else { "" };
        let level = Compression::new(*dice.pick(&[0, 1, 9]));
        let mut encoder = GzBuilder::new().comment(echo("comment")).write(Vec::new(), level);
        let content = format!("{before}{}{}", echo("text"), text(dice, 400));
        for piece in dice.split(content.as_bytes()) {
            encoder.write_all(piece).unwrap();
            if dice.below(4) == 0 {
                encoder.flush().unwrap();
            }
        }
        let compressed = encoder.finish().unwrap();
        let (released, is_complete) = preserve(mask(&value), &dice.split(&compressed));
        assert!(compressed.starts_with(&released));
        match place {
            "text" => {
                let mut decoder = GzDecoder::new(Vec::new());
                decoder.write_all(&released).and_then(|()| decoder.flush()).unwrap();
                assert!(!is_complete && decoder.get_ref().len() <= before.len());
            }
            // The comment follows a header of ten bytes.
            "comment" => assert!(!is_complete && released.len() <= 10),
            // A value of three bytes can occur in compressed data by chance.
            _ => assert!(is_complete && released == compressed || value.len() < 6),
        }
    });
}

#[test]
fn a_websocket_message_is_masked_however_it_is_fragmented() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    check(64, |dice| {
        let value = value(dice);
        let message = format!("{}{}{}", text(dice, 30), encode(dice, &value), text(dice, 30));
        let fragments = dice.split(message.as_bytes());
        let mut sent = Vec::new();
        for (index, fragment) in fragments.iter().enumerate() {
            let first = u8::from(index == 0) | if index + 1 == fragments.len() { 0x80 } else { 0 };
            sent.extend([first, u8::try_from(fragment.len()).unwrap()].iter().chain(*fragment));
        }
        let mask = mask(&value);
        let mut received = Vec::new();
        runtime.block_on(websocket::mask_frames(&sent[..], &mut received, mask.clone())).unwrap();
        let mut payload = Vec::new();
        let mut rest = &received[..];
        while !rest.is_empty() {
            let (start, length) = match rest[1] {
                126 => (4, usize::from(u16::from_be_bytes([rest[2], rest[3]]))),
                length => (2, usize::from(length)),
            };
            payload.extend_from_slice(&rest[start..start + length]);
            rest = &rest[start + length..];
        }
        assert_eq!(payload, mask.bytes(message.as_bytes()));
    });
}

#[test]
fn unusual_values_and_spellings_are_masked() {
    let long = "a".repeat(8192);
    let zeros = format!("&#{}107;ey=", "0".repeat(5000));
    for (value, spelling) in [
        ("k", "%6b"),
        ("key=", zeros.as_str()),
        ("key=", "key%2525252525253D"),
        ("clé-1", "cl&eacute;-1"),
        ("clé-1", r"cl\u00c3\u00a9-1"),
        ("clé-1", r"cl\xc3\xa9-1"),
        ("one+two", "one two"),
        ("MixedCase", "mixed%63ase"),
        ("??>??>??>", &STANDARD_NO_PAD.encode("??>??>??>").replace('+', r"\u002B")),
        (&long, &long.replacen("aa", "a%61", 100)),
    ] {
        let masked = mask(value).bytes(format!("<{spelling}>").as_bytes());
        assert!(masked == format!("<{}>", stars(spelling.len())).as_bytes(), "{spelling:.40}");
    }
}

#[test]
fn an_endless_escape_is_not_withheld_without_limit() {
    let stream = format!("&#{}", "0".repeat(300 << 10));
    let chunks: Vec<&[u8]> = stream.as_bytes().chunks(4096).collect();
    let released = releases(&mask("the-value"), &chunks, Progress::Flowing);
    assert_eq!(released.last().unwrap().len(), 256 << 10);
}

#[test]
fn no_text_makes_the_search_slow() {
    check(32, |dice| {
        let pieces =
            ["\\", "\\", "\\", "%", "&", "#", "u005c", "5c", "25", "amp;", "92;", "u", "0"];
        let period: String = (0..=dice.below(40)).map(|_| *dice.pick(&pieces)).collect();
        let stream = period.repeat(1 + 500 / period.len());
        let mask = mask("the-value");
        let mut budget = 64 * stream.len();
        let mut search = crate::search::Search::default();
        let read = search.read(&mask.patterns, stream.as_bytes(), &mut budget, |_, _| {});
        assert_eq!(read, stream.len(), "{period:?}");
    });
}
