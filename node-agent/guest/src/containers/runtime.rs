//! Makes containers and build steps trust the sandbox's CA. The engines run the guest agent's binary
//! in place of `runc` or `crun`. It adds the files and variables of [`Trust`] to the container's OCI
//! configuration, then executes the real runtime.
//!
//! The engines never see the additions, so no built or committed image has them.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::{FOLDER, in_folder};
use crate::credentials::RootFiles;
use crate::trust::{self, Trust};

/// Links to the guest agent's binary under the runtimes' names. It leads the engine's PATH.
pub(super) const WRAPPERS: &str = "/run/towline/containers/bin";
/// Links to the real runtimes.
const REAL: &str = "/run/towline/containers/runtimes";
/// Links from container ids to their bundles, because the runtime's `exec` gets only the id.
const BUNDLES: &str = "/run/towline/containers/bundles";
/// The file in [`FOLDER`] with `GuestConfigure.ca_certificate`.
const CERTIFICATES: &str = "ca.der";
const RUNTIMES: [&str; 2] = ["crun", "runc"];
/// The directory of the files in a container. On the tmpfs at /dev, the mount point leaves no trace
/// in an image's layers.
const TRUST_IN_DEV: &str = "/dev/towline/trust";

/// Creates wrappers for the runtimes that `find` finds, if the sandbox has a CA. Returns their names.
pub(super) fn install(
    certificates: &[u8],
    find: impl Fn(&str) -> Option<String>,
) -> io::Result<Vec<&'static str>> {
    if certificates.is_empty() {
        return Ok(Vec::new());
    }

    in_folder(FOLDER, |folder| {
        fs::copy("/proc/self/exe", folder.join("wrapper"))?;
        fs::write(folder.join(CERTIFICATES), certificates)
    })?;
    in_folder(BUNDLES, |_| Ok(()))?;

    let mut wrapped = Vec::new();
    for name in RUNTIMES {
        let Some(real) = find(name) else { continue };
        in_folder(REAL, |folder| symlink(&real, folder.join(name)))?;
        in_folder(WRAPPERS, |folder| symlink("../wrapper", folder.join(name)))?;
        wrapped.push(name);
    }
    Ok(wrapped)
}

/// Returns whether this `argv[0]` makes `main` run as the wrapper.
pub fn is_runtime(name: &OsStr) -> bool {
    Path::new(name).file_name().is_some_and(|name| RUNTIMES.iter().any(|runtime| name == *runtime))
}

/// Runs the wrapper. Returns only if it fails.
pub fn run_runtime() -> io::Error {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    let name = Path::new(&arguments[0]).file_name().unwrap_or_default();
    if let Err(error) = add_trust(&arguments[1..]) {
        return io::Error::other(format!("cannot give the container the sandbox's CA: {error}"));
    }
    std::process::Command::new(Path::new(REAL).join(name)).args(&arguments[1..]).exec()
}

/// Edits the file that describes the new container or process, if the command has one.
fn add_trust(arguments: &[OsString]) -> io::Result<()> {
    let id = arguments.last().and_then(|id| Path::new(id).file_name()).unwrap_or_default();
    let link = Path::new(BUNDLES).join(id);

    if let Some(bundle) = option(arguments, "--bundle") {
        // A new container needs both the mount and the variables.
        let bundle = bundle.canonicalize()?;
        let mut spec = read(&bundle.join("config.json"))?;
        let mut process = spec["process"].take();
        let mount = trust_process(&bundle, &spec, &mut process)?;
        spec["process"] = process;
        if let Some(mounts) = spec["mounts"].as_array_mut() {
            mounts.retain(|other| other["destination"] != mount["destination"]);
            mounts.push(mount);
        }

        remember(&link, &bundle);
        fs::write(bundle.join("config.json"), spec.to_string())
    } else if let Some(file) = option(arguments, "--process")
        && let Ok(bundle) = fs::read_link(link)
    {
        // Another process in an existing container needs only the variables.
        let mut process = read(&file)?;
        trust_process(&bundle, &read(&bundle.join("config.json"))?, &mut process)?;
        fs::write(file, process.to_string())
    } else {
        Ok(())
    }
}

/// Records a container's bundle, and forgets those that are gone. Errors are ignored, because a
/// rootless engine may lack the permission.
fn remember(link: &Path, bundle: &Path) {
    let links = fs::read_dir(BUNDLES).into_iter().flatten().flatten().map(|entry| entry.path());
    for stale in links.filter(|other| other == link || !other.exists()) {
        let _ = fs::remove_file(stale);
    }
    let _ = symlink(bundle, link);
}

