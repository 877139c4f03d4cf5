//! Completes a plan: adds the final stage, and rewrites its commands, ports and user.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::Value;
use towline_harden::harden::collect::{self, Collection, Named};
use towline_harden::needs::{Kind, Missing, System};
use towline_images::ImageConfig;
use towline_images::rootfs::Files;

use super::super::commands::{self, Surroundings};
use super::super::document::{Document, Stage, Step};
use super::super::environment::{self, Environment};
use super::super::{distribution, place, ports, runtime};
use super::Plan;
use crate::recipe::TEXT_MAX;
use crate::recipe::generated::literal;

/// A build stage that has been built.
#[derive(Debug, Clone, Copy)]
pub struct Built<'a> {
    /// The files of the image that it started from.
    pub before: &'a Files,
    /// The files after its last step.
    pub after: &'a Files,
    /// The settings after its last step.
    pub settings: &'a ImageConfig,
}

/// A Dockerfile as the rules have rewritten it.
#[derive(Debug, Default)]
pub struct Draft {
    /// The text.
    pub text: String,
    /// The changes that the user should know of.
    pub notes: Vec<String>,
    /// The needs that the final stage does not meet, if a built stage has shown them.
    pub missing: Option<Vec<Missing>>,
}

impl Built<'_> {
    fn workdir(&self) -> PathBuf {
        Path::new("/").join(&*String::from_utf8_lossy(&self.settings.workdir))
    }

    fn manifest(&self) -> Option<Value> {
        let (_, entry) = self.after.find(self.workdir().join("package.json"))?;
        serde_json::from_slice(&entry.content()?.head(TEXT_MAX as u64).ok()?).ok()
    }

    /// Returns the virtual environment in the working directory, or else the only one of the steps.
    fn venv(&self) -> Option<PathBuf> {
        let usual = self.workdir().join(".venv");
        let marks = self
            .after
            .iter()
            .map(|(path, _)| path)
            .filter(|path| path.ends_with("pyvenv.cfg") && self.before.get(path).is_none());
        let all: Vec<&Path> = marks.filter_map(|path| path.parent()).collect();
        match all[..] {
            _ if all.contains(&usual.as_path()) => Some(usual),
            [only] => Some(only.to_owned()),
            _ => None,
        }
    }
}

