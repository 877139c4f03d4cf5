//! The text of the system git configuration, which starts by including the client's identity.
//! Settings from the image, the user or a repository come later and take precedence.

use towline_proto::v1::GitIdentity;

use crate::etc::lines;

/// The file with the identity. It is on a tmpfs, so no copy of /etc/gitconfig reveals it.
pub(crate) const IDENTITY: &str = "/run/towline/gitconfig";
const SECTION: &[u8] = b"[include]\n";

fn path_line() -> Vec<u8> {
    format!("\tpath = {IDENTITY}\n").into_bytes()
}

/// Returns the lines that include [`IDENTITY`].
pub(crate) fn include() -> Vec<u8> {
    [SECTION, &path_line()].concat()
}

/// Returns whether a configuration includes [`IDENTITY`].
pub(crate) fn has_include(text: &[u8]) -> bool {
    let wanted = path_line();
    lines(text).any(|line| line == wanted)
}

/// Returns a configuration without [`include()`]. The section stays if git has added a key to it.
pub(crate) fn without_include(text: &[u8]) -> Vec<u8> {
    let mut all: Vec<&[u8]> = lines(text).collect();
    let wanted = path_line();
    let Some(at) = all.iter().position(|line| *line == wanted) else { return text.to_vec() };
    all.remove(at);

    let mut initials = all[at..].iter().filter_map(|line| line.trim_ascii().first());
    let has_key = initials.find(|byte| !b"#;".contains(byte)).is_some_and(|byte| *byte != b'[');
    if !has_key && all[..at].last() == Some(&SECTION) {
        all.remove(at - 1);
    }
    all.concat()
}

/// Returns the identity followed by another configuration.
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

    /// Makes the same edits with git to a file that has the include and to one that lacks it.
    #[test]
    fn removing_the_include_leaves_the_settings_of_any_edit() {
        let edits: [&[&str]; 5] = [
            &["core.abbrev", "12"],
            &["user.name", "Bob"],
            &["--add", "include.path", "/other"],
            &["--unset", "core.pager"],
            &["--remove-section", "core"],
        ];
        let dir = tempfile::tempdir().unwrap();
        let git = |name: &str, words: &[&str]| {
            let mut command = Command::new("git");
            let output = command.args(["config", "--file"]).arg(dir.path().join(name)).args(words);
            String::from_utf8(output.output().unwrap().stdout).unwrap()
        };
        let settings = |name: &str| {
            let mut all: Vec<String> = git(name, &["--list"]).lines().map(Into::into).collect();
            all.sort();
            all
        };
        for image in ["", "# a\n\n[core]\n\tpager = cat\n", "[include]\n\tpath = /a\n"] {
            let ours = [include(), image.into()].concat();
            assert_eq!(without_include(&ours), image.as_bytes());
            for pair in edits.iter().flat_map(|first| edits.map(|second| [*first, second])) {
                std::fs::write(dir.path().join("ours"), &ours).unwrap();
                std::fs::write(dir.path().join("plain"), image).unwrap();
                for edit in pair {
                    git("ours", edit);
                    git("plain", edit);
                }
                let edited = std::fs::read(dir.path().join("ours")).unwrap();
                assert!(has_include(&edited), "{image:?} {pair:?}");
                std::fs::write(dir.path().join("ours"), without_include(&edited)).unwrap();
                assert_eq!(settings("ours"), settings("plain"), "{image:?} {pair:?}");
            }
        }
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
