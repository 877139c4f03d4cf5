//! Rewrites an image's commands so that they start without a shell and without a package manager.
//!
//! A command is rewritten only if the result runs the same program with the same arguments.
//! Anything else stays as it is, and is then reported as a missing requirement.

use std::path::{Path, PathBuf};

use serde_json::Value;
use towline_harden::needs::Kind;

use super::document::Step;
use super::environment::Environment;
use super::plan::Base;
use super::shell::{self, Piece, Word};
use super::{BUILTINS, PREFIXES, health, is_in};
use crate::recipe::generated::literal;

/// GNU's `env`, whose option `-S` replaces variables as a shell would.
const ENV: &str = "/usr/bin/env";
/// Programs that only start the command in their arguments.
const INITS: &str = "catatonit dumb-init tini";
/// Maximum number of scripts in `package.json` that start each other.
const SCRIPTS_MAX: usize = 4;

/// The facts on which a rewrite depends.
pub(super) struct Surroundings<'a> {
    pub(super) base: &'a Base<'a>,
    pub(super) environment: &'a Environment,
    /// The application's `package.json`.
    pub(super) manifest: &'a Value,
    /// The virtual environment of the application, if it is known.
    pub(super) venv: Option<&'a Path>,
    /// Whether a shell's command may be split into words. A `SHELL` may do more than start it.
    pub(super) may_split: bool,
}

/// A command in the course of its rewrite.
#[derive(Default)]
struct Line {
    words: Vec<Word>,
    /// The instructions that do what the shell or the package manager did before the command.
    instructions: Vec<String>,
    notes: Vec<String>,
}

/// The new form of a step.
pub(super) struct Rewrite {
    /// The instructions to put before it.
    pub(super) instructions: Vec<String>,
    /// The text after its keyword.
    pub(super) rest: String,
    /// The changes, each of which continues "line N".
    pub(super) notes: Vec<String>,
}

/// Splits a step into the options of a health check, and its command.
pub(super) fn split(step: &Step) -> Option<(&str, &str)> {
    let rest = step.rest();
    match step.instruction.verb.as_str() {
        "CMD" | "ENTRYPOINT" => Some(("", rest)),
        "HEALTHCHECK" => Some(rest.split_at(rest.to_ascii_uppercase().find("CMD ")? + 4)),
        _ => None,
    }
}

/// Returns the arguments with which a runtime starts the command of a step.
pub(super) fn arguments(step: &Step) -> Vec<String> {
    let Some((_, command)) = split(step) else { return Vec::new() };
    serde_json::from_str(command)
        .unwrap_or_else(|_| ["/bin/sh", "-c", command.trim()].map(String::from).to_vec())
}

/// Returns whether an entrypoint runs the image's `CMD` as a command of its own.
pub(super) fn is_init(entrypoint: &Step) -> bool {
    let words = arguments(entrypoint);
    after_init(&words).is_empty()
}

/// Returns the words after an init program and its options, or else all words.
fn after_init(words: &[String]) -> &[String] {
    match words.split_first() {
        Some((first, rest)) if is_in(INITS, first.rsplit('/').next().unwrap_or_default()) => {
            &rest[rest.iter().take_while(|word| word.starts_with('-')).count()..]
        }
        _ => words,
    }
}

/// Returns the programs that the command of a step starts.
pub(super) fn programs(step: &Step) -> Vec<String> {
    let words = arguments(step);
    let mut programs: Vec<String> = words.iter().take(1).cloned().collect();
    match after_init(&words) {
        [program, option, code, ..] => {
            programs.push(program.clone());
            if program == ENV && option == "-S" || is_shell(program) && option == "-c" {
                programs.extend(super::programs(code));
            }
        }
        rest => programs.extend(rest.first().cloned()),
    }
    programs.dedup();
    programs
}

fn is_shell(program: &str) -> bool {
    is_in("sh bash ash dash", program.rsplit('/').next().unwrap_or_default())
}

