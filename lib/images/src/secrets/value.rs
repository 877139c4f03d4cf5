//! Heuristics that distinguish secrets from examples, variables, words, paths and digests.
//!
//! A value in a known format needs only [`is_token`]. A value with a secret-like name must satisfy
//! [`is_random`] or [`is_password`]. In a file that is meant for secrets, [`is_set`] is enough.

use super::identifier;

/// Substrings that mark a value as a placeholder.
const MARKERS: &str = "\
    example changeme change_me change-me placeholder your_ your- yourtoken yourpass \
    yoursecret yourapikey yourkey redacted xxxx **** .... dummy not-a-real notreal replace_ \
    replace- replaceme insert_ deadbeef 00010203 01020304 foobar _here";

/// Words that are common in placeholders. A value that is at least half such words is a
/// placeholder.
const WORDS: &str = "\
    password passwd passphrase secret token apikey api_key api-key access private public \
    client default sample test demo fake admin root user name login credential null none \
    true false undefined string value foo bar baz pass auth key hello world letmein qwerty \
    welcome temp type hash file path invalid required missing this the my some not is new \
    old wrong correct field input text config 123 1234 service account cookie session header \
    server encrypted open sesame";

/// Longest run of repeated or ascending characters in a real secret.
const RUN_MAX: usize = 6;

/// Returns whether a value in a service's format could be a real token.
pub(super) fn is_token(value: &[u8]) -> bool {
    !has_marker(value) && !has_run(value) && entropy(value) >= 2.5
}

/// Returns whether a value looks randomly generated.
pub(super) fn is_random(value: &[u8]) -> bool {
    let mix = Mix::of(value);
    if value.len() < 16 || mix.letters() < 2 || is_placeholder(value) || is_structured(value) {
        return false;
    }

    // A value cannot have more entropy than if all of its characters differed.
    let entropy_max = (value.len().min(64) as f64).log2();
    if value.iter().all(u8::is_ascii_hexdigit) {
        return mix.digit >= 2 && entropy(value) >= 0.65 * entropy_max.min(4.0);
    }

    // Lower-case values change character class less often, and short ones are common in examples.
    let is_lower_case = mix.upper == 0;
    let (length_min, digits_min, changes_min) =
        if is_lower_case { (20, 2, 0.15) } else { (16, 0, 0.27) };
    let changes = changes(value) as f64 / (value.len() - 1) as f64;
    value.len() >= length_min
        && mix.other * 4 <= value.len()
        && mix.digit >= digits_min
        && changes >= changes_min
        && entropy(value) >= 0.75 * entropy_max
}

/// Returns whether a value looks like a strong password chosen by a person.
pub(super) fn is_password(value: &[u8]) -> bool {
    let mix = Mix::of(value);
    (8..=64).contains(&value.len())
        && mix.kinds() >= 3
        && mix.digit >= 1
        && mix.letters() >= 3
        && value.iter().all(u8::is_ascii_graphic)
        && !is_placeholder(value)
        && !is_structured(value)
        && !identifier::is_constant(value)
}

/// Returns whether a value is set and is not a reference to a value elsewhere.
pub(super) fn is_set(value: &[u8]) -> bool {
    const UNSET: &str = "null none true false undefined prompt";
    let lower = value.to_ascii_lowercase();
    value.len() >= 4
        && !UNSET.split(' ').any(|unset| lower == unset.as_bytes())
        && !has_marker(value)
        && !is_reference(value)
        && !value.iter().all(|b| *b == value[0])
}

/// Returns whether a password in a URL or on a command line could be real rather than a
/// placeholder.
pub(super) fn is_plausible_password(value: &[u8]) -> bool {
    let mix = Mix::of(value);
    is_set(value)
        && !is_placeholder(value)
        && (value.len() >= 6 && mix.kinds() >= 2 || value.len() >= 10)
}

/// Returns whether a value is a placeholder.
fn is_placeholder(value: &[u8]) -> bool {
    let is_abridged = value.ends_with(b"...");
    is_abridged
        || has_marker(value)
        || has_run(value)
        || is_reference(value)
        || is_made_of_words(value)
}

fn has_marker(value: &[u8]) -> bool {
    let lower = value.to_ascii_lowercase();
    MARKERS.split(' ').any(|marker| contains(&lower, marker.as_bytes()))
}