impl Plan<'_> {
    /// Returns the finished Dockerfile. `built` is the built [probe](Self::probe); without it, the
    /// final stage copies only the working directory. `manifest` is the context's `package.json`.
    pub fn finish(&self, built: Option<Built<'_>>, manifest: &Value) -> Result<Draft, String> {
        if let Some(text) = &self.unreadable {
            return Ok(Draft { text: text.clone(), ..Draft::default() });
        }
        let mut document = self.document.clone();
        let mut notes = self.notes.clone();

        // The built stage also knows the variables of the old image, such as `$GOPATH`.
        let mut environment = self.environment();
        if let Some(built) = built {
            environment.workdir = built.workdir();
            environment.user.clone_from(&built.settings.user);
        }
        let replaces_root = environment.is_root() && !self.base.is_root();
        if replaces_root {
            notes.push(format!("the application now runs as the user {}", self.base.settings.user));
        }

        let stages = if self.has_build_stage {
            vec![self.add_final_stage(&mut document, &environment)]
        } else {
            self.drop_root(&mut document, replaces_root);
            self.chain.clone()
        };

        if replaces_root || !environment.is_root() {
            let exposed = ports::exposed(document.steps(&stages), &environment);
            notes.extend(ports::rewrite(&mut steps_mut(&mut document, &stages), &exposed));
        }
        environment.variables = self.variables(&document, &stages).variables;
        let manifest = built.and_then(|built| built.manifest()).unwrap_or_else(|| manifest.clone());
        let venv = built.and_then(|built| built.venv());
        let around = Surroundings {
            base: self.base,
            environment: &environment,
            manifest: &manifest,
            venv: venv.as_deref(),
            may_split: !self.has_own_shell(),
        };
        notes.extend(rewrite_commands(&mut document, &stages, &around));

        let mut draft = Draft { notes, ..Draft::default() };
        if self.has_build_stage {
            self.add_collection(&mut document, built, &environment, &mut draft)?;
        }
        draft.text = document.render();
        Ok(draft)
    }

    fn variables(&self, document: &Document, stages: &[usize]) -> Environment {
        Environment::after(document.steps(stages), self.base.settings, self.args)
    }

    /// Returns whether a `SHELL` names something other than a plain shell, such as `conda run`.
    fn has_own_shell(&self) -> bool {
        let last = self.document.steps(&self.chain).filter(|step| step.is("SHELL")).last();
        last.is_some_and(|step| {
            let words: Vec<String> = serde_json::from_str(step.rest()).unwrap_or_default();
            let is_shell = words.first().is_some_and(|program| program.ends_with("sh"));
            !is_shell || words.iter().any(|word| word == "--login" || word.starts_with("-l"))
        })
    }

    /// Makes a last `USER root` name the base's user.
    fn drop_root(&self, document: &mut Document, replaces_root: bool) {
        let steps = steps_mut(document, &self.chain);
        let last = steps.into_iter().rfind(|step| step.is("USER") || step.is("RUN"));
        if let Some(step) = last.filter(|step| replaces_root && step.is("USER")) {
            step.set_rest(&self.base.settings.user);
        }
    }

    /// Adds the final stage after the build stage, and returns its position.
    fn add_final_stage(&self, document: &mut Document, environment: &Environment) -> usize {
        let last = self.last();
        let chain: Vec<Step> = document.steps(&self.chain).cloned().collect();

        // The final stage takes the name, so that `--target` keeps its meaning. The stages that
        // continued the old one still need its tools and its settings.
        let name = document.stages[last].name().map(str::to_owned);
        let wanted = name.as_ref().map_or_else(|| "build".into(), |it| format!("{it}-build"));
        let build_name = document.unused_name(&wanted);
        let mut has_children = false;
        for stage in document.stages.iter_mut().filter(|stage| stage.parent == Some(last)) {
            has_children = true;
            stage.set_image(&build_name);
        }
        let build_stage = &mut document.stages[last];
        build_stage.set_name(&build_name);

        let copy = format!("COPY --from={build_name} {}/ /", runtime::DIRECTORY);
        let mut steps = vec![Step::new(&copy)];
        if environment.workdir.parent().is_some() {
            let path: PathBuf = environment.workdir.components().collect();
            steps.push(Step::new(&format!("WORKDIR {}", word(&path.to_string_lossy()))));
        }
        if !environment.is_root() {
            steps.push(Step::new(&format!("USER {}", word(&environment.user))));
        }
        let emptied = if has_children { None } else { Some(build_stage) };
        steps.extend(runtime::take_settings(&chain, emptied));

        let platform = self.document.stages[self.chain[0]].from.instruction.flag("--platform=");
        let platform = platform.map(|value| format!("--platform={value} ")).unwrap_or_default();
        let name = name.map(|name| format!(" AS {name}")).unwrap_or_default();
        let mut from = Step::new(&format!("FROM {platform}{}{name}", self.base.name));
        from.comments = "\n".into();

        let stage = Stage { from, image: self.base.name.to_owned(), parent: None, steps };
        document.stages.insert(last + 1, stage);
        last + 1
    }

    /// Ends the build stage with the step that collects what the final stage needs.
    fn add_collection(
        &self,
        document: &mut Document,
        built: Option<Built<'_>>,
        environment: &Environment,
        draft: &mut Draft,
    ) -> Result<(), String> {
        let mut collection = Collection::default();
        if let Some(built) = built {
            let collected = self.collect(document, built, environment);
            collection = collected.map_err(|error| error.to_string())?;
            draft.missing = Some(std::mem::take(&mut collection.missing));
        } else if environment.workdir.parent().is_some() {
            collection.paths.insert(environment.workdir.components().collect());
            collection.owned = collection.paths.clone();
        }

        // The base's user takes root's place, also as the owner of the application's directories.
        let ids = self.base.system.ids(&self.base.settings.user);
        let ids = ids.filter(|(uid, _)| *uid != 0 && environment.is_root());
        let owner = ids.map(|(uid, gid)| format!("{uid}:{gid}"));
        if owner.is_some() && !collection.owned.is_empty() {
            let paths: Vec<_> = collection.owned.iter().map(|it| it.to_string_lossy()).collect();
            draft.notes.push(format!("that user owns {}", paths.join(", ")));
            if collection.owned.contains(Path::new("/root")) {
                document.stages[self.last() + 1].steps.insert(1, Step::new("ENV HOME=/root"));
            }
        }
        for (packages, fate) in [
            (&collection.packages, "are copied"),
            (&collection.left_behind, "stay in the build stage"),
        ] {
            if !packages.is_empty() {
                let names = Vec::from_iter(packages.iter().map(String::as_str)).join(", ");
                draft.notes.push(format!("these packages {fate}: {names}"));
            }
        }

        let mut steps = vec![runtime::collecting_step(&collection, owner.as_deref())?];
        if !environment.is_root() {
            steps.insert(0, Step::new("USER root"));
        }
        steps[0].comments = "\n# Collect what the application needs at run time.\n".into();
        document.stages[self.last()].steps.extend(steps);
        Ok(())
    }

    /// Chooses the files of the final stage.
    fn collect(
        &self,
        document: &mut Document,
        built: Built<'_>,
        environment: &Environment,
    ) -> towline_harden::Result<Collection> {
        let stages = [self.last() + 1];
        let finished = self.variables(document, &stages);
        let mut settings = built.settings.clone();
        settings.env.retain(|pair| !pair.starts_with(b"PATH="));
        settings.env.extend(finished.get("PATH").map(|path| format!("PATH={path}").into_bytes()));

        let searches =
            [System::new(built.after, &settings)?, System::new(built.after, built.settings)?];
        let mut named = Named::default();
        for (stage, index) in command_positions(document, &stages) {
            let step = &mut document.stages[stage].steps[index];
            self.locate_program(step, &searches);
            let programs = commands::programs(step).into_iter();
            named.programs.extend(programs.map(|program| (program, place(&step.instruction))));
        }

        for step in self.document.steps(&self.chain).filter(|step| !step.is_new()) {
            named.packages.extend(distribution::installed(step, environment));
            named.paths.extend(paths_in(step));
        }
        if self.document.steps(&self.chain).any(|step| step.text.contains("ldconfig")) {
            named.paths.insert("/etc/ld.so.cache".into());
        }

        let stage =
            collect::Stage { before: built.before, after: built.after, settings: &settings };
        let mut collection = collect::collect(stage, &named, self.base.files)?;

        // A user that the old image had from the start is in no changed file.
        if !environment::is_root(&environment.user) && !self.base.system.has_user(&environment.user)
        {
            collection.paths.extend(["/etc/group", "/etc/passwd"].map(PathBuf::from));
        }
        Ok(collection)
    }

    /// Gives a command the full path of its program, if the final stage would not find it as it is
    /// written. `searches` look in the build stage, with the final search path and with its own.
    fn locate_program(&self, step: &mut Step, searches: &[System<'_>; 2]) {
        let mut words = commands::arguments(step);
        let Some(program) = words.first_mut() else { return };
        if self.base.has(program) || searches[0].program(program, Kind::Program).found.is_some() {
            return;
        }

        let name = program.rsplit('/').next().unwrap_or_default();
        let need = searches[1].program(name, Kind::Program);
        let Some(path) = need.found.filter(|_| need.kind != Kind::Shell) else { return };
        *program = path.to_string_lossy().into_owned();
        let options = commands::split(step).map_or("", |(options, _)| options).to_owned();
        step.set_rest(&format!("{options}{}", commands::list(&words)));
    }
}