/// Formats arguments as a Dockerfile's JSON list.
pub(super) fn list(words: &[String]) -> String {
    let quoted: Vec<String> = words.iter().map(|word| Value::from(&**word).to_string()).collect();
    format!("[{}]", quoted.join(", "))
}

/// Returns the new form of a command that needs something that the base lacks.
pub(super) fn rewrite(step: &Step, around: &Surroundings<'_>) -> Option<Rewrite> {
    let (options, _) = split(step)?;
    let is_check = step.is("HEALTHCHECK");
    let words = arguments(step);
    let (init, own) = words.split_at(words.len() - after_init(&words).len());

    let mut line = Line::default();
    match own {
        [program, option, code] if is_shell(program) && option == "-c" => {
            if !around.may_split || around.base.has(program) {
                return None;
            }
            line.read(if is_check { without_reporting(code) } else { code })?;
            line.notes.push("now runs its command without a shell".to_owned());
        }
        _ => line.words = own.iter().map(|word| Word::of(word)).collect(),
    }

    for _ in 0..SCRIPTS_MAX {
        if line.replace_launcher(around).is_none() {
            break;
        }
    }
    if is_check {
        line.replace_client(around);
    }
    line.move_java_options();
    let words = [init, &line.resolve_variables(around)?].concat();

    // An instruction would change the image's command too, and not only the health check.
    if line.notes.is_empty() || is_check && !line.instructions.is_empty() {
        return None;
    }
    line.notes.dedup();
    let rest = format!("{options}{}", list(&words));
    Some(Rewrite { instructions: line.instructions, rest, notes: line.notes })
}

/// Removes the end of a health check that only hides its output and sets its exit code.
fn without_reporting(code: &str) -> &str {
    let mut code = code.trim();
    for ending in ["exit 1", "||", "2>&1", "/dev/null", "2>", ">"] {
        code = code.strip_suffix(ending).unwrap_or(code).trim_end();
    }
    code
}

/// Returns the instruction that puts a directory at the start of the search path.
fn prepend_path(directory: &Path) -> String {
    let quoted = literal(&directory.to_string_lossy());
    format!("ENV PATH={}:$PATH\"", &quoted[..quoted.len() - 1])
}

impl Line {
    /// Takes the words from shell code that prepares and then starts one program.
    fn read(&mut self, code: &str) -> Option<()> {
        let commands = shell::commands(code);
        let (last, earlier) = commands.split_last()?;
        let mut pieces = commands.iter().flat_map(|it| &it.words).flat_map(|word| &word.pieces);
        if pieces.any(|piece| *piece == Piece::Other) || !matches!(&*last.operator, "" | ";") {
            return None;
        }

        let mut instructions = Vec::new();
        let mut assignments = Vec::new();
        for command in earlier {
            let words: Vec<&str> = command.words.iter().map(Word::text).collect::<Option<_>>()?;
            match (words.as_slice(), command.operator.as_str()) {
                (["cd", path], "&&" | ";") => {
                    instructions.push(format!("WORKDIR {}", literal(path)));
                }
                (["export", pairs @ ..], "&&" | ";") => assignments.extend_from_slice(pairs),
                (["." | "source", path], "&&" | ";") if path.starts_with('/') => {
                    instructions.push(prepend_path(Path::new(path.strip_suffix("/activate")?)));
                }
                _ => return None,
            }
        }

        let count = last.words.iter().take_while(|word| word.is_assignment()).count();
        for word in &last.words[..count] {
            assignments.push(word.text()?);
        }
        let words = &last.words[count..];
        let words = if words.first()?.is("exec") { &words[1..] } else { words };

        // A shell would not see an assignment before the command in the command's own words.
        let has_variables = words.iter().any(|word| word.text().is_none());
        let program = words.first()?.text()?;
        if is_in(BUILTINS, program) || is_in(PREFIXES, program) || count > 0 && has_variables {
            return None;
        }

        for assignment in assignments {
            let (name, value) = assignment.split_once('=')?;
            instructions.push(format!("ENV {name}={}", literal(value)));
        }
        self.instructions.extend(instructions);
        self.words = words.to_vec();
        Some(())
    }

