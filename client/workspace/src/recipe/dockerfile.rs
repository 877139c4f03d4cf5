//! Finds the images and the files that a Dockerfile refers to. Pure.
//!
//! The builder interprets and validates the Dockerfile. This scan never fails: a source that it
//! cannot read stands for the whole context. The `parse-dockerfile` crate (0.1.9) is no substitute,
//! because it rejects a here-document after a command, as in `RUN cat <<EOF > /file`.

use std::collections::{BTreeMap, BTreeSet};

use super::variables::{Variables, WORD_MAX, expand};

/// The external inputs of a Dockerfile.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct References {
    /// The images of `FROM`, `COPY --from` and `RUN --mount`.
    pub(super) images: BTreeSet<String>,
    /// The names of images, as written, whose variables could not be replaced.
    pub(super) unresolved: BTreeSet<String>,
    /// The patterns of the paths that are read from the context.
    pub(super) sources: Vec<String>,
}

/// An instruction, with its continued lines joined.
#[derive(Debug, Clone, Default)]
pub(super) struct Instruction {
    /// The numbers of its first and last line, from 1.
    pub(super) line: usize,
    pub(super) last_line: usize,
    /// The number of the last line of its here-documents, or else `last_line`.
    pub(super) end_line: usize,
    /// The keyword in upper case.
    pub(super) verb: String,
    pub(super) rest: String,
}

impl Instruction {
    /// Returns the leading flags and the other words.
    pub(super) fn words(&self) -> (Vec<&str>, Vec<&str>) {
        let mut flags: Vec<&str> = self.rest.split_whitespace().collect();
        let words = flags.split_off(flags.iter().take_while(|word| word.starts_with("--")).count());
        (flags, words)
    }

    /// Returns the value of a flag, such as `--from=`.
    pub(super) fn flag(&self, prefix: &str) -> Option<&str> {
        self.words().0.into_iter().find_map(|flag| flag.strip_prefix(prefix))
    }
}

/// Returns the values of the arguments that are declared before the first stage.
pub(super) fn globals(all: &[Instruction], args: &BTreeMap<String, String>) -> Variables {
    let mut globals = Variables::new();
    let preamble = all.iter().take_while(|instruction| instruction.verb != "FROM");
    let declarations = preamble.filter(|instruction| instruction.verb == "ARG");
    for word in declarations.flat_map(|instruction| instruction.words().1) {
        let declaration = word.split_once('=');
        let name = declaration.map_or(word, |(name, _)| name);
        let value = match (args.get(name), declaration) {
            (Some(value), _) => Some(value.clone()),
            (None, Some((_, default))) => expand(default, &globals),
            (None, None) => continue,
        };
        globals.insert(name.to_owned(), value);
    }
    globals
}

pub(super) fn references(text: &str, args: &BTreeMap<String, String>) -> References {
    let all = instructions(text);
    let globals = globals(&all, args);
    let mut stages = BTreeSet::from(["scratch".to_owned()]);
    let mut references = References::default();

    for instruction in &all {
        let (flags, words) = instruction.words();
        let mut images = Vec::new();
        match instruction.verb.as_str() {
            "FROM" => images.extend(words.first().copied()),
            "COPY" | "ADD" => match instruction.flag("--from=") {
                Some(image) => images.push(image),
                None => references.sources.extend(sources(&words)),
            },
            "RUN" => {
                for mount in flags.iter().filter_map(|flag| flag.strip_prefix("--mount=")) {
                    match (mount_option(mount, "from="), mount_option(mount, "type=")) {
                        (Some(image), _) => images.push(image),
                        (None, None | Some("bind")) => {
                            let path = mount_option(mount, "source=")
                                .or_else(|| mount_option(mount, "src="));
                            references.sources.push(source(path.unwrap_or(".")));
                        }
                        (None, Some(_)) => {}
                    }
                }
            }
            _ => {}
        }

        // The name of an earlier stage is not an image.
        for word in images {
            match expand(word, &globals) {
                Some(image) if stages.contains(&image.to_ascii_lowercase()) => {}
                Some(image) => _ = references.images.insert(image),
                None => _ = references.unresolved.insert(word.to_owned()),
            }
        }
        if instruction.verb == "FROM" {
            stages.extend(words.get(2).map(|name| name.to_ascii_lowercase()));
        }
    }
    references
}

/// Returns the value of an option of `RUN --mount`. `key` includes the `=`.
fn mount_option<'a>(mount: &'a str, key: &str) -> Option<&'a str> {
    mount.split(',').find_map(|option| option.strip_prefix(key))
}

/// Returns whether a directive makes the backtick continue lines, instead of the backslash.
pub(super) fn escapes_with_backtick(text: &str) -> bool {
    let mut directives = text.lines().take_while(|line| line.starts_with('#'));
    directives.any(|line| line.replace(' ', "").eq_ignore_ascii_case("#escape=`"))
}

