//! Changes the base of a Dockerfile's stage, and finds the requirements that the new base lacks.
//!
//! Nothing is run, so a program that an earlier instruction may have installed counts as present.
//! [`plan`] goes further, and rewrites the Dockerfile so that it needs less of the base.

mod commands;
mod distribution;
mod document;
mod environment;
mod health;
#[doc(hidden)] // internal
pub mod plan;
mod ports;
mod runtime;
mod shell;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::Path;

use towline_filesync::Kind as FileKind;
use towline_harden::check::is_package_manager;
use towline_harden::needs::{Kind, Missing, MissingSet, System};
use towline_images::rootfs::Content;
use towline_sdk::small_file;

use super::Inputs;
use super::dockerfile::{self, Instruction};
use super::patterns::Patterns;

/// Maximum size of a copied program whose libraries are checked.
const PROGRAM_MAX: u64 = 256 << 20;
/// Words that a shell handles itself, and after which another command starts.
const PREFIXES: &str = "if then else elif do while until exec time ! { (";
/// Commands that a shell handles itself.
const BUILTINS: &str = ". : [ alias break case cd command continue done echo esac eval exit export \
    false fi for printf pwd read return set shift source test trap true type ulimit umask unset wait";

/// A Dockerfile with a new base.
#[derive(Debug)]
#[non_exhaustive]
pub struct Migration {
    /// The number of the changed `FROM` line.
    pub line: usize,
    /// The old base.
    pub from: String,
    /// The new text.
    pub patched: String,
    /// The instructions that run on the base, through all stages up to the target.
    steps: Vec<Instruction>,
}

impl Migration {
    /// Replaces the image at the root of the `target` stage, or of the last.
    pub fn new(
        text: &str,
        args: &BTreeMap<String, String>,
        target: Option<&str>,
        onto: &str,
    ) -> Result<Self, String> {
        let all = dockerfile::instructions(text.trim_start_matches('\u{feff}'));
        let globals = dockerfile::globals(&all, args);
        let mut stages: Vec<_> = all.chunk_by(|_, next| next.verb != "FROM").collect();
        stages.retain(|stage| stage[0].verb == "FROM");

        let mut index = match target {
            Some(name) => {
                find_stage(&stages, name).ok_or_else(|| format!("it has no stage `{name}`"))?
            }
            None => stages.len().checked_sub(1).ok_or("it has no FROM instruction")?,
        };

        // Follow the chain of stages to the first one that starts from an image.
        let mut steps = Vec::new();
        loop {
            let from = &stages[index][0];
            let rest = &stages[index][1..];
            steps.splice(0..0, rest.iter().cloned());
            let word = *from.words().1.first().ok_or("a FROM instruction has no image")?;
            let image = super::variables::expand(word, &globals).unwrap_or_else(|| word.to_owned());
            match find_stage(&stages[..index], &image) {
                Some(parent) => index = parent,
                None => {
                    let (line, patched) = replace(text, from, word, onto)
                        .ok_or("the image of its FROM instruction spans several lines")?;
                    return Ok(Self { line, from: image, patched, steps });
                }
            }
        }
    }

    /// Returns the line of the first `RUN` that no `USER` precedes.
    pub fn first_run_as_base_user(&self) -> Option<usize> {
        let first = self.steps.iter().find(|step| step.verb == "RUN" || step.verb == "USER")?;
        (first.verb == "RUN").then_some(first.line)
    }

