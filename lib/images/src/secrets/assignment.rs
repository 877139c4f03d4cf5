//! Detects `password = "..."` and its equivalents in any language: a name that suggests a secret,
//! an assignment operator, and a value that looks like a secret.
//!
//! The name and operator are parsed strictly and the value is checked by [`value`]. This rule has
//! no fixed format to rely on, and frequent false positives would teach users to ignore findings.

use std::ops::Range;

use super::Rule;
use super::names::{self, Kind};
use super::{identifier, value};

/// The rule for assignments in files that have no path rule.
pub(super) const RULE: Rule = Rule {
    id: "secret-assignment",
    finds: "A value assigned to a name that suggests a password, token or key.",
};

/// Keywords that suggest a secret. They match in any case and within longer names.
const WORDS: &str = "\
    password passwd passphrase pass_phrase secret token apikey api_key api-key \
    access_key access-key accesskey private_key private-key privatekey auth_key auth-key \
    authkey encryption_key encryption-key encryptionkey signing_key signing-key signingkey \
    master_key masterkey credential pwd _pass dbpass psk _key";

/// Returns the keywords that trigger this rule.
pub(super) fn words() -> impl Iterator<Item = &'static str> {
    WORDS.split(' ')
}

/// Keywords that count only in settings files, because they are too common elsewhere.
const WEAK: &str = "psk _key _pass pwd dbpass";

/// Suffixes of names that describe a secret rather than contain one.
const ABOUT: &str = "\
    id ids name names type types file files filename path paths url uri urls endpoint hash \
    hashes hashed length len size ttl expiry expires expiration expire count limit max min \
    policy pattern regex regexp field label hint prompt placeholder manager provider class \
    header format version ref arn algorithm alg digest checksum fingerprint index position \
    offset kind usage policies list map error message msg description title text input form \
    icon strength validator encoder param parameter attribute env var issuer location dir \
    folder selector regexes command cmd helper store ring space created updated age date \
    time timeout status state scope scopes audience cookie info rule rules check required \
    prefix suffix spec used";

/// Prefixes of `token` that denote pagination and request tokens.
const TRANSIENT: &str = "page next csrf xsrf cancel continu";

/// Prefixes of `_key` that denote keys that are not secret.
const PUBLIC_KEYS: &str = "gpg pgp primary foreign sort partition registry";

/// Maximum lengths of a name after its keyword, and of a value.
const NAME_MAX: usize = 40;
const VALUE_MAX: usize = 4096;

/// An assigned value, and whether it is quoted.
struct Assigned<'w> {
    value: &'w [u8],
    quoted: bool,
    /// Whether a program could have a type or a variable in its place.
    is_expression: bool,
}

/// Returns the rule that matches an assignment whose name has a keyword at `word`, and its value.
pub(super) fn check_at(near: &[u8], word: Range<usize>, kind: Kind) -> Option<(Rule, &[u8])> {
    let before = &near[..word.start];
    let name = &near[word.clone()];
    let is_settings = match kind {
        Kind::Lock => return None,
        Kind::Settings(_) => true,
        Kind::Text => is_pair(before, name),
        Kind::Whole(_) | Kind::Plain => false,
    };
    let is_weak = WEAK.split(' ').any(|weak| name.eq_ignore_ascii_case(weak.as_bytes()));
    if is_weak && !is_settings || is_harmless(before, name) {
        return None;
    }

    let option = is_option(before);
    // In an env file, dots and brackets are part of the value rather than code.
    let is_code = match kind {
        Kind::Settings(rule) => rule.id != names::ENVIRONMENT,
        _ => !is_settings,
    };
    let assigned = assigned(name, &near[word.end..], option, is_code)?;

    // The less the context says that this is a secret, the more the value must look like one.
    let is_secret = if is_settings {
        value::is_set(assigned.value)
    } else if option && matches!(kind, Kind::Text) {
        value::is_plausible_password(assigned.value)
    } else if is_name(&assigned) {
        false
    } else {
        let may_be_password = assigned.quoted || option;
        value::is_random(assigned.value) || may_be_password && value::is_password(assigned.value)
    };
    let rule = if let Kind::Settings(rule) = kind { rule } else { RULE };
    is_secret.then_some((rule, assigned.value))
}