/// Returns whether a value repeats one character, or ascends like `123456` and `abcdef`.
fn has_run(value: &[u8]) -> bool {
    has_run_with_step(value, 0) || has_run_with_step(value, 1)
}

fn has_run_with_step(value: &[u8], step: u8) -> bool {
    let mut length = 1;
    for pair in value.windows(2) {
        length = if pair[1] == pair[0].wrapping_add(step) { length + 1 } else { 1 };
        if length > RUN_MAX {
            return true;
        }
    }
    false
}

/// Returns whether a value is a variable, template, format string, path or call.
fn is_reference(value: &[u8]) -> bool {
    const ANYWHERE: &str = "${ $( {{ }} <% %( %s %d :// ()";
    const BEGINS: &str =
        "$ < / ./ ../ ~/ env: vault: secret: !vault !ref !sub !secret !getatt @microsoft";
    let lower = value.to_ascii_lowercase();
    let windows_variable = value.starts_with(b"%") && value.ends_with(b"%");
    windows_variable
        || ANYWHERE.split(' ').any(|mark| contains(value, mark.as_bytes()))
        || BEGINS.split(' ').any(|mark| lower.starts_with(mark.as_bytes()))
}

/// Returns whether at least half of a value is placeholder words, allowing digits in place of
/// letters.
fn is_made_of_words(value: &[u8]) -> bool {
    let lower = value.to_ascii_lowercase();
    let plain: Vec<u8> = lower.iter().map(|b| as_letter(*b)).collect();
    let mut at = 0;
    let mut covered = 0;
    while at < plain.len() {
        let words_here = WORDS.split(' ').filter(|word| {
            plain[at..].starts_with(word.as_bytes()) || lower[at..].starts_with(word.as_bytes())
        });
        let word = words_here.map(str::len).max();
        covered += word.unwrap_or(0);
        at += word.unwrap_or(1);
    }
    covered * 2 >= value.len()
}

fn as_letter(byte: u8) -> u8 {
    match byte {
        b'0' => b'o',
        b'1' => b'l',
        b'3' => b'e',
        b'5' | b'$' => b's',
        b'@' | b'4' => b'a',
        other => other,
    }
}

/// Returns whether a value is an identifier, dotted name, UUID, time, prefixed digest or list. The
/// scope of an AWS signature counts too.
fn is_structured(value: &[u8]) -> bool {
    const DIGESTS: &str = "sha1 sha256 sha384 sha512 md5 h1: blake";
    let lower = value.to_ascii_lowercase();
    let digest = DIGESTS.split(' ').any(|name| lower.starts_with(name.as_bytes()));
    digest
        || is_uuid(value.strip_prefix(b"urn:uuid:").unwrap_or(value))
        || is_time(value)
        || value.ends_with(b"/aws4_request")
        || is_dotted(value)
        || is_camel_case(value)
        || value.iter().any(|b| b" ,;()[]{}<>|`\\".contains(b))
}

/// Returns whether a value starts like a time in ISO 8601.
fn is_time(value: &[u8]) -> bool {
    let shape = value.iter().map(|b| if b.is_ascii_digit() { b'0' } else { *b });
    shape.take(16).eq(*b"0000-00-00T00:00")
}

fn is_uuid(value: &[u8]) -> bool {
    value.len() == 36
        && value.iter().enumerate().all(|(at, b)| match at {
            8 | 13 | 18 | 23 => *b == b'-',
            _ => b.is_ascii_hexdigit(),
        })
}

/// Returns whether a value consists of words and short parts between separators, such as
/// `config.database.password2`, `lib/crypto/key_1` or `some-kebab-name-2`.
fn is_dotted(value: &[u8]) -> bool {
    let (short, long): (Vec<&[u8]>, Vec<&[u8]>) =
        value.split(|b| b"./-_:".contains(b)).partition(|part| part.len() <= 4);
    short.len() + long.len() >= 2
        && !long.is_empty()
        && long.iter().all(|part| part.len() <= 16 && is_word(part))
}

/// Returns whether `part` is letters followed by at most a short number.
fn is_word(part: &[u8]) -> bool {
    let letters = part.iter().take_while(|b| b.is_ascii_alphabetic()).count();
    let rest = &part[letters..];
    rest.len() <= 5 && rest.iter().all(u8::is_ascii_digit)
}