    /// Returns the requirements that `new` lacks. The old base, if known, settles doubtful programs.
    pub fn missing(
        &self,
        inputs: &Inputs,
        new: &mut System<'_>,
        old: Option<&System<'_>>,
    ) -> towline_harden::Result<Vec<Missing>> {
        let mut missing = MissingSet::default();
        self.check_instructions(new, old, &mut missing);

        // Check the libraries and interpreters of the programs that are copied from the context.
        let copies = self.steps.iter().filter(|step| matches!(&*step.verb, "COPY" | "ADD"));
        let local = copies.filter(|step| step.flag("--from=").is_none());
        let sources: Vec<_> = local.flat_map(|step| dockerfile::sources(&step.words().1)).collect();
        let sources = Patterns::of_sources(&sources).unwrap_or_default();
        for (path, entry) in &inputs.files {
            let path = path.as_path();
            // A script that is copied by name may be made executable later.
            let may_run = entry.mode & 0o111 != 0 || sources.names(path);
            if entry.kind != FileKind::File || !may_run || !sources.covers(path) {
                continue;
            }

            let Ok(bytes) = small_file::read(&inputs.context.join(path), PROGRAM_MAX) else {
                continue;
            };
            let content = Content::from(bytes);
            let mut needs = new.libraries(&Path::new("/").join(path), &content);
            needs.extend(new.interpreters(&content)?);
            for need in needs.iter().filter(|need| need.found.is_none()) {
                let is_certain = need.kind == Kind::Shell || !self.steps.iter().any(may_install);
                if (is_certain || provides(old, &need.name, need.kind))
                    && !mentions(&self.steps, &need.name)
                {
                    missing.add(need.kind, &need.name, path.to_string_lossy().into_owned());
                }
            }
        }
        Ok(missing.into_list())
    }

    fn check_instructions(
        &self,
        new: &System<'_>,
        old: Option<&System<'_>>,
        missing: &mut MissingSet,
    ) {
        let mut shell = "/bin/sh".to_owned();
        let has_entrypoint = self.steps.iter().any(|step| step.verb == "ENTRYPOINT");
        for (index, step) in self.steps.iter().enumerate() {
            let earlier = &self.steps[..index];
            let arguments = step.words().1.join(" ");

            let user = if step.verb == "USER" { Some(&*arguments) } else { step.flag("--chown=") };
            if let Some(user) = user.filter(|user| !user.contains('$') && !new.has_user(user))
                && !earlier.iter().any(|instruction| {
                    instruction.verb != "USER" && creates_users(&instruction.rest)
                })
            {
                missing.add(Kind::User, user, place(step));
            }

            let command = match &*step.verb {
                "RUN" | "CMD" | "ENTRYPOINT" | "SHELL" => &*arguments,
                "HEALTHCHECK" => arguments.strip_prefix("CMD").unwrap_or("[]").trim(),
                _ => continue,
            };

            // The JSON form runs one program. The shell form needs the shell, and every program that
            // the line starts.
            let programs = match serde_json::from_str::<Vec<String>>(command) {
                Ok(_) if step.verb == "CMD" && has_entrypoint => continue,
                Ok(argv) if step.verb == "SHELL" => {
                    shell = argv.into_iter().next().unwrap_or(shell);
                    continue;
                }
                Ok(argv) => argv.into_iter().take(1).collect(),
                Err(_) => [vec![shell.clone()], programs(command)].concat(),
            };

            // Any `RUN` sees only the earlier steps. The other commands run in the finished image,
            // wherever they are written.
            let earlier = if step.verb == "RUN" { earlier } else { &self.steps };
            for need in programs.iter().map(|name| new.program(name, Kind::Program)) {
                // An earlier step may have provided the program. Unless it is a shell or a package
                // manager, it is then reported only if the old base had it.
                let is_copied = need.name.contains('/')
                    && earlier
                        .iter()
                        .any(|instruction| instruction.verb == "COPY" || instruction.verb == "ADD");
                let is_certain = need.kind == Kind::Shell
                    || is_package_manager(&need.name)
                    || !(is_copied || earlier.iter().any(may_install));
                if need.found.is_none()
                    && (is_certain || provides(old, &need.name, need.kind))
                    && !mentions(earlier, &need.name)
                {
                    missing.add(need.kind, &need.name, place(step));
                }
            }
        }
    }
}

