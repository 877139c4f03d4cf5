//! An agent's files in the home directory of a sandbox's user.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use towline_proto::v1::{self, CopyDirection};
use towline_sdk::files::{self, ArchiveWriter, Totals};
use towline_sdk::user::UserSpec;
use towline_sdk::{exec, human};
use towline_system::time::unix_time;

use super::settings::File;
use crate::error::{Failure, Result};
use crate::guest::Guest;

/// The installed program, in the agent's directory.
pub(super) const PREFIX: &str = "prefix";
/// The files in the agent's directory that identify the installation and the copied settings.
pub(super) const INSTALL_ID: &str = "install.id";
pub(super) const SETTINGS_ID: &str = "settings.id";
/// Number of lines of a failed script's output that an error shows.
const LINES_SHOWN: usize = 20;

/// The home directory in one sandbox. These values come from the guest and cannot be trusted, so they
/// are used only in requests to that guest.
#[derive(Debug)]
pub(super) struct Home<'a> {
    pub(super) guest: &'a Guest<'a>,
    user: Option<UserSpec>,
    env: Vec<Vec<u8>>,
    path: PathBuf,
    /// The agent's directory, relative to `path`.
    own: PathBuf,
    search_path: Vec<u8>,
    pub(super) install_id: Vec<u8>,
    pub(super) settings_id: Vec<u8>,
}

impl<'a> Home<'a> {
    /// Creates the agent's directory, and reads its state as a command with `env` sees it.
    pub(super) async fn open(
        guest: &'a Guest<'a>,
        agent: &str,
        user: Option<UserSpec>,
        env: Vec<Vec<u8>>,
    ) -> Result<Self> {
        let own = Path::new(".towline/agents").join(agent);
        let script = format!(
            r#"mkdir -p "$HOME/$1"; cd "$HOME/$1"; touch {INSTALL_ID} {SETTINGS_ID}
            printf '%s\0' "$HOME" "$PATH" "$(cat {INSTALL_ID})" "$(cat {SETTINGS_ID})""#
        );
        let output = run(guest, user.as_ref(), &env, &script, &own).await.map_err(|error| {
            Failure::new(format!("could not prepare the sandbox's home directory for {agent}"))
                .hint("the image needs `sh`, and its user a writable home; `-e HOME=DIR` sets one")
                .because(error)
        })?;

        // The script has printed four fields, each ended by NUL. A missing one counts as empty.
        let mut fields = output.split(|byte| *byte == 0).map(<[u8]>::to_vec);
        let [path, search_path, install_id, settings_id] =
            std::array::from_fn(|_| fields.next().unwrap_or_default());
        let path = Path::new("/").join(OsString::from_vec(path));
        Ok(Self { guest, user, env, path, own, search_path, install_id, settings_id })
    }

    /// Returns the absolute path of the agent's directory.
    pub(super) fn directory(&self) -> PathBuf {
        self.path.join(&self.own)
    }

    /// Returns the `PATH` variable with the installed program's directory in front.
    pub(super) fn path_variable(&self) -> Vec<u8> {
        let bin = self.directory().join(PREFIX).join("bin");
        [b"PATH=", bin.as_os_str().as_bytes(), b":", &self.search_path].concat()
    }

    /// Runs a script with the installation's directory as `$1`.
    pub(super) async fn run(&self, script: &str) -> Result<()> {
        let prefix = self.directory().join(PREFIX);
        run(self.guest, self.user.as_ref(), &self.env, script, &prefix).await.map(drop)
    }

    /// Returns the request that unpacks an archive in a directory.
    pub(super) fn unpack_in(&self, directory: &Path) -> v1::CopyOpen {
        let open = files::request(CopyDirection::ToSandbox, directory, self.user.clone());
        v1::CopyOpen { must_exist: true, ..open }
    }

    /// Writes files, and then `id` to the file `id_file` of the agent's directory.
    pub(super) async fn write(
        &self,
        mut entries: Vec<File>,
        id_file: &str,
        id: &str,
    ) -> Result<()> {
        // The id is the archive's last entry, so an interrupted copy leaves the old id and is repeated.
        entries.push(File {
            path: self.own.join(id_file),
            content: id.into(),
            is_executable: false,
        });

        let now = unix_time();
        let pack = move |archive: &mut ArchiveWriter| {
            let mut builder = tar::Builder::new(archive);
            for file in entries {
                let mut header = tar::Header::new_gnu();
                header.set_mode(if file.is_executable { 0o755 } else { 0o644 });
                header.set_mtime(now.as_secs());
                header.set_size(file.content.len() as u64);
                builder.append_data(&mut header, &file.path, file.content.as_slice())?;
            }
            builder.finish()?;
            Ok(Totals::default())
        };
        files::send_archive(self.guest, self.unpack_in(&self.path), pack, &()).await?;
        Ok(())
    }
}

/// Runs a shell script with one argument, and returns its standard output.
async fn run(
    guest: &Guest<'_>,
    user: Option<&UserSpec>,
    env: &[Vec<u8>],
    script: &str,
    argument: &Path,
) -> Result<Vec<u8>> {
    let mut command = exec::command(["sh", "-ec", script, "sh"]);
    command.argv.push(argument.as_os_str().as_bytes().to_vec());
    command.env = env.to_vec();
    command.cwd = b"/".to_vec();
    if let Some(user) = user {
        user.apply(&mut command);
    }

    let output = exec::output(guest, command).await?;
    let ending = match output.status {
        exec::ExitStatus::Code(0) => return Ok(output.stdout),
        exec::ExitStatus::Code(code) => format!("exited with code {code}"),
        exec::ExitStatus::Signal(signal) => format!("was killed by signal {signal}"),
    };

    // The cause of a failure is usually at the end of the output, so the error quotes the last lines.
    let text = String::from_utf8_lossy(&output.stderr);
    let mut lines: Vec<String> = text.lines().rev().take(LINES_SHOWN).map(indent).collect();
    lines.reverse();
    Err(Failure::new(format!("the script {ending}{}", lines.concat())))
}

fn indent(line: &str) -> String {
    format!("\n    {}", human::printable(&human::shortened(line, 300)))
}