/// Returns whether a value is camel case, such as `WebIdentityTokenLoader` or
/// `V1SecretVolumeSource.kind`. Such names are mostly runs of lower-case letters, which are rare in
/// random mixed-case text.
fn is_camel_case(value: &[u8]) -> bool {
    let runs = value.split(|b| !b.is_ascii_lowercase()).filter(|run| run.len() >= 3);
    // Count each word's leading capital too.
    let covered: usize = runs.map(|run| run.len() + 1).sum();
    value.iter().any(u8::is_ascii_uppercase) && covered * 10 >= value.len() * 7
}

/// Returns whether an unquoted value is a member expression, such as `self.private_key` or
/// `ec.EllipticCurvePrivateKey`.
pub(super) fn is_member(value: &[u8]) -> bool {
    let mut parts = value.split(|b| *b == b'.');
    let first = parts.next().unwrap_or_default();
    parts.next().is_some() && first.len() <= 12 && is_word(first)
}

/// Number of bytes in each character class.
struct Mix {
    lower: usize,
    upper: usize,
    digit: usize,
    other: usize,
}

impl Mix {
    fn of(value: &[u8]) -> Self {
        let lower = value.iter().filter(|b| b.is_ascii_lowercase()).count();
        let upper = value.iter().filter(|b| b.is_ascii_uppercase()).count();
        let digit = value.iter().filter(|b| b.is_ascii_digit()).count();
        Self { lower, upper, digit, other: value.len() - lower - upper - digit }
    }

    fn letters(&self) -> usize {
        self.lower + self.upper
    }

    fn kinds(&self) -> usize {
        [self.lower, self.upper, self.digit, self.other].iter().filter(|n| **n > 0).count()
    }
}

/// Counts changes of character class between adjacent bytes. They are frequent in random text and
/// rare in words.
fn changes(value: &[u8]) -> usize {
    value.windows(2).filter(|pair| character_class(pair[0]) != character_class(pair[1])).count()
}

fn character_class(byte: u8) -> u8 {
    match byte {
        b'a'..=b'z' => 0,
        b'A'..=b'Z' => 1,
        b'0'..=b'9' => 2,
        _ => 3,
    }
}

/// Returns the Shannon entropy in bits per byte.
pub(super) fn entropy(value: &[u8]) -> f64 {
    let mut counts = [0u32; 256];
    for byte in value {
        counts[usize::from(*byte)] += 1;
    }

    let total = value.len() as f64;
    let shares = counts.iter().filter(|count| **count > 0).map(|count| f64::from(*count) / total);
    shares.map(|share| -share * share.log2()).sum()
}

pub(super) fn contains(text: &[u8], needle: &[u8]) -> bool {
    memchr::memmem::find(text, needle).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_random_values_from_words_paths_and_digests() {
        for value in
            ["q7Hs0Xw2LpV9tRkE", "9f1c07ae53b2d84e6a0f7d1c9be2438a", "b6Jk-0aQz_81LmXt2RwE"]
        {
            assert!(is_random(value.as_bytes()), "{value}");
        }
        for value in [
            "getAuthorizationToken2",
            "config.database.primary2",
            "/run/secrets/database1",
            "550e8400-e29b-41d4-a716-446655440000",
            "sha256-q7Hs0Xw2LpV9tRkEq7Hs0Xw2LpV9tRkE",
            "1234567890abcdef",
            "AKIAIOSFODNN7EXAMPLE",
            "some-long-kebab-case-name-2",
        ] {
            assert!(!is_random(value.as_bytes()), "{value}");
        }
    }

    #[test]
    fn distinguishes_passwords_from_placeholders() {
        for value in ["Tr0ub4dor&3x", "kX9!mmQe", "Winter2031!"] {
            assert!(is_password(value.as_bytes()), "{value}");
        }
        for value in ["changeme", "P@ssw0rd", "myPassword1", "${PASSWORD_1}", "Test1234!", "secret"]
        {
            assert!(!is_password(value.as_bytes()), "{value}");
        }
    }

    #[test]
    fn distinguishes_values_from_references() {
        for value in ["postgres", "hunter2", "!kX9mmQe", "@dmin123", "a\\b%c&d"] {
            assert!(is_set(value.as_bytes()), "{value}");
        }
        for value in ["", "null", "$PASSWORD", "/run/secrets/pw", "<password>", "xxxxxxxx", "%PW%"]
        {
            assert!(!is_set(value.as_bytes()), "{value}");
        }
    }
}
