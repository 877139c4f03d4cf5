//! A fleet that starts from static configuration and bootstrap secrets, as Terraform starts it.

use std::fs::{Permissions, set_permissions, write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use super::Fleet;
use crate::Cluster;
use crate::cluster::{BOOT, DISK_CAPACITY, SHORT, share_all_but_images};
use crate::run::{Finished, Running, wait_for};

impl Fleet {
    /// Starts all nodes and members at once on loopback, and logs in as an operator. Each node is a
    /// name and extra configuration. The test must have its own network namespace.
    #[track_caller]
    pub fn unattended(members: &[&str], nodes: &[(&str, &str)]) -> Result<Self, String> {
        let fleet = Self::without_servers(Cluster::prepare()?);

        let addresses: Vec<String> =
            (1..=members.len()).map(|number| format!("127.0.1.{number}:7420")).collect();
        let mut more = format!("initial_members = {addresses:?}\n");
        for role in ["member", "node", "operator"] {
            let file = fleet.secret_file(role);
            write(&file, format!("{role}-{}\n", "0123456789".repeat(4))).expect("a secret's file");
            more.push_str(&format!("{role}_secret_file = {file:?}\n"));
        }

        // The nodes start first, so they have to wait for the control plane.
        for (name, more) in nodes {
            let dir = fleet.dir(name);
            let secret = fleet.secret_file("node");
            let cache = dir.with_extension("cache");
            share_all_but_images(&fleet.laptop.cache(), &cache);
            let text = format!(
                "name = {name:?}\ndata_dir = {dir:?}\ncache_dir = {cache:?}\n\
                 control_plane = {addresses:?}\ntoken_file = {secret:?}\n\
                 isolation_process = true\nwarm = false\n{more}\n{DISK_CAPACITY}"
            );
            write(dir.with_extension("toml"), text).expect("a configuration");
            fleet.start_node_agent(name);
        }

        for (name, address) in members.iter().zip(&addresses) {
            fleet.configure(name, address, &more);
            fleet.start_member(name);
        }

        wait_for("the operator's login", BOOT, || {
            (fleet.log_in_with_secret("ops").code == 0).then_some(())
        });
        for (name, _) in nodes {
            fleet.until_node_is(name, "ready");
        }
        Ok(fleet)
    }

    /// Founds a control plane of one member, without waiting for it or logging in. The operator's
    /// secret is written to `operator.secret` in the client's root directory.
    #[track_caller]
    pub fn found_alone(&self, member: &str, address: &str, operator_secret: &str) {
        let mut keys = format!("advertise = {address:?}\ninitial_members = [{address:?}]\n");
        for (role, secret) in [("member", "m".repeat(32).as_str()), ("operator", operator_secret)] {
            let file = self.secret_file(role);
            write(&file, secret).expect("a secret's file");
            set_permissions(&file, Permissions::from_mode(0o600)).expect("a secret's file");
            keys.push_str(&format!("{role}_secret_file = {file:?}\n"));
        }

        self.configure(member, address, &keys);
        self.start_member(member);
    }

    /// Logs in with the operator secret, as a user and context of this name.
    #[track_caller]
    pub fn log_in_with_secret(&self, name: &str) -> Finished {
        let secret = self.secret_file("operator").display().to_string();
        let login = ["login", "--name", name, "--user", name, "--token-file", &secret];
        self.laptop.tow(login.into_iter().chain(["127.0.1.1:7420"])).finish(SHORT)
    }

    /// Kills a server and deletes its data directory.
    #[track_caller]
    pub fn lose_disk(&self, name: &str) {
        self.kill(name);
        std::fs::remove_dir_all(self.dir(name)).expect("a data directory is removed");
    }

    /// Runs a `towline-node-agent` subcommand with a node's configuration.
    #[track_caller]
    pub fn run_node_command(&self, node: &str, arguments: &[&str]) -> Finished {
        let program = self.laptop.bin().join("towline-node-agent");
        let mut command = self.laptop.command(program, self.laptop.root());
        command.arg("--config").arg(self.dir(node).with_extension("toml")).args(arguments);
        Running::start(&mut command, None).finish(BOOT)
    }

    fn secret_file(&self, role: &str) -> PathBuf {
        self.laptop.root().join(format!("{role}.secret"))
    }
}
