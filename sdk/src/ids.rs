//! Generation and formatting of ids, and the completion of shortened ones.

use towline_proto::ids::ExecId;
use towline_system::time::unix_time;

use crate::{Error, ErrorKind, Result, human};

/// The number of characters that follow the prefix of a whole id.
const DIGITS: usize = 26;
/// Maximum number of ids that the error for an ambiguous start lists.
const LISTED_MAX: usize = 3;

/// Returns bytes from the kernel's secure random number generator.
pub fn random<const N: usize>() -> [u8; N] {
    towline_system::random().expect("the kernel provides random numbers")
}

/// Returns a new exec id.
pub fn exec_id() -> ExecId {
    let now = unix_time();
    ExecId::from_parts(u64::try_from(now.as_millis()).unwrap_or(u64::MAX), random())
}

/// Formats the wire form of an id. Returns an empty string if `bytes` is not a valid `Id`.
pub fn id_text<Id: for<'a> TryFrom<&'a [u8]> + ToString>(bytes: &[u8]) -> String {
    Id::try_from(bytes).map(|id| id.to_string()).unwrap_or_default()
}

/// Returns whether a text is the start of an id with this prefix, but not a whole id. No name can be
/// mistaken for one, because the prefixes of ids are reserved.
pub fn is_shortened(text: &str, prefix: &str) -> bool {
    text.strip_prefix(prefix).is_some_and(|digits| (1..DIGITS).contains(&digits.len()))
}

/// Returns the candidate whose id begins with `start`, if there is one. Fails if there are several.
pub fn complete<T>(
    start: &str,
    candidates: impl IntoIterator<Item = T>,
    id_of: impl Fn(&T) -> String,
) -> Result<Option<T>> {
    let mut matching: Vec<T> =
        candidates.into_iter().filter(|it| id_of(it).starts_with(start)).collect();
    if matching.len() <= 1 {
        return Ok(matching.pop());
    }

    let listed: Vec<String> = matching.iter().take(LISTED_MAX).map(id_of).collect();
    let message = format!(
        "{} IDs begin with `{start}`, including {}: give more characters",
        matching.len(),
        listed.join(", ")
    );
    Err(Error::new(ErrorKind::InvalidInput, human::printable(&message)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_is_completed_exactly_if_it_is_unique() {
        let ids =
            [(1, 0), (1, 255), (1 << 40, 0)].map(|(ms, byte)| ExecId::from_parts(ms, [byte; 10]));
        for id in ids {
            let text = id.to_string();
            for len in ExecId::PREFIX.len() + 1..text.len() {
                let start = &text[..len];
                assert!(is_shortened(start, ExecId::PREFIX), "{start}");

                let is_shared = ids.iter().any(|it| *it != id && it.to_string().starts_with(start));
                match complete(start, ids, ToString::to_string) {
                    Ok(completed) => assert_eq!((completed, is_shared), (Some(id), false)),
                    Err(error) => assert!(is_shared, "{error}"),
                }
            }
            assert!(!is_shortened(&text, ExecId::PREFIX));
        }

        assert!(!is_shortened(ExecId::PREFIX, ExecId::PREFIX));
        assert_eq!(complete("exec_7", ids, ToString::to_string).unwrap(), None);
    }
}
