//! Finds the rules of a `.towignore` or a policy that cannot match the paths that their author meant.
//! Pure.
//!
//! Such a rule is silently ineffective, and the files that it should exclude are uploaded.

use std::path::Path;

use crate::classes::{Class, Rules};
use crate::direction;
use crate::path::TreePath;
use crate::patterns::{Grammar, numbered_lines};
use crate::restrictions::Restrictions;

/// Maximum number of rules reported per file.
const REPORTED_MAX: usize = 10;
/// Maximum number of characters quoted from a rule.
const QUOTED_MAX: usize = 80;

/// Why a rule cannot match, and how to correct it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Flaw {
    #[error("remove `./`; a leading `/` anchors a pattern to this directory")]
    Dot,
    #[error("a pattern applies only below the directory of its file")]
    Outside,
    #[error("remove the folder's path, because a leading `/` stands for this directory")]
    Absolute,
    #[error("remove the doubled `/`")]
    EmptyComponent,
    #[error("separate directories with `/`, because `\\` is an escape")]
    Backslash,
    #[error("a comment needs a line of its own")]
    Comment,
    #[error("remove the white space before it")]
    Indented,
    #[error("remove the quotes")]
    Quoted,
    #[error("a one-way rule is `up: PATTERN` or `down: PATTERN`, without `!`")]
    Direction,
    #[error("a one-way rule belongs in the `.towignore` at the root of the folder")]
    NotAtRoot,
    #[error("its parent `{0}` is ignored; include that with `!`, and ignore its content with `/*`")]
    IgnoredParent(TreePath),
}

/// Describes each ineffective rule in the `.towignore` of `directory`, which `rules` has entered.
/// `folder` is the folder's absolute path, with which no rule should start.
pub(crate) fn dead_rules(
    file: &[u8],
    directory: Option<&TreePath>,
    rules: &Rules,
    folder: Option<&Path>,
) -> Vec<String> {
    let name = directory.map_or_else(|| ".towignore".into(), |path| format!("{path}/.towignore"));
    let lines = numbered_lines(file, Grammar::Towignore).unwrap_or_default();
    let descriptions = lines.into_iter().filter_map(|(number, line)| {
        let line = str::from_utf8(&line).ok()?.trim_end();
        let flaw = flaw(line, directory, rules).or_else(|| absolute(line, folder?))?;
        let quoted: String = line.chars().take(QUOTED_MAX).collect();
        Some(format!("{name}:{number}: `{quoted}` can never match: {flaw}"))
    });
    descriptions.take(REPORTED_MAX).collect()
}

/// Describes each file rule of a policy that starts with `folder`, the folder's absolute path.
pub(crate) fn dead_restrictions(restrictions: &Restrictions, folder: &Path) -> Vec<String> {
    let patterns = restrictions.absolute_patterns(folder).into_iter().take(REPORTED_MAX);
    patterns
        .map(|pattern| {
            format!("the policy's file rule `{pattern}` can never match: {}", Flaw::Absolute)
        })
        .collect()
}

fn flaw(line: &str, directory: Option<&TreePath>, rules: &Rules) -> Option<Flaw> {
    if line.trim_start().starts_with('#') {
        return None;
    }
    let included = match direction::parse(line) {
        Some(_) if directory.is_some() => return Some(Flaw::NotAtRoot),
        Some((_, pattern)) => Some(pattern),
        None if resembles_direction(line) => return Some(Flaw::Direction),
        None => line.strip_prefix('!'),
    };
    spelling(included.unwrap_or(line)).or_else(|| ignored_parent(included?, directory, rules))
}

fn absolute(line: &str, folder: &Path) -> Option<Flaw> {
    let pattern =
        direction::parse(line).map_or(line.trim_start_matches('!'), |(_, pattern)| pattern);
    let inside = Path::new(pattern).strip_prefix(folder).ok()?;
    inside.components().next().map(|_| Flaw::Absolute)
}

fn resembles_direction(line: &str) -> bool {
    let word = line.split_once(':').map(|(word, _)| word.trim_start_matches('!').trim_end());
    word.is_some_and(|word| {
        ["up", "down", "upload", "download"].iter().any(|known| word.eq_ignore_ascii_case(known))
    })
}

fn spelling(pattern: &str) -> Option<Flaw> {
    let is_quoted =
        ['"', '\''].into_iter().any(|quote| pattern.starts_with(quote) && pattern.ends_with(quote));
    // A backslash before a letter or digit escapes nothing, so it was meant as a separator.
    let unescaped = pattern.replace("\\\\", "");
    let has_backslash_separator =
        unescaped.split('\\').skip(1).any(|rest| rest.starts_with(char::is_alphanumeric));

    Some(if pattern.starts_with([' ', '\t']) {
        Flaw::Indented
    } else if is_quoted {
        Flaw::Quoted
    } else if ["\t#", " # ", "/ #", "  #"].iter().any(|start| pattern.contains(start)) {
        Flaw::Comment
    } else if has_backslash_separator || pattern.starts_with(".\\") {
        Flaw::Backslash
    } else if has_component(pattern, "..")
        || pattern.starts_with("~/")
        || pattern.starts_with("$HOME/")
    {
        Flaw::Outside
    } else if has_component(pattern, ".") {
        Flaw::Dot
    } else if pattern.contains("//") {
        Flaw::EmptyComponent
    } else {
        return None;
    })
}

