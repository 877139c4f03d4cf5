//! Finds the images and the files that a Dockerfile refers to. Pure.
//!
//! The builder interprets and validates the Dockerfile. This scan never fails: a source that it
//! cannot read stands for the whole context.

use std::collections::{BTreeMap, BTreeSet};

/// Maximum length of a word after its variables are replaced.
const WORD_MAX: usize = 4096;

/// The external inputs of a Dockerfile.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct References {
    /// The images of `FROM`, `COPY --from` and `RUN --mount`.
    pub(super) images: BTreeSet<String>,
    /// The patterns of the paths that are read from the context.
    pub(super) sources: Vec<String>,
}

pub(super) fn references(text: &str, args: &BTreeMap<String, String>) -> References {
    let (mut found, mut globals) = (References::default(), BTreeMap::new());
    let (mut stages, mut in_stage) = (BTreeSet::from(["scratch".to_owned()]), false);
    for line in instructions(text) {
        let (verb, rest) = line.trim().split_once(char::is_whitespace).unwrap_or_default();
        let words: Vec<&str> = rest.split_whitespace().collect();
        let (flags, words) =
            words.split_at(words.iter().take_while(|it| it.starts_with("--")).count());
        let mut images = Vec::new();
        match verb.to_ascii_uppercase().as_str() {
            "ARG" if !in_stage => {
                for word in words {
                    let (name, default) = word.split_once('=').unwrap_or((word, ""));
                    let value =
                        args.get(name).cloned().unwrap_or_else(|| expand(default, &globals));
                    globals.insert(name.to_owned(), value);
                }
            }
            "FROM" => images.extend(words.first().copied()),
            "COPY" | "ADD" => match flags.iter().find_map(|it| it.strip_prefix("--from=")) {
                Some(image) => images.push(image),
                None => found.sources.extend(sources(words)),
            },
            "RUN" => {
                for mount in flags.iter().filter_map(|it| it.strip_prefix("--mount=")) {
                    let option = |key: &str| mount.split(',').find_map(|it| it.strip_prefix(key));
                    match (option("from="), option("type=")) {
                        (Some(image), _) => images.push(image),
                        (None, None | Some("bind")) => {
                            let path = option("source=").or_else(|| option("src="));
                            found.sources.push(source(path.unwrap_or(".")));
                        }
                        (None, Some(_)) => {}
                    }
                }
            }
            _ => {}
        }
        let images = images.into_iter().map(|image| expand(image, &globals));
        found.images.extend(images.filter(|it| !stages.contains(&it.to_ascii_lowercase())));
        if verb.eq_ignore_ascii_case("FROM") {
            in_stage = true;
            stages.extend(words.get(2).map(|name| name.to_ascii_lowercase()));
        }
    }
    found
}

/// Joins continued lines and drops comments.
fn instructions(text: &str) -> Vec<String> {
    let mut directives = text.lines().take_while(|line| line.starts_with('#'));
    let has_backtick =
        directives.any(|line| line.replace(' ', "").eq_ignore_ascii_case("#escape=`"));
    let mut all = vec![String::new()];
    for line in text.lines().map(str::trim_end) {
        if line.is_empty() || line.trim_start().starts_with('#') {
            continue;
        }
        let continued = line.strip_suffix(if has_backtick { '`' } else { '\\' });
        if let Some(last) = all.last_mut() {
            last.push_str(continued.unwrap_or(line));
        }
        all.extend(continued.is_none().then(String::new));
    }
    all
}

/// Returns the sources among the arguments of `COPY`, in shell or JSON form.
fn sources(words: &[&str]) -> Vec<String> {
    let mut paths: Vec<String> = serde_json::from_str(&words.join(" "))
        .unwrap_or_else(|_| words.iter().map(|word| (*word).to_owned()).collect());
    paths.pop();
    paths
        .iter()
        .filter(|it| !it.starts_with("<<") && !it.contains("://"))
        .map(|it| source(it))
        .collect()
}

fn source(path: &str) -> String {
    let is_plain = !path.contains(['$', '"', '\'', '\\']) && !path.contains("..");
    if is_plain { path } else { "." }.to_owned()
}

/// Replaces `$NAME`, `${NAME}` and `${NAME:-DEFAULT}`, and removes quotes.
fn expand(word: &str, values: &BTreeMap<String, String>) -> String {
    let word = word.replace(['"', '\''], "");
    let (mut text, mut rest) = (String::new(), word.as_str());
    while let Some((before, after)) = rest.split_once('$').filter(|_| text.len() < WORD_MAX) {
        let end = after.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let braced = after.strip_prefix('{').and_then(|it| it.split_once('}'));
        let (variable, tail) = braced.unwrap_or_else(|| after.split_at(end.unwrap_or(after.len())));
        let (name, default) = variable.split_once(":-").unwrap_or((variable, ""));
        let value = values.get(name).filter(|it| !it.is_empty()).map_or(default, String::as_str);
        text.extend([before, value]);
        rest = tail;
    }
    (text + rest).chars().take(WORD_MAX).collect()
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
    fn sources_are_found_in_every_form() {
        let text = "FROM a\r\nCOPY --chown=1 a \\\r\n  # why\r\n  b* /to/\r\nADD [\"c d\", \"/to\"]\n\
                    ADD https://files.example/e /to\nRUN --mount=type=cache,target=/c \\\n \
                    --mount=source=f,target=/f true\nCOPY $DIR /to\n";
        assert_eq!(references(text, &BTreeMap::new()).sources, ["a", "b*", "c d", "f", "."]);
        let text = "# escape=`\nFROM a\nCOPY a `\n b /to\n";
        assert_eq!(references(text, &BTreeMap::new()).sources, ["a", "b"]);
    }
}
