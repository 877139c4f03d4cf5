//! A cluster as operators run it: control plane members and node agents as separate processes, on
//! loopback or a simulated LAN, and a client that logs in with a token.

mod unattended;

use std::collections::BTreeMap;
use std::fs::{File, read_to_string, write};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;

use crate::Cluster;
use crate::cluster::{ACCEL, BOOT, DISK_CAPACITY, SHORT, share_all_but_images};
use crate::lan::Lan;
use crate::process::send_signal;
use crate::run::{Finished, Running, wait_for};

/// The location of a node relative to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum On {
    /// An embedded node on the client's machine. It serves local images directly and is never
    /// declared lost.
    Laptop,
    /// A node that considers itself remote.
    OtherMachine,
}

/// A multi-process cluster. Its [`Cluster`] provides the directories, the client's `tow` and
/// cleanup.
#[derive(Debug)]
pub struct Fleet {
    /// The client.
    pub laptop: Cluster,
    processes: Mutex<BTreeMap<String, Child>>,
    lan: Option<Lan>,
    /// Binary directories of the servers that run a different build from the client.
    builds: Mutex<BTreeMap<String, PathBuf>>,
}

impl Fleet {
    /// Starts the members and one embedded node, and logs the client in.
    #[track_caller]
    pub fn start(members: &[&str]) -> Result<Self, String> {
        Ok(Self::of(Cluster::prepare()?, members, &["n1"], On::Laptop))
    }

    /// Like [`Self::start`], with a prepared client and the given nodes.
    #[track_caller]
    pub fn of(laptop: Cluster, members: &[&str], nodes: &[&str], on: On) -> Self {
        Self::without_servers(laptop).with(members, nodes, on)
    }

    /// Returns a fleet on loopback in which nothing runs yet.
    pub fn without_servers(laptop: Cluster) -> Self {
        Self { laptop, processes: Mutex::default(), lan: None, builds: Mutex::default() }
    }

    /// Starts each server, and the client as `laptop`, on its own host of a simulated LAN. Nodes
    /// allow `--isolation process`.
    #[track_caller]
    pub fn on_lan(members: &[&str], nodes: &[&str]) -> Result<Self, String> {
        Self::on_lan_with_build(None, members, nodes)
    }

    /// Like [`Self::on_lan`], with the server binaries in `build`.
    #[track_caller]
    pub fn on_lan_with_build(
        build: Option<&Path>,
        members: &[&str],
        nodes: &[&str],
    ) -> Result<Self, String> {
        let lan = Lan::new(&[&["laptop"], members, nodes].concat())?;
        let laptop = Cluster::prepare()?.within(lan.netns("laptop"));

        let mut builds = BTreeMap::new();
        if let Some(build) = build {
            for name in members.iter().chain(nodes) {
                builds.insert((*name).to_owned(), build.to_owned());
            }
        }

        let fleet =
            Self { lan: Some(lan), builds: Mutex::new(builds), ..Self::without_servers(laptop) };
        Ok(fleet.with(members, nodes, On::OtherMachine))
    }

    /// Like [`Self::on_lan`], with a prepared client and a LAN that may have further hosts.
    #[track_caller]
    pub fn on_given_lan(lan: Lan, laptop: Cluster, members: &[&str], nodes: &[&str]) -> Self {
        let laptop = laptop.within(lan.netns("laptop"));
        Self { lan: Some(lan), ..Self::without_servers(laptop) }.with(
            members,
            nodes,
            On::OtherMachine,
        )
    }

    /// Returns the simulated LAN. Panics if the fleet runs on loopback.
    pub fn lan(&self) -> &Lan {
        self.lan.as_ref().expect("the fleet runs on a LAN")
    }

    #[track_caller]
    fn with(self, members: &[&str], nodes: &[&str], on: On) -> Self {
        for name in members {
            self.join(name);
        }
        for node in nodes {
            self.start_node(node, on);
        }

        self.log_in("fleet", "user");
        for node in nodes {
            self.until_node_is(node, "ready");
        }
        self
    }

    /// Returns a node's entry in `tow node ls --json`.
    #[track_caller]
    pub fn node(&self, name: &str) -> Value {
        let nodes = self.laptop.json(["node", "ls", "--json"]);
        nodes.into_iter().find(|node| node["name"] == name).unwrap_or_default()
    }

    /// Waits until a node is in this state.
    #[track_caller]
    pub fn until_node_is(&self, name: &str, state: &str) {
        let detail = format!("node {name} to be {state}");
        wait_for(&detail, BOOT, || (self.node(name)["state"] == state).then_some(()));
    }

    /// Sends a signal to a server.
    pub fn signal(&self, name: &str, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_child(&self.processes()[name]);
        send_signal(pid, signal).expect("the server is running");
    }

    /// Returns a server's data directory.
    pub fn dir(&self, name: &str) -> PathBuf {
        self.laptop.root().join("data").join(name)
    }

