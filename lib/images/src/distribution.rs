//! The host's Linux distribution and architecture, and the packages that provide the programs that
//! a node runs. Both doctor commands use them to give advice.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

/// A family of distributions that share a package manager and package names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Distribution {
    /// Debian, and its derivatives other than Ubuntu.
    Debian {
        /// The major version. Testing, unstable and derivatives have none.
        version: Option<u32>,
    },
    /// Ubuntu and its derivatives.
    Ubuntu,
    /// Fedora and its derivatives, other than the RHEL family.
    Fedora,
    /// RHEL, CentOS Stream, Rocky Linux and AlmaLinux. Their QEMU lacks the microvm machine.
    Rhel,
    /// Arch Linux and its derivatives.
    Arch,
    /// Any other.
    Other,
}

/// Software that a node needs from the host's distribution.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Package {
    /// `qemu-system-x86_64`.
    Qemu,
    /// `mksquashfs`.
    SquashfsTools,
    /// `mke2fs`.
    E2fsprogs,
    /// `depmod`.
    Kmod,
    /// A kernel with its modules.
    Kernel,
}

impl Distribution {
    /// Returns the distribution of this host.
    pub fn of_host() -> Self {
        let paths = ["/etc/os-release", "/usr/lib/os-release"];
        let text = paths.iter().find_map(|path| fs::read_to_string(path).ok());
        Self::parse(&text.unwrap_or_default())
    }

    /// Returns the distribution that an `os-release` file describes.
    pub fn parse(os_release: &str) -> Self {
        let id = os_release_field(os_release, "ID");
        let mut family: Vec<_> =
            os_release_field(os_release, "ID_LIKE").split_whitespace().collect();
        family.push(id);

        // A derivative also names its ancestors, so test Ubuntu before Debian, and RHEL before Fedora.
        if family.contains(&"ubuntu") {
            Self::Ubuntu
        } else if id == "debian" {
            Self::Debian { version: os_release_field(os_release, "VERSION_ID").parse().ok() }
        } else if family.contains(&"debian") {
            Self::Debian { version: None }
        } else if family.contains(&"rhel") || family.contains(&"centos") {
            Self::Rhel
        } else if family.contains(&"fedora") {
            Self::Fedora
        } else if family.contains(&"arch") {
            Self::Arch
        } else {
            Self::Other
        }
    }

    /// Returns the command that installs the packages when run as root, or `None` if the package
    /// manager is unknown. Packages that the distribution lacks are left out.
    pub fn install_command(self, packages: &[Package]) -> Option<String> {
        let manager = match self {
            Self::Debian { .. } | Self::Ubuntu => "apt-get install -y",
            Self::Fedora | Self::Rhel => "dnf install -y",
            Self::Arch => "pacman -S --needed",
            Self::Other => return None,
        };

        let offered = packages.iter().filter(|&&package| self.offers(package));
        let names: Vec<_> = offered.map(|&package| self.name(package)).collect();
        if names.is_empty() {
            return None;
        }
        Some(format!("{manager} {}", names.join(" ")))
    }

    /// Returns advice on installing a package: the command, or else the package's usual name.
    pub fn advice(self, package: Package) -> String {
        self.install_command(&[package]).unwrap_or_else(|| match (self, package) {
            (Self::Rhel, Package::Qemu) => "this distribution's QEMU cannot run microVMs: put the \
                static `cloud-hypervisor` of one of its releases on your PATH; it needs /dev/kvm"
                .to_owned(),
            (Self::Rhel, Package::Kernel) => {
                "use a kernel archive, because this distribution's kernel cannot boot as a guest"
                    .to_owned()
            }
            _ => format!("install this distribution's package of {}", self.name(package)),
        })
    }

    fn offers(self, package: Package) -> bool {
        self != Self::Rhel || !matches!(package, Package::Qemu | Package::Kernel)
    }

    fn name(self, package: Package) -> &'static str {
        match (package, self) {
            (Package::Qemu, Self::Fedora) => "qemu-system-x86-core",
            (Package::Qemu, Self::Other) => "qemu-system-x86_64",
            (Package::Qemu, _) => "qemu-system-x86",
            (Package::SquashfsTools, _) => "squashfs-tools",
            (Package::E2fsprogs, _) => "e2fsprogs",
            (Package::Kmod, _) => "kmod",
            (Package::Kernel, Self::Debian { .. }) => "linux-image-cloud-amd64",
            (Package::Kernel, Self::Ubuntu) => "linux-image-virtual",
            (Package::Kernel, Self::Fedora | Self::Rhel) => "kernel-core kernel-modules",
            (Package::Kernel, Self::Arch | Self::Other) => "linux",
        }
    }
}

