//! Tests the conventions of the command line over the whole tree, so that a new command follows them.

use std::ffi::OsString;

use clap::{Arg, Command, CommandFactory as _, FromArgMatches as _};

use super::conventions::{Omitted, SANDBOX_COMMANDS};
use super::{Cli, Verb, command, headings, parse, projects};

/// The commands without `--project`, by reason. A group stands for all of its commands.
const UNSCOPED_COMMANDS: &[(&str, &[&str])] = &[
    (
        "It concerns only this machine.",
        &[
            "completions",
            "context",
            "doctor",
            "help",
            "init",
            "mcp catalog",
            "mcp login",
            "mcp logout",
            "policy lists",
            "ssh-config",
            "version",
        ],
    ),
    (
        "It concerns the whole cluster.",
        &[
            "ca",
            "console",
            "df",
            "down",
            "image db",
            "member",
            "node",
            "pool",
            "status",
            "support-bundle",
            "up",
        ],
    ),
    (
        "The log's hash chain and limits span all projects.",
        &["audit enable", "audit export", "audit status", "audit verify"],
    ),
    ("It manages the set of projects.", &["project create", "project ls", "project rm"]),
    (
        "The user or token that it names determines the project.",
        &[
            "access revoke",
            "access rm",
            "access set-role",
            "access transfer",
            "login",
            "token revoke",
        ],
    ),
    (
        "It lends a user's rights to a program, which must stay in that user's project.",
        &["e2b env", "mcp gateway", "mcp install", "mcp serve"],
    ),
    ("It builds the templates for the keys of `tow e2b env`.", &["e2b setup"]),
];

/// The commands that read `--project` themselves, and so also work with an older control plane.
const COMMANDS_WITH_OWN_PROJECT: &[&str] = &[
    "disk create",
    "image inspect",
    "image rm",
    "key",
    "policy ceiling",
    "project add-user",
    "project set",
    "quota set",
    "rmi",
    "token create",
    "usage",
];

/// Returns each visible command with its words after `tow`.
fn all_commands() -> Vec<(String, Command)> {
    let mut pending = vec![(String::new(), command())];
    let mut all = Vec::new();
    while let Some((path, parent)) = pending.pop() {
        for child in parent.get_subcommands().filter(|child| !child.is_hide_set()) {
            let path = format!("{path} {}", child.get_name()).trim_start().to_owned();
            pending.push((path.clone(), child.clone()));
            all.push((path, child.clone()));
        }
    }
    all
}

fn help(argument: &Arg) -> String {
    argument.get_help().map(ToString::to_string).unwrap_or_default().to_lowercase()
}

/// Returns the parsed command, or the error.
fn parsed(line: &str) -> Result<String, String> {
    let words = ["tow"].into_iter().chain(line.split_whitespace()).map(OsString::from);
    parse(words).map(|cli| format!("{:?}", cli.verb)).map_err(|error| error.to_string())
}

#[test]
fn every_command_whose_argument_is_a_sandbox_follows_the_convention() {
    for (path, command) in all_commands() {
        let Some(first) = command.get_positionals().next().map(help) else { continue };
        let is_sandbox =
            first.contains("sandbox") && (first.contains(" id") || first.starts_with("sandbox"));
        let is_listed = SANDBOX_COMMANDS.iter().any(|(listed, _)| *listed == path);
        assert_eq!(is_sandbox, is_listed, "`tow {path}` and SANDBOX_COMMANDS disagree: {first}");
    }
}

#[test]
fn a_sandbox_is_named_in_the_same_way_everywhere_and_only_rm_requires_it() {
    for (path, omitted) in SANDBOX_COMMANDS {
        let rest = match *path {
            "exec" => "-- ls -l",
            "fan" => "--cmd true",
            "policy allow" | "policy revoke" => "api.example",
            "move" => "--node n2",
            "resize" => "--cpus 1",
            "save" => "app:1",
            "share" => "3000",
            _ => "",
        };
        let named = parsed(&format!("{path} web {rest}")).unwrap();
        assert!(named.contains("\"web\""), "{named}");
        for form in [
            "--sandbox web",
            "--sandbox=web",
            "--context other --sandbox web",
            "--project ls web",
            "--project ls --sandbox web",
        ] {
            assert_eq!(parsed(&format!("{path} {form} {rest}")).unwrap(), named, "{path} {form}");
        }
        let unnamed = parsed(&format!("{path} {rest}"));
        assert_eq!(unnamed.is_err(), *path == "rm", "{path}: {unnamed:?}");
        if *omitted == Omitted::Current {
            assert_eq!(unnamed, parsed(&format!("{path} . {rest}")), "{path}");
        }
    }
}

