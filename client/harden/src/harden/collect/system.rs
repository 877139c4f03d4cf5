//! Finds the programs and libraries of a build stage that the application needs and the base lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use towline_images::rootfs::{Files, Kind as FileKind};

use super::{Collection, Installed, Named, Stage, is_within};
use crate::check::is_package_manager;
use crate::harden::programs::{is_foreign, programs_in_source};
use crate::harden::whole::{
    build_tool_tree, has_shell, is_installer, is_passive, names_of, program_name,
};
use crate::needs::{Kind, MissingSet, Need, System};
use crate::packages::{Key, Manager, Package};
use crate::{Result, file_name, shown, text};

/// Packages that Dockerfiles install to download, build or debug. They are copied only if the
/// application names one of their programs.
const TOOLS: &str = "adduser apt-transport-https apt-utils autoconf automake binutils bison \
    build-essential bzip2 ca-certificates cargo clang cmake cpp curl debconf dirmngr dos2unix flex \
    g++ gcc gfortran git gnupg gnupg2 gpg gradle htop less libtool lsb-release make maven nano \
    ninja-build passwd patch pkg-config pkgconf procps python-is-python3 python3 python3-setuptools \
    python3-venv python3-wheel rustc software-properties-common sudo swig tar unzip vim wget \
    xz-utils zip";
/// The file in which apt records the packages that it installed only as dependencies.
const AUTOMATIC: &str = "/var/lib/apt/extended_states";

/// A search for everything that the copied files need.
struct Search<'a> {
    stage: Stage<'a>,
    installed: &'a Installed,
    in_stage: System<'a>,
    in_base: System<'a>,
    base: &'a Files,
    /// The dpkg package of each file of the stage.
    owners: BTreeMap<&'a Path, &'a Key>,
    collection: &'a mut Collection,
    missing: MissingSet,
    /// The copied files whose needs have yet to be added.
    pending: Vec<PathBuf>,
}

/// Adds the packages and the further files that the paths of `collection` need.
pub(super) fn add(
    collection: &mut Collection,
    stage: Stage<'_>,
    named: &Named,
    installed: &Installed,
    base: &Files,
) -> Result<()> {
    let mut owners = BTreeMap::new();
    for (key, package) in installed.after.iter().filter(|(key, _)| key.manager == Manager::Dpkg) {
        owners.extend(package.files.iter().map(|path| (path.as_path(), key)));
    }

    let all = stage.after.iter().map(|(path, _)| path);
    let pending = all
        .filter(|path| {
            is_within(&collection.paths, path) && !is_within(&collection.discarded, path)
        })
        .cloned()
        .collect();
    let mut search = Search {
        stage,
        installed,
        in_stage: System::new(stage.after, stage.settings)?,
        in_base: System::new(base, stage.settings)?,
        base,
        owners,
        collection,
        missing: MissingSet::default(),
        pending,
    };

    let requested = requested(stage, named, installed)?;
    for key in &requested {
        search.add_requested(key, named);
    }
    for (program, place) in &named.programs {
        search.add_program(program, place)?;
    }
    search.add_programs_of_sources()?;
    search.add_libraries()?;
    search.add_alternatives();

    let Search { collection, missing, .. } = search;
    let left_behind = requested.into_iter().filter(|key| {
        !collection.packages.contains(&key.name) && !installed.base.contains_key(key)
    });
    collection.left_behind = left_behind.map(|key| key.name.clone()).collect();
    collection.missing = missing.into_list();
    Ok(())
}

/// Returns the packages that the Dockerfile names, and those that a script installed on purpose.
fn requested<'a>(
    stage: Stage<'_>,
    named: &Named,
    installed: &'a Installed,
) -> Result<Vec<&'a Key>> {
    let records = text(stage.after, AUTOMATIC)?;
    let automatic: BTreeSet<&str> = records
        .split("\n\n")
        .filter(|record| record.contains("Auto-Installed: 1"))
        .filter_map(|record| record.trim_start().lines().next()?.strip_prefix("Package: "))
        .collect();

    let keys = installed.after.keys().filter(|key| key.manager == Manager::Dpkg).filter(|key| {
        let is_new = !installed.before.contains_key(key);
        named.packages.contains(&key.name) || is_new && !automatic.contains(key.name.as_str())
    });
    Ok(keys.collect())
}

fn is_tool(key: &Key, package: &Package) -> bool {
    // An interpreter that the application starts is in the base, or is copied for its program.
    let is_interpreter =
        key.name == "nodejs" || ["default-j", "openjdk-"].iter().any(|it| key.name.starts_with(it));
    is_interpreter
        || key.name.ends_with("-dev")
        || TOOLS.split_whitespace().any(|tool| tool == key.name)
        || is_installer(key, package)
        || has_shell(package)
}

impl<'a> Search<'a> {
    /// Adds a package that the Dockerfile installs, unless it is a tool.
    fn add_requested(&mut self, key: &'a Key, named: &Named) {
        let package = &self.installed.after[key];
        if !is_tool(key, package) {
            if !self.installed.base.contains_key(key) {
                self.add_package(key);
            }
            return;
        }

        // Many Dockerfiles install `libX-dev` to get `libX`, which the application loads by name.
        if key.name.starts_with("lib") && named.packages.contains(&key.name) {
            for (key, package) in self.dependencies(package) {
                if key.name.starts_with("lib") && is_passive(key, package) {
                    self.add_package(key);
                }
            }
        }
    }