/// Returns whether a value is the name of a type, variable or constant. A password that a person
/// chose may be readable too, but has a digit, and is quoted or follows `=` directly.
fn is_name(assigned: &Assigned<'_>) -> bool {
    let Assigned { value, is_expression, .. } = *assigned;
    (is_expression || !value.iter().any(u8::is_ascii_digit)) && identifier::is_readable(value)
}

/// Parses the text after a keyword: the rest of the name, an operator and a value.
fn assigned<'w>(word: &[u8], after: &'w [u8], option: bool, is_code: bool) -> Option<Assigned<'w>> {
    let tail = after.iter().take(NAME_MAX).take_while(|b| is_alphanumeric_or(b, b"_-.")).count();
    if !is_secret_name(word, &after[..tail]) {
        return None;
    }

    let (sign, rest) = sign(&after[tail..], option)?;
    let is_spaced = after[..after.len() - rest.len()].ends_with(b" ");
    // Nested quotes are escaped with a backslash.
    let rest = rest.strip_prefix(b"\\").unwrap_or(rest);
    if let [quote @ (b'"' | b'\'' | b'`'), rest @ ..] = rest {
        let rest = &rest[..rest.len().min(VALUE_MAX)];
        let value = &rest[..rest.iter().position(|b| b == quote)?];
        let value = value.strip_suffix(b"\\").unwrap_or(value);
        return Some(Assigned { value, quoted: true, is_expression: false });
    }

    // Outside of code, an unquoted value extends to the next blank.
    if !is_code && sign == Separator::Assigns {
        let rest = &rest[..rest.len().min(VALUE_MAX)];
        let end = rest.iter().position(|b| !b.is_ascii_graphic()).unwrap_or(rest.len());
        return Some(Assigned { value: &rest[..end], quoted: false, is_expression: false });
    }

    // In code, it also ends at punctuation.
    let end = rest.iter().take(VALUE_MAX).position(ends_value_in_code).unwrap_or(rest.len());
    let value = &rest[..end];
    // A call, index, type or member expression is not a literal value.
    let is_expression_part = match rest.get(end) {
        Some(b'(' | b'[' | b'{') => true,
        Some(b'<') => sign != Separator::Tag || rest.get(end + 1) != Some(&b'/'),
        _ => match sign {
            Separator::Assigns => value::is_member(value),
            Separator::Tag | Separator::Comma => true,
            Separator::Blank => false,
        },
    };

    let is_expression = sign == Separator::Assigns
        && (is_spaced || matches!(rest.get(end), Some(b',' | b')' | b'}')))
        && value.iter().all(|b| is_alphanumeric_or(b, b"_.$"));
    if is_expression_part || end >= VALUE_MAX {
        return None;
    }
    Some(Assigned { value, quoted: false, is_expression })
}

fn ends_value_in_code(byte: &u8) -> bool {
    !byte.is_ascii_graphic() || b"\"'`,;<>&(){}[]".contains(byte)
}

fn is_alphanumeric_or(byte: &u8, others: &[u8]) -> bool {
    byte.is_ascii_alphanumeric() || others.contains(byte)
}

/// Returns whether a keyword followed by `tail` names a secret. `tokenizer`, `secret_name` and
/// `passwordLength` do not.
fn is_secret_name(word: &[u8], tail: &[u8]) -> bool {
    let Some(first) = tail.first() else { return true };

    // Letters of the same case continue the keyword's word. Only a few such endings, as in `tokens`
    // and `secretkey`, keep its meaning.
    let same_case = first.is_ascii_lowercase() && word.last().is_some_and(u8::is_ascii_lowercase)
        || first.is_ascii_uppercase() && word.last().is_some_and(u8::is_ascii_uppercase);
    if same_case {
        let end = tail.iter().position(|b| !b.is_ascii_alphabetic()).unwrap_or(tail.len());
        let ending = tail[..end].to_ascii_lowercase();
        if !matches!(&ending[..], b"s" | b"key" | b"base" | b"value") {
            return false;
        }
    }

    let last = last_part(tail).to_ascii_lowercase();
    !ABOUT.split(' ').any(|about| last == about.as_bytes())
}

