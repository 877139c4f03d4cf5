//! The checks of the architecture and the guest kernel. `tow doctor` shows the latter too.

use std::path::Path;

use towline_images::distribution::{
    Distribution, Package, UnsupportedArchitecture, check_architecture,
};

use super::Check;
use crate::error::chain;
use crate::vm::kernel::{self, KernelError, Status};

const NAME: &str = "guest kernel";

pub(super) fn architecture() -> Check {
    const NAME: &str = "architecture";
    match check_architecture(std::env::consts::ARCH) {
        Ok(()) => Check::ok(NAME, "x86-64"),
        Err(error) => Check::missing(NAME, error.to_string(), UnsupportedArchitecture::ADVICE),
    }
}

/// Checks the kernel that a node with this cache and this value of `kernel` would use. Blocks for
/// seconds if it has to unpack an archive.
pub fn guest_kernel(cache_dir: &Path, configured: Option<&Path>) -> Check {
    match kernel::status(cache_dir, configured) {
        Ok(status) => describe(status),
        Err(KernelError::Unavailable { problem, advice }) => Check::missing(NAME, problem, advice),
        Err(KernelError::Architecture(error)) => {
            Check::missing(NAME, error.to_string(), UnsupportedArchitecture::ADVICE)
        }
        Err(error) => {
            let todo = "replace that file, or set `kernel` in node-agent.toml to another";
            Check::missing(NAME, chain(&error), todo)
        }
    }
}

fn describe(status: Status) -> Check {
    let (state, snapshots) = match status {
        Status::Download { package: Some(package) } => {
            let todo = format!("the node downloads {package} when it first starts");
            return Check::note(NAME, "not downloaded yet", todo);
        }
        Status::Download { package: None } => {
            let state = "not downloaded yet, and apt's package lists do not have it";
            let todo = "the node fetches its own lists when it first starts, which needs a Debian \
                        mirror; without one it tries the host's kernel";
            return Check::note(NAME, state, todo);
        }
        Status::Usable { release, origin, snapshots } => {
            (format!("Linux {release} from `{origin}`, not unpacked yet"), snapshots)
        }
        Status::Cached { kernel, origin } => {
            let dir = kernel.vmlinux.parent().unwrap_or(&kernel.vmlinux).display();
            let state = format!("Linux {} from `{origin}`", kernel.release);
            if kernel.modules_disk.is_none() {
                let kmod = Distribution::of_host().advice(Package::Kmod);
                let todo = format!("{kmod}; then, while no sandbox runs, delete `{dir}`");
                return Check::note(NAME, format!("{state}; guests have no /lib/modules"), todo);
            }
            (state, kernel.has_module("virtio_blk"))
        }
    };

    if snapshots {
        return Check::ok(NAME, state);
    }
    let state = format!("{state}; virtio_blk is built in, so there are no warm starts");
    Check::note(NAME, state, "`towline-node-agent kernel update` downloads a kernel that has them")
}
