//! Decides whether this machine can run the embedded cluster, or is only a client.

use towline_images::distribution::check_architecture;
use towline_system::Platform;

use super::layout::{INSTALL_HINT, Layout};
use crate::error::Failure;

/// The next step on a machine that is only a client and has no cluster.
const REMOTE_HINT: &str = "`tow up --host USER@MACHINE` makes a cluster of a Linux \
    machine that you reach with SSH, and `tow login` joins an existing one";

/// The reason why the embedded cluster cannot run here.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unsupported {
    #[error("the embedded cluster needs Linux, and this is {}", .0.name())]
    Platform(Platform),
    #[error("the embedded cluster needs x86-64, and this machine is {0}")]
    Architecture(&'static str),
    #[error("the embedded cluster needs Towline's servers, and this `tow` is installed alone")]
    NoServers,
}

impl Unsupported {
    /// Returns the reason, if there is one on this machine.
    pub(crate) fn find() -> Option<Self> {
        // If only one server is missing, the installation is broken. That is not reported here, so
        // that the error of the start can name the missing one.
        let servers = ["towline-control-plane", "towline-node-agent"];
        let has_server = servers.into_iter().any(|name| Layout::binary(name).is_ok());
        Self::of(Platform::current(), std::env::consts::ARCH, has_server)
    }

    fn of(platform: Platform, architecture: &'static str, has_server: bool) -> Option<Self> {
        if platform == Platform::MacOs {
            Some(Self::Platform(platform))
        } else if check_architecture(architecture).is_err() {
            Some(Self::Architecture(architecture))
        } else if !has_server {
            Some(Self::NoServers)
        } else {
            None
        }
    }

    /// Returns the next step for a user who has no other cluster.
    pub(crate) fn hint(self) -> String {
        match self {
            Self::NoServers => format!("{REMOTE_HINT}; for a cluster here, {INSTALL_HINT}"),
            Self::Platform(_) | Self::Architecture(_) => REMOTE_HINT.into(),
        }
    }

    pub(super) fn failure(self) -> Failure {
        Failure::new(self.to_string()).hint(self.hint())
    }
}

/// Fails if the embedded cluster cannot start here.
pub(super) fn check() -> Result<(), Failure> {
    Unsupported::find().map_or(Ok(()), |unsupported| Err(unsupported.failure()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_linux_on_x86_64_with_the_servers_is_supported() {
        let macos = Some(Unsupported::Platform(Platform::MacOs));
        assert_eq!(Unsupported::of(Platform::MacOs, "x86_64", true), macos);
        assert_eq!(Unsupported::of(Platform::MacOs, "aarch64", false), macos);
        let arm = Unsupported::of(Platform::Linux, "aarch64", false);
        assert_eq!(arm, Some(Unsupported::Architecture("aarch64")));
        assert_eq!(Unsupported::of(Platform::Linux, "x86_64", false), Some(Unsupported::NoServers));
        assert_eq!(Unsupported::of(Platform::Wsl, "x86_64", true), None);
    }
}