/// Returns the last word of a name such as `_file.name` or `FileName`.
fn last_part(tail: &[u8]) -> &[u8] {
    let separator =
        tail.iter().rposition(|b| matches!(b, b'_' | b'-' | b'.')).map_or(0, |at| at + 1);
    let part = &tail[separator..];
    let camel =
        part.windows(2).rposition(|p| p[0].is_ascii_lowercase() && p[1].is_ascii_uppercase());
    camel.map_or(part, |at| &part[at + 1..])
}

/// The separator between a name and its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Separator {
    /// `=`, `:`, `:=`, `=>`.
    Assigns,
    /// The end of an opening tag.
    Tag,
    /// A comma after a quoted name, as in `define('NAME', 'value')`.
    Comma,
    /// Whitespace after a command-line option.
    Blank,
}

/// Parses a separator and returns it with the remaining text.
fn sign(rest: &[u8], option: bool) -> Option<(Separator, &[u8])> {
    let closed = skip(rest, b"\\\"'`])", 3);
    let named_in_quotes = rest.len() > closed.len();
    let next = skip(closed, b" \t", 8);
    match next {
        // A comparison or a path separator.
        [b'=', b'=', ..] | [b':', b':', ..] => None,
        [b'=' | b':', b'=' | b'>', rest @ ..] | [b'=' | b':', rest @ ..] => {
            Some((Separator::Assigns, skip(rest, b" \t", 8)))
        }
        [b'>', rest @ ..] => Some((Separator::Tag, rest)),
        [b',', rest @ ..] if named_in_quotes => Some((Separator::Comma, skip(rest, b" \t", 8))),
        _ if option && next.len() < closed.len() => Some((Separator::Blank, next)),
        _ => None,
    }
}

fn skip<'w>(bytes: &'w [u8], these: &[u8], count_max: usize) -> &'w [u8] {
    let count = bytes.iter().take(count_max).take_while(|b| these.contains(b)).count();
    &bytes[count..]
}

/// Returns whether the name is an environment variable. It must start the text, as in an image's
/// environment, or be an upper-case word, like a build argument in a history entry.
fn is_pair(before: &[u8], word: &[u8]) -> bool {
    let name_len = before.iter().rev().take_while(|b| is_alphanumeric_or(b, b"_")).count();
    let rest = &before[..before.len() - name_len];
    let capitals = !word.iter().any(u8::is_ascii_lowercase);
    rest.last().is_none_or(|b| capitals && b.is_ascii_whitespace())
}

/// Returns whether the name is a command-line option, such as `--db-password`.
fn is_option(before: &[u8]) -> bool {
    let nearest_first = before.iter().rev().take(NAME_MAX);
    let length = nearest_first.take_while(|b| b.is_ascii_alphabetic() || **b == b'-').count();
    before[before.len() - length..].starts_with(b"--")
}

/// Returns whether the part of the name before the keyword marks the value as harmless.
fn is_harmless(before: &[u8], word: &[u8]) -> bool {
    let length =
        before.iter().rev().take(NAME_MAX).take_while(|b| is_alphanumeric_or(b, b"_-")).count();
    let prefix = before[before.len() - length..].to_ascii_lowercase();
    if value::contains(&prefix, b"public") || (before.ends_with(b":") && ends_in_arn(before)) {
        return true;
    }

    if word.eq_ignore_ascii_case(b"token") {
        return before.ends_with(b"page ")
            || TRANSIENT.split(' ').any(|mark| value::contains(&prefix, mark.as_bytes()));
    }
    word.eq_ignore_ascii_case(b"_key")
        && PUBLIC_KEYS.split(' ').any(|name| prefix.ends_with(name.as_bytes()))
}

/// Returns whether a text ends inside an Amazon resource name, such as
/// `arn:aws:secretsmanager:REGION:ACCOUNT:secret:NAME`.
fn ends_in_arn(text: &[u8]) -> bool {
    let last_word = text.rsplit(|b| !is_alphanumeric_or(b, b":-")).next();
    last_word.is_some_and(|word| word.starts_with(b"arn:"))
}
