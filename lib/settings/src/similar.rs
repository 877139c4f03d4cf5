//! Decides which known word a user meant.

/// Longer words are like no known one, which bounds the cost of a comparison.
const WORD_MAX: usize = 100;
/// The shortest abbreviation, such as `mem` or `env`.
const ABBREVIATION_MIN: usize = 3;

/// Returns the known word that `typed` most likely misspells, if there is one.
#[doc(hidden)] // internal
pub fn nearest<'a>(typed: &str, known: &[&'a str]) -> Option<&'a str> {
    let near = known.iter().filter_map(|word| Some((typos(typed, word)?, *word)));
    near.min_by_key(|(typos, _)| *typos).map(|(_, word)| word)
}

/// Returns the number of wrong, missing, extra or swapped characters, if there is at most one for
/// every three of the known word. Case does not count, nor does `-` for `_`.
fn typos(typed: &str, known: &str) -> Option<usize> {
    if typed.len() > WORD_MAX {
        return None;
    }
    let count = strsim::osa_distance(&fold(typed), &fold(known));
    (count <= (known.len() / 3).max(1)).then_some(count)
}

/// Returns how unlike two keys are, or `None` if they are unrelated. Besides typos, one key may lack
/// the other's last words (`memory`, `memory_mib`) or abbreviate it (`env`, `environment`).
/// A plural counts as the same key, so `port` beside `ports` is not taken for another table's `port`.
pub(crate) fn key_distance(typed: &str, known: &str) -> Option<usize> {
    let folded = fold(typed);
    let rest = match known.strip_prefix(&folded) {
        Some(rest) if folded.len() >= ABBREVIATION_MIN => Some(rest),
        Some(_) => None,
        None => folded.strip_prefix(known),
    };

    let shortened = rest.map(|rest| match rest {
        "s" => 0,
        _ if rest.starts_with('_') => 1,
        _ => 2,
    });
    typos(typed, known).into_iter().chain(shortened).min()
}

fn fold(word: &str) -> String {
    word.to_ascii_lowercase().replace('-', "_")
}