    /// Replaces a package manager that only starts another program.
    fn replace_launcher(&mut self, around: &Surroundings<'_>) -> Option<()> {
        let words = self.words.clone();
        let texts: Vec<&str> = words.iter().map_while(Word::text).collect();
        if around.base.has(texts.first()?) {
            return None;
        }

        match texts[..] {
            ["npm" | "pnpm" | "yarn", "run" | "run-script", name, ..] => {
                self.run_script(name, &words[3..], around)?;
            }
            ["npm", name @ "start", ..] | ["pnpm" | "yarn", name, ..] => {
                self.run_script(name, &words[2..], around)?;
            }
            ["npx", program, ..] if !program.starts_with('-') => {
                self.words.remove(0);
                self.use_node_modules(around);
            }
            ["uv" | "poetry" | "pipenv" | "pdm", "run", ..] => {
                self.run_in_venv(&words[2..], around.venv?)?;
            }
            _ => return None,
        }
        self.notes.push(format!("now starts its program without {}", texts[0]));
        Some(())
    }

    fn run_script(&mut self, name: &str, rest: &[Word], around: &Surroundings<'_>) -> Option<()> {
        // npm also runs the scripts `preNAME` and `postNAME`, and takes the options before `--`.
        let scripts = &around.manifest["scripts"];
        if ["pre", "post"].iter().any(|hook| !scripts[format!("{hook}{name}")].is_null()) {
            return None;
        }
        let rest = match rest {
            [separator, rest @ ..] if separator.is("--") => rest,
            [_, ..] if self.words[0].is("npm") => return None,
            rest => rest,
        };

        let has_default = name == "start" && around.manifest.is_object();
        let default = if has_default { Some("node server.js") } else { None };
        self.read(scripts[name].as_str().or(default)?)?;
        self.words.extend_from_slice(rest);
        if !is_in("node npm npx pnpm yarn", self.words[0].start()) {
            self.use_node_modules(around);
        }
        Some(())
    }

    fn use_node_modules(&mut self, around: &Surroundings<'_>) {
        let directory: PathBuf =
            around.environment.workdir.join("node_modules/.bin").components().collect();
        self.instructions.push(prepend_path(&directory));
    }

    fn run_in_venv(&mut self, words: &[Word], venv: &Path) -> Option<()> {
        let options = "--frozen --locked --no-sync --no-dev --";
        let skipped = words.iter().take_while(|word| is_in(options, word.start())).count();
        let program = words.get(skipped)?.text().filter(|text| !text.starts_with('-'))?;

        self.words = words[skipped..].to_vec();
        if program.ends_with(".py") {
            self.words.insert(0, Word::of("python"));
        }
        self.instructions.push(prepend_path(&venv.join("bin")));
        Some(())
    }

    fn replace_client(&mut self, around: &Surroundings<'_>) {
        let Some(url) = health::requested_url(&self.words) else { return };
        let Some(client) = health::CLIENTS.iter().find(|it| around.base.has(it[0])) else { return };
        if !around.base.has(self.words[0].start()) {
            self.notes.push(format!("now checks the application's health with {}", client[0]));
            self.words = client.iter().map(|word| Word::of(word)).chain([url]).collect();
        }
    }

    /// Moves a variable such as `$JAVA_OPTS`, which a shell splits into options, to the variable that
    /// `java` splits by itself.
    fn move_java_options(&mut self) {
        if self.words.first().is_none_or(|word| word.start().rsplit('/').next() != Some("java")) {
            return;
        }

        let mut names = Vec::new();
        let mut index = 1;
        while let Some(word) = self.words.get(index) {
            if let [Piece::Variable { name, default: None, is_quoted: false }] = &word.pieces[..]
                && ["OPTS", "OPTIONS", "FLAGS", "ARGS"].iter().any(|end| name.ends_with(end))
            {
                names.push(format!("${name}"));
                self.words.remove(index);
            } else if word.start().starts_with('-') && !word.is("-jar") {
                index += 1;
            } else {
                break;
            }
        }

        if !names.is_empty() {
            let names = names.join(" ");
            self.instructions.push(format!("ENV JDK_JAVA_OPTIONS=\"{names}\""));
            self.notes.push(format!("now reads JDK_JAVA_OPTIONS at run time, instead of {names}"));
        }
    }

