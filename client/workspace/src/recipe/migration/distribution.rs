//! Adapts the steps of a stage to the build variant's distribution and Python.
//!
//! Many Dockerfiles are written for Alpine. On Debian, their `apk`, `adduser` and `addgroup` fail,
//! although the rest would work.

use std::collections::BTreeSet;

use super::document::Step;
use super::environment::Environment;
use super::is_in;
use super::shell::{self, Command, Word};

/// Alpine's packages that Debian names otherwise. Debian's base system covers those without a name.
const PACKAGES: &[(&str, &str)] = &[
    ("alpine-sdk", "build-essential"),
    ("bind-tools", "dnsutils"),
    ("build-base", "build-essential"),
    ("busybox-extras", ""),
    ("cairo", "libcairo2"),
    ("cairo-dev", "libcairo2-dev"),
    ("curl-dev", "libcurl4-openssl-dev"),
    ("freetype", "libfreetype6"),
    ("freetype-dev", "libfreetype-dev"),
    ("gcompat", ""),
    ("icu-libs", ""),
    ("jpeg-dev", "libjpeg-dev"),
    ("libc6-compat", ""),
    ("libffi", "libffi8"),
    ("libgcc", "libgcc-s1"),
    ("libjpeg", "libjpeg62-turbo"),
    ("libjpeg-turbo", "libjpeg62-turbo"),
    ("libjpeg-turbo-dev", "libjpeg-dev"),
    ("libmagic", "libmagic1"),
    ("libpq", "libpq5"),
    ("libstdc++", "libstdc++6"),
    ("libxslt", "libxslt1.1"),
    ("libxslt-dev", "libxslt1-dev"),
    ("linux-headers", "linux-libc-dev"),
    ("mariadb-connector-c", "libmariadb3"),
    ("mariadb-connector-c-dev", "libmariadb-dev"),
    ("mariadb-dev", "libmariadb-dev"),
    ("musl", ""),
    ("musl-dev", "libc6-dev"),
    ("mysql-client", "default-mysql-client"),
    ("nss", "libnss3"),
    ("openssl-dev", "libssl-dev"),
    ("pango", "libpango-1.0-0"),
    ("pango-dev", "libpango1.0-dev"),
    ("pkgconfig", "pkg-config"),
    ("postgresql-dev", "libpq-dev"),
    ("postgresql-libs", "libpq5"),
    ("py-pip", "python3-pip"),
    ("py3-pip", "python3-pip"),
    ("python", "python3"),
    ("rust", "rustc"),
    ("shadow", "passwd"),
    ("sqlite", "sqlite3"),
    ("sqlite-dev", "libsqlite3-dev"),
    ("sqlite-libs", "libsqlite3-0"),
    ("su-exec", "gosu"),
    ("ttf-dejavu", "fonts-dejavu"),
    ("ttf-freefont", "fonts-freefont-ttf"),
    ("vips-dev", "libvips-dev"),
    ("xz", "xz-utils"),
    ("zlib", "zlib1g"),
    ("zlib-dev", "zlib1g-dev"),
];
/// The options of `apk` whose value is the next word.
const APK_VALUES: &str = "--virtual -t --repository -X --cache-dir";

/// Returns the command that installs Debian's packages.
pub(super) fn install(packages: &str) -> String {
    format!("apt-get update && apt-get install -y --no-install-recommends {packages}")
}

/// Replaces the commands that a Debian system lacks. With `has_other_adduser`, these include
/// `adduser` and `addgroup`. Returns whether the step changed.
pub(super) fn translate(step: &mut Step, has_other_adduser: bool) -> bool {
    if !step.is("RUN") {
        return false;
    }

    // Later commands are replaced first, so that the positions of the earlier ones stay valid.
    let mut text = step.text.clone();
    for command in shell::commands(&step.text).iter().rev() {
        let words = without_redirections(command, &step.text);
        let [first, .., last] = words else { continue };
        let written: Vec<&str> = words[1..].iter().map(|it| &step.text[it.span.clone()]).collect();

        let replacement = match command.program() {
            "apk" => Some(apk(&written)),
            "adduser" if has_other_adduser => Account::parse(&written, true).map(|it| it.user()),
            "addgroup" if has_other_adduser => Account::parse(&written, false).map(|it| it.group()),
            _ => None,
        };
        if let Some(replacement) = replacement {
            text.replace_range(first.span.start..last.span.end, &replacement);
        }
    }

    let has_changed = text != step.text;
    step.set_text(text);
    has_changed
}

fn without_redirections<'a>(command: &'a Command, code: &str) -> &'a [Word] {
    let words = command.invocation();
    let is_redirection = |word: &Word| {
        code[word.span.clone()].trim_start_matches(['1', '2']).starts_with(['<', '>'])
    };
    &words[..words.iter().position(is_redirection).unwrap_or(words.len())]
}

fn apk(arguments: &[&str]) -> String {
    let mut operands = Vec::new();
    let mut arguments = arguments.iter();
    while let Some(&argument) = arguments.next() {
        if is_in(APK_VALUES, argument) {
            arguments.next();
        } else if !argument.starts_with('-') {
            operands.push(argument);
        }
    }

    // Upgrades and removals have no effect on what leaves the build stage.
    let ["add", names @ ..] = operands.as_slice() else { return "true".to_owned() };
    let mut packages = Vec::new();
    for name in names {
        // Alpine's versions mean nothing to Debian.
        let name = name.trim_matches(['"', '\'']).split(['=', '~', '<', '>', '@']).next();
        let name = name.unwrap_or_default();
        let name = PACKAGES.iter().find(|(alpine, _)| *alpine == name).map_or(name, |it| it.1);
        if !name.is_empty() && !packages.contains(&name) {
            packages.push(name);
        }
    }
    if packages.is_empty() { "true".to_owned() } else { install(&packages.join(" ")) }
}

