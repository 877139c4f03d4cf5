//! Finds the programs that an application may start, although its test did not.
//!
//! An entrypoint script has branches, such as one for migrations. Its text is not parsed: every word
//! that names a program keeps that program, because keeping one too many breaks nothing.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use towline_images::ImageConfig;
use towline_images::rootfs::Entry;

use super::selection::Selection;
use crate::check::{is_package_manager, is_shell};
use crate::needs::Kind;
use crate::{Result, file_name};

/// Maximum number of bytes that are read of a script or a source file.
const SOURCE_MAX: u64 = 1 << 20;
const SOURCE_EXTENSIONS: &[&str] = &["cjs", "go", "java", "js", "mjs", "php", "py", "rb", "ts"];
/// The directories of an application that hold other people's code.
const DEPENDENCY_DIRECTORIES: &[&str] = &["node_modules", "site-packages", "vendor"];
/// Text in a line of source code that starts a program.
const CALLS: &[&str] = &[
    "subprocess.",
    "Popen(",
    "spawn(",
    "spawnSync(",
    "execFile",
    "exec.Command",
    "ProcessBuilder(",
];
/// Text in a line of source code that starts a program through the shell.
const SHELL_CALLS: &[&str] =
    &["shell=True", "os.system(", "os.popen(", "execSync(", "exec(\"", "exec('", "exec(`"];

/// Adds the programs that the image's command and the application's own files name. `packaged` are
/// the files of the distribution, which are not read.
pub(super) fn add_named(
    selection: &mut Selection<'_>,
    settings: &ImageConfig,
    application: Option<&Path>,
    packaged: &BTreeSet<&Path>,
) -> Result<()> {
    let files = selection.files;

    // The command, and the scripts that the test ran, may name any program.
    let mut names = Vec::new();
    for argument in settings.entrypoint.iter().chain(&settings.cmd) {
        names.extend(words(&String::from_utf8_lossy(argument)));
    }
    for path in selection.paths.iter().filter(|path| !packaged.contains(path.as_path())) {
        if let Some(entry) = files.get(path) {
            names.extend(words_of_script(path, entry)?);
        }
    }
    add_programs(selection, names, packaged)?;

    // The application's other files include those that built it. The package managers that they
    // name have done their work.
    let Some(application) = application else { return Ok(()) };
    let mut names = Vec::new();
    for (path, entry) in files.beneath(application) {
        let relative = path.strip_prefix(application).unwrap_or(path);
        if entry.content().is_none() || is_foreign(relative) {
            continue;
        }

        selection.add_whole(path)?;
        names.extend(words_of_script(path, entry)?);
        names.extend(programs_in_source(path, entry)?);
    }
    names.retain(|name| !is_package_manager(file_name(Path::new(name))));
    add_programs(selection, names, packaged)
}

/// Returns whether a path within an application belongs to a dependency or to a tool such as git.
pub(super) fn is_foreign(relative: &Path) -> bool {
    let mut names = relative.iter().filter_map(|name| name.to_str());
    names.any(|name| name.starts_with('.') || DEPENDENCY_DIRECTORIES.contains(&name))
}

/// Adds each of these names that is a program, and the programs that it names if it is a script.
fn add_programs(
    selection: &mut Selection<'_>,
    mut names: Vec<String>,
    packaged: &BTreeSet<&Path>,
) -> Result<()> {
    let files = selection.files;
    let mut seen = BTreeSet::<PathBuf>::new();
    while let Some(name) = names.pop() {
        let Some(program) = selection.system.program(&name, Kind::Program).found else { continue };
        let Some((path, entry)) = files.find(&program) else { continue };

        selection.add_whole(&program)?;
        if !packaged.contains(path.as_path()) && seen.insert(path.clone()) {
            names.extend(words_of_script(path, entry)?);
        }
    }
    Ok(())
}

/// Returns the words of a shell script, or nothing for any other file.
fn words_of_script(path: &Path, entry: &Entry) -> Result<Vec<String>> {
    let Some(content) = entry.content() else { return Ok(Vec::new()) };
    let has_extension = path.extension().is_some_and(|extension| extension == "sh");
    if !has_extension && content.head(2)? != b"#!" {
        return Ok(Vec::new());
    }

    let text = content.head(SOURCE_MAX)?;
    let text = String::from_utf8_lossy(&text);
    let first_line = text.lines().next().unwrap_or_default();
    if !has_extension && !first_line.split(['/', ' ']).any(is_shell) {
        return Ok(Vec::new());
    }

    let code = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    Ok(code.flat_map(words).collect())
}

/// Returns the first word of each quoted text in the lines of a source file that start programs.
pub(super) fn programs_in_source(path: &Path, entry: &Entry) -> Result<Vec<String>> {
    let extension = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
    let Some(content) = entry.content() else { return Ok(Vec::new()) };
    if !SOURCE_EXTENSIONS.contains(&extension) {
        return Ok(Vec::new());
    }

    let text = content.head(SOURCE_MAX)?;
    let text = String::from_utf8_lossy(&text);
    let mut names = Vec::new();
    let mut lines = text.lines().peekable();
    while let Some(line) = lines.next() {
        if SHELL_CALLS.iter().any(|call| line.contains(call)) {
            names.push("/bin/sh".to_owned());
        } else if !CALLS.iter().any(|call| line.contains(call)) {
            continue;
        }

        // A formatter moves the arguments of a long call to the next line.
        let is_continued = line.trim_end().ends_with(['(', '[']);
        let arguments = if is_continued { lines.peek().copied().unwrap_or(line) } else { line };
        let quoted = arguments.split(['"', '\'', '`']).skip(1).step_by(2);
        names.extend(quoted.filter_map(|text| words(text).next()));
    }
    Ok(names)
}

/// Returns the words of a text that could be a program's name or path.
fn words(text: &str) -> impl Iterator<Item = String> {
    let words = text.split(|c: char| !c.is_alphanumeric() && !"_./+-".contains(c));
    words.filter(|word| !word.is_empty()).map(String::from)
}