/// Writes the container's roots and the CA into its bundle, and points a process's variables at
/// them. Returns the mount that the container needs.
fn trust_process(bundle: &Path, spec: &Value, process: &mut Value) -> io::Result<Value> {
    let source = bundle.join("towline-trust");
    let destination = destination(spec);
    fs::create_dir_all(&source)?;
    fs::set_permissions(&source, fs::Permissions::from_mode(0o755))?;
    let store = File::open(&source)?;
    // Processes may be started in one container at the same time.
    rustix::fs::flock(&store, rustix::fs::FlockOperation::LockExclusive)?;

    let certificates = fs::read(Path::new(FOLDER).join(CERTIFICATES))?;
    let trust = Trust::for_container(&certificates, destination, RootFiles::beneath(store.into()));
    let trust = trust.ok_or(io::ErrorKind::InvalidData)?;
    let root = File::open(bundle.join(spec["root"]["path"].as_str().unwrap_or("rootfs")))?;
    let root = RootFiles::beneath(root.into());
    edit_environment(process, |env| trust.apply(&root, env));

    let options = ["bind", "ro", "nosuid", "nodev", "noexec"];
    let source = source.to_string_lossy();
    Ok(json!({"type": "bind", "source": source, "destination": destination, "options": options}))
}

/// Returns the directory of the files in the container.
fn destination(spec: &Value) -> &'static str {
    let mut mounts = spec["mounts"].as_array().into_iter().flatten();
    match mounts.rfind(|mount| mount["destination"] == "/dev") {
        Some(dev) if dev["type"] == "tmpfs" => TRUST_IN_DEV,
        _ => trust::FOLDER,
    }
}

/// Edits a process's variables. Those that name the sandbox's own files are removed first.
fn edit_environment(process: &mut Value, edit: impl FnOnce(&mut BTreeMap<Vec<u8>, Vec<u8>>)) {
    let Some(process) = process.as_object_mut() else { return };
    let variables = process.get("env").and_then(Value::as_array).into_iter().flatten();
    let mut env = variables
        .filter_map(|variable| variable.as_str()?.split_once('='))
        .filter(|(_, value)| !value.starts_with(trust::FOLDER))
        .map(|(name, value)| (name.into(), value.into()))
        .collect();
    edit(&mut env);

    let joined = env.into_iter().map(|(name, value)| [name, value].join(&b'='));
    process
        .insert("env".into(), joined.map(|it| String::from_utf8_lossy(&it).into_owned()).collect());
}

/// Returns the value of `NAME VALUE` or `NAME=VALUE`.
fn option(arguments: &[OsString], name: &str) -> Option<PathBuf> {
    arguments.iter().enumerate().find_map(|(index, argument)| {
        match argument.to_str()?.strip_prefix(name)? {
            "" => arguments.get(index + 1).map(PathBuf::from),
            rest => rest.strip_prefix('=').map(PathBuf::from),
        }
    })
}

/// Reads a JSON object.
fn read(path: &Path) -> io::Result<Value> {
    Ok(Value::Object(serde_json::from_slice(&fs::read(path)?)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_read_in_both_forms() {
        let find = |line: &str| {
            option(&line.split(' ').map(OsString::from).collect::<Vec<_>>(), "--process")
        };
        assert_eq!(find("--root /run exec --process /a id"), Some("/a".into()));
        assert_eq!(find("exec --process-label x --process=/b id"), Some("/b".into()));
        assert_eq!(find("delete --force id"), None);
    }

    #[test]
    fn the_files_are_in_dev_unless_it_is_the_sandboxs() {
        let own = json!({"destination": "/dev", "type": "tmpfs"});
        let shared = json!({"destination": "/dev"});
        assert_eq!(destination(&json!({"mounts": [own]})), TRUST_IN_DEV);
        assert_eq!(destination(&json!({"mounts": [own, shared]})), trust::FOLDER);
    }

    #[test]
    fn variables_that_name_the_sandboxs_files_are_replaced() {
        let mut process = json!({"env": ["A=b=c", "PIP_CERT=/run/towline/trust/bundle.pem"]});
        edit_environment(&mut process, |env| {
            env.entry("PIP_CERT".into()).or_insert_with(|| "/own".into());
        });
        assert_eq!(process, json!({"env": ["A=b=c", "PIP_CERT=/own"]}));
    }
}
