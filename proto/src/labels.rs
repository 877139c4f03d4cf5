//! Node labels: `key=value` pairs that sandboxes can select nodes by.
//!
//! Labels come from operators (`tow node label`), from the node's pool and from its configuration.
//! For the same key they win in that order, because the first two can be changed remotely.

use crate::v1::Node;

/// Limit on labels in a node's configuration, in its operator labels, and in a request.
pub const LABELS_MAX: usize = 32;
/// Length limit of one label, in bytes.
const BYTES_MAX: usize = 128;

/// Returns a node's effective labels: the operator labels, then those of its pool and its
/// configuration that are not overridden.
pub fn of(node: &Node) -> impl Iterator<Item = &str> {
    let own = node.labels.iter().filter(move |own| !has_key(&node.pool_labels, own));
    let rest = node.pool_labels.iter().chain(own);
    let rest = rest.filter(move |label| !has_key(&node.operator_labels, label));
    node.operator_labels.iter().chain(rest).map(String::as_str)
}

/// Returns whether one of the labels has the same key as `label`.
fn has_key(labels: &[String], label: &str) -> bool {
    labels.iter().any(|other| key(other) == key(label))
}

/// Returns the part of a label before `=`.
pub fn key(label: &str) -> &str {
    label.split_once('=').map_or(label, |(key, _)| key)
}

/// Validates a label.
pub fn check(label: &str) -> Result<(), String> {
    let is_pair = label.split_once('=').is_some_and(|(key, value)| is_word(key) && is_word(value));
    if is_pair && label.len() <= BYTES_MAX {
        return Ok(());
    }
    let quoted: String = label.escape_debug().take(BYTES_MAX).collect();
    Err(format!(
        "`{quoted}` is not a valid label: expected `key=value`, with up to {BYTES_MAX} letters, digits, `-`, `_`, `.` and `/`"
    ))
}

/// Validates a label key.
pub fn check_key(key: &str) -> Result<(), String> {
    if is_word(key) && key.len() <= BYTES_MAX {
        return Ok(());
    }
    let quoted: String = key.escape_debug().take(BYTES_MAX).collect();
    Err(format!("`{quoted}` is not a valid label key: expected the part before `=` in `key=value`"))
}

fn is_word(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte))
}

/// Validates a list of labels.
pub fn check_all(labels: &[String]) -> Result<(), String> {
    if labels.len() > LABELS_MAX {
        return Err(format!("too many labels: {}; the limit is {LABELS_MAX}", labels.len()));
    }
    labels.iter().try_for_each(|label| check(label))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_is_a_pair_of_plain_words() {
        for good in ["zone=a", "example.org/disk=nvme-2"] {
            assert_eq!(check(good), Ok(()));
        }
        let long = format!("a={}", "b".repeat(BYTES_MAX));
        for bad in ["", "zone", "=a", "zone=", "a=b=c", "a=b c", "a=\u{1b}", &long] {
            assert!(check(bad).unwrap_err().contains("is not a valid label"), "{bad}");
        }
        assert!(check_all(&vec!["a=b".into(); LABELS_MAX + 1]).is_err());
        assert_eq!(check_key("example.org/disk"), Ok(()));
        for bad in ["", "a=b", "a b", &long] {
            assert!(check_key(bad).unwrap_err().contains("is not a valid label key"), "{bad}");
        }
    }

    #[test]
    fn an_operator_label_overrides_the_same_key() {
        let all = |labels: &[&str]| labels.iter().map(|it| (*it).to_owned()).collect();
        let node = Node {
            labels: all(&["disk=hdd", "disk=nvme", "disks=2", "zone=a"]),
            operator_labels: all(&["disk=ssd", "rack=7"]),
            ..Node::default()
        };
        assert_eq!(of(&node).collect::<Vec<_>>(), ["disk=ssd", "rack=7", "disks=2", "zone=a"]);
    }
}
