//! The defaults for commands, from `GuestConfigure`.
//!
//! `configure` creates them once per boot, and `exec` reads them for each start.

use towline_proto::v1::{GuestConfigure, User};

use crate::credentials::{self, RootFiles};
use crate::refusal::Refusal;

/// The PATH used if the environment sets none.
pub const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Defaults of every exec.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// The image's and the sandbox's environment.
    pub env: Vec<Vec<u8>>,
    /// The image's working directory.
    pub cwd: Vec<u8>,
    /// The workspace folder's path in the sandbox; empty without one.
    pub folder: Vec<u8>,
    /// The image's entrypoint.
    pub entrypoint: Vec<Vec<u8>>,
    /// The image's command.
    pub cmd: Vec<Vec<u8>>,
    /// The sandbox's user, if the client specified one.
    pub user: Option<User>,
    /// `user[:group]` of the image.
    pub image_user: String,
    /// The image's stop signal.
    pub stop_signal: Option<i32>,
    /// Whether commands search the GPU driver's directories.
    pub has_gpus: bool,
    /// Access to /etc/passwd and /etc/group. Empty in tests outside a sandbox.
    pub files: RootFiles,
    /// The sandbox's CA, if it has one.
    pub trust: Option<std::sync::Arc<crate::trust::Trust>>,
}

impl Settings {
    /// Extracts the command defaults from a configuration.
    pub fn new(configure: &GuestConfigure, files: RootFiles) -> Self {
        // The invalid group id marks a user of which only the name is known. That name replaces the
        // image's user, and is looked up in the sandbox.
        let named = configure.user.as_ref().filter(|user| user.groups == [u32::MAX]);

        Self {
            env: configure
                .gpus
                .iter()
                .flat_map(|it| &it.env)
                .map(|it| it.clone().into_bytes())
                .chain(configure.env.clone())
                .collect(),
            has_gpus: configure.gpus.is_some(),
            cwd: configure.cwd.clone(),
            folder: configure.folder.clone(),
            entrypoint: configure.entrypoint.clone(),
            cmd: configure.cmd.clone(),
            user: if named.is_some() { None } else { configure.user.clone() },
            image_user: named.map_or(&configure.image_user, |user| &user.name).clone(),
            stop_signal: Some(configure.stop_signal).filter(|&signal| signal > 0),
            files,
            trust: crate::trust::Trust::new(&configure.ca_certificate),
        }
    }

    /// Resolves a request's user: `spec`, else `user`, else the sandbox's, else the image's. Blocks
    /// on the sandbox's root file system.
    pub(crate) fn resolve_user(&self, spec: &str, user: Option<&User>) -> Result<User, Refusal> {
        let user = match &self.user {
            own if spec.is_empty() => user.or(own.as_ref()),
            // The sandbox's user may come from a directory service instead of /etc/passwd.
            Some(own) if own.name == spec => Some(own),
            _ => return credentials::lookup(spec, &self.files),
        };

        match user {
            Some(user) => credentials::complete(user.clone(), &self.files)
                .map_err(|error| Refusal::io("cannot read the sandbox's /etc/passwd", &error)),
            None => credentials::of_image(&self.image_user, &self.files),
        }
    }

    /// Returns the default working directory: the workspace folder, else the image's, else `/`.
    pub fn default_cwd(&self) -> &[u8] {
        self.chosen_cwd().unwrap_or(b"/")
    }

    /// Returns the workspace folder, or else the image's working directory if it has one.
    pub(crate) fn chosen_cwd(&self) -> Option<&[u8]> {
        [&self.folder, &self.cwd].into_iter().map(Vec::as_slice).find(|path| !path.is_empty())
    }
}