    /// Returns the arguments. If they have variables, `env` replaces those at run time, or else they
    /// get their values now.
    fn resolve_variables(&mut self, around: &Surroundings<'_>) -> Option<Vec<String>> {
        let has_env = splits_strings(around.base);
        let mut words = Vec::new();
        for word in std::mem::take(&mut self.words) {
            words.extend(self.resolve_word(word, has_env, around.environment)?);
        }

        let texts: Option<Vec<String>> =
            words.iter().map(|word| word.text().map(str::to_owned)).collect();
        Some(texts.unwrap_or_else(|| {
            let words: Vec<String> = words.iter().map(for_env).collect();
            vec![ENV.to_owned(), "-S".to_owned(), words.join(" ")]
        }))
    }

    /// Returns the words that a word becomes, with only those variables that `env` can replace.
    fn resolve_word(
        &mut self,
        word: Word,
        has_env: bool,
        known: &Environment,
    ) -> Option<Vec<Word>> {
        let is_alone = word.pieces.len() == 1;
        let mut pieces = Vec::new();
        for piece in word.pieces {
            let Piece::Variable { name, default, is_quoted } = &piece else {
                pieces.push(piece);
                continue;
            };

            // The image sets the variable, but to something that only the builder knows.
            if default.is_some() && known.variables.get(name) == Some(&None) && has_env {
                pieces.push(piece);
                continue;
            }

            // `env` knows no defaults, so the image sets the variable.
            let set = known.get(name).filter(|value| default.is_none() || !value.is_empty());
            if let (None, Some(default), true) = (set, default, has_env) {
                self.instructions.push(format!("ENV {name}={}", literal(default)));
            }

            // Unlike a shell, `env` never makes several words of a value, or none.
            let value = set.or(default.as_deref());
            let is_list =
                !is_quoted && value.is_some_and(|it| it.contains(' ') || is_alone && it.is_empty());
            if has_env && !is_list {
                pieces.push(piece);
                continue;
            }

            let value = value?;
            self.notes.push(format!("now has the value that ${name} has during the build"));
            if is_list {
                return is_alone.then(|| value.split_whitespace().map(Word::of).collect());
            }
            pieces.push(Piece::Text(value.to_owned()));
        }

        let texts = pieces.iter().map(|piece| match piece {
            Piece::Text(text) => Some(text.as_str()),
            _ => None,
        });
        let text: Option<String> = texts.collect();
        Some(vec![text.map_or(Word { span: 0..0, pieces }, |text| Word::of(&text))])
    }
}

/// Returns whether the base's `env` has the option `-S`, which BusyBox's lacks.
fn splits_strings(base: &Base<'_>) -> bool {
    let found = base.system.program(ENV, Kind::Program).found;
    let entry = found.and_then(|path| base.files.find(path));
    let bytes = entry.and_then(|(_, entry)| entry.content()?.head(1 << 20).ok());
    let option = b"split-string";
    bytes.is_some_and(|bytes| bytes.windows(option.len()).any(|window| window == option))
}

/// Formats a word for `env -S`.
fn for_env(word: &Word) -> String {
    let is_plain =
        |text: &str| text.chars().all(|c| c.is_alphanumeric() || "-_./:=,@%+".contains(c));
    let pieces = word.pieces.iter().map(|piece| match piece {
        Piece::Text(text) if is_plain(text) && !word.is("") => text.clone(),
        Piece::Text(text) => format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'")),
        Piece::Variable { name, .. } => format!("${{{name}}}"),
        Piece::Other => String::new(),
    });
    pieces.collect()
}
