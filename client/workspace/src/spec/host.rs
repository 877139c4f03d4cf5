//! The variables of this machine that the tools of a local image need: `PATH` and the locations of
//! toolchains, nothing else.

mod pnpm;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use towline_images::local::rules;
use towline_proto::v1::{self, image_ref::Source};
use towline_sdk::env_vars;

use crate::user;

/// The activated virtualenv.
pub(crate) const VIRTUAL_ENV: &str = "VIRTUAL_ENV";
/// The activated Conda environment.
const CONDA_PREFIX: &str = "CONDA_PREFIX";
/// The standard program directories of a Linux system.
const SYSTEM_PATH: &[&str] =
    &["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];
/// Variables that locate a toolchain. They hold no secrets, and the tools of a local image need
/// them.
pub(crate) const TOOLCHAIN_VARIABLES: &[&str] = &[
    "CARGO_HOME",
    "RUSTUP_HOME",
    "RUSTUP_TOOLCHAIN",
    "GOROOT",
    "GOPATH",
    "JAVA_HOME",
    "NVM_DIR",
    "NVM_BIN",
    "PYENV_ROOT",
    "PYENV_VERSION",
    "RBENV_ROOT",
    "SDKMAN_DIR",
    VIRTUAL_ENV,
    CONDA_PREFIX,
];

/// Returns whether a sandbox's image is the system of this user.
pub(crate) fn is_local(found: &v1::Sandbox) -> bool {
    let image = found.spec.as_ref().and_then(|spec| spec.image.as_ref()?.source.as_ref());
    let is_ours =
        |home: &[u8]| user::home().is_some_and(|ours| ours.as_os_str().as_bytes() == home);
    matches!(image, Some(Source::Local(image)) if is_ours(&image.home))
}

/// Returns the variables for a new sandbox. Activated environments are left to each command, which
/// could not unset them.
pub(crate) fn for_sandbox(folder: Option<&Path>) -> Vec<Vec<u8>> {
    variables(folder, &[VIRTUAL_ENV, CONDA_PREFIX])
}

/// Returns the variables for a command; none unless the sandbox has the local image.
pub fn for_command(found: &v1::Sandbox) -> Vec<Vec<u8>> {
    let folder = found.spec.as_ref().and_then(|spec| spec.folder.as_ref());
    let folder = folder.map(|folder| Path::new(OsStr::from_bytes(&folder.path)));
    if !is_local(found) {
        return Vec::new();
    }
    let mut env = variables(folder, &[]);
    env.extend(
        folder.zip(user::home()).and_then(|(folder, home)| pnpm::store_variable(folder, &home)),
    );
    env
}

fn variables(folder: Option<&Path>, except: &[&str]) -> Vec<Vec<u8>> {
    let virtualenv = env_vars::get(VIRTUAL_ENV).map(PathBuf::from);
    let synced: Vec<&Path> = folder.into_iter().chain(virtualenv.as_deref()).collect();
    let path = local_path(std::env::var_os("PATH").as_deref(), user::home().as_deref(), &synced);
    let mut env = vec![[b"PATH=", path.as_bytes()].concat()];
    for name in TOOLCHAIN_VARIABLES.iter().filter(|name| !except.contains(name)) {
        if let Some(value) = env_vars::get(name) {
            env.push([name.as_bytes(), b"=", value.as_bytes()].concat());
        }
    }
    env
}

/// Returns whether a path is in a directory that the local image serves.
pub(crate) fn is_served(path: &Path, home: Option<&Path>) -> bool {
    let is_in = |base: &Path, all: &[rules::Allowed]| {
        all.iter().any(|allowed| path.starts_with(base.join(allowed.path)))
    };
    is_in(Path::new("/"), rules::SYSTEM) || home.is_some_and(|home| is_in(home, rules::HOME))
}

/// Returns the client's `PATH` without directories that the sandbox cannot have, followed by the
/// standard directories.
fn local_path(path: Option<&OsStr>, home: Option<&Path>, synced: &[&Path]) -> OsString {
    let is_available = |dir: &PathBuf| {
        is_served(dir, None)
            || synced.iter().any(|root| dir.starts_with(root))
            || home.is_some_and(|home| dir.starts_with(home) && dir.is_dir())
    };
    let own = path.map(std::env::split_paths).into_iter().flatten();
    let own: Vec<PathBuf> = own.filter(|dir| dir.is_absolute() && is_available(dir)).collect();
    let cargo = home.map(|home| home.join(".cargo/bin"));
    let cargo = cargo.filter(|dir| dir.is_dir() && !own.contains(dir));
    let personal = rules::LINKED_PROGRAMS.iter().filter_map(|name| Some(home?.join(name)));
    let standard = SYSTEM_PATH.iter().map(PathBuf::from).chain(personal.filter(|dir| dir.is_dir()));
    let mut dirs: Vec<PathBuf> = Vec::new();
    for dir in cargo.into_iter().chain(own).chain(standard) {
        if !dirs.contains(&dir) {
            dirs.push(dir);
        }
    }
    // Joining fails if a directory name contains a colon, which `PATH` cannot represent.
    std::env::join_paths(&dirs).unwrap_or_else(|_| SYSTEM_PATH.join(":").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_path_keeps_available_directories_in_order() {
        let home = tempfile::tempdir().unwrap();
        for dir in [".cargo/bin", ".pyenv/shims", "bin"] {
            std::fs::create_dir_all(home.path().join(dir)).unwrap();
        }
        let path = |ours: &str| {
            let name = home.path().to_str().unwrap();
            let ours = ours.replace('~', name);
            let got = local_path(Some(ours.as_ref()), Some(home.path()), &[Path::new("/srv/p")]);
            got.to_str().unwrap().replace(name, "~")
        };
        let standard = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/sbin:/bin:~/bin";
        assert_eq!(
            path("~/.pyenv/shims:~/gone:/snap/bin:relative:/opt/go/bin:/usr/bin:/usr/bin"),
            format!("~/.cargo/bin:~/.pyenv/shims:/opt/go/bin:/usr/bin:{standard}")
        );
        let activated = "/srv/p/.venv/bin:~/.cargo/bin:/usr/bin";
        assert_eq!(path(activated), format!("{activated}:{standard}"));
    }
}
