//! Takes `amdgpu`, the modules that it needs and its firmware from the inputs. ROCm's libraries do
//! not depend on the module's version, and come with a sandbox's image.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::error::BuildError;
use super::inputs::{Files, firmware_name, read};
use super::stage::Stage;
use crate::vm::kernel::elf;
use crate::vm::kernel::modules::module_name;

const MODULE: &str = "amdgpu";

/// Returns whether these files have a part of AMD's driver.
pub(super) fn is_in(files: &Files) -> bool {
    files
        .regular
        .iter()
        .any(|path| module_name(path).is_some_and(|name| name == MODULE) || is_firmware(path))
}

/// Adds the driver to the disk, and returns its version.
pub(super) fn stage(files: &Files, release: &str, stage: &mut Stage) -> Result<String, BuildError> {
    let modules = modules(files, release);
    let firmware = files.regular.iter().chain(&files.links);
    let firmware: Vec<_> = firmware.filter(|path| is_firmware(path) && path.is_file()).collect();

    let mut missing = Vec::new();
    if !modules.contains_key(MODULE) {
        missing.push(format!(
            "the module {MODULE} for Linux {release} (Debian's cloud kernel has none: set `kernel` \
             in node-agent.toml to a generic kernel's package, and pass that package)"
        ));
    }
    if firmware.is_empty() {
        missing.push(format!("firmware/{MODULE} (Debian package firmware-amd-graphics)"));
    }
    if !missing.is_empty() {
        return Err(BuildError::MissingParts(missing));
    }

    let version = add(MODULE, &modules, release, &mut BTreeSet::new(), stage)?;
    // The first of several files with one name is written last.
    for path in firmware.into_iter().rev() {
        stage.file(&format!("firmware/{MODULE}/{}", firmware_name(path)), &read(path)?)?;
    }

    // A module that comes with the kernel has no version of its own.
    Ok(version.unwrap_or_else(|| release.into()))
}

/// Returns the file of each module. As with depmod, one from DKMS replaces the kernel's own.
fn modules<'a>(files: &'a Files, release: &str) -> BTreeMap<String, &'a Path> {
    let named = files.regular.iter().filter_map(|path| Some((module_name(path)?, path.as_path())));
    let mut named: Vec<_> = named.collect();
    named.sort_by_key(|(_, path)| {
        (is_under(path, release), is_under(path, "updates") || is_under(path, "extra"))
    });
    named.into_iter().collect()
}

/// Adds a module after its dependencies, and returns its version.
fn add(
    name: &str,
    modules: &BTreeMap<String, &Path>,
    release: &str,
    added_names: &mut BTreeSet<String>,
    stage: &mut Stage,
) -> Result<Option<String>, BuildError> {
    if !added_names.insert(name.into()) {
        return Ok(None);
    }

    let Some(path) = modules.get(name) else {
        let part = format!("the module {name} for Linux {release}, which {MODULE} needs");
        return Err(BuildError::MissingParts(vec![part]));
    };
    let bytes = read(path)?;
    for needed in elf::dependencies(&bytes).unwrap_or_default() {
        add(&needed, modules, release, added_names, stage)?;
    }
    stage.module(name, &bytes, release)?;
    Ok(elf::modinfo(&bytes, "version").map(str::to_owned))
}

fn is_under(path: &Path, dir: &str) -> bool {
    path.iter().any(|part| part == dir)
}

fn is_firmware(path: &Path) -> bool {
    path.parent().is_some_and(|dir| dir.ends_with(MODULE)) && firmware_name(path).ends_with(".bin")
}
