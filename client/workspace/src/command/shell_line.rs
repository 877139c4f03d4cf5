//! Explains a command that was not found because only a shell could run it. As with Docker, a
//! command's first word is a program, and no shell reads it.

use towline_sdk::human;

/// Characters that a shell interprets, and that the name of a program rarely has.
const SYNTAX: &[char] = &[' ', '\t', '\n', ';', '&', '|', '<', '>', '(', ')', '$', '`', '*'];

/// The builtins and keywords of bash that are usually not programs too.
const BUILTINS: &[&str] = &[
    ".", "alias", "command", "declare", "eval", "exec", "exit", "export", "hash", "history",
    "jobs", "popd", "pushd", "read", "set", "shopt", "source", "time", "trap", "type", "ulimit",
    "umask", "unset", "wait",
];

/// Longer commands are not repeated in a hint.
const QUOTED_MAX: usize = 200;

/// Returns a hint if the first word of `argv` is an assignment, a shell line or a builtin.
pub(super) fn advice(argv: &[Vec<u8>]) -> Option<String> {
    let words: Vec<_> = argv.iter().map(|word| String::from_utf8_lossy(word)).collect();
    let words: Vec<&str> = words.iter().map(AsRef::as_ref).collect();
    let (first, rest) = words.split_first()?;

    let hint = if !rest.is_empty()
        && let Some(name) = assigned(first)
    {
        // The value may be a secret, so it is left out.
        format!("no shell reads the command: set the variable with `-e {name}=VALUE` before it")
    } else if first.contains(SYNTAX) || assigned(first).is_some() {
        let line = format!("{first} {}", join(rest));
        format!(
            "no shell reads the command: run a shell line as `sh -c {}`",
            quote(line.trim_end())
        )
    } else if *first == "cd" {
        "`cd` is built into the shell: `-w DIR` sets a command's working directory, which is \
         otherwise your current one"
            .to_owned()
    } else if BUILTINS.contains(first) {
        format!(
            "`{first}` is built into the shell: run `bash -c {}`, with any command that depends on \
             it in the same line",
            quote(&join(&words))
        )
    } else {
        return None;
    };
    Some(human::printable(&hint))
}

/// Returns the variable that a word such as `CI=1` sets.
fn assigned(word: &str) -> Option<&str> {
    let (name, _) = word.split_once('=')?;
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    (is_name && !name.is_empty() && name.len() <= QUOTED_MAX).then_some(name)
}

fn join(words: &[&str]) -> String {
    shlex::try_join(words.iter().copied()).unwrap_or_default()
}

fn quote(line: &str) -> String {
    if line.len() > QUOTED_MAX || line.contains(char::is_control) {
        return "'LINE'".to_owned();
    }
    format!("'{}'", line.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice_for(words: &[&str]) -> Option<String> {
        advice(&words.iter().map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>())
    }

    #[test]
    fn what_needs_a_shell_gets_its_remedy() {
        for (words, remedy) in [
            (&["cd src && ls"][..], "`sh -c 'cd src && ls'`"),
            (&["./run.sh --fast", "now"], "`sh -c './run.sh --fast now'`"),
            (&["echo 'a'"], r"`sh -c 'echo '\''a'\'''`"),
            (&["CI=1 make"], "`sh -c 'CI=1 make'`"),
            (&["a\nb"], "`sh -c 'LINE'`"),
            (&["FLAGS=-a -b", "make"], "`-e FLAGS=VALUE`"),
            (&["cd", "src"], "`-w DIR`"),
            (&["source", "env.sh"], "`bash -c 'source env.sh'`"),
        ] {
            let hint = advice_for(words).unwrap();
            assert!(hint.contains(remedy), "{hint}");
        }
    }

    #[test]
    fn a_program_gets_no_advice() {
        for words in [&[][..], &["pytest", "a b"], &["./bin/a=b", "c"], &["g++"]] {
            assert_eq!(advice_for(words), None, "{words:?}");
        }
    }
}
