//! Rewrites a Dockerfile for a base that has no shell, no package manager and no root user.
//!
//! Steps that need those stay as they are, but in a build stage on the base's build variant. The
//! caller builds that stage, from [`Plan::probe`], so that [`Plan::finish`] can see where the results
//! are and write a final stage that copies them. Nothing here does I/O.

mod finish;

use std::collections::BTreeMap;

use serde_json::Value;
use towline_harden::needs::{Kind, System};
use towline_images::ImageConfig;
use towline_images::rootfs::Files;

pub use super::ports::unprivileged;
pub use finish::{Built, Draft};

use super::document::{Document, Stage, Step};
use super::environment::Environment;
use super::{Migration, commands, creates_users, distribution, health, is_in, ports, shell};
use crate::recipe::dockerfile;

/// The label by which the history of a built stage shows where the stage's own layers start.
const MARKER: &str = "dev.towline.migration";
/// Images for compiling. Their results run without them, so a stage can stay on one.
const TOOLCHAINS: &str = "clojure gcc golang gradle haskell maven rust sbt swift";
/// Programs that many images have from the start, each in the Debian package of its name.
const TOOLS: &str = "curl git gpg make unzip wget";
/// The packages of the full Python and Node.js images that most native modules are built with.
const COMPILER_PACKAGES: &str =
    "build-essential default-libmysqlclient-dev git libffi-dev libpq-dev pkg-config python3";
/// The programs of images for compiling, each with the one that it needs.
const COMPILERS: [(&str, &str); 7] = [
    ("cargo", "cargo"),
    ("go", "go"),
    ("gradle", "gradle"),
    ("gradlew", "javac"),
    ("javac", "javac"),
    ("mvn", "mvn"),
    ("mvnw", "javac"),
];

/// An image onto which a stage can move.
#[derive(Debug)]
pub struct Base<'a> {
    name: &'a str,
    pub(super) files: &'a Files,
    settings: &'a ImageConfig,
    pub(super) system: System<'a>,
}

impl<'a> Base<'a> {
    /// Describes the image that a Dockerfile can call `name`.
    pub fn new(
        name: &'a str,
        files: &'a Files,
        settings: &'a ImageConfig,
    ) -> towline_harden::Result<Self> {
        Ok(Self { name, files, settings, system: System::new(files, settings)? })
    }

    pub(super) fn has(&self, program: &str) -> bool {
        self.system.program(program, Kind::Program).found.is_some()
    }

    fn is_root(&self) -> bool {
        self.system.is_root(&self.settings.user)
    }

    /// Returns the name of Python's directories, such as `python3.13`.
    fn python(&self) -> Option<&str> {
        let directories = self.files.iter().filter_map(|(path, _)| {
            let name = path.strip_prefix("/usr/local/lib").ok()?.to_str()?;
            name.strip_prefix("python3.")?.parse::<u8>().is_ok().then_some(name)
        });
        directories.last()
    }
}

/// Returns the names that the build variant of a base may have.
pub fn variant_names(base: &str) -> Vec<String> {
    let name = base.split('@').next().unwrap_or(base);
    match name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')) {
        Some((repository, _)) => vec![format!("{name}-dev"), format!("{repository}:dev")],
        None => vec![format!("{name}:dev"), format!("{name}:latest-dev")],
    }
}

/// The ways in which an image's application can be examined from outside.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Interface {
    /// The exposed TCP ports.
    pub ports: Vec<u16>,
    /// The arguments of the health check; empty if there is none.
    pub health_check: Vec<String>,
    /// The path that the health check requests.
    pub health_path: Option<String>,
}

impl Interface {
    /// Reads the interface of the `target` stage of a Dockerfile, or of the last.
    pub fn of(text: &str, args: &BTreeMap<String, String>, target: Option<&str>) -> Self {
        let document = Document::parse(text, args);
        let Some(last) = document.target(target) else { return Self::default() };
        let chain = document.chain(last);

        let environment = Environment::after(document.steps(&chain), &ImageConfig::default(), args);
        let check = document.steps(&chain).filter(|step| step.is("HEALTHCHECK")).last();
        Self {
            ports: ports::exposed(document.steps(&chain), &environment).into_iter().collect(),
            health_check: check.map(commands::arguments).unwrap_or_default(),
            health_path: check.and_then(|step| health::path(step.rest())).map(str::to_owned),
        }
    }
}

