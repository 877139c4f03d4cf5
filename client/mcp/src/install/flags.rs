//! Compares a new entry's command line with the installed one, so that no restriction is lost
//! unnoticed. Almost any flag can restrict an agent, so all are treated alike.

use std::path::Path;

use super::{Entry, Installed};

/// The number of words in `mcp serve` and `mcp gateway`, with which a new entry's arguments start.
const SUBCOMMAND_WORDS: usize = 2;
const CONTEXT: &str = "--context";

/// Gives an entry the flags of the installed one, in place of all its own but `--context`.
pub fn inherit(installed: &Installed, entry: &mut Entry) {
    let (_, Some(words)) = divide(installed, entry) else { return };
    let own = entry.args.split_off(SUBCOMMAND_WORDS);
    let context = flags(&own).find(|flag| parse(flag).0 == CONTEXT);
    let inherited = flags(&words).filter(|flag| context.is_none() || parse(flag).0 != CONTEXT);
    entry.args.extend(context.into_iter().chain(inherited).flatten().cloned());
}

/// Returns the parts of the installed command line that an entry lacks: a program that wrapped
/// `tow`, and flags with their values.
pub fn dropped(installed: &Installed, entry: &Entry) -> Vec<String> {
    let (wrapper, words) = divide(installed, entry);
    let words = words.unwrap_or_default();
    let own: Vec<_> = flags(&entry.args).map(parse).collect();
    let missing = flags(&words).filter(|flag| !own.contains(&parse(flag)));
    wrapper.into_iter().chain(missing.map(|flag| flag.join(" "))).collect()
}

/// Returns the start of an installed command line unless that is `tow` itself, and the words of the
/// flags if it has the entry's subcommand.
fn divide(installed: &Installed, entry: &Entry) -> (Option<String>, Option<Vec<String>>) {
    let mut words = installed.args.clone();
    let mut wrapper = vec![installed.command.clone()];
    let subcommand = find_subcommand(&words, entry);
    if let Some((mcp, verb)) = subcommand {
        words.remove(verb);
        words.remove(mcp);
        // Global flags can stand between `tow` and the subcommand.
        let start = match words[..mcp].iter().rposition(|word| is_tow(word, entry)) {
            _ if is_tow(&installed.command, entry) => 0,
            Some(tow) => tow + 1,
            None => mcp,
        };
        wrapper.extend(words.drain(..start));
    } else {
        wrapper.append(&mut words);
    }

    let is_plain = wrapper.len() == 1 && (wrapper[0].is_empty() || is_tow(&wrapper[0], entry));
    let wrapper = if is_plain { None } else { Some(wrapper.join(" ")) };
    let flags = if subcommand.is_some() { Some(words) } else { None };
    (wrapper, flags)
}

/// Returns whether a word names the entry's program, in any directory.
fn is_tow(word: &str, entry: &Entry) -> bool {
    Path::new(word).file_name() == Path::new(&entry.command).file_name()
}

/// Returns the positions of the two words of the entry's subcommand.
fn find_subcommand(words: &[String], entry: &Entry) -> Option<(usize, usize)> {
    let verb = words.iter().position(|word| Some(word) == entry.args.get(1))?;
    let mcp = words[..verb].iter().rposition(|word| Some(word) == entry.args.first())?;
    Some((mcp, verb))
}

/// Returns the words of each flag.
fn flags(words: &[String]) -> impl Iterator<Item = &[String]> {
    words.chunk_by(|_, next| !next.starts_with('-'))
}

/// Returns a flag's name and value, whether or not `=` joins them.
fn parse(flag: &[String]) -> (&str, Option<&str>) {
    match flag[0].split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (&flag[0], flag.get(1).map(String::as_str)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(Into::into).collect()
    }

    fn installed(line: &str) -> Installed {
        let (command, args) = line.split_once(' ').unwrap_or((line, ""));
        Installed { command: command.into(), args: words(args) }
    }

    fn entry(flags: &str) -> Entry {
        Entry {
            name: "towline".into(),
            command: "/usr/bin/tow".into(),
            args: words(&format!("mcp serve {flags}")),
            keep_args: false,
            env: Vec::new(),
        }
    }

    #[test]
    fn an_entry_inherits_all_flags_but_a_replaced_context() {
        for (before, own, after, lost) in [
            ("", "--folder=a", "--folder=a", &[][..]),
            ("/old/tow mcp serve --no-sync", "--folder=a", "--no-sync", &[]),
            ("tow --context a mcp serve --policy none", "", "--context a --policy none", &[]),
            (
                "tow mcp --context a serve --keep",
                "--context=b",
                "--context=b --keep",
                &["--context a"],
            ),
            ("jail --net tow -q mcp serve --keep", "", "-q --keep", &["jail --net tow"]),
            ("/bin/narrow mcp serve --keep", "", "--keep", &["/bin/narrow"]),
            ("sh -c script", "", "", &["sh -c script"]),
            ("tow mcp gateway --policy none", "", "", &["tow mcp gateway --policy none"]),
        ] {
            let mut new = entry(own);
            inherit(&installed(before), &mut new);
            assert_eq!(new, entry(after), "{before}");
            assert_eq!(dropped(&installed(before), &new), lost, "{before}");
        }
    }

    #[test]
    fn a_flag_is_dropped_unless_it_is_repeated_with_its_value() {
        let before = installed("tow mcp serve --policy none --sandbox a --sandbox=b --no-sync");
        let lost = dropped(&before, &entry("--policy=dev --sandbox=a --keep"));
        assert_eq!(lost, ["--policy none", "--sandbox=b", "--no-sync"]);
    }
}