    /// Returns a member's admin socket, which grants operator access to the local owner.
    pub fn admin_socket(&self, member: &str) -> PathBuf {
        self.dir(member).join("admin.sock")
    }

    /// Deletes a node's chunk store.
    #[track_caller]
    pub fn empty_chunk_store(&self, node: &str) {
        let store = self.dir(node).join("chunks");
        if store.exists() {
            std::fs::remove_dir_all(store).expect("a chunk store is removed");
        }
    }

    /// Returns a server's process id.
    pub fn pid(&self, name: &str) -> u32 {
        self.processes()[name].id()
    }

    /// Returns a member's `host:port`.
    pub fn endpoint(&self, member: &str) -> String {
        let path = self.dir(member).join("endpoint");
        wait_for("a member to serve", SHORT, || Some(read_to_string(&path).ok()?.trim().to_owned()))
    }

    fn processes(&self) -> MutexGuard<'_, BTreeMap<String, Child>> {
        self.processes.lock()
    }

    /// Returns a server's listen address: fixed on a LAN, or any free loopback port.
    fn listen_address(&self, name: &str, port: u16) -> String {
        match &self.lan {
            Some(lan) => format!("{}:{port}", lan.address(name)),
            None => "127.0.0.1:0".to_owned(),
        }
    }

    fn members(&self) -> Vec<String> {
        let processes = self.processes();
        let all = processes.keys().filter(|name| name.starts_with('m'));
        all.cloned().collect()
    }

    /// Creates a token through a member's admin socket and writes it to `file`.
    #[track_caller]
    fn token(&self, arguments: &[&str], file: &Path) {
        let creation = wait_for("a member to make a token", SHORT, || {
            self.members().iter().find_map(|member| {
                let socket = self.dir(member).join("admin.sock").display().to_string();
                let command = arguments.iter().copied().chain(["--admin-socket", &socket]);
                Some(self.laptop.tow(command).finish(SHORT)).filter(|done| done.code == 0)
            })
        });
        write(file, creation.out()).expect("a token's file");
    }

    /// Starts the founding member or adds another, and waits until it is a voter.
    #[track_caller]
    pub fn join(&self, name: &str) {
        let others = self.members();
        let mut more = String::new();
        if !others.is_empty() {
            let token = self.laptop.root().join(format!("{name}.token"));
            self.token(&["member", "add", name], &token);
            let join: Vec<String> = others.iter().map(|other| self.endpoint(other)).collect();
            more = format!("join = {join:?}\ntoken_file = {token:?}\n");
        }

        self.configure(name, &self.listen_address(name, 7420), &more);
        self.start_member(name);
        // On loopback, the member has chosen a free port. The others know it by that address, so it
        // must use the same one after a restart.
        let endpoint = self.endpoint(name);
        self.configure(name, &endpoint, "");

        if !others.is_empty() {
            let socket = self.dir(&others[0]).join("admin.sock").display().to_string();
            wait_for("the new member to become a voter", BOOT, || {
                let command = ["member", "ls", "--json", "--admin-socket", &socket];
                let listing = self.laptop.tow(command).finish(SHORT).out();
                let mut members =
                    listing.lines().filter_map(|line| serde_json::from_str(line).ok());
                members
                    .any(|member: Value| member["name"] == name && member["role"] == "voter")
                    .then_some(())
            });
        }
    }

    fn configure(&self, name: &str, listen: &str, more: &str) {
        let dir = self.dir(name);
        let text =
            format!("data_dir = {dir:?}\nlisten = {listen:?}\nmember_name = {name:?}\n{more}");
        write(dir.with_extension("toml"), text).expect("a configuration");
    }

    /// Starts a member that is already configured.
    #[track_caller]
    pub fn start_member(&self, name: &str) {
        self.spawn("towline-control-plane", name);
    }

    /// Runs a `towline-control-plane` subcommand on a member's data, whether or not the member is
    /// running.
    #[track_caller]
    pub fn run_member_command(&self, member: &str, detail: &[&str]) -> Finished {
        let program = self.laptop.bin().join("towline-control-plane");
        let mut command = self.laptop.command(program, self.laptop.root());
        command.arg("--config").arg(self.dir(member).with_extension("toml")).args(detail);
        Running::start(&mut command, None).finish(SHORT)
    }

    fn spawn(&self, program: &str, name: &str) {
        let config = self.dir(name).with_extension("toml");
        let log = self.dir(name).with_extension("log");
        let log = File::options().create(true).append(true).open(log).expect("a log");

        let builds = self.builds.lock();
        let program = builds.get(name).map_or(self.laptop.bin(), PathBuf::as_path).join(program);
        drop(builds);
        let mut command = match &self.lan {
            None => self.laptop.command(program, self.laptop.root()),
            Some(lan) => {
                self.laptop.command_within(Some(lan.netns(name)), program, self.laptop.root())
            }
        };

        command.arg("--config").arg(config).env("TOWLINE_LOG", "info");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let child = command.spawn().expect("a server starts");
        self.processes().insert(name.to_owned(), child);
    }

    /// Kills a server with SIGKILL.
    pub fn kill(&self, name: &str) {
        let killed = self.processes().remove(name);
        if let Some(mut child) = killed {
            drop(child.kill());
            drop(child.wait());
        }
    }

    /// Selects the build for a server's next start. `None` selects the client's build.
    pub fn upgrade(&self, name: &str, build: Option<&Path>) {
        let mut builds = self.builds.lock();
        match build {
            Some(build) => builds.insert(name.to_owned(), build.to_owned()),
            None => builds.remove(name),
        };
    }

    /// Waits until all members answer and have the whole log.
    #[track_caller]
    pub fn until_caught_up(&self, members: usize) {
        wait_for("all members to have caught up", SHORT, || {
            let listed = self.list_members();
            let are_caught_up =
                listed.iter().all(|member| member["answers"] == true && member["behind"] == 0);
            (listed.len() == members && are_caught_up).then_some(())
        });
    }

    /// Waits until a node stores the only image that was imported.
    #[track_caller]
    pub fn until_has_image(&self, node: &str) {
        let images = self.dir(node).join("cache/images/images");
        wait_for(&format!("the image on {node}"), SHORT, || {
            let count = std::fs::read_dir(&images).map_or(0, Iterator::count);
            (count == 1).then_some(())
        });
    }

    fn start_node(&self, name: &str, on: On) {
        self.configure_node(name, on);
        self.start_node_agent(name);
    }

    fn configure_node(&self, name: &str, on: On) {
        let dir = self.dir(name);
        let embedded = on == On::Laptop;
        let cache = match on {
            On::Laptop => self.laptop.cache(),
            On::OtherMachine => {
                let cache = dir.join("cache");
                share_all_but_images(&self.laptop.cache(), &cache);
                cache
            }
        };

        let token = self.laptop.root().join(format!("{name}.token"));
        self.token(&["token", "create", "--role", "node", "--name", name], &token);
        let members: Vec<String> =
            self.members().iter().map(|member| self.endpoint(member)).collect();

        let accel = std::env::var(ACCEL).map(|it| format!("accel = {it:?}\n")).unwrap_or_default();
        let text = format!(
            "{accel}name = {name:?}\ndata_dir = {dir:?}\ncache_dir = {cache:?}\ncontrol_plane = {members:?}\n\
             token_file = {token:?}\nlink_listen = {:?}\nembedded = {embedded}\n\
             isolation_process = {}\nwarm = {}\nready_guests = 0\n{DISK_CAPACITY}",
            self.listen_address(name, 7430),
            self.lan.is_some() || self.laptop.without_vms,
            !self.laptop.without_vms,
        );
        write(dir.with_extension("toml"), text).expect("a configuration");
    }

    /// Adds a remote node in a pool.
    pub fn add_node_in(&self, pool: &str, name: &str) {
        self.configure_node(name, On::OtherMachine);
        self.extend_config(name, &format!("pool = {pool:?}\n"));
        self.start_node_agent(name);
    }

    /// Adds top-level keys to a server's configuration, for its next start.
    pub fn extend_config(&self, name: &str, keys: &str) {
        let path = self.dir(name).with_extension("toml");
        let before = read_to_string(&path).expect("a configuration");
        write(path, format!("{keys}{before}")).expect("a configuration");
    }

    /// Starts the node agent of a node that is already configured.
    pub fn start_node_agent(&self, name: &str) {
        self.spawn("towline-node-agent", name);
    }

    /// Logs the client in as `user` or `operator`, and makes that context current.
    #[track_caller]
    pub fn log_in(&self, context: &str, role: &str) {
        self.log_in_with(context, role, &[]);
    }

    /// Like [`Self::log_in`], with extra flags for `tow login`.
    #[track_caller]
    pub fn log_in_with(&self, context: &str, role: &str, flags: &[&str]) {
        let token = self.laptop.root().join(format!("{context}.token"));
        self.token(&["token", "create", "--role", role], &token);
        let members = self.members();
        let endpoints: Vec<String> = members.iter().map(|member| self.endpoint(member)).collect();
        let token = token.display().to_string();
        let login = [&["login", "--name", context, "--token-file", &token], flags].concat();
        let endpoints = endpoints.iter().map(String::as_str);
        self.laptop.tow(login.into_iter().chain(endpoints)).finish(SHORT).ok();
    }

    /// Returns the output of `tow member ls --json`.
    #[track_caller]
    pub fn list_members(&self) -> Vec<Value> {
        self.laptop.json(["member", "ls", "--json"])
    }

    /// Waits for a leader and returns its name.
    #[track_caller]
    pub fn leader(&self) -> String {
        wait_for("a leader", SHORT, || {
            let members = self.list_members();
            let leader = members.iter().find(|member| member["leads"] == true)?;
            leader["name"].as_str().map(str::to_owned)
        })
    }
}