/// A Dockerfile whose stages have their new images, and which still lacks its final stage.
#[derive(Debug)]
pub struct Plan<'a> {
    base: &'a Base<'a>,
    args: &'a BTreeMap<String, String>,
    document: Document,
    /// The stages that make up the image, the earliest first.
    chain: Vec<usize>,
    /// The Dockerfile with only a new `FROM`, if the rules cannot read it.
    unreadable: Option<String>,
    has_build_stage: bool,
    /// The stages that now start from the build variant.
    moved: Vec<usize>,
    /// Those of them whose old image had compilers.
    lacking_compilers: Vec<usize>,
    lacks_variant: bool,
    notes: Vec<String>,
}

impl<'a> Plan<'a> {
    /// Plans the move of the `target` stage, or of the last, onto `base`, whose build variant is
    /// `variant`. An error describes a fault of the Dockerfile.
    pub fn new(
        text: &str,
        args: &'a BTreeMap<String, String>,
        target: Option<&str>,
        base: &'a Base<'a>,
        variant: Option<&Base<'_>>,
    ) -> Result<Self, String> {
        let simple = Migration::new(text, args, target, base.name)?;
        let document = Document::parse(text, args);
        let chain = document.chain(document.target(target).ok_or("it has no FROM instruction")?);
        let mut plan = Self {
            base,
            args,
            document,
            chain,
            unreadable: None,
            has_build_stage: false,
            moved: Vec::new(),
            lacking_compilers: Vec::new(),
            lacks_variant: false,
            notes: Vec::new(),
        };
        if dockerfile::escapes_with_backtick(text.trim_start_matches('\u{feff}')) {
            plan.unreadable = Some(simple.patched);
            return Ok(plan);
        }

        let root = plan.chain[0];
        let is_migrated = plan.document.stages[root].image == base.name;
        if is_migrated {
            return Ok(plan);
        }
        plan.note_version();

        // Packages for Python and Node.js fit only the interpreter and the C library for which they
        // were installed, so the other stages that install them move too.
        if let Some(variant) = variant {
            for stage in 0..plan.last() {
                if plan.installs_for_base(stage) {
                    plan.move_onto_variant(stage, variant)?;
                }
            }
        }

        // Choose the image of the stages that make up the result.
        if plan.needs_build_stage(variant) {
            if plan.needs_own_toolchain(variant) {
                plan.has_build_stage = true;
            } else if let Some(variant) = variant {
                plan.has_build_stage = true;
                plan.move_onto_variant(root, variant)?;
            } else {
                plan.lacks_variant = true;
            }
        }
        if !plan.has_build_stage {
            plan.document.stages[root].set_image(base.name).ok_or(SPANS_LINES)?;
        }

        plan.set_python_version();
        Ok(plan)
    }

    /// Returns whether steps now run in another stage or on the build variant.
    pub fn changes_build(&self) -> bool {
        self.has_build_stage || !self.moved.is_empty()
    }

    /// Returns whether any stage runs a step, whose results only a build can show.
    pub fn has_run(&self) -> bool {
        self.document.stages.iter().flat_map(|stage| &stage.steps).any(|step| step.is("RUN"))
    }

    /// Installs compilers in the moved stages whose old image had them, and returns whether there are
    /// any. Most applications need none, so this is for a probe that has failed.
    pub fn add_compilers(&mut self) -> bool {
        let stages = std::mem::take(&mut self.lacking_compilers);
        for &stage in &stages {
            let step = Step::new(&format!("RUN {}", distribution::install(COMPILER_PACKAGES)));
            self.document.stages[stage].steps.insert(0, step);
        }
        !stages.is_empty()
    }

    /// Returns whether steps would have moved, if the base had a build variant.
    pub fn lacks_variant(&self) -> bool {
        self.lacks_variant
    }

    /// Returns a Dockerfile whose target is the build stage, if there is one.
    pub fn probe(&self) -> Option<String> {
        if !self.has_build_stage {
            return None;
        }
        let mut document = self.document.clone();
        document.stages[self.chain[0]].steps.insert(0, Step::new(&format!("LABEL {MARKER}=1")));
        Some(document.render())
    }

    fn last(&self) -> usize {
        self.chain[self.chain.len() - 1]
    }

    fn environment(&self) -> Environment {
        Environment::after(self.document.steps(&self.chain), self.base.settings, self.args)
    }

