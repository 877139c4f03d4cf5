//! Loads kernel modules on demand. The kernel runs the guest agent's binary as its `modprobe`, in
//! the guest agent's root, so the image needs none.

use std::ffi::CStr;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::mount::MountFlags;

use crate::boot::load_module;
use crate::disks::Disks;

/// The `argv[0]` that makes `main` load a module.
pub const MODPROBE: &str = "/modprobe";
/// The guest agent's mount point of the modules disk.
const MODULES: &str = "/lib/modules";
/// Modules that every engine needs. The kernel never asks for `br_netfilter`.
const PRELOADED: [&str; 2] = ["br_netfilter", "veth"];

/// Makes the kernel ask for the modules that it needs.
pub(crate) fn enable() -> io::Result<()> {
    std::os::unix::fs::symlink("/init", MODPROBE)?;
    fs::write("/proc/sys/kernel/modprobe", MODPROBE)
}

/// Returns the running kernel's directory on the modules disk, which the first call mounts.
fn folder() -> io::Result<PathBuf> {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let folder = Path::new(MODULES).join(release);
    if folder.exists() {
        return Ok(folder);
    }

    let disks = Disks::attach_one("modules")?;
    if disks.has("modules") {
        let flags =
            MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
        let mounted = disks.mount("modules", Path::new(MODULES), ("squashfs", flags, ""));
        // Another request may have mounted it meanwhile.
        if !folder.exists() {
            mounted?;
        }
    }
    Ok(folder)
}

/// Loads the modules that every engine needs, while the engine starts.
pub(super) fn preload() {
    std::thread::spawn(|| {
        for name in PRELOADED {
            if let Err(error) = load(name, c"") {
                crate::agent::log(&format!("cannot load the module {name}: {error}"));
            }
        }
    });
}

/// Serves the kernel's call `modprobe -q -- NAME`.
pub fn run_modprobe() -> io::Result<()> {
    let name = std::env::args_os().next_back().unwrap_or_default();
    load(&name.to_string_lossy(), c"")
}

/// Loads the modules with this name or alias, after their dependencies. An unknown name is not an
/// error, because the kernel may have the code built in.
pub(crate) fn load(name: &str, parameters: &CStr) -> io::Result<()> {
    let folder = folder()?;
    let dependencies = fs::read_to_string(folder.join("modules.dep")).unwrap_or_default();
    let mut files = load_order(&dependencies, name);
    if files.is_empty() {
        let aliases = fs::read_to_string(folder.join("modules.alias")).unwrap_or_default();
        files = resolve(&aliases, name).flat_map(|it| load_order(&dependencies, it)).collect();
    }

    for file in files.into_iter().filter(|file| !is_loaded(file)) {
        let parameters = if same(stem(file), name) { parameters } else { c"" };
        load_module(&folder.join(file), parameters)?;
    }
    Ok(())
}

fn is_loaded(file: &str) -> bool {
    let state = format!("/sys/module/{}/initstate", stem(file).replace('-', "_"));
    fs::read(state).is_ok_and(|state| state == b"live\n")
}

/// Returns the files of a module and its dependencies from `modules.dep`, the module last.
fn load_order<'a>(dependencies: &'a str, name: &str) -> Vec<&'a str> {
    let mut entries = dependencies.lines().filter_map(|line| line.split_once(':'));
    match entries.find(|(file, _)| same(stem(file), name)) {
        Some((file, needed)) => needed.split_whitespace().rev().chain([file]).collect(),
        None => Vec::new(),
    }
}

/// Returns the modules that have this alias in `modules.alias`. Of the patterns, only those of a
/// device number, such as `block-major-7-*`, are matched. The others describe hardware.
fn resolve<'a>(aliases: &'a str, name: &'a str) -> impl Iterator<Item = &'a str> {
    let entries = aliases.lines().filter_map(|line| line.strip_prefix("alias ")?.rsplit_once(' '));
    entries.filter(move |(alias, _)| alias_matches(alias, name)).map(|(_, module)| module)
}

fn alias_matches(alias: &str, name: &str) -> bool {
    match alias.strip_suffix('*') {
        Some(start) => start.ends_with('-') && name.starts_with(start),
        None => same(alias, name),
    }
}

fn stem(file: &str) -> &str {
    file.rsplit('/').next().unwrap_or(file).trim_end_matches(".ko")
}

/// Compares names as the kernel does, for which `-` and `_` are the same.
fn same(one: &str, other: &str) -> bool {
    one.len() == other.len() && one.bytes().map(normalise).eq(other.bytes().map(normalise))
}

fn normalise(byte: u8) -> u8 {
    if byte == b'-' { b'_' } else { byte }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_are_loaded_first() {
        let index = "kernel/llc.ko:\nkernel/net/br-filter.ko: kernel/bridge.ko kernel/llc.ko\n";
        let order = ["kernel/llc.ko", "kernel/bridge.ko", "kernel/net/br-filter.ko"];
        assert_eq!(load_order(index, "br_filter"), order);
        assert_eq!(load_order(index, "llc"), ["kernel/llc.ko"]);
        assert!(load_order(index, "filter").is_empty());
    }

    #[test]
    fn an_alias_names_all_its_modules() {
        let index = "# Aliases\nalias rtnl-link-veth veth\nalias crc a\nalias crc b\n";
        assert_eq!(resolve(index, "rtnl_link-veth").collect::<Vec<_>>(), ["veth"]);
        assert_eq!(resolve(index, "crc").collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(resolve(index, "rtnl").count(), 0);
        let index = "alias block-major-7-* loop\n";
        assert_eq!(resolve(index, "block-major-7-3").collect::<Vec<_>>(), ["loop"]);
        assert_eq!(resolve(index, "block-major-71-3").count(), 0);
    }
}
