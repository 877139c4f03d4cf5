//! Compares the small trees with the whole one.

use std::ffi::OsString;

use clap::{Arg, FromArgMatches as _};

use super::*;
use crate::cli::{Cli, command, match_words};

const NAMES: [&str; 2] = ["exec", "run"];

/// Describes all that a command's arguments and groups mean for parsing.
fn describe(mut tree: Command, name: &str) -> Vec<String> {
    tree.build();
    let command = tree.find_subcommand(name).unwrap();
    let without_help =
        |it: &Arg| it.clone().help(None).long_help(None).help_heading(None).display_order(0);

    // The headings reorder the flags, which means nothing for parsing.
    let arguments = command.get_arguments().map(|it| format!("{:?}", without_help(it)));
    let mut lines: Vec<String> = arguments.collect();
    lines.sort();
    lines.extend(command.get_groups().map(|group| format!("{group:?}")));
    lines
}

fn parse(tree: &mut Command, line: &[OsString]) -> Option<String> {
    let matches = match_words(tree, line).ok()?;
    Some(format!("{:?}", Cli::from_arg_matches(&matches).unwrap()))
}

#[test]
fn a_small_tree_has_the_arguments_of_the_whole_one() {
    for name in NAMES {
        assert_eq!(describe(tree(name).unwrap(), name), describe(command(), name));
    }
}

#[test]
fn both_trees_read_every_short_line_alike() {
    let words = ["", "--", "web", "-it", "-q", "-V", "--rm", "--sandbox=a", "--context=b", "--x"];
    for name in NAMES {
        let mut small = tree(name).unwrap();
        let mut whole = command();
        let mut accepted_lines = 0;

        // Each number picks four words by its digits, and the first of them precedes the command.
        for number in (0..10_000).step_by(23) {
            let [first, rest @ ..] = [1, 10, 100, 1000].map(|place| words[number / place % 10]);
            let line = ["tow", first, name].into_iter().chain(rest);
            let line: Vec<OsString> = line.filter(|it| !it.is_empty()).map(Into::into).collect();

            let parsed = parse(&mut small, &line);
            assert_eq!(parsed, parse(&mut whole, &line), "{line:?}");
            accepted_lines += usize::from(parsed.is_some());
        }
        assert!(accepted_lines > 10, "{name}: {accepted_lines}");
    }
}
