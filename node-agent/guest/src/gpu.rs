//! Makes a sandbox's GPUs usable from any image: loads the driver, creates the device nodes, and
//! mounts the driver's libraries and programs.
//!
//! Everything is under /dev and /run, which are never part of a sandbox's changes.

mod cdi;
mod nodes;
mod usage;

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::mount::MountFlags;
use towline_proto::v1::{GuestGpus, User};

pub(crate) use nodes::make_node;
pub(crate) use usage::measure;

use crate::boot::{self, Kernel};
use crate::disks::Disks;
use crate::root::{make_mount_point, proc_fd_path};
use crate::settings::DEFAULT_PATH;

/// The driver's files in the guest agent's root.
pub(crate) const DRIVER: &str = "/gpu";
/// The same in the workload's root.
const MOUNT_POINT: &str = "/run/towline/gpu";
const CDI: &str = "/run/cdi";
/// Releases before 545 support GeForce and workstation cards only with this.
const DEFAULT_OPTIONS: &str = "nvidia.NVreg_OpenRmEnableUnsupportedGpus=1";

/// The GPUs of a configured guest.
#[derive(Debug, Clone, Default)]
pub struct Gpus {
    /// The numbers of their device nodes.
    devices: Vec<u64>,
    /// The reason why the driver is not loaded; empty if it is.
    pub(crate) warning: String,
}

/// Sets up the GPUs in the mounted root. Blocks.
pub(crate) fn install(wanted: &GuestGpus, kernel: Kernel) -> io::Result<Gpus> {
    let mut warning = String::new();
    if wanted.driver_disk {
        let flags = MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
        Disks::attach_one("gpu")?.mount("gpu", Path::new(DRIVER), ("squashfs", flags, ""))?;
        warning = load_driver()?;
    }

    if Path::new(DRIVER).exists() {
        let target = make_mount_point(MOUNT_POINT.as_bytes(), &User::default())?;
        rustix::mount::mount_bind_recursive(DRIVER, proc_fd_path(target.as_fd()))?;
    }

    let nodes = match kernel {
        Kernel::Own => nodes::discover(Path::new("/")),
        Kernel::Shared => nodes::given(&wanted.devices)?,
    };
    let dev = make_mount_point(b"/dev", &User::default())?;
    for (name, number) in &nodes {
        nodes::expose(&proc_fd_path(dev.as_fd()), name, *number, kernel)?;
    }

    write_cdi_spec(&nodes)?;
    Ok(Gpus { devices: nodes.into_values().collect(), warning })
}

/// Loads the driver's modules. A driver that finds no card yields a warning.
fn load_driver() -> io::Result<String> {
    fs::write("/sys/module/firmware_class/parameters/path", format!("{DRIVER}/firmware"))?;
    let modules = Path::new(DRIVER).join("modules");
    let command_line = fs::read_to_string("/proc/cmdline")?;

    for name in fs::read_to_string(modules.join("order"))?.lines() {
        let parameters = CString::new(parameters(name, &command_line))?;
        match boot::load_module(&modules.join(name), &parameters) {
            Ok(()) => {}
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {
                return Ok(format!(
                    "the GPU driver ({name}) found no supported card; `dmesg` has the details"
                ));
            }
            Err(error) => {
                return Err(io::Error::other(format!(
                    "module {name}: {error}; run `towline-node-agent gpu-driver build` on the node"
                )));
            }
        }
    }
    Ok(String::new())
}

/// Returns the parameters for a module's file. As with modprobe, they include each
/// `MODULE.NAME=VALUE` of the kernel command line.
fn parameters(file: &str, command_line: &str) -> String {
    let module = file.trim_end_matches(".ko").replace('-', "_");
    let options = [DEFAULT_OPTIONS].into_iter().chain(command_line.split_whitespace());
    let own = options.filter_map(|option| option.strip_prefix(&module)?.strip_prefix('.'));
    own.collect::<Vec<_>>().join(" ")
}

/// Describes the GPUs to container engines in the sandbox.
fn write_cdi_spec(nodes: &BTreeMap<String, u64>) -> io::Result<()> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV;
    boot::mount("tmpfs", &proc_fd_path(open_cdi_folder()?.as_fd()), "tmpfs", flags, "mode=755")?;

    let nodes: Vec<&str> = nodes.keys().map(String::as_str).collect();
    let spec = cdi::spec(&nodes, &driver_files("lib"), &driver_files("bin"));

    // The first descriptor would lead to the directory under the new mount.
    fs::write(proc_fd_path(open_cdi_folder()?.as_fd()).join("towline-gpu.json"), spec)
}

fn open_cdi_folder() -> io::Result<OwnedFd> {
    make_mount_point(CDI.as_bytes(), &User::default())
}

/// Returns the names in one of the driver's directories.
fn driver_files(folder: &str) -> Vec<String> {
    let entries = entries(&Path::new(DRIVER).join(folder));
    entries.iter().filter_map(|path| Some(path.file_name()?.to_str()?.to_owned())).collect()
}

/// Adds the driver to a command's search paths. Its programs take precedence, because they must
/// match the modules. Its libraries follow the user's, and precede those in the loader's cache.
pub(crate) fn extend_paths(env: &mut BTreeMap<Vec<u8>, Vec<u8>>) {
    let path = env.entry("PATH".into()).or_insert_with(|| DEFAULT_PATH.into());
    path.splice(..0, format!("{MOUNT_POINT}/bin:").into_bytes());
    let libraries = env.entry("LD_LIBRARY_PATH".into()).or_default();
    let colon = if libraries.is_empty() { "" } else { ":" };
    libraries.extend(format!("{colon}{MOUNT_POINT}/lib").into_bytes());
}

/// Returns the sorted entries of a directory, or none if it is missing.
fn entries(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use super::parameters;

    #[test]
    fn a_module_gets_only_its_own_options() {
        let line = "quiet random.trust_cpu=on nvidia_uvm.a=1 nvidia.NVreg_NvLinkDisable=1\n";
        let nvidia = "NVreg_OpenRmEnableUnsupportedGpus=1 NVreg_NvLinkDisable=1";
        for (file, wanted) in [("nvidia.ko", nvidia), ("nvidia-uvm.ko", "a=1"), ("amdgpu.ko", "")] {
            assert_eq!(parameters(file, line), wanted);
        }
    }
}
