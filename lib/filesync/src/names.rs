//! File names as the most permissive file system compares them. Pure.
//!
//! Guards and policy rules compare names in this way on every file system, because a folder can be
//! copied to another one. Whether two names collide in a given folder is never decided here: `tree`
//! asks the file system.

use unicode_normalization::UnicodeNormalization as _;

/// Returns the form that all spellings of a name share. It ignores case, Unicode normalisation,
/// invisible characters, and trailing dots and spaces.
pub fn fold(name: &[u8]) -> String {
    let mut folded = fold_text(&String::from_utf8_lossy(name));
    folded.truncate(folded.trim_end_matches(['.', ' ']).len());
    folded
}

/// Returns whether [`fold`] turns a name into `folded`. It does not allocate for an ASCII name.
pub fn folds_to(name: &[u8], folded: &[u8]) -> bool {
    if !name.is_ascii() {
        return fold(name).as_bytes() == folded;
    }
    name.split_at_checked(folded.len()).is_some_and(|(start, rest)| {
        start.eq_ignore_ascii_case(folded) && rest.iter().all(|byte| matches!(byte, b'.' | b' '))
    })
}

/// Applies full case folding and compatibility decomposition, and drops invisible characters.
pub(crate) fn fold_text(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }
    // The way through upper case joins `ß` with `ss` and `ς` with `σ`, as case folding does.
    text.chars()
        .filter(|character| !is_ignorable(*character))
        .nfkd()
        .flat_map(char::to_lowercase)
        .flat_map(char::to_uppercase)
        .flat_map(char::to_lowercase)
        .nfkd()
        .collect()
}

/// Returns whether a character is one of Unicode's default ignorable code points. ext4 skips all of
/// them when it folds a name, and HFS+ some.
fn is_ignorable(character: char) -> bool {
    matches!(
        character,
        '\u{ad}'
            | '\u{34f}'
            | '\u{61c}'
            | '\u{115f}'..='\u{1160}'
            | '\u{17b4}'..='\u{17b5}'
            | '\u{180b}'..='\u{180f}'
            | '\u{200b}'..='\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{3164}'
            | '\u{fe00}'..='\u{fe0f}'
            | '\u{feff}'
            | '\u{ffa0}'
            | '\u{fff0}'..='\u{fff8}'
            | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}'
            | '\u{e0000}'..='\u{e0fff}'
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn spellings_of_a_name_fold_alike() {
        for (name, folded) in [
            (".v\u{17f}code", ".vscode"),
            ("con\u{fb01}g", "config"),
            ("Stra\u{1e9e}e", "strasse"),
            (".hus\u{212a}y", ".husky"),
            ("CAF\u{c9}", "cafe\u{301}"),
            (".g\u{ad}\u{131}t. ", ".git"),
        ] {
            assert_eq!(fold(name.as_bytes()), folded, "{name}");
        }
        assert_ne!(fold("caf\u{e9}".as_bytes()), "cafe");
    }

    #[test]
    fn every_character_folds_like_its_cases_and_normal_forms() {
        for character in '\0'..='\u{1ffff}' {
            let text = character.to_string();
            let folded = fold_text(&text);
            for other in [text.to_uppercase(), text.to_lowercase(), text.nfd().collect()] {
                assert!(other == text || fold_text(&other) == folded, "{character:?}");
            }
        }
    }

    proptest! {
        #[test]
        fn the_quick_comparison_agrees_with_folding(name in "[.]?[gG]?[iI\u{131}]?[tT]?[. x]{0,2}") {
            prop_assert_eq!(folds_to(name.as_bytes(), b".git"), fold(name.as_bytes()) == ".git");
        }
    }
}