/// Returns the position of the last stage with this name.
fn find_stage(stages: &[&[Instruction]], name: &str) -> Option<usize> {
    stages.iter().rposition(|stage| {
        stage[0].words().1.get(2).is_some_and(|own| own.eq_ignore_ascii_case(name))
    })
}

/// Returns whether the old base is known, and has a program.
fn provides(old: Option<&System<'_>>, name: &str, kind: Kind) -> bool {
    old.is_some_and(|old| old.program(name, kind).found.is_some())
}

fn place(step: &Instruction) -> String {
    format!("line {} ({})", step.line, step.verb)
}

/// Replaces `word` in the lines of an instruction. Returns the line's number and the new text.
fn replace(
    text: &str,
    instruction: &Instruction,
    word: &str,
    new: &str,
) -> Option<(usize, String)> {
    let mut offset = 0;
    for (number, line) in (1..=instruction.last_line).zip(text.split_inclusive('\n')) {
        let is_inside = number >= instruction.line && !line.trim_start().starts_with('#');
        if is_inside && let Some(at) = find_word(line, word) {
            return Some((
                number,
                [&text[..offset + at], new, &text[offset + at + word.len()..]].concat(),
            ));
        }
        offset += line.len();
    }
    None
}

/// Returns the position of the first occurrence of `word` that is not part of a longer word.
fn find_word(line: &str, word: &str) -> Option<usize> {
    line.match_indices(word).map(|(at, _)| at).find(|&at| {
        let before = line[..at].chars().next_back();
        let after = line[at + word.len()..].chars().next();
        before.is_none_or(char::is_whitespace)
            && after.is_none_or(|c| c.is_whitespace() || c == '\\')
    })
}

/// Returns whether an instruction can add programs to the search path.
fn may_install(step: &Instruction) -> bool {
    step.verb == "RUN"
        || step.flag("--from=").is_some()
        || step.verb == "ENV" && step.rest.contains("PATH")
}

fn creates_users(text: &str) -> bool {
    ["useradd", "adduser", "/etc/passwd"].iter().any(|word| text.contains(word))
}

/// Returns whether an instruction installs or copies something with this program's name.
fn mentions(steps: &[Instruction], program: &str) -> bool {
    steps.iter().any(|step| {
        let mut words = step.rest.split_whitespace();
        match &*step.verb {
            "COPY" | "ADD" => {
                (step.flag("--from=").is_some() || step.rest.contains("bin"))
                    && words.any(|word| names_program(word, program))
            }
            "RUN" => {
                words.any(|word| word == "install" || word == "add")
                    && words
                        .take_while(|word| *word != "&&")
                        .any(|word| names_program(word, program))
            }
            _ => false,
        }
    })
}

/// Returns whether a word of an instruction is a path of `program`, or its Python package.
fn names_program(word: &str, program: &str) -> bool {
    file_name(word) == file_name(program)
        || word.strip_prefix("python3-") == Some(program.trim_end_matches('3'))
}

/// Returns the last part of a path, without the punctuation of a JSON list or of a shell.
fn file_name(path: &str) -> Option<&str> {
    path.trim_matches(['"', ',', '[', ']', ';']).rsplit('/').next()
}

fn is_in(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|listed| listed == word)
}

/// Returns the programs that a shell command starts, as far as they are plain words.
fn programs(command: &str) -> Vec<String> {
    let mut programs = Vec::<String>::new();
    let mut is_first = true;
    for word in shlex::split(command).unwrap_or_default() {
        let name = word.trim_end_matches(';');
        // A keyword or an assignment comes before the program, so the next word is still the first.
        if is_first && (is_in(PREFIXES, name) || name.contains('=')) && name == word {
            continue;
        }

        let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "._/+-".contains(c));
        if is_first
            && is_plain
            && !name.is_empty()
            && !is_in(BUILTINS, name)
            && !programs.iter().any(|program| program == name)
        {
            programs.push(name.to_owned());
        }
        is_first = matches!(&*word, "&&" | "||" | "|") || word.ends_with(';');
    }
    programs
}
