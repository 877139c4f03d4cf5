//! Finds the variables of a dev container's commands: `userEnvProbe` and `remoteEnv`.

use std::collections::BTreeMap;
use std::time::Duration;

use towline_sdk::exec;

use super::hooks::shell;
use super::layer::Probe;
use super::record::Record;
use super::variables::with_container_env;
use crate::error::{Context as _, Result};
use crate::guest::Guest;

/// The time that the user's shell has to start.
const SHELL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of the variables that the shell adds.
const PROBED_MAX: usize = 128 << 10;
/// The line that separates the variables from the output of the user's profile.
const MARK: &str = "towline-environment-of-the-shell";
/// The variables that describe the probing shell itself.
const OWN: [&str; 8] = ["_", "HOSTNAME", "OLDPWD", "PS1", "PS2", "PWD", "SHLVL", "TERM"];

/// Returns `remoteEnv` as `NAME=value`. `environ` has the sandbox's variables, separated by NUL.
pub(super) fn remote_env(record: &Record, environ: &str) -> Result<Vec<String>> {
    let mut variables = Vec::new();
    for (name, value) in record.remote_env() {
        let value = with_container_env(value, environ).context("devcontainer.json: remoteEnv")?;
        variables.push(format!("{name}={value}"));
    }
    Ok(variables)
}

/// Resolves the record's variables. The lifecycle commands may have changed the user's profile.
pub(super) async fn update(guest: &Guest<'_>, record: &mut Record) -> Result<()> {
    // First read the variables of a plain command. `remoteEnv` may refer to them.
    let plain = exec::output(guest, shell("cat /proc/self/environ", [])).await?.stdout;
    let plain = String::from_utf8_lossy(&plain);
    record.env = Some(remote_env(record, &plain)?);

    let flags = match record.probe() {
        Probe::None => "",
        Probe::LoginShell => "-lc",
        Probe::InteractiveShell => "-ic",
        Probe::LoginInteractiveShell => "-lic",
    };
    record.probed.clear();
    if flags.is_empty() {
        return Ok(());
    }

    // Then start the user's shell, and record what its profile adds. The profile may print anything,
    // so marks surround the variables.
    let print = format!("echo {MARK}; cat /proc/self/environ; echo {MARK}");
    let probe = exec::output(guest, shell(r#"exec "${SHELL:-/bin/sh}" "$@""#, [flags, &print]));
    let Ok(output) = tokio::time::timeout(SHELL_TIMEOUT, probe).await else {
        guest.reporter().warning(format!(
            "devcontainer.json: the user's shell did not start within {} s, so commands lack the \
             variables of its profile; `\"userEnvProbe\": \"none\"` skips it",
            SHELL_TIMEOUT.as_secs()
        ));
        return Ok(());
    };

    let output = String::from_utf8_lossy(&output?.stdout).into_owned();
    let probed = output.split(&format!("{MARK}\n")).nth(1).filter(|text| text.len() <= PROBED_MAX);
    record.probed = added(&plain, probed.unwrap_or_default());
    Ok(())
}

/// Returns the variables in `probed` that differ from those in `plain`. Both are separated by NUL.
fn added(plain: &str, probed: &str) -> Vec<String> {
    fn parse(environ: &str) -> BTreeMap<&str, &str> {
        environ.split('\0').filter_map(|variable| variable.split_once('=')).collect()
    }

    let plain = parse(plain);
    let mut variables = Vec::new();
    for (name, value) in parse(probed) {
        let before = plain.get(name).copied();
        let value = match before {
            Some(before) if name == "PATH" => merge_paths(value, before),
            _ => value.to_owned(),
        };
        let is_new = before != Some(&value) && !name.is_empty() && !OWN.contains(&name);
        if is_new {
            variables.push(format!("{name}={value}"));
        }
    }
    variables
}

/// Restores the directories of the image's `PATH` that a profile dropped, as Debian's does.
fn merge_paths(of_shell: &str, of_image: &str) -> String {
    let mut merged: Vec<&str> = of_shell.split(':').collect();
    let mut next = 0;
    for directory in of_image.split(':') {
        match merged.iter().position(|known| *known == directory) {
            Some(position) => next = position,
            None => merged.insert(next, directory),
        }
        next += 1;
    }
    merged.join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_changes_of_the_profile_are_kept() {
        let plain = "PATH=/go/bin:/usr/bin:/opt\0HOME=/me\0A=1\0";
        let probed = "PATH=/me/bin:/usr/bin\0HOME=/me\0A=2\0B=x=y\0SHLVL=2\0";
        assert_eq!(added(plain, probed), ["A=2", "B=x=y", "PATH=/go/bin:/me/bin:/usr/bin:/opt"]);
        assert_eq!(added(plain, "PATH=/usr/bin\0"), [""; 0]);
    }
}