#[test]
fn every_command_takes_a_project_or_has_a_reason_not_to() {
    let all = all_commands();
    for (path, command) in all.iter().filter(|(_, command)| !command.is_subcommand_required_set()) {
        let covers = |listed: &&str| format!("{path} ").starts_with(&format!("{listed} "));
        let reason = UNSCOPED_COMMANDS.iter().find(|(_, listed)| listed.iter().any(covers));
        let flag = command.get_arguments().find(|flag| flag.get_long() == Some("project"));
        assert_ne!(
            flag.is_some(),
            reason.is_some(),
            "list `tow {path}` in either SCOPED_COMMANDS or UNSCOPED_COMMANDS"
        );
        let has_own = flag.is_some_and(|flag| flag.get_id() != projects::FLAG);
        assert_eq!(has_own, COMMANDS_WITH_OWN_PROJECT.iter().any(covers), "`tow {path}`");
    }
    let root = command();
    let unscoped = UNSCOPED_COMMANDS.iter().flat_map(|(_, listed)| *listed);
    for listed in unscoped.chain(projects::SCOPED_COMMANDS).chain(COMMANDS_WITH_OWN_PROJECT) {
        let command = listed.split(' ').try_fold(&root, Command::find_subcommand);
        assert!(command.is_some(), "there is no `tow {listed}`");
    }
}

#[test]
fn a_project_is_selected_only_by_the_flag_of_tow_itself() {
    for (line, expected) in [
        ("secret ls --project ml", Some("ml")),
        ("exec --project=ml -- ls", Some("ml")),
        ("save --project ml app:1", Some("ml")),
        ("checkpoint ls --project ml --sandbox web", Some("ml")),
        ("run uv --project ml", None),
        ("exec web uv --project ml", None),
    ] {
        let cli = parse(format!("tow {line}").split(' ').map(OsString::from)).unwrap();
        assert_eq!(cli.project.as_deref(), expected, "{line}");
    }
    for line in ["ls --project=", "prune --project a --all-projects", "pull x --project a --shared"]
    {
        assert!(parsed(line).unwrap_err().contains("--project"), "{line}");
    }
}

#[test]
fn a_sandbox_may_have_the_name_of_a_subcommand() {
    for (flagged, line) in [
        ("checkpoint --sandbox ls", "checkpoint -- ls"),
        ("checkpoint --name ls --sandbox rm", "checkpoint --name ls -- rm"),
        ("checkpoint list --sandbox ls", "checkpoint ls ls"),
        ("fan --sandbox ls --cmd true", "fan --cmd true -- ls"),
    ] {
        assert_eq!(parsed(flagged).unwrap(), parsed(line).unwrap(), "{flagged}");
    }
    assert!(parsed("checkpoint -- ls").unwrap().contains("verb: None"));
}

/// The derived tree is the released one, without the conventions.
#[test]
fn the_conventions_change_no_line_that_was_valid_without_them() {
    let words = ["web", "app:1", "--json", "--"];
    let mut lines = vec![String::new()];
    for index in 0..1 + 4 + 16 {
        lines.extend(words.map(|word| format!("{} {word}", lines[index])));
    }
    let mut released = Cli::command();
    for (path, _) in SANDBOX_COMMANDS {
        for line in lines.iter().map(|line| format!("{path}{line}")) {
            let matches = released.try_get_matches_from_mut(format!("tow {line}").split(' '));
            // `tow exec` decides about `-- NAME CMD` once it has asked the cluster.
            if line.starts_with("exec -- ") {
                continue;
            }
            let Ok(matches) = matches else { continue };
            let expected = format!("{:?}", Cli::from_arg_matches(&matches).unwrap().verb);
            assert_eq!(parsed(&line), Ok(expected), "{line}");
        }
    }
}

#[test]
fn each_idea_has_one_spelling() {
    for (path, command) in all_commands() {
        let name = command.get_name();
        assert!(
            !["remove", "delete", "destroy", "list"].contains(&name),
            "`tow {path}`: use `rm` or `ls`"
        );
        let has_long =
            |long| command.get_arguments().any(|argument| argument.get_long() == Some(long));
        for argument in command.get_arguments() {
            let flag = (argument.get_short(), argument.get_long());
            let context = format!("`tow {path}`: {flag:?}");
            let skips_a_question =
                help(argument).contains("confirmation") || help(argument).contains("asking");
            if skips_a_question || flag.0 == Some('y') || flag.1 == Some("yes") {
                assert_eq!(flag, (Some('y'), Some("yes")), "{context}");
            }
            if argument.get_value_names().is_some_and(|names| names[0] == "PROJECT") {
                assert!(has_long("project"), "{context}: a project is named with `--project`");
            }
            assert!(argument.get_visible_aliases().is_none_or(|all| all.is_empty()), "{context}");
            assert!(flag.1 != Some("memory") || flag.0 == Some('m'), "{context}");
            assert!(flag.0 != Some('q') && flag.1 != Some("quiet"), "{context}: `-q` is global");
        }
    }
}