/// Returns the last value that an `os-release` file gives a key, without quotes. It is empty if the
/// key is missing.
fn os_release_field<'a>(os_release: &'a str, key: &str) -> &'a str {
    let mut lines = os_release.lines().rev();
    let value = lines.find_map(|line| line.trim().strip_prefix(key)?.strip_prefix('='));
    value.unwrap_or_default().trim_matches(['"', '\''])
}

/// The next step for a program with a [`known_fault`].
#[doc(hidden)] // internal
pub const UPDATE_ADVICE: &str = "update its package";

/// Returns the known fault of the installed version of a package's program, if it has one.
#[doc(hidden)] // internal
pub fn known_fault(package: Package, program: &Path) -> Option<&'static str> {
    if package != Package::SquashfsTools {
        return None;
    }

    let output = Command::new(program).arg("-version").stdin(Stdio::null()).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let is_faulty = corrupts_sparse_files(text.split_whitespace().nth(2)?);
    is_faulty.then_some("can corrupt sparse files in images, which version 4.7.5 fixes")
}

fn corrupts_sparse_files(mksquashfs_version: &str) -> bool {
    ["4.7", "4.7.1", "4.7.2", "4.7.3", "4.7.4"].contains(&mksquashfs_version)
}

/// Returns the next step on a host without `/dev/kvm`.
#[doc(hidden)] // internal
pub fn kvm_advice() -> &'static str {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    if release.to_ascii_lowercase().contains("microsoft") {
        "on Windows 11, set `nestedVirtualization=true` under `[wsl2]` in .wslconfig, run \
         `wsl --shutdown`, and then `modprobe kvm-intel` or `modprobe kvm-amd` as root"
    } else {
        "enable virtualisation in the firmware or for this VM, and run `modprobe kvm-intel` or \
         `modprobe kvm-amd` as root"
    }
}

/// A processor architecture on which no node can run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("sandboxes run only on x86-64, and this machine is {0}")]
pub struct UnsupportedArchitecture(&'static str);

impl UnsupportedArchitecture {
    /// The next step for the user.
    pub const ADVICE: &str = "run the node on an x86-64 machine";
}

/// Checks that a node can run on an architecture, named as in [`std::env::consts::ARCH`].
pub fn check_architecture(name: &'static str) -> Result<(), UnsupportedArchitecture> {
    if name == "x86_64" { Ok(()) } else { Err(UnsupportedArchitecture(name)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_family_gets_its_own_command() {
        let apt = Some("apt-get install -y qemu-system-x86 kmod");
        let dnf = Some("dnf install -y qemu-system-x86-core kmod");
        let dnf_without_qemu = Some("dnf install -y kmod");
        let pacman = Some("pacman -S --needed qemu-system-x86 kmod");
        let debian = |version| Distribution::Debian { version };
        for (text, distribution, command) in [
            ("VERSION_ID=\"13\"\nID=debian\n", debian(Some(13)), apt),
            ("ID=debian\n", debian(None), apt),
            ("ID=linuxmint\nID_LIKE=debian\nVERSION_ID=\"6\"", debian(None), apt),
            ("ID=ubuntu\nID_LIKE=debian\nVERSION_ID=\"24.04\"", Distribution::Ubuntu, apt),
            ("ID=pop\nID_LIKE=\"ubuntu debian\"", Distribution::Ubuntu, apt),
            ("ID=fedora\nVERSION_ID=42", Distribution::Fedora, dnf),
            ("ID=rocky\nID_LIKE=\"rhel centos fedora\"", Distribution::Rhel, dnf_without_qemu),
            ("ID=\"rhel\"\nID_LIKE=\"fedora\"", Distribution::Rhel, dnf_without_qemu),
            ("ID=arch\nBUILD_ID=rolling", Distribution::Arch, pacman),
            ("ID='endeavouros'\r\nID_LIKE='arch'\r\n", Distribution::Arch, pacman),
            ("ID=nixos", Distribution::Other, None),
            ("", Distribution::Other, None),
        ] {
            assert_eq!(Distribution::parse(text), distribution, "{text}");
            let found = distribution.install_command(&[Package::Qemu, Package::Kmod]);
            assert_eq!(found.as_deref(), command, "{text}");
        }
        assert!(Distribution::Other.advice(Package::SquashfsTools).ends_with("squashfs-tools"));
        assert!(Distribution::Rhel.advice(Package::Qemu).contains("cloud-hypervisor"));
    }

    #[test]
    fn only_x86_64_is_supported() {
        assert_eq!(check_architecture("x86_64"), Ok(()));
        assert!(check_architecture("aarch64").unwrap_err().to_string().contains("aarch64"));
    }
}
