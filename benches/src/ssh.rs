//! A temporary OpenSSH server and its client, set up as an expert would. It needs root.
//!
//! Towline's daemon keeps its connection open, so commands here share an open connection too. The
//! cipher is the one that processors accelerate, and the server's shell reads no start-up files.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use towline_end_to_end::cluster::SHORT;
use towline_end_to_end::lan::Lan;
use towline_end_to_end::run::wait_for;

/// Gives root a shell without start-up files, which take half a second on some machines.
const WITH_PLAIN_SHELL: &str = r#"mount --bind "$0" /etc/passwd && exec "$@""#;
const USERS: &str = "root:x:0:0::/root:/bin/sh\nsshd:x:100:65534::/run/sshd:/bin/false\n";

/// A running sshd, and a connection to it.
pub(crate) struct Ssh {
    server: Child,
    /// The client that holds the shared connection.
    master: parking_lot::Mutex<Option<Child>>,
    folder: PathBuf,
    address: String,
    port: u16,
    /// The network namespace from which clients connect, if it is not this process's.
    client_netns: Option<String>,
}

impl Ssh {
    /// Starts a server on loopback.
    pub(crate) fn on_loopback(folder: &Path) -> anyhow::Result<Self> {
        Self::serve(folder, "127.0.0.1", Command::new("unshare"), None)
    }

    /// Starts a server on the emulated machine `node`, for clients on `laptop`.
    pub(crate) fn between(
        folder: &Path,
        lan: &Lan,
        laptop: &str,
        node: &str,
    ) -> anyhow::Result<Self> {
        let client_netns = Some(lan.netns(laptop).to_owned());
        Self::serve(folder, lan.address(node), lan.command(node, "unshare"), client_netns)
    }

    fn serve(
        folder: &Path,
        address: &str,
        mut unshare: Command,
        client_netns: Option<String>,
    ) -> anyhow::Result<Self> {
        let folder = folder.join("ssh");
        std::fs::create_dir_all(&folder)?;
        std::fs::create_dir_all("/run/sshd")
            .context("creating the directory that sshd requires")?;

        for key in ["host", "user"] {
            let status = Command::new("ssh-keygen")
                .args(["-q", "-t", "ed25519", "-N", "", "-f"])
                .arg(folder.join(key))
                .status()
                .context("ssh-keygen")?;
            anyhow::ensure!(status.success(), "ssh-keygen failed");
        }
        std::fs::copy(folder.join("user.pub"), folder.join("authorized"))?;
        std::fs::write(folder.join("passwd"), USERS)?;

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

        let server = unshare
            .args(["--mount", "sh", "-c", WITH_PLAIN_SHELL])
            .arg(folder.join("passwd"))
            .args(["/usr/sbin/sshd", "-D", "-e", "-f"])
            .arg(folder.join("config"))
            .stderr(Stdio::null())
            .spawn()
            .context("starting sshd")?;
        let address = address.to_owned();
        let ssh = Self { server, master: None.into(), folder, address, port, client_netns };

        wait_for("sshd to accept connections", SHORT, || succeeds(ssh.unshared("true")));
        ssh.reconnect()?;
        Ok(ssh)
    }

    /// Replaces the shared connection, so that it starts on the link as that is now.
    pub(crate) fn reconnect(&self) -> anyhow::Result<()> {
        self.disconnect();
        let mut master = self.client(&self.login_options());
        master.args(["-M", "-N", "-S"]).arg(self.socket()).arg(&self.address);
        *self.master.lock() = Some(master.spawn().context("starting ssh")?);

        wait_for("the shared connection", SHORT, || succeeds(self.command("true")));
        Ok(())
    }

    fn disconnect(&self) {
        if let Some(mut master) = self.master.lock().take() {
            drop(master.kill());
            drop(master.wait());
            drop(std::fs::remove_file(self.socket()));
        }
    }

    /// Returns the command `ssh ADDRESS COMMAND`, on the shared connection.
    pub(crate) fn command(&self, remote_command: &str) -> Command {
        let mut command = self.client(&self.sharing_options());
        command.args([&self.address, remote_command]);
        command
    }

    /// Like [`Self::command`], on a connection of its own, where its data waits behind no other's.
    pub(crate) fn unshared(&self, remote_command: &str) -> Command {
        let mut command = self.client(&self.login_options());
        command.args([&self.address, remote_command]);
        command
    }

    /// Returns the command `ssh -N -L FORWARD ADDRESS`, which keeps its own connection open.
    pub(crate) fn forward(&self, forward: &str) -> Command {
        let mut command = self.client(&self.login_options());
        command.args(["-N", "-L", forward, &self.address]);
        command
    }

    /// Returns a shell script on the client's machine. `$ssh $at` uses the shared connection, and
    /// `$from` and `$to` are a folder and its copy on the server.
    pub(crate) fn script(&self, script: &str, from: &Path, to: &Path) -> Command {
        let mut command = self.on_client("sh");
        command.args(["-c", script]).env("from", from).env("to", to);
        command.env("at", &self.address).env("ssh", format!("ssh {}", self.sharing_options()));
        command
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    fn client(&self, options: &str) -> Command {
        let mut command = self.on_client("ssh");
        command.args(options.split(' '));
        command
    }

    fn on_client(&self, program: &str) -> Command {
        let mut command = match &self.client_netns {
            None => Command::new(program),
            Some(netns) => {
                let mut nsenter = Command::new("nsenter");
                nsenter.args([&format!("--net=/run/netns/{netns}"), "--", program]);
                nsenter
            }
        };
        command.stdin(Stdio::null());
        command
    }

    fn login_options(&self) -> String {
        format!(
            "-F /dev/null -o StrictHostKeyChecking=no -o BatchMode=yes -o UserKnownHostsFile=/dev/null \
             -o LogLevel=ERROR -c aes128-gcm@openssh.com -i {}/user -p {}",
            self.folder.display(),
            self.port
        )
    }

    /// Returns the options that use the shared connection. Without it, `ssh` would silently log in and
    /// look slow. The proxy makes it fail instead.
    fn sharing_options(&self) -> String {
        format!("-F /dev/null -o ProxyCommand=false -S {}", self.socket().display())
    }

    fn socket(&self) -> PathBuf {
        self.folder.join("master")
    }
}

impl Drop for Ssh {
    fn drop(&mut self) {
        self.disconnect();
        drop(self.server.kill());
        drop(self.server.wait());
    }
}

fn succeeds(mut command: Command) -> Option<()> {
    command.stderr(Stdio::null()).status().ok()?.success().then_some(())
}
