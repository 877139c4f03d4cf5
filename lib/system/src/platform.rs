//! The system that the program runs on, as a value, so that tests can check the rules of another.

/// A system with its own conventions for paths and programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Platform {
    /// Linux on its own.
    Linux,
    /// Linux under the Windows Subsystem for Linux.
    Wsl,
    /// macOS.
    MacOs,
}

impl Platform {
    /// Returns the platform of this process.
    pub fn current() -> Self {
        if cfg!(target_os = "macos") {
            Self::MacOs
        } else if std::env::var_os("WSL_DISTRO_NAME").is_some_and(|name| !name.is_empty()) {
            Self::Wsl
        } else {
            Self::Linux
        }
    }

    /// Returns the name for messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Linux => "Linux",
            Self::Wsl => "Linux under WSL",
            Self::MacOs => "macOS",
        }
    }
}
