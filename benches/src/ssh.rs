//! Baseline for `tow exec`: a temporary OpenSSH server.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use towline_end_to_end::lan::Lan;
use towline_end_to_end::run::wait_for;

/// Gives root a shell without start-up files, which take half a second on some machines.
const WITH_PLAIN_SHELL: &str = r#"mount --bind "$0" /etc/passwd && exec "$@""#;

/// A running sshd.
pub(crate) struct Ssh<'a> {
    server: Child,
    folder: PathBuf,
    address: String,
    port: u16,
    /// The emulated machine from which clients connect, if any.
    laptop: Option<(&'a Lan, &'a str)>,
}

impl<'a> Ssh<'a> {
    /// Starts a server on loopback with fresh keys, `UsePAM no` and `UseDNS no`.
    pub(crate) fn start(folder: &Path) -> anyhow::Result<Self> {
        Self::serve(folder, "127.0.0.1", Command::new("/usr/sbin/sshd"), None)
    }

    /// Starts a server on the emulated machine `node`, for clients on `laptop`.
    pub(crate) fn between(
        folder: &Path,
        lan: &'a Lan,
        laptop: &'a str,
        node: &str,
    ) -> anyhow::Result<Self> {
        let passwd = folder.join("passwd");
        std::fs::write(
            &passwd,
            "root:x:0:0::/root:/bin/sh\nsshd:x:100:65534::/run/sshd:/bin/false\n",
        )?;
        let mut server = lan.command(node, "unshare");
        server.args(["--mount", "sh", "-c", WITH_PLAIN_SHELL]).arg(&passwd).arg("/usr/sbin/sshd");
        Self::serve(folder, lan.address(node), server, Some((lan, laptop)))
    }

    fn serve(
        folder: &Path,
        address: &str,
        mut server: Command,
        laptop: Option<(&'a Lan, &'a str)>,
    ) -> anyhow::Result<Self> {
        let folder = folder.join("ssh");
        std::fs::create_dir_all(&folder)?;
        // sshd requires its privilege separation directory, but only when it runs as root.
        drop(std::fs::create_dir_all("/run/sshd"));

        for key in ["host", "user"] {
            let status = Command::new("ssh-keygen")
                .args(["-q", "-t", "ed25519", "-N", "", "-f"])
                .arg(folder.join(key))
                .status()
                .context("ssh-keygen")?;
            anyhow::ensure!(status.success(), "ssh-keygen failed");
        }
        std::fs::copy(folder.join("user.pub"), folder.join("authorized"))?;

        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let at = folder.display();
        std::fs::write(
            folder.join("config"),
            format!(
                "Port {port}\nListenAddress {address}\nHostKey {at}/host\nPidFile none\n\
                 AuthorizedKeysFile {at}/authorized\nStrictModes no\nUsePAM no\nUseDNS no\n\
                 PermitRootLogin yes\nPasswordAuthentication no\n"
            ),
        )?;

        let server = server
            .args(["-D", "-e", "-f"])
            .arg(folder.join("config"))
            .stderr(Stdio::null())
            .spawn()
            .context("starting sshd")?;
        let ssh = Self { server, folder, address: address.to_owned(), port, laptop };
        wait_for("sshd to accept connections", Duration::from_secs(20), || {
            let status_result = ssh.command("true").stderr(Stdio::null()).status();
            status_result.is_ok_and(|status| status.success()).then_some(())
        });
        Ok(ssh)
    }

    /// Returns the command `ssh ADDRESS COMMAND`.
    pub(crate) fn command(&self, remote_command: &str) -> Command {
        let mut command = self.program();
        command.args([&self.address, remote_command]).stdin(Stdio::null());
        command
    }

    /// Returns the command `ssh -N -L FORWARD ADDRESS`.
    pub(crate) fn forward(&self, forward: &str) -> Command {
        let mut command = self.program();
        command.args(["-N", "-L", forward, &self.address]).stdin(Stdio::null());
        command
    }

    fn program(&self) -> Command {
        let mut command = match self.laptop {
            None => Command::new("ssh"),
            Some((lan, laptop)) => lan.command(laptop, "ssh"),
        };
        command.args(self.options().split(' '));
        command
    }

    /// Returns the `ssh` options that precede [`Self::address`].
    pub(crate) fn options(&self) -> String {
        format!(
            "-F /dev/null -o StrictHostKeyChecking=no -o BatchMode=yes -o UserKnownHostsFile=/dev/null \
             -o LogLevel=ERROR -i {}/user -p {}",
            self.folder.display(),
            self.port
        )
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }
}

impl Drop for Ssh<'_> {
    fn drop(&mut self) {
        drop(self.server.kill());
        drop(self.server.wait());
    }
}
