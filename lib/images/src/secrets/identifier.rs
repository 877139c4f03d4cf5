//! Distinguishes the names in a program, such as `MLDSA44Ed25519PrivateKey`, from random values.
//!
//! A name consists of words and a few acronyms and numbers. A random value changes between cases
//! and digits every other character, and its letters rarely form words.

/// For each letter from `a` to `z`, the letters that commonly follow it. These are the 270 most
/// frequent pairs in the words of popular Python packages, and make up 96 % of all their pairs.
const FOLLOWERS: &str = "\
    bcdfgiklmnprstuvwy aceilorsuy acehiklorstu adeilorsu abcdefgilmnopqrstvwxy aefilortu \
    aeghilnorsu aeiortu abcdefglmnoprstvxz e eis adeilostuy abeimopsu acdefgiklnostuv \
    abcdfgiklmnoprstuvw aehiloprstuy u acdefgiklmnoprstuvy acefhiklnopstuy acehilmoprstuy \
    abcdegilmnprst aeio aehinors ceipt inpst e";

/// Maximum number and length of a name's parts that are not words.
const OTHERS_MAX: usize = 5;
const OTHER_MAX: usize = 8;

/// Returns whether a value reads like a name, or like names joined by punctuation.
pub(super) fn is_readable(value: &[u8]) -> bool {
    let (words, others): (Vec<&[u8]>, Vec<&[u8]>) = parts(value).partition(|part| is_word(part));
    let words_len: usize = words.iter().map(|part| part.len()).sum();
    let others_len: usize = others.iter().map(|part| part.len()).sum();

    // Short words occur by chance, so the evidence is the number of pairs in words.
    let pairs = words_len - words.len();
    pairs >= (others.len() + 4).max(7)
        && words_len * 3 >= others_len * 2
        && others.len() <= OTHERS_MAX
        && others.iter().all(|part| part.len() <= OTHER_MAX)
}

/// Returns whether a value is the name of a constant, such as `ECC_NIST_P521`.
pub(super) fn is_constant(value: &[u8]) -> bool {
    value.contains(&b'_')
        && value.split(|b| *b == b'_').all(|part| {
            (1..=OTHER_MAX).contains(&part.len())
                && part.iter().all(|b| b.is_ascii_uppercase() || b.is_ascii_digit())
        })
}

/// Splits a value into numbers, acronyms and words. `APIKey2` has one of each.
fn parts(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        rest = &rest[rest.iter().position(u8::is_ascii_alphanumeric)?..];
        let capitals = count_leading(rest, u8::is_ascii_uppercase);
        let len = match (capitals, count_leading(&rest[capitals..], u8::is_ascii_lowercase)) {
            (0, 0) => count_leading(rest, u8::is_ascii_digit),
            (0 | 1, small) | (_, small @ 0) => capitals + small,
            // The last capital starts the next word.
            _ => capitals - 1,
        };
        rest.split_off(..len)
    })
}

fn count_leading(bytes: &[u8], is_wanted: fn(&u8) -> bool) -> usize {
    bytes.iter().take_while(|byte| is_wanted(byte)).count()
}

fn is_word(part: &[u8]) -> bool {
    part.len() >= 3 && part.array_windows().all(is_common_pair)
}

/// Returns whether the second letter is among the first one's [`FOLLOWERS`].
fn is_common_pair(pair: &[u8; 2]) -> bool {
    let [first, second] = pair.map(|b| b.to_ascii_lowercase());
    let followers = FOLLOWERS.split(' ').nth(usize::from(first.wrapping_sub(b'a')));
    followers.is_some_and(|followers| followers.as_bytes().contains(&second))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::secrets::tests::random::Random;

    #[test]
    fn splits_names_into_parts() {
        let parts: Vec<_> = parts(b"_ssl.APIKey25519X").collect();
        assert_eq!(parts.join(&b' '), b"ssl API Key 25519 X");
        assert_eq!(FOLLOWERS.split(' ').count(), 26);
    }

    #[test]
    fn random_values_are_almost_never_readable() {
        type Make = fn(&mut Random, usize) -> String;
        let mut random = Random::new(1);
        let kinds: [Make; 6] = [
            Random::alnum,
            Random::letters,
            Random::lower,
            Random::upper,
            Random::hex,
            Random::base64,
        ];
        for (kind, make) in kinds.into_iter().enumerate() {
            for (length, most) in [(16, 100), (24, 40), (32, 4)] {
                let values = (0..20_000).map(|_| make(&mut random, length));
                let readable = values.filter(|value| is_readable(value.as_bytes())).count();
                assert!(readable <= most, "{readable} of kind {kind} and length {length}");
            }
        }
    }
}