    /// Returns the packages on which one depends, and that the base lacks.
    fn dependencies(&self, package: &Package) -> Vec<(&'a Key, &'a Package)> {
        let installed = self.installed;
        let depends = &package.relations.depends;
        let dependencies = installed.after.iter().filter(|(key, other)| {
            key.manager == Manager::Dpkg
                && !installed.base.contains_key(key)
                && names_of(key, other).any(|name| depends.iter().any(|it| it == name))
        });
        dependencies.collect()
    }

    /// Adds a package with its libraries and data, and with the programs that were installed for it.
    fn add_package(&mut self, key: &'a Key) {
        let installed = self.installed;
        let mut keys = vec![key];
        while let Some(key) = keys.pop() {
            if !self.collection.packages.insert(key.name.clone()) {
                continue;
            }

            let package = &installed.after[key];
            self.pending.extend(package.files.iter().cloned());
            for (key, package) in self.dependencies(package) {
                let is_new = !installed.before.contains_key(key);
                if is_passive(key, package) || is_new && !is_tool(key, package) {
                    keys.push(key);
                }
            }
        }
    }

    /// Adds the file at a path with its package, and the links that lead to it.
    fn add_file(&mut self, path: &Path) {
        let files = self.stage.after;
        let mut passed = Vec::new();
        let target = files.walk(path, |step| passed.push(step.to_owned()));
        passed.retain(|step| {
            files.get(step).is_some_and(|it| matches!(it.kind, FileKind::Symlink(_)))
        });

        for path in passed.into_iter().chain(target) {
            if self.base.get(&path).is_some() || is_within(&self.collection.paths, &path) {
                continue;
            }
            match self.owners.get(path.as_path()) {
                Some(&key) => self.add_package(key),
                None => {
                    self.collection.paths.insert(path.clone());
                    self.pending.push(path);
                }
            }
        }
    }

    /// Returns whether a need is one that a migration exists to remove, or is not in the stage.
    fn is_unavailable(&self, need: &Need) -> bool {
        let Some((path, _)) = need.found.as_ref().and_then(|it| self.stage.after.find(it)) else {
            return true;
        };
        need.kind == Kind::Shell
            || is_package_manager(file_name(Path::new(&need.name)))
            || build_tool_tree(path).is_some()
            || is_within(&self.collection.discarded, path)
    }

    /// Adds a program of the image's commands with its interpreter, or records what is missing.
    fn add_program(&mut self, name: &str, place: &str) -> Result<()> {
        let mut needs = vec![(self.in_stage.program(name, Kind::Program), place.to_owned())];
        let mut seen = BTreeSet::new();
        while let Some((need, dependent)) = needs.pop() {
            let is_in_base = self.in_base.program(&need.name, need.kind).found.is_some();
            if is_in_base || !seen.insert(need.name.clone()) {
                continue;
            }

            match &need.found {
                Some(path) if !self.is_unavailable(&need) => {
                    self.add_file(path);
                    let content = self.stage.after.find(path).and_then(|(_, it)| it.content());
                    let Some(content) = content else { continue };
                    for interpreter in self.in_stage.interpreters(content)? {
                        needs.push((interpreter, shown(&PathBuf::from_iter(path.components()))));
                    }
                }
                _ => self.missing.add(need.kind, &need.name, dependent),
            }
        }
        Ok(())
    }

    /// Adds the programs that the application's own code starts.
    fn add_programs_of_sources(&mut self) -> Result<()> {
        let stage = self.stage;
        let Some(application) = stage.workdir() else { return Ok(()) };

        for (path, entry) in stage.after.beneath(application) {
            if is_foreign(path.strip_prefix(application).unwrap_or(path)) {
                continue;
            }
            for name in programs_in_source(path, entry)? {
                let need = self.in_stage.program(&name, Kind::Program);
                let is_in_base = self.in_base.program(&name, Kind::Program).found.is_some();
                if let Some(program) = &need.found
                    && !is_in_base
                    && !self.is_unavailable(&need)
                {
                    self.add_file(program);
                }
            }
        }
        Ok(())
    }

    /// Adds the libraries of all copied files, and the interpreters of the packages' programs.
    fn add_libraries(&mut self) -> Result<()> {
        let files = self.stage.after;
        while let Some(path) = self.pending.pop() {
            let Some(content) = files.get(&path).and_then(|entry| entry.content()) else {
                continue;
            };

            let mut needs = self.in_stage.libraries(&path, content);
            if self.owners.contains_key(path.as_path()) && program_name(&path).is_some() {
                needs.extend(self.in_stage.interpreters(content)?);
            }
            if needs.is_empty() {
                continue;
            }

            // A need that the stage does not meet either is no loss. Packages from npm, for example,
            // contain programs for other systems.
            let in_base = self.in_base.libraries(&path, content);
            for need in &needs {
                let is_in_base =
                    in_base.iter().any(|it| it.name == need.name && it.found.is_some());
                if let Some(found) = &need.found
                    && !is_in_base
                    && !self.is_unavailable(need)
                {
                    self.add_file(found);
                }
            }
        }
        Ok(())
    }

    /// Adds the links that install scripts made to the copied packages, such as `/usr/bin/convert`.
    fn add_alternatives(&mut self) {
        let files = self.stage.after;
        for (path, entry) in files.iter() {
            let FileKind::Symlink(target) = &entry.kind else { continue };
            let is_manual = path.starts_with("/usr/share/man");
            if !target.starts_with("/etc/alternatives") || is_manual {
                continue;
            }

            let owner = files.find(path).and_then(|(file, _)| self.owners.get(file.as_path()));
            if owner.is_some_and(|key| self.collection.packages.contains(&key.name)) {
                self.add_file(path);
            }
        }
    }
}
