//! Writes the two ends of a moved stage: the step that collects the results, and the final stage.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use towline_harden::harden::collect::Collection;

use super::document::{Stage, Step};
use super::environment::declarations;
use super::is_in;

/// The directory of the build stage that becomes the final stage's files.
pub(super) const DIRECTORY: &str = "/runtime";
/// Maximum number of paths and packages that the collecting step names.
const NAMES_MAX: usize = 1000;
/// The width at which a list of names continues in the next line.
const WIDTH: usize = 100;
/// The instructions that describe the image, and have no effect on its build.
const DESCRIPTIONS: &str =
    "CMD ENTRYPOINT EXPOSE HEALTHCHECK LABEL MAINTAINER ONBUILD STOPSIGNAL VOLUME";

/// Returns the steps of the final stage that come from `chain`, and removes from `last` those that
/// the build does not need.
pub(super) fn take_settings(chain: &[Step], last: Option<&mut Stage>) -> Vec<Step> {
    // A build argument is repeated only if a later setting uses it. Many are credentials.
    let mut settings = Vec::<Step>::new();
    for step in chain.iter().rev() {
        let verb = step.instruction.verb.as_str();
        let is_overridden =
            is_in("CMD ENTRYPOINT HEALTHCHECK", verb) && settings.iter().any(|it| it.is(verb));
        let is_used = step.is("ARG")
            && declarations(step).iter().any(|(name, _)| {
                let forms = [format!("${name}"), format!("${{{name}")];
                settings.iter().any(|it| forms.iter().any(|form| it.text.contains(form)))
            });

        if is_in(DESCRIPTIONS, verb) && !is_overridden {
            settings.push(step.clone());
        } else if step.is("ENV") || is_used {
            settings.push(Step { comments: String::new(), ..step.clone() });
        }
    }
    settings.reverse();

    if let Some(last) = last {
        last.steps.retain(|step| !is_in(DESCRIPTIONS, &step.instruction.verb));
    }
    settings
}

/// Returns the `RUN` that copies a collection to [`DIRECTORY`]. `owner` is the new user's `UID:GID`,
/// if it takes the place of root.
pub(super) fn collecting_step(
    collection: &Collection,
    owner: Option<&str>,
) -> Result<Step, String> {
    let Collection { paths, discarded, owned, packages, .. } = collection;
    if paths.len() + discarded.len() + packages.len() > NAMES_MAX {
        return Err(format!("its steps leave files in more than {NAMES_MAX} places"));
    }
    let mut commands = Vec::new();

    // Scanners read the records in `status.d`, so the packages stay in the image's SBOM.
    if packages.is_empty() {
        commands.push(format!("mkdir {DIRECTORY}"));
    } else {
        let records = format!("{DIRECTORY}/var/lib/dpkg/status.d");
        let names = packages.iter().map(|name| quoted(name)).collect::<Result<_, _>>()?;
        let merge = if collection.has_unmerged_paths {
            r" --transform='s,^\(bin\|sbin\|lib\|lib64\)/,usr/&,S'"
        } else {
            ""
        };
        commands.push(format!("mkdir -p {records}"));
        commands.push(format!(
            "{}; do \\\n        \
             dpkg -L $package | sed -n 's,^/,,p' | tar -cC / --no-recursion --ignore-failed-read -T - \\\n          \
             | tar -xC {DIRECTORY}{merge} \\\n        \
             && dpkg -s $package >{records}/$package || exit; \\\n    \
             done",
            wrapped("for package in", names)
        ));
    }

    if !paths.is_empty() {
        let mut names = listed(paths, "")?;
        names.push(DIRECTORY.to_owned());
        commands.push(wrapped("cp -a --parents", names));
    }
    if !discarded.is_empty() {
        // The next build may install another version.
        let names = listed(discarded, DIRECTORY)?.into_iter().map(|name| {
            let versioned = name.strip_suffix(".dist-info").and_then(|it| it.rsplit_once('-'));
            versioned.map_or_else(|| name.clone(), |(stem, _)| format!("{stem}-*.dist-info"))
        });
        commands.push(wrapped("rm -rf", names.collect()));
    }

    if let Some(owner) = owner.filter(|_| !owned.is_empty()) {
        let mut absent = owned.clone();
        absent.retain(|it| !paths.iter().any(|path| path.starts_with(it) || it.starts_with(path)));
        if !absent.is_empty() {
            commands.push(wrapped("mkdir -p", listed(&absent, DIRECTORY)?));
        }
        commands.push(wrapped(&format!("chown -hR {owner}"), listed(owned, DIRECTORY)?));
    }
    Ok(Step::new(&format!("RUN {}", commands.join(" \\\n    && "))))
}

fn listed(paths: &BTreeSet<PathBuf>, prefix: &str) -> Result<Vec<String>, String> {
    paths.iter().map(|path| quoted(&format!("{prefix}{}", text(path)?))).collect()
}

fn text(path: &Path) -> Result<&str, String> {
    path.to_str().ok_or_else(|| format!("the path `{}` is not UTF-8", path.display()))
}

/// Quotes a name from the built stage, which any installed package may have chosen.
fn quoted(name: &str) -> Result<String, String> {
    // A line break or a here-document would end the instruction, whatever its quotes.
    if name.contains(char::is_control) || name.contains("<<") {
        return Err(format!("a Dockerfile cannot name `{}`", name.escape_default()));
    }
    shlex::try_quote(name).map(String::from).map_err(|error| error.to_string())
}

/// Returns a command with these words, in lines of a limited width.
fn wrapped(start: &str, words: Vec<String>) -> String {
    let mut text = start.to_owned();
    let mut width = start.len() + 7;
    for word in words {
        if width + word.len() > WIDTH {
            text.push_str(" \\\n       ");
            width = 7;
        }
        width += word.len() + 1;
        text.extend([" ", &word]);
    }
    text
}
