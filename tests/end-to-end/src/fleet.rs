//! A cluster as operators run it: several members of the control plane and a node agent, each a
//! process of its own on loopback, and a laptop that logs in with a token.

use std::collections::BTreeMap;
use std::fs::{File, read_to_string, write};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde_json::Value;

use crate::Cluster;
use crate::cluster::{BOOT, ROOM, SHORT, share_all_but_images};
use crate::lan::Lan;
use crate::run::{Finished, Running, wait_for};

/// Where a node is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum On {
    /// On the laptop's own machine, so that it serves local images, and is never given up.
    Laptop,
    /// On one of its own, as far as it knows.
    OtherMachine,
}

/// The cluster's processes. Its [`Cluster`] gives the folders, the laptop's `tow`, and the end.
#[derive(Debug)]
pub struct Fleet {
    /// The laptop.
    pub laptop: Cluster,
    processes: Mutex<BTreeMap<String, Child>>,
    lan: Option<Lan>,
    /// Folders of the binaries of servers that are not of the laptop's build.
    builds: Mutex<BTreeMap<String, PathBuf>>,
}

impl Fleet {
    /// Starts a member and lets the others join it; then a node agent; then the laptop logs in.
    #[track_caller]
    pub fn start(members: &[&str]) -> Result<Self, String> {
        Ok(Self::of(Cluster::prepare()?, members, &["n1"], On::Laptop))
    }

    /// The same of these nodes, with what the laptop was prepared with.
    #[track_caller]
    pub fn of(laptop: Cluster, members: &[&str], nodes: &[&str], on: On) -> Self {
        let (processes, builds) = Default::default();
        Self { laptop, processes, lan: None, builds }.with(members, nodes, on)
    }

    /// Each process on a machine of its own, of this network, which has a `laptop` too. Nodes allow
    /// `--isolation process`.
    #[track_caller]
    pub fn on_lan(members: &[&str], nodes: &[&str]) -> Result<Self, String> {
        Self::of_build(None, members, nodes)
    }

    /// The same with servers of another build, whose binaries are in this folder.
    #[track_caller]
    pub fn of_build(
        build: Option<&Path>,
        members: &[&str],
        nodes: &[&str],
    ) -> Result<Self, String> {
        let lan = Lan::new(&[&["laptop"], members, nodes].concat())?;
        let laptop = Cluster::prepare()?.within(lan.netns("laptop"));
        let servers = members.iter().chain(nodes);
        let builds = servers.filter_map(|name| Some(((*name).to_owned(), build?.to_owned())));
        let builds = Mutex::new(builds.collect());
        let fleet = Self { laptop, processes: Mutex::default(), lan: Some(lan), builds };
        Ok(fleet.with(members, nodes, On::OtherMachine))
    }

    /// The network, where there is one.
    pub fn lan(&self) -> &Lan {
        self.lan.as_ref().expect("a fleet on a network of its own")
    }

    #[track_caller]
    fn with(self, members: &[&str], nodes: &[&str], on: On) -> Self {
        let fleet = self;
        for name in members {
            fleet.join(name);
        }
        for node in nodes {
            fleet.start_node(node, on);
        }
        fleet.log_in("fleet", "user");
        for node in nodes {
            fleet.until_node_is(node, "ready");
        }
        fleet
    }

    /// A node as `tow node ls` sees it.
    #[track_caller]
    pub fn node(&self, name: &str) -> Value {
        let nodes = self.laptop.json(["node", "ls", "--json"]);
        nodes.into_iter().find(|node| node["name"] == name).unwrap_or_default()
    }

    /// Waits until a node is in this state.
    #[track_caller]
    pub fn until_node_is(&self, name: &str, state: &str) {
        let what = format!("node {name} to be {state}");
        wait_for(&what, BOOT, || (self.node(name)["state"] == state).then_some(()));
    }

    /// Has a process stand still, or go on.
    pub fn signal(&self, name: &str, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_child(&self.processes()[name]);
        rustix::process::kill_process(pid, signal).expect("it lives");
    }

    fn dir(&self, name: &str) -> PathBuf {
        self.laptop.root().join("data").join(name)
    }

    /// The socket on which this machine's owner is an operator of a member.
    pub fn admin_socket(&self, member: &str) -> PathBuf {
        self.dir(member).join("admin.sock")
    }

    /// Has a node forget what it has seen of folders.
    #[track_caller]
    pub fn empty_chunk_store(&self, node: &str) {
        let store = self.dir(node).join("chunks");
        if store.exists() {
            std::fs::remove_dir_all(store).expect("a chunk store is removed");
        }
    }

    /// The process of a server.
    pub fn pid(&self, name: &str) -> u32 {
        self.processes()[name].id()
    }

    /// `host:port` of a member.
    pub fn endpoint(&self, member: &str) -> String {
        let path = self.dir(member).join("endpoint");
        wait_for("a member to serve", SHORT, || Some(read_to_string(&path).ok()?.trim().to_owned()))
    }