#[test]
fn no_help_has_a_long_list_of_flags_under_one_heading() {
    for (path, command) in all_commands() {
        let mut counts = std::collections::BTreeMap::new();
        for flag in headings::visible_flags(&command) {
            *counts.entry(flag.get_help_heading()).or_insert(0) += 1;
        }
        for (heading, count) in counts {
            assert!(count <= headings::GROUP_MAX, "`tow {path}` has {count} flags in {heading:?}");
        }
    }
}

#[test]
fn commands_that_only_ask_accept_the_flags_of_a_creation_but_do_not_describe_one() {
    for name in ["offer", "why"] {
        let help = command().find_subcommand_mut(name).unwrap().render_long_help().to_string();
        assert!(help.contains("--cpus") && !help.contains("Create"), "{help}");
        parsed(&format!("{name} --private --name web --timeout 1h")).unwrap();
    }
}

#[test]
fn other_spellings_mean_the_same() {
    for (other, line) in [
        ("keys rotate", "ca rotate"),
        ("member remove a", "member rm a"),
        ("prune --force", "prune --yes"),
        ("prune -f", "prune -y"),
        ("quota set --cpus 1 --project a", "quota set a --cpus 1"),
        ("commit --sandbox web app:1", "save web app:1"),
        ("ttl 2h --sandbox web", "ttl web 2h"),
        ("exec -e A=1 --sandbox web ls -l", "exec -e A=1 web ls -l"),
        ("run -m 1g make", "run --memory 1g make"),
        ("ls -a", "ls"),
        ("ls -aq", "ls --names"),
        ("-q ls", "ls"),
        ("image ls -q", "images --quiet"),
        ("secret list", "secret ls"),
        ("ttl web 2h", "timeout web 2h"),
        ("run --disk 1g --network dev make", "run --disk-size 1g --policy dev make"),
        ("resize --disk=1g", "resize --disk-size=1g"),
        ("quota set a --disk 1g", "quota set a --disk-size 1g"),
        ("approve web --for 2h", "approve web --ttl 2h"),
        ("policy allow a.example --for 2h", "policy allow a.example --ttl 2h"),
        ("mcp gateway --idle 1m", "mcp gateway --remove-after 1m"),
        ("pool set a --idle-timeout 1m", "pool set a --release-after 1m"),
    ] {
        assert_eq!(parsed(other).unwrap(), parsed(line).unwrap(), "{other}");
    }
}

#[test]
fn the_words_of_a_remote_command_are_never_rewritten() {
    for (line, name, words) in [
        ("exec web tool --sandbox other", "web", "tool --sandbox other"),
        ("exec web -- tool --sandbox other", "web", "tool --sandbox other"),
        ("exec web tool -- other", "web", "tool -- other"),
        ("exec -- tool --sandbox other", crate::args::UNNAMED, "tool --sandbox other"),
        ("exec -u root -- tool", crate::args::UNNAMED, "tool"),
    ] {
        let cli = parse(format!("tow {line}").split(' ').map(OsString::from)).unwrap();
        let Verb::Exec(args) = cli.verb else { panic!("{line}") };
        assert_eq!(args.name, name, "{line}");
        assert_eq!(args.command, words.split(' ').collect::<Vec<_>>(), "{line}");
    }
}

#[test]
fn a_docker_habit_gets_a_command_that_parses() {
    for (habit, equivalent) in [
        ("compose up -d", "docker -- docker compose up -d"),
        ("container ls -a", "ps -a"),
        ("container stop web", "stop web"),
        ("tag a b", "image tag a b"),
        ("system prune -f", "prune -f"),
        ("stop -t 0 web", "kill web"),
        ("stop --time=30 web", "stop web"),
        ("ps -a --format {{.Names}}", "ps -a -q"),
        ("ps --format json", "ps --json"),
        ("inspect -f {{.State}} web", "inspect web --json"),
        ("save -o app.tar app:1", "image export app:1 app.tar"),
        ("build .", "build -t app:latest ."),
    ] {
        let error = parsed(habit).unwrap_err();
        assert!(error.contains(&format!("hint: `tow {equivalent}`")), "{habit}: {error}");
        parsed(equivalent).unwrap();
    }
}
