//! Processor architectures, by the names that OCI images use.
//!
//! An empty name means [`AMD64`], because older nodes and clients state none.

/// x86-64: the architecture of nodes, and therefore of every image that a cluster stores.
pub const AMD64: &str = "amd64";
/// Maximum length of a name.
const NAME_MAX: usize = 32;

/// Returns the architecture of this program's machine. It describes a node or a local image, and
/// must not be used to choose or check any other image.
pub fn of_this_machine() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => AMD64,
        "aarch64" => "arm64",
        other => other,
    }
}

/// Returns the architecture that a message's field states.
pub fn stated(field: &str) -> &str {
    if field.is_empty() { AMD64 } else { field }
}

/// Validates a field, and gives it its stored form. That is empty for [`AMD64`], so that older
/// members store the same.
pub fn normalize(field: &mut String) -> Result<(), String> {
    let is_plain = field
        .bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
    if field.len() > NAME_MAX || !is_plain {
        return Err(format!(
            "invalid architecture: use a name such as `{AMD64}`, of up to {NAME_MAX} lower-case \
             letters, digits or `_`"
        ));
    }

    if field == AMD64 {
        field.clear();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_form_states_the_same_architecture() {
        for (name, stored) in [("", ""), ("amd64", ""), ("arm64", "arm64")] {
            let mut field = name.to_owned();
            normalize(&mut field).unwrap();
            assert_eq!((field.as_str(), stated(&field)), (stored, stated(name)));
        }
        for bad in ["AMD64", "linux/amd64", "arm64\n", &"a".repeat(NAME_MAX + 1)] {
            assert!(normalize(&mut bad.to_owned()).is_err(), "{bad}");
        }
    }
}
