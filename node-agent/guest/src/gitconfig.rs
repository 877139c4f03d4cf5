//! Builds a system git configuration that starts with the client's identity. Settings from the
//! image, the user or a repository come later and take precedence.

use towline_proto::v1::GitIdentity;

/// Returns the identity followed by the image's configuration.
pub fn with_identity(identity: &GitIdentity, image: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    for (key, value) in [("name", &identity.name), ("email", &identity.email)] {
        // Admission already limits the length and rejects control characters. Skip any value that
        // has them.
        if !value.is_empty() && !value.chars().any(char::is_control) {
            if text.is_empty() {
                text.extend_from_slice(b"[user]\n");
            }
            text.extend_from_slice(format!("\t{key} = \"{}\"\n", escaped(value)).as_bytes());
        }
    }
    text.extend_from_slice(image);
    text
}

/// Escapes quotes and backslashes, the only special characters in a quoted value.
fn escaped(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::print_stderr, reason = "a skipped test prints its reason")]

    use super::*;
    use std::process::Command;

    fn identity(name: &str, email: &str) -> GitIdentity {
        GitIdentity { name: name.into(), email: email.into() }
    }

    #[test]
    fn empty_and_multiline_values_are_omitted() {
        assert_eq!(with_identity(&identity("", ""), b"[core]\n"), b"[core]\n");
        let text = with_identity(&identity("a\n[core]\nx = y", "b@c"), b"");
        assert_eq!(text, b"[user]\n\temail = \"b@c\"\n");
    }

    #[test]
    fn values_round_trip_through_git() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("gitconfig");
        let get = |key: &str| {
            let output =
                Command::new("git").args(["config", "--file"]).arg(&file).arg(key).output();
            output.map(|output| String::from_utf8(output.stdout).unwrap().trim_end().to_owned())
        };
        for name in ["Ada Lovelace", "Å \"quoted\" \\ back", "# not ; a comment", " spaces "] {
            std::fs::write(
                &file,
                with_identity(&identity(name, "a@b"), b"[core]\n\tpager = cat\n"),
            )
            .unwrap();
            match get("user.name") {
                Ok(got) => assert_eq!(got, name.trim_end()),
                Err(_) => return eprintln!("SKIPPED: git is not installed"),
            }
            assert_eq!(get("core.pager").unwrap(), "cat");
        }
        // The image's own identity wins.
        std::fs::write(&file, with_identity(&identity("Ada", "a@b"), b"[user]\n\tname = Bob\n"))
            .unwrap();
        assert_eq!(get("user.name").unwrap(), "Bob");
    }
}