/// Joins continued lines, and drops comments and the bodies of here-documents.
pub(super) fn instructions(text: &str) -> Vec<Instruction> {
    let has_backtick = escapes_with_backtick(text);

    let mut all = Vec::new();
    let mut joined = String::new();
    let mut first = None;

    // The last line with each text, by which a here-document's end is known to exist without a
    // search.
    let last_occurrence: BTreeMap<&str, usize> = text.lines().map(str::trim).zip(1..).collect();

    // A final empty instruction ends one whose last line is continued.
    let mut lines = (1..).zip(text.lines().map(str::trim_end).chain([" "]));
    while let Some((last_line, text)) = lines.next() {
        if text.is_empty() || text.trim_start().starts_with('#') {
            continue;
        }

        let continued = text.strip_suffix(if has_backtick { '`' } else { '\\' });
        joined.push_str(continued.unwrap_or(text));
        let line = *first.get_or_insert(last_line);
        if continued.is_some() {
            continue;
        }

        let (verb, rest) = joined.trim().split_once(char::is_whitespace).unwrap_or_default();

        // Skip the bodies of the instruction's here-documents.
        let mut position = last_line;
        for end in rest.split_whitespace().filter_map(here_document) {
            // If no later line has the delimiter, the `<<` was something else, such as a shift.
            if last_occurrence.get(end).is_none_or(|&number| number <= position) {
                break;
            }
            if let Some((number, _)) = lines.find(|(_, text)| text.trim_start() == end) {
                position = number;
            }
        }

        all.push(Instruction {
            line,
            last_line,
            end_line: position,
            verb: verb.to_ascii_uppercase(),
            rest: rest.into(),
        });
        joined = String::new();
        first = None;
    }
    all
}

/// Returns the delimiter of a word such as `<<-"EOF"`.
fn here_document(word: &str) -> Option<&str> {
    let name = word.strip_prefix("<<")?.trim_start_matches('-').trim_matches(['"', '\'']);
    name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_').then_some(name)
}

/// Returns the sources among the arguments of `COPY`, in shell or JSON form.
pub(super) fn sources(words: &[&str]) -> Vec<String> {
    let mut paths: Vec<String> = serde_json::from_str(&words.join(" "))
        .unwrap_or_else(|_| words.iter().map(|word| (*word).to_owned()).collect());
    paths.pop();
    paths
        .iter()
        .filter(|word| !word.starts_with("<<") && !word.contains("://"))
        .map(|word| source(word))
        .collect()
}

fn source(path: &str) -> String {
    let is_plain = !path.contains(['$', '"', '\'', '\\']) && !path.contains("..");
    if is_plain { path } else { "." }.to_owned()
}

/// Fuzz entry point: scans arbitrary bytes as a Dockerfile.
pub fn fuzz(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let args = BTreeMap::from([("TAG".to_owned(), "$TAG ${".to_owned())]);
    for image in references(&text, &args).images {
        assert!(image.len() <= WORD_MAX);
    }
    for instruction in instructions(&text) {
        assert!((1..=instruction.last_line).contains(&instruction.line));
        // A continuation in the last line ends after it.
        assert!(instruction.last_line <= text.lines().count() + 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_exclude_stages_and_follow_arguments() {
        let text = "ARG TAG=1\nARG BASE=\"base:$TAG\"\nfrom --platform=linux/amd64 ${BASE} as Tools\n\
                    FROM tools\nCOPY --from=other:${X:-3} /a /b\nFROM scratch\n\
                    RUN --mount=type=bind,from=third,target=/x true\n";
        let found = references(text, &[("TAG".into(), "2".into())].into());
        assert_eq!(Vec::from_iter(found.images), ["base:2", "other:3", "third"]);
        assert!(found.sources.is_empty());
    }

    #[test]
    fn an_argument_without_a_value_is_unset_and_an_unknown_one_is_reported() {
        let text =
            "ARG R B\nARG SHORT=${R%.*}\nFROM ${R:+$R/}app:1\nFROM ${B-app:2}\nFROM $SHORT\n";
        let found = references(text, &[("R".into(), "a.example".into())].into());
        assert_eq!(Vec::from_iter(found.images), ["a.example/app:1", "app:2"]);
        assert_eq!(Vec::from_iter(found.unresolved), ["$SHORT"]);
    }

    #[test]
    fn only_a_terminated_here_document_hides_its_lines() {
        let text = "FROM a\nRUN cat <<A <<-B\nCOPY no /\nA\nCOPY no /\n\tB\n\
                    RUN echo $((1 <<A ))\nCOPY yes /\nRUN cat <<C\nCOPY too /\n";
        assert_eq!(references(text, &BTreeMap::new()).sources, ["yes", "too"]);
    }

    #[test]
    fn sources_are_found_in_every_form() {
        let text = "FROM a\r\nCOPY --chown=1 a \\\r\n  # why\r\n  b* /to/\r\nADD [\"c d\", \"/to\"]\n\
                    ADD https://files.example/e /to\nRUN --mount=type=cache,target=/c \\\n \
                    --mount=source=f,target=/f true\nCOPY $DIR /to\n";
        assert_eq!(references(text, &BTreeMap::new()).sources, ["a", "b*", "c d", "f", "."]);
        let text = "# escape=`\nFROM a\nCOPY a `\n b /to\n";
        assert_eq!(references(text, &BTreeMap::new()).sources, ["a", "b"]);
    }
}