/// Returns text as one word of an instruction, with quotes only if it needs them.
fn word(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "/._-:@+".contains(c));
    if is_plain { text.to_owned() } else { literal(text) }
}

fn steps_mut<'a>(document: &'a mut Document, stages: &[usize]) -> Vec<&'a mut Step> {
    let all = document.stages.iter_mut().enumerate();
    all.filter(|(index, _)| stages.contains(index)).flat_map(|(_, it)| &mut it.steps).collect()
}

/// Returns the stage and the position of each step that starts a program when the image runs, the
/// last one first.
fn command_positions(document: &Document, stages: &[usize]) -> Vec<(usize, usize)> {
    let last = |verb: &str| {
        stages.iter().rev().find_map(|&stage| {
            Some((stage, document.stages[stage].steps.iter().rposition(|step| step.is(verb))?))
        })
    };

    // Under any other entrypoint, `CMD` has only arguments.
    let entrypoint = last("ENTRYPOINT");
    let has_command = entrypoint
        .is_none_or(|(stage, index)| commands::is_init(&document.stages[stage].steps[index]));
    let command = if has_command { last("CMD") } else { None };

    let mut positions: Vec<_> =
        [entrypoint, command, last("HEALTHCHECK")].into_iter().flatten().collect();
    positions.sort_by(|a, b| b.cmp(a));
    positions
}

/// Rewrites the commands of these stages, and returns a note on each change.
fn rewrite_commands(
    document: &mut Document,
    stages: &[usize],
    around: &Surroundings<'_>,
) -> Vec<String> {
    let has_cmd = document.steps(stages).any(|step| step.is("CMD") && step.rest() != "[]");
    let mut notes = Vec::new();
    for (stage, index) in command_positions(document, stages) {
        let steps = &mut document.stages[stage].steps;
        let step = &mut steps[index];

        // A shell or npm in an entrypoint does not pass on the words of `CMD`, but a program would
        // get them.
        if step.is("ENTRYPOINT") && has_cmd {
            continue;
        }
        let Some(rewrite) = commands::rewrite(step, around) else { continue };

        step.set_rest(&rewrite.rest);
        let line = step.instruction.line;
        notes.splice(0..0, rewrite.notes.iter().map(|note| format!("line {line} {note}")));

        // The new instructions go between the step and the comments above it.
        let mut added: Vec<Step> = rewrite.instructions.iter().map(|it| Step::new(it)).collect();
        if let Some(first) = added.first_mut() {
            first.comments = std::mem::take(&mut step.comments);
        }
        steps.splice(index..index, added);
    }
    notes
}

/// Returns the absolute paths in the text of a step.
fn paths_in(step: &Step) -> BTreeSet<PathBuf> {
    let words = step.text.split(|c: char| !c.is_alphanumeric() && !"/._-+@*".contains(c));
    words.filter(|word| word.starts_with('/')).map(PathBuf::from).collect()
}