fn has_component(pattern: &str, name: &str) -> bool {
    pattern.split('/').any(|component| component == name)
}

/// Finds an ignored directory above an included path. A scan never enters it.
fn ignored_parent(pattern: &str, directory: Option<&TreePath>, rules: &Rules) -> Option<Flaw> {
    let (parents, _) = pattern.trim_matches('/').rsplit_once('/')?;
    let mut above = directory.cloned();
    for name in parents.split('/').take_while(|name| !name.contains(['*', '?', '[', '{', '\\'])) {
        let path = match &above {
            Some(above) => above.join(name.as_bytes()).ok()?,
            None => TreePath::from_bytes(name.as_bytes()).ok()?,
        };
        if rules.class_untracked(&path, true) == Class::Ignored {
            return Some(Flaw::IgnoredParent(path));
        }
        above = Some(path);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::classes::RuleFiles;

    fn rules(git: &str, tow: &str) -> Rules {
        let mut rules = Rules::new(true, true, b"", Default::default());
        rules.enter(None, &RuleFiles { git: git.into(), tow: tow.into() }, false);
        rules
    }

    fn path(text: &str) -> TreePath {
        TreePath::from_bytes(text.as_bytes()).unwrap()
    }

    #[test]
    fn a_reported_rule_really_misses_its_path() {
        for (line, meant, expected) in [
            ("./secret", "secret", Flaw::Dot),
            ("a/../secret", "secret", Flaw::Outside),
            ("~/secret", "secret", Flaw::Outside),
            ("a//secret", "a/secret", Flaw::EmptyComponent),
            ("a\\secret", "a/secret", Flaw::Backslash),
            ("secret # keys", "secret", Flaw::Comment),
            ("  secret", "secret", Flaw::Indented),
            ("\"my secret\"", "my secret", Flaw::Quoted),
            ("Up: secret", "secret", Flaw::Direction),
            ("down: !secret", "secret", Flaw::Direction),
        ] {
            let rules = rules("", line);
            assert_eq!(flaw(line, None, &rules), Some(expected), "{line}");
            assert_eq!(rules.class(&path(meant), true), Class::Sync, "{line}");
            assert_eq!(rules.directions().of(&path(meant), true), None, "{line}");
        }
    }

    #[test]
    fn only_rules_that_start_with_the_folders_path_are_absolute() {
        let file = "/app/keys\n!/app/dist/\nup: /app/data\n/app\n/apple/keys\napp/keys\n";
        let found = dead_rules(file.as_bytes(), None, &rules("", ""), Some(Path::new("/app")));
        assert_eq!(found.len(), 3, "{found:?}");
        assert!(found[2].starts_with(".towignore:3:"), "{found:?}");
    }

    #[test]
    fn a_policys_rule_is_reported_if_it_misses_the_absolute_path_that_it_names() {
        let hide = ["/app/keys/", "/app/*.csv", "/app", "/apple/keys", "/app/logs", "logs"];
        let read_only = ["/app/ci", "/app/logs/today"];
        let restrictions =
            Restrictions::new(&hide.map(String::from), &read_only.map(String::from)).unwrap();
        let folder = Path::new("/app");
        assert_eq!(restrictions.absolute_patterns(folder), ["/app/keys/", "/app/*.csv", "/app/ci"]);
        assert!(dead_restrictions(&restrictions, folder)[0].contains("`/app/keys/`"));

        // A volume's patterns are also relative to its parent.
        let volume = restrictions.relative_to(vec!["/".into()]).for_tree(folder.to_owned());
        assert_eq!(dead_restrictions(&volume, folder), [""; 0]);
    }

    #[test]
    fn rules_that_work_are_not_reported() {
        let file = "# a\n  # b\n\n/a/**/b\n*.{key,crt}\n\\#x\n\\!x\nmy file\na#b\n.env\n...\n \n\
                    up: /data/\nout/*\n!out/keep\n!/dist/\n!dist/a\nupdate:log\n";
        assert_eq!(dead_rules(file.as_bytes(), None, &rules("dist/", file), None), [""; 0]);
    }

    #[test]
    fn rules_below_an_ignored_directory_are_reported_with_their_line() {
        let file = "# output\r\nout/\r\n!out/keep\r\ndown: /dist/app/\r\n";
        let found = dead_rules(file.as_bytes(), None, &rules("dist/", file), None);
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].starts_with(".towignore:3: `!out/keep`"), "{found:?}");
        assert!(found[1].contains("its parent `dist`"), "{found:?}");
        assert_eq!(flaw("up: a", Some(&path("sub")), &rules("", "")), Some(Flaw::NotAtRoot));
    }
}
