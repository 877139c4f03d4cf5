//! The texts that reveal a secret. `search` finds them however they are escaped.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD_NO_PAD, URL_SAFE_NO_PAD};

use crate::Secret;
use crate::escapes::{Unit, starts_escape};

/// Minimum length of a base64 form. A shorter one would match by chance.
const MIN_BASE64: usize = 6;

/// A value, or a text that is derived from one.
pub(crate) struct Form {
    pub(crate) text: Vec<u8>,
    /// The name of the secret.
    pub(crate) name: String,
    /// The secret's placeholder, if the text is the value itself.
    pub(crate) placeholder: Option<String>,
}

/// The forms in which the values of some secrets may be echoed.
pub(crate) struct Patterns {
    pub(crate) forms: Vec<Form>,
    pub(crate) secret_count: usize,
    /// The length of the longest form.
    pub(crate) longest: usize,
    pub(crate) is_multiline: bool,
    /// A bit for each pair of bytes with which a match or an escape can start.
    starts: Box<[[u64; 4]; 256]>,
}

impl Patterns {
    pub(crate) fn new(values: &[(&Secret, &[u8])]) -> Self {
        let mut forms: Vec<Form> = Vec::new();
        let exact = values.iter().map(|(secret, value)| (*secret, value.to_vec(), true));
        let derived = values.iter().flat_map(|(secret, value)| {
            derived_texts(value).into_iter().map(|text| (*secret, text, false))
        });
        for (secret, text, is_exact) in exact.chain(derived) {
            if !text.is_empty() && forms.iter().all(|form| form.text != text) {
                let placeholder = is_exact.then(|| secret.placeholder.clone());
                forms.push(Form { text, name: secret.name.clone(), placeholder });
            }
        }

        Self {
            secret_count: values.len(),
            longest: forms.iter().map(|form| form.text.len()).max().unwrap_or(0),
            is_multiline: forms.iter().any(|form| form.text.contains(&b'\n')),
            starts: starts(&forms),
            forms,
        }
    }

    /// Returns the number of bytes at the start of `text` at which no match and no escape starts.
    pub(crate) fn skip(&self, text: &[u8]) -> usize {
        let mut skipped = 0;
        while skipped + 1 < text.len() {
            let first = text[skipped] as usize;
            let second = text[skipped + 1] as usize;
            if (self.starts[first][second / 64] >> (second % 64)) & 1 == 1 {
                break;
            }
            skipped += 1;
        }
        skipped
    }
}

fn starts(forms: &[Form]) -> Box<[[u64; 4]; 256]> {
    let mut starts = Box::new([[0; 4]; 256]);
    for (first, seconds) in (0..=u8::MAX).zip(starts.iter_mut()) {
        if starts_escape(first) {
            seconds.fill(u64::MAX);
        }

        let texts = forms.iter().map(|form| &form.text);
        for text in texts.filter(|text| Unit::Byte(first).find_at(text, 0).is_some()) {
            for second in (0..=u8::MAX).filter(|second| may_continue(text, *second)) {
                seconds[usize::from(second / 64)] |= 1 << (second % 64);
            }
        }
    }
    starts
}

/// Returns whether a match of `text` can have this second byte.
fn may_continue(text: &[u8], second: u8) -> bool {
    text.len() == 1 || starts_escape(second) || Unit::Byte(second).find_at(text, 1).is_some()
}

/// Returns a value in lower case, read as Latin-1 as many servers read headers, and in base64.
fn derived_texts(value: &[u8]) -> Vec<Vec<u8>> {
    let latin1: String = value.iter().copied().map(char::from).collect();
    let mut texts = vec![value.to_ascii_lowercase(), latin1.into_bytes()];

    // The value may start at any of three offsets in a base64 group. Each form has only the
    // characters that do not depend on the bytes around the value.
    for offset in 0..3_usize {
        let shifted = [&[0; 2][..offset], value].concat();
        let own = (offset * 8).div_ceil(6)..shifted.len() * 8 / 6;
        if own.len() < MIN_BASE64 {
            continue;
        }
        for engine in [STANDARD_NO_PAD, URL_SAFE_NO_PAD] {
            texts.push(engine.encode(&shifted)[own.clone()].into());
        }
    }
    texts
}