    /// Returns whether the Dockerfile does something that only root with a shell can do.
    fn needs_build_stage(&self, variant: Option<&Base<'_>>) -> bool {
        // A base with a shell and a root user runs the steps itself.
        if self.base.has("/bin/sh") && self.base.is_root() {
            return false;
        }
        let affected = self.document.with_descendants(self.chain[0]);
        if self.document.steps(&affected).any(|step| step.is("RUN")) {
            return true;
        }
        let Some(variant) = variant else { return false };

        // The packages that other stages install may need libraries that only a build shows.
        if !self.moved.is_empty() {
            return true;
        }

        // Without a `RUN`, the new user may still need an account, or root's files.
        let environment = self.environment();
        let steps: Vec<&Step> = self.document.steps(&self.chain).collect();
        let needs_account = !self.base.system.has_user(&environment.user)
            && variant.system.has_user(&environment.user)
            && !steps.iter().any(|step| creates_users(step.rest()));
        let needs_files = environment.is_root()
            && steps.iter().any(|step| step.is("VOLUME") || step.rest().contains("/root"));
        needs_account || needs_files || self.health_client().is_some()
    }

    /// Returns whether the steps need a compiler that only their old image has.
    fn needs_own_toolchain(&self, variant: Option<&Base<'_>>) -> bool {
        let (family, _) = self.document.stages[self.chain[0]].family();
        let affected = self.document.with_descendants(self.chain[0]);
        let environment = Environment::default();
        let installs = self
            .document
            .steps(&affected)
            .any(|step| !distribution::installed(step, &environment).is_empty());

        let lacks_compiler = COMPILERS.iter().any(|(program, compiler)| {
            self.runs(&affected, program) && variant.is_none_or(|it| !it.has(compiler))
        });
        is_in(TOOLCHAINS, family) || lacks_compiler && !installs
    }

    fn runs(&self, stages: &[usize], program: &str) -> bool {
        let steps = self.document.steps(stages).filter(|step| step.is("RUN"));
        steps.flat_map(|step| shell::commands(&step.text)).any(|it| it.program() == program)
    }

    /// Returns whether a stage outside the chain starts from an image of the base's interpreter.
    fn installs_for_base(&self, index: usize) -> bool {
        let stage = &self.document.stages[index];
        let own = interpreter(&self.document.stages[self.chain[0]]);
        stage.parent.is_none()
            && index != self.chain[0]
            && interpreter(stage)
                .is_some_and(|name| self.base.has(name) && own.is_none_or(|it| it == name))
    }

    /// Makes a stage start from the build variant, and adapts its steps and those that follow them.
    fn move_onto_variant(&mut self, root: usize, variant: &Base<'_>) -> Result<(), String> {
        let affected = self.document.with_descendants(root);
        let stage = &self.document.stages[root];
        let old = stage.image.clone();
        let is_alpine = old.contains("alpine") || self.runs(&affected, "apk");
        let is_full = interpreter(stage).is_some() && !is_alpine && !old.contains("slim");

        // Give the stage the tools that its old image had.
        let mut first = Vec::new();
        if !variant.is_root() {
            first.push(Step::new("USER root"));
        }
        if stage.family().0 == "uv" {
            first.push(Step::new(&format!("COPY --from={old} /usr/local/bin/uv /usr/local/bin/")));
        }
        let provides_yarn = self.runs(&affected, "corepack") || variant.has("yarn");
        if self.runs(&affected, "yarn") && !provides_yarn && variant.has("npm") {
            first.push(Step::new("RUN npm install --global yarn"));
        }

        let stage = &mut self.document.stages[root];
        stage.set_image(variant.name).ok_or(SPANS_LINES)?;
        stage.steps.splice(0..0, first);
        if old != variant.name {
            let line = stage.from.instruction.line;
            self.notes.push(format!("the stage in line {line} now builds on {}", variant.name));
        }
        self.moved.push(root);
        if !variant.has("apt-get") || !variant.is_root() {
            return Ok(());
        }
        if is_full && !variant.has("gcc") {
            self.lacking_compilers.push(root);
        }

        let has_other_adduser = is_alpine || !variant.has("adduser");
        for index in affected {
            for step in &mut self.document.stages[index].steps {
                if distribution::translate(step, has_other_adduser) {
                    let line = step.instruction.line;
                    self.notes.push(format!("line {line} now uses Debian's commands"));
                }
            }
        }
        self.install_tools(root, variant);
        Ok(())
    }