    fn processes(&self) -> MutexGuard<'_, BTreeMap<String, Child>> {
        self.processes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// `host:port` where somebody listens: always the same on a network, else any.
    fn listens(&self, name: &str, port: u16) -> String {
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

    /// Asks for a token as the owner of a member's machine.
    #[track_caller]
    fn token(&self, arguments: &[&str], file: &Path) {
        let made = wait_for("a member to make a token", SHORT, || {
            self.members().iter().find_map(|member| {
                let socket = self.dir(member).join("admin.sock").display().to_string();
                let asked = arguments.iter().copied().chain(["--admin-socket", &socket]);
                Some(self.laptop.tow(asked).finish(SHORT)).filter(|done| done.code == 0)
            })
        });
        write(file, made.out()).expect("a token's file");
    }

    /// Makes a member, the first or one more, and waits until it has a vote.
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
        self.configure(name, &self.listens(name, 7420), &more);
        self.start_member(name);
        // From now on it is always there.
        let endpoint = self.endpoint(name);
        self.configure(name, &endpoint, "");
        if !others.is_empty() {
            let socket = self.dir(&others[0]).join("admin.sock").display().to_string();
            wait_for("the new member to have a vote", BOOT, || {
                let asked = ["member", "ls", "--json", "--admin-socket", &socket];
                let seen = self.laptop.tow(asked).finish(SHORT).out();
                let mut seen = seen.lines().filter_map(|line| serde_json::from_str(line).ok());
                seen.any(|member: Value| member["name"] == name && member["role"] == "voter")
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

    /// Starts a member that was configured.
    #[track_caller]
    pub fn start_member(&self, name: &str) {
        self.spawn("towline-control-plane", name);
    }

    /// Does something with a member's data, whether it runs or not.
    #[track_caller]
    pub fn with_data_of(&self, member: &str, what: &[&str]) -> Finished {
        let program = self.laptop.bin().join("towline-control-plane");
        let mut command = self.laptop.command(program, self.laptop.root());
        command.arg("--config").arg(self.dir(member).with_extension("toml")).args(what);
        Running::start(&mut command, None).finish(SHORT)
    }

    fn spawn(&self, program: &str, name: &str) {
        let config = self.dir(name).with_extension("toml");
        let log = self.dir(name).with_extension("log");
        let log = File::options().create(true).append(true).open(log).expect("a log");
        let builds = self.builds.lock().unwrap_or_else(PoisonError::into_inner);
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

    /// Kills a process, as a power cut would.
    pub fn kill(&self, name: &str) {
        let killed = self.processes().remove(name);
        if let Some(mut child) = killed {
            drop(child.kill());
            drop(child.wait());
        }
    }

    /// From its next start on a server is of the build in this folder; `None`: of the laptop's.
    pub fn upgrade(&self, name: &str, build: Option<&Path>) {
        let mut builds = self.builds.lock().unwrap_or_else(PoisonError::into_inner);
        match build {
            Some(build) => builds.insert(name.to_owned(), build.to_owned()),
            None => builds.remove(name),
        };
    }

    /// Waits until all members answer and have the whole log.
    #[track_caller]
    pub fn until_caught_up(&self, members: usize) {
        wait_for("all members to have caught up", SHORT, || {
            let seen = self.seen();
            let well = |member: &Value| member["answers"] == true && member["behind"] == 0;
            (seen.len() == members && seen.iter().all(well)).then_some(())
        });
    }

    /// Waits until a node has the one image that was brought to the cluster.
    #[track_caller]
    pub fn until_has_image(&self, node: &str) {
        let images = self.dir(node).join("cache/images/images");
        let count = || std::fs::read_dir(&images).map_or(0, Iterator::count);
        wait_for(&format!("the image on {node}"), SHORT, || (count() == 1).then_some(()));
    }

    fn start_node(&self, name: &str, on: On) {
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
        let text = format!(
            "name = {name:?}\ndata_dir = {dir:?}\ncache_dir = {cache:?}\ncontrol_plane = {members:?}\n\
             token_file = {token:?}\nlink_listen = {:?}\nembedded = {embedded}\n\
             isolation_process = {}\nwarm = {}\n{ROOM}",
            self.listens(name, 7430),
            self.lan.is_some() || self.laptop.without_vms,
            !self.laptop.without_vms,
        );
        write(dir.with_extension("toml"), text).expect("a configuration");
        self.start_node_agent(name);
    }

    /// Starts the node agent of a node that was configured.
    pub fn start_node_agent(&self, name: &str) {
        self.spawn("towline-node-agent", name);
    }

    /// Lets the laptop's user in, as `user` or `operator`, and makes that the current context.
    #[track_caller]
    pub fn log_in(&self, context: &str, role: &str) {
        self.log_in_with(context, role, &[]);
    }

    /// The same with more flags for `tow login`.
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

    /// The members, as the laptop sees them.
    #[track_caller]
    pub fn seen(&self) -> Vec<Value> {
        self.laptop.json(["member", "ls", "--json"])
    }

    /// Who leads.
    #[track_caller]
    pub fn leader(&self) -> String {
        let leads = |member: &Value| {
            member["leads"].as_bool()?.then(|| member["name"].as_str().map(str::to_owned))?
        };
        wait_for("a leader", SHORT, || self.seen().iter().find_map(leads))
    }
}
