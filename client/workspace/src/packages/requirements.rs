//! Reads pip's requirements, in a file of their own or in a Conda environment. Performs no IO.
//!
//! A build has no sources, so that an edit of them needs no new image. The requirements that lie in the
//! workspace folder, such as `-e .`, are therefore left to the sandbox.

use towline_filesync::TreePath;

/// The format of a file with requirements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// Each line is a requirement or an option.
    Pip,
    /// They are items of a list in YAML.
    Conda,
}

/// Resolves a path against a directory of the folder, unless the result is outside the folder.
pub(super) fn resolve(directory: Option<&TreePath>, path: &str) -> Option<TreePath> {
    if path.starts_with('/') {
        return None;
    }

    let mut components: Vec<&[u8]> = directory.into_iter().flat_map(TreePath::components).collect();
    for component in path.split('/') {
        match component {
            "" | "." => {}
            ".." => {
                components.pop()?;
            }
            name => components.push(name.as_bytes()),
        }
    }
    TreePath::from_components(&components).ok()
}

/// Returns the files that `-r` and `-c` include, as they are written.
pub(super) fn includes(text: &str, format: Format) -> Vec<String> {
    let mut paths = Vec::new();
    for line in join_lines(text).lines() {
        let Some(entry) = entry_of(line, format) else { continue };
        let value = option_value(entry, &["--requirement", "--constraint", "-r", "-c"]);
        if let Some(path) = value.filter(|value| !value.contains("://")) {
            paths.push(path.trim_start_matches("file:").to_owned());
        }
    }
    paths
}

/// Returns the text without the requirements that need the folder, or `None` if it has none.
pub(super) fn without_local(text: &str, format: Format) -> Option<String> {
    let mut remote = String::new();
    let mut has_local = false;
    for line in join_lines(text).lines() {
        let entry = entry_of(line, format).unwrap_or_default();

        // Any requirement may come from a directory of wheels.
        let links = option_value(entry, &["--find-links", "-f"]);
        if format == Format::Pip && links.is_some_and(|links| !links.starts_with("http")) {
            return Some(String::new());
        }

        if !is_local(entry, format) {
            remote.push_str(line);
        } else if format == Format::Conda {
            // Conda refuses an empty list, and pip is there in any case.
            let indentation = line.split('-').next().unwrap_or_default();
            remote.push_str(&format!("{indentation}- pip"));
        }
        has_local |= is_local(entry, format);
        remote.push('\n');
    }

    if has_local { Some(remote) } else { None }
}

fn join_lines(text: &str) -> String {
    text.replace("\r\n", "\n").replace("\\\n", "")
}

/// Returns the requirement or the option on a line, without its comment.
fn entry_of(line: &str, format: Format) -> Option<&str> {
    let line = line.split(" #").next()?.split("\t#").next()?.trim();
    match format {
        Format::Pip if line.starts_with('#') => None,
        Format::Pip => Some(line),
        Format::Conda => Some(unquote(line.strip_prefix("- ")?.trim_start())),
    }
}

/// Returns the value of an option with one of these names.
fn option_value<'a>(entry: &'a str, names: &[&str]) -> Option<&'a str> {
    let value = names.iter().find_map(|name| entry.strip_prefix(name))?;
    Some(unquote(value.trim_start_matches([' ', '\t', '='])))
}

fn unquote(text: &str) -> &str {
    text.trim_matches(['"', '\''])
}

/// Returns whether an entry is a directory or an archive, rather than a name or a remote address.
fn is_local(entry: &str, format: Format) -> bool {
    let editable = option_value(entry, &["--editable", "-e"]);
    if editable.is_none() && entry.starts_with('-') {
        return false;
    }

    let target = editable.unwrap_or(entry).split(';').next().unwrap_or_default();
    if target.starts_with('.') || target.starts_with("file:") || target.contains("@ file:") {
        return true;
    }
    if target.contains("://") || target.starts_with("git+") {
        return false;
    }

    // In Conda's own lists, a slash is part of a channel's name.
    let is_archive = [".whl", ".tar.gz", ".zip"].iter().any(|it| target.trim_end().ends_with(it));
    editable.is_some() || is_archive || format == Format::Pip && target.contains('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: [&str; 9] = [
        ".",
        "-e .",
        "-e.[dev]",
        "--editable=libs/core",
        "../shared ; python_version > '3'",
        "file:vendor/a",
        "core @ file:///srv/core",
        "a-1.0-py3-none-any.whl",
        "./a.whl \\\r\n    --hash=sha256:00",
    ];
    const REMOTE: [&str; 8] = [
        "numpy\t# see docs/cpu.md",
        "torch==2.5.1  # see docs/gpu.md",
        "a[b]>=1 ; sys_platform == 'linux'",
        "--extra-index-url https://wheels.example/cpu",
        "-f https://wheels.example/list.html",
        "-e git+https://forge.example/a.git#egg=a",
        "b @ https://wheels.example/b.whl",
        "-r more/base.txt",
    ];

    #[test]
    fn only_local_requirements_are_left_out_in_any_order() {
        for remote in REMOTE {
            assert_eq!(without_local(remote, Format::Pip), None, "{remote}");
            for local in LOCAL {
                for text in [format!("{local}\n{remote}"), format!("{remote}\r\n{local}\r\n")] {
                    assert_eq!(without_local(&text, Format::Pip).unwrap().trim(), remote, "{text}");
                }
            }
        }
        assert_eq!(without_local("-f wheels\na", Format::Pip).unwrap(), "");
    }

    #[test]
    fn an_environment_keeps_its_channels_and_a_valid_list() {
        let head = "channels:\n  - conda-forge/label/dev\ndependencies:\n  - pip:\n";
        assert_eq!(without_local(&format!("{head}    - a\n"), Format::Conda), None);
        let remote = without_local(&format!("{head}    - \"-e .\"\n"), Format::Conda);
        assert_eq!(remote.unwrap(), format!("{head}    - pip\n"));
    }

    #[test]
    fn includes_have_each_spelling() {
        let text = "-r a.txt # why\n-cb.txt\n--requirement=\"c d.txt\"\n# -r e.txt\n-r https://x.example/f";
        assert_eq!(includes(text, Format::Pip), ["a.txt", "b.txt", "c d.txt"]);
        assert_eq!(includes("-r a.txt\t# why", Format::Pip), ["a.txt"]);
        assert_eq!(includes("- pip:\n  - -r file:a.txt\n- r-base", Format::Conda), ["a.txt"]);
    }
}