/// The arguments of `adduser` or `addgroup`, in BusyBox's or Debian's spelling.
#[derive(Default)]
struct Account<'a> {
    /// The options for `useradd` or `groupadd`.
    options: Vec<String>,
    has_no_home: bool,
    names: Vec<&'a str>,
}

impl<'a> Account<'a> {
    /// Returns `None` for an unknown option.
    fn parse(arguments: &[&'a str], is_user: bool) -> Option<Self> {
        let mut account = Self::default();
        let mut arguments = arguments.iter().copied();
        while let Some(argument) = arguments.next() {
            if !argument.starts_with('-') {
                account.names.push(argument);
                continue;
            }

            // Short options can be joined, as in `-DH` and `-u1000`.
            let mut rest = argument.to_owned();
            while rest != "-" {
                let (option, tail) = match rest.split_once('=') {
                    Some(parts) if rest.starts_with("--") => parts,
                    _ if rest.starts_with("--") => (rest.as_str(), ""),
                    _ => rest.split_at_checked(2)?,
                };
                if let Some(name) = valued_option(option, is_user) {
                    let value = if tail.is_empty() { arguments.next()? } else { tail };
                    account.options.push(format!("{name} {value}"));
                    break;
                }

                match option {
                    "-S" | "--system" => account.options.push("--system".to_owned()),
                    "-H" | "--no-create-home" => account.has_no_home = true,
                    "--group" if is_user => account.options.push("--user-group".to_owned()),
                    "-D" | "--disabled-password" | "--disabled-login" | "-q" | "--quiet" => {}
                    _ => return None,
                }
                rest = format!("-{tail}");
            }
        }
        matches!(account.names.len(), 1 | 2).then_some(account)
    }

    fn user(mut self) -> String {
        // BusyBox reads `adduser -S NAME GROUP` as a new user, and Debian has no options for a member.
        if let [user, group] = self.names[..] {
            if self.options.is_empty() {
                return format!("usermod --append --groups {group} {user}");
            }
            self.options.push(format!("--gid {group}"));
        }

        // Without a group, `useradd` makes one of the user's name, and fails if that exists.
        let name = self.names[0];
        let has_group =
            self.options.iter().any(|it| it.starts_with("--gid") || it == "--user-group");
        if !has_group {
            self.options.push(format!("--gid {name}"));
        }
        if !self.has_no_home {
            self.options.push("--create-home".to_owned());
        }

        let useradd = format!("useradd {} {name}", self.options.join(" "));
        if has_group { useradd } else { format!("groupadd --force {name} && {useradd}") }
    }

    fn group(mut self) -> String {
        if let [user, group] = self.names[..] {
            return format!("usermod --append --groups {group} {user}");
        }
        self.options.push(self.names[0].to_owned());
        format!("groupadd {}", self.options.join(" "))
    }
}

/// Returns the option of `useradd` or `groupadd` for one that takes a value.
fn valued_option(option: &str, is_user: bool) -> Option<&'static str> {
    Some(match option {
        "-g" | "--gid" if !is_user => "--non-unique --gid",
        "-u" | "--uid" => "--non-unique --uid",
        "-G" | "--ingroup" | "--gid" => "--gid",
        "-g" | "--gecos" | "--comment" => "--comment",
        "-h" | "--home" => "--home-dir",
        "-s" | "--shell" => "--shell",
        _ => return None,
    })
}

/// Returns the packages that a step installs with apt.
pub(super) fn installed(step: &Step, environment: &Environment) -> BTreeSet<String> {
    let mut packages = BTreeSet::new();
    for command in shell::commands(&step.text) {
        if !step.is("RUN") || !matches!(command.program(), "apt" | "apt-get") {
            continue;
        }

        for word in command.invocation().iter().skip_while(|word| !word.is("install")).skip(1) {
            let names = environment.expand(&step.text[word.span.clone()]);
            let names = names.split_whitespace().filter_map(|name| name.split(['=', '/']).next());
            packages.extend(names.filter(|name| !name.starts_with('-')).map(str::to_owned));
        }
    }
    packages
}

/// Makes the paths and programs of any Python 3 in a step those of `python`, such as `python3.13`.
pub(super) fn set_python(step: &mut Step, python: &str) {
    let mut text = String::new();
    let mut rest = step.text.as_str();
    while let Some(at) = rest.find("python") {
        let after = &rest[at + "python".len()..];
        text.push_str(&rest[..at]);

        // The version is a number, or a variable in a path such as `lib/python$VERSION/`.
        let length = match after.strip_prefix("3.") {
            Some(minor) if text.ends_with(['/', ' ', '"']) => {
                let digits = minor.bytes().take_while(u8::is_ascii_digit).count();
                if digits > 0 { digits + 2 } else { 0 }
            }
            _ if text.ends_with("lib/") && after.starts_with('$') => {
                after.find(['/', ' ', '\n', '\r']).unwrap_or(0)
            }
            _ => 0,
        };
        text.push_str(if length > 0 { python } else { "python" });
        rest = &after[length..];
    }

    text.push_str(rest);
    step.set_text(text);
}
