//! The host's Linux distribution and architecture, and the packages that hold the programs that a
//! node runs. Both doctors word their advice with it.

use std::fs;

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
    /// Fedora and its derivatives.
    Fedora,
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
        let read = |path: &&str| fs::read_to_string(path).ok();
        let text = ["/etc/os-release", "/usr/lib/os-release"].iter().find_map(read);
        Self::parse(&text.unwrap_or_default())
    }

    /// Returns the distribution that an `os-release` file describes.
    pub fn parse(os_release: &str) -> Self {
        let field = |key: &str| {
            let mut lines = os_release.lines().rev();
            let value = lines.find_map(|line| line.trim().strip_prefix(key)?.strip_prefix('='));
            value.unwrap_or_default().trim_matches(['"', '\''])
        };
        let id = field("ID");
        let is = |name| id == name || field("ID_LIKE").split_whitespace().any(|like| like == name);
        if is("ubuntu") {
            Self::Ubuntu
        } else if is("debian") {
            Self::Debian { version: field("VERSION_ID").parse().ok().filter(|_| id == "debian") }
        } else if is("fedora") || is("rhel") {
            Self::Fedora
        } else if is("arch") {
            Self::Arch
        } else {
            Self::Other
        }
    }

    /// Returns the command that installs the packages when run as root, or `None` if the package
    /// manager is unknown.
    pub fn install_command(self, packages: &[Package]) -> Option<String> {
        let manager = match self {
            Self::Debian { .. } | Self::Ubuntu => "apt-get install -y",
            Self::Fedora => "dnf install -y",
            Self::Arch => "pacman -S --needed",
            Self::Other => return None,
        };
        let names: Vec<_> = packages.iter().map(|&package| self.name(package)).collect();
        Some(format!("{manager} {}", names.join(" ")))
    }

    /// Returns advice on installing a package: the command, or else the package's usual name.
    pub fn advice(self, package: Package) -> String {
        self.install_command(&[package]).unwrap_or_else(|| {
            format!("install this distribution's package of {}", self.name(package))
        })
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
            (Package::Kernel, Self::Fedora) => "kernel-core kernel-modules",
            (Package::Kernel, Self::Arch | Self::Other) => "linux",
        }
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
        let pacman = Some("pacman -S --needed qemu-system-x86 kmod");
        let debian = |version| Distribution::Debian { version };
        for (text, distribution, command) in [
            ("VERSION_ID=\"13\"\nID=debian\n", debian(Some(13)), apt),
            ("ID=debian\n", debian(None), apt),
            ("ID=linuxmint\nID_LIKE=debian\nVERSION_ID=\"6\"", debian(None), apt),
            ("ID=ubuntu\nID_LIKE=debian\nVERSION_ID=\"24.04\"", Distribution::Ubuntu, apt),
            ("ID=pop\nID_LIKE=\"ubuntu debian\"", Distribution::Ubuntu, apt),
            ("ID=fedora\nVERSION_ID=42", Distribution::Fedora, dnf),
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
    }

    #[test]
    fn only_x86_64_is_supported() {
        assert_eq!(check_architecture("x86_64"), Ok(()));
        assert!(check_architecture("aarch64").unwrap_err().to_string().contains("aarch64"));
    }
}