    /// Returns curl or wget, if the health check needs it and no interpreter can replace it.
    fn health_client(&self) -> Option<String> {
        let check = self.document.steps(&self.chain).filter(|it| it.is("HEALTHCHECK")).last()?;
        let client = commands::programs(check).into_iter().find(|it| is_in("curl wget", it))?;
        let has_interpreter = health::CLIENTS.iter().any(|it| self.base.has(it[0]));
        if has_interpreter || self.base.has(&client) { None } else { Some(client) }
    }

    /// Installs the programs that a stage uses without installing them, because its old image had them.
    fn install_tools(&mut self, root: usize, variant: &Base<'_>) {
        let affected = self.document.with_descendants(root);
        let environment = self.environment();
        let steps = self.document.steps(&affected);
        let installed: Vec<String> =
            steps.flat_map(|step| distribution::installed(step, &environment)).collect();

        let health_client = if root == self.chain[0] { self.health_client() } else { None };
        let tools = TOOLS.split(' ').filter(|tool| {
            let is_used = self.runs(&affected, tool) || health_client.as_deref() == Some(*tool);
            is_used && !variant.has(tool) && !installed.iter().any(|package| package == tool)
        });
        let tools = Vec::from_iter(tools).join(" ");
        if !tools.is_empty() {
            let step = Step::new(&format!("RUN {}", distribution::install(&tools)));
            self.document.stages[root].steps.insert(0, step);
        }
    }

    fn set_python_version(&mut self) {
        let Some(python) = self.base.python() else { return };
        let roots = self.moved.iter().chain(&self.chain[..1]);
        let affected: Vec<usize> =
            roots.flat_map(|&root| self.document.with_descendants(root)).collect();
        for index in affected {
            for step in &mut self.document.stages[index].steps {
                distribution::set_python(step, python);
            }
        }
    }

    /// Notes if the base has another version of the language than the old image's tag.
    fn note_version(&mut self) {
        let (family, tag) = self.document.stages[self.chain[0]].family();
        let old = tag.split(['-', '_']).next().unwrap_or_default();
        let variables = Environment::after([].into_iter(), self.base.settings, self.args);
        let new = match family {
            "python" => self.base.python().and_then(|name| name.strip_prefix("python")),
            "node" => variables.get("NODE_VERSION"),
            _ => None,
        };

        if let Some(new) = new
            && old.starts_with(|c: char| c.is_ascii_digit())
            && old.split('.').zip(new.split('.')).take(2).any(|(old, new)| old != new)
        {
            self.notes.push(format!("{family} {old} becomes {family} {new}"));
        }
    }
}

const SPANS_LINES: &str = "the image of a FROM instruction spans several lines";

/// Returns the interpreter of an official image.
fn interpreter(stage: &Stage) -> Option<&'static str> {
    match stage.family() {
        ("python", _) => Some("python3"),
        ("uv", tag) if tag.contains("python") => Some("python3"),
        ("node", _) => Some("node"),
        _ => None,
    }
}

/// Returns the number of layers of a built [probe](Plan::probe) that belong to its old image.
/// `config` is the image's configuration, and `layers` the number of all its layers.
pub fn inherited_layers(config: &Value, layers: usize) -> Option<usize> {
    let history = config["history"].as_array()?;
    let start = history
        .iter()
        .rposition(|entry| entry["created_by"].as_str().is_some_and(|it| it.contains(MARKER)))?;
    let own = history[start..].iter().filter(|entry| entry["empty_layer"] != true);
    layers.checked_sub(own.count())
}

/// Fuzz entry point: migrates arbitrary text onto an empty base.
pub fn fuzz(text: &str) {
    let files = Files::default();
    let settings = ImageConfig { user: "1".into(), ..ImageConfig::default() };
    let args = BTreeMap::new();
    assert_eq!(Document::parse(text, &args).render(), text);

    let Ok(base) = Base::new("new", &files, &settings) else { return };
    if let Ok(plan) = Plan::new(text, &args, None, &base, Some(&base)) {
        drop(plan.finish(None, &Value::Null));
    }
    for mut step in Document::parse(text, &args).stages.into_iter().flat_map(|it| it.steps) {
        distribution::translate(&mut step, true);
        distribution::set_python(&mut step, "python3.1");
    }
}
