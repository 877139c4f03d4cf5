//! An embedded cluster in a temporary directory.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::process::{self, Process};
use crate::run::{Finished, Running, wait_for};
use crate::wire::command_in;

/// Timeout for anything that may boot a microVM on a loaded machine without hardware
/// virtualisation.
pub const BOOT: Duration = Duration::from_secs(180);
/// Timeout for all other steps.
pub const SHORT: Duration = Duration::from_secs(60);

/// Disk capacity for test nodes, independent of the host's free space. Sandbox disks are sparse.
pub(crate) const DISK_CAPACITY: &str = "disk_mib = 1048576\n";

/// The variable that names the node helper's socket.
const HELPER: &str = "TOWLINE_HELPER";
/// The variable that selects the portable system calls. Commands inherit it from the test.
pub const CALLS: &str = "TOWLINE_SYSTEM_CALLS";
/// The variable that selects the accelerator. Nodes inherit it from the test. Where `/dev/kvm` exists
/// but does not work, `tcg` saves each node a trial of 30 seconds.
pub const ACCEL: &str = "TOWLINE_ACCEL";

/// An embedded cluster. Dropping it kills all of its processes.
#[derive(Debug)]
pub struct Cluster {
    root: TempDir,
    bin: PathBuf,
    variables: Vec<(&'static str, String)>,
    own_cache: bool,
    /// Whether `run` and `create` get `--isolation process`.
    pub(crate) without_vms: bool,
    /// The network namespace for all commands, if not the test's own.
    netns: Option<String>,
}

impl Cluster {
    /// Creates the directories without starting anything. The error names a missing prerequisite.
    pub fn prepare() -> Result<Self, String> {
        Self::prepare_in(&bin_dir())
    }

    /// Like [`Self::prepare`], for a test that cannot do without `process` sandboxes.
    pub fn prepare_for_processes() -> Result<Self, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("the `process` driver needs root".to_owned());
        }
        Ok(Self::prepare()?.allowing("process"))
    }

    /// Like [`Self::prepare`], with the binaries in `bin`.
    pub fn prepare_in(bin: &Path) -> Result<Self, String> {
        // Keep the path short, because it is a prefix of Unix socket addresses.
        Self::prepare_with(bin, || tempfile::Builder::new().prefix("tow-").tempdir())
    }

    /// Like [`Self::prepare`], in `/tmp/NAME`, for stored data that contains absolute paths.
    /// Replaces the folder of an earlier run.
    pub fn prepare_named(name: &str) -> Result<Self, String> {
        let _ = std::fs::remove_dir_all(Path::new("/tmp").join(name));
        Self::prepare_with(&bin_dir(), || {
            tempfile::Builder::new().prefix(name).rand_bytes(0).tempdir_in("/tmp")
        })
    }

    fn prepare_with(
        bin: &Path,
        root: impl FnOnce() -> std::io::Result<TempDir>,
    ) -> Result<Self, String> {
        let bin = bin.to_owned();
        for name in
            ["tow", "towline-control-plane", "towline-node-agent", "towline-guest-agent-static"]
        {
            if !bin.join(name).is_file() {
                return Err(format!("`{}` is not built: make build", bin.join(name).display()));
            }
        }
        for tool in ["qemu-system-x86_64", "mksquashfs", "mke2fs"] {
            if !in_path(tool) {
                return Err(format!("`{tool}` is not installed: make test installs it"));
            }
        }

        let root = root().map_err(|e| e.to_string())?;
        for folder in ["run", "home", "data", "config", "state", "work"] {
            std::fs::create_dir(root.path().join(folder)).map_err(|e| e.to_string())?;
        }

        Ok(Self {
            root,
            bin,
            variables: Vec::new(),
            own_cache: false,
            without_vms: false,
            netns: None,
        })
    }

    /// Adds an environment variable; the builder form of [`Self::set`].
    #[must_use]
    pub fn with(mut self, name: &'static str, value: &'static str) -> Self {
        self.set(name, value);
        self
    }

    /// Sets an environment variable for all processes that start from now on.
    pub fn set(&mut self, name: &'static str, value: &str) {
        self.variables.push((name, value.to_owned()));
    }

    /// Allows sandboxes of this isolation. Without root, the cluster still has only microVMs.
    #[must_use]
    pub fn allowing(self, isolation: &str) -> Self {
        let has_processes = isolation == "process" && rustix::process::geteuid().is_root();
        if has_processes { self.with("TOWLINE_ISOLATION_PROCESS", "1") } else { self }
    }

    /// Makes `run` and `create` use `--isolation process`, for tests whose subject is not the VM.
    /// That needs root; other users keep VMs.
    #[must_use]
    pub fn without_vms(mut self) -> Self {
        self.without_vms = rustix::process::geteuid().is_root();
        if self.without_vms { self.allowing("process").with("TOWLINE_WARM", "off") } else { self }
    }

    /// Uses a private, empty image store. Guest kernels still come from the user's cache.
    #[track_caller]
    pub fn with_own_images(mut self) -> Self {
        share_all_but_images(&self.cache(), &self.root().join("cache"));
        self.own_cache = true;
        self
    }

    /// Prepares and starts a cluster.
    #[track_caller]
    pub fn up() -> Result<Self, String> {
        Ok(Self::prepare()?.started())
    }

    /// Like [`Self::up`], for a test that expects each VMM to belong to a sandbox.
    #[track_caller]
    pub fn up_without_ready_guests() -> Result<Self, String> {
        let cluster = Self::prepare()?;
        cluster.configure_node("ready_guests = 0\n");
        Ok(cluster.started())
    }

    /// Like [`Self::up`], [`Self::without_vms`].
    #[track_caller]
    pub fn up_without_vms() -> Result<Self, String> {
        Ok(Self::prepare()?.without_vms().started())
    }

    #[track_caller]
    fn started(self) -> Self {
        self.tow(["up", "--detach"]).finish(BOOT).ok();
        self
    }

    /// Makes busybox the default image of a running cluster. The local image costs a scan of this
    /// machine for each sandbox.
    #[track_caller]
    pub fn on_busybox(mut self) -> Result<Self, String> {
        crate::busybox::Busybox::find()?.import(&self);
        self.set("TOWLINE_IMAGE", "base:1");
        Ok(self)
    }

    /// Applies [`Self::on_busybox`] in the short form, and keeps the local image in the long one.
    #[track_caller]
    pub fn on_busybox_unless_long(self) -> Result<Self, String> {
        if crate::form::is_long() { Ok(self) } else { self.on_busybox() }
    }

    /// Runs all later commands in a network namespace (`ip netns`).
    pub fn within(mut self, netns: &str) -> Self {
        self.netns = Some(netns.to_owned());
        self
    }

    /// Writes the user's node configuration, such as capacity and egress exceptions. It is read
    /// when the cluster starts.
    pub fn configure_node(&self, text: &str) {
        let folder = self.root().join("config/towline");
        std::fs::create_dir_all(&folder).expect("a folder");
        // Tests count VMMs, and expect a certain kind of start.
        let pool = if text.contains("ready_guests") { "" } else { "ready_guests = 0\n" };
        std::fs::write(folder.join("node-agent.toml"), format!("{DISK_CAPACITY}{pool}{text}"))
            .expect("a file");
    }

    /// Returns the temporary directory that contains all of the cluster's files.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    /// Returns the home directory of the cluster's user.
    pub fn home(&self) -> PathBuf {
        self.root().join("home")
    }

    /// Returns the directory of the binaries.
    pub fn bin(&self) -> &Path {
        &self.bin
    }

    /// Returns the cache of guest kernels and layers. By default it is the user's own, so that the
    /// kernel is downloaded only once.
    pub fn cache(&self) -> PathBuf {
        if self.own_cache {
            return self.root().join("cache");
        }
        path_in("TOWLINE_CACHE")
            .unwrap_or_else(|| user_cache().unwrap_or_else(std::env::temp_dir).join("towline"))
    }

    /// Creates a workspace folder with a `towline.toml` that selects the local image.
    pub fn folder(&self, name: &str) -> PathBuf {
        let path = self.root().join("work").join(name);
        std::fs::create_dir_all(&path).expect("a folder");
        std::fs::write(path.join("towline.toml"), "image = \"local\"\n").expect("towline.toml");
        path
    }

    /// Returns a command with the cluster's environment.
    pub fn command(&self, program: impl AsRef<OsStr>, folder: &Path) -> Command {
        self.command_within(self.netns.as_deref(), program, folder)
    }

    /// Like [`Self::command`], in the given network namespace.
    pub fn command_within(
        &self,
        netns: Option<&str>,
        program: impl AsRef<OsStr>,
        folder: &Path,
    ) -> Command {
        let mut command = match netns {
            None => Command::new(program),
            Some(netns) => command_in(netns, program),
        };

        command.env_clear().current_dir(folder);
        command.env("PATH", search_path()).env("HOME", self.home()).env("LANG", "C.UTF-8");
        command.env("TOWLINE_CACHE", self.cache());
        for (variable, name) in [
            ("XDG_RUNTIME_DIR", "run"),
            ("XDG_DATA_HOME", "data"),
            ("XDG_CONFIG_HOME", "config"),
            ("XDG_STATE_HOME", "state"),
        ] {
            command.env(variable, self.root().join(name));
        }

        // A user who cannot start VMMs directly needs the helper.
        command.envs(std::env::var_os(HELPER).map(|helper| (HELPER, helper)));
        command.envs(std::env::var_os(CALLS).map(|calls| (CALLS, calls)));
        command.envs(std::env::var_os(ACCEL).map(|accel| (ACCEL, accel)));
        command.envs(self.variables.iter().cloned());
        command
    }

    /// Returns a `tow` command that will run in `folder`.
    pub fn tow_command<A: AsRef<OsStr>>(
        &self,
        folder: &Path,
        arguments: impl IntoIterator<Item = A>,
    ) -> Command {
        let mut command = self.command(self.bin.join("tow"), folder);
        let mut arguments = arguments.into_iter();
        if let Some(verb) = arguments.next() {
            command.arg(&verb);
            if self.without_vms && ["run", "create"].iter().any(|it| verb.as_ref() == *it) {
                command.args(["--isolation", "process"]);
            }
        }
        command.args(arguments);
        command
    }

    /// Starts `tow` outside any workspace folder.
    #[track_caller]
    pub fn tow<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> Running {
        Running::start(&mut self.tow_command(&self.root().join("work"), arguments), None)
    }

    /// Starts `tow` in a folder.
    #[track_caller]
    pub fn tow_in<A: AsRef<OsStr>>(
        &self,
        folder: &Path,
        arguments: impl IntoIterator<Item = A>,
    ) -> Running {
        Running::start(&mut self.tow_command(folder, arguments), None)
    }

    /// Runs `tow run -- sh -c SCRIPT` in `folder` and waits for it to exit.
    #[track_caller]
    pub fn sh(&self, folder: &Path, script: &str) -> Finished {
        self.tow_in(folder, ["run", "--", "sh", "-c", script]).finish(BOOT)
    }

    /// Runs a `--json` command and returns the objects that it prints.
    #[track_caller]
    pub fn json<A: AsRef<OsStr>>(&self, arguments: impl IntoIterator<Item = A>) -> Vec<Value> {
        let done = self.tow(arguments).finish(SHORT).ok();
        done.out()
            .lines()
            .map(|line| serde_json::from_str(line).unwrap_or_else(|e| panic!("{line}: {e}")))
            .collect()
    }

    /// Returns the output of `tow inspect --json` for a sandbox.
    #[track_caller]
    pub fn inspect(&self, name: &str) -> Value {
        self.json(["inspect", "--json", name]).remove(0)
    }

    /// Returns all processes of this cluster.
    pub fn processes(&self) -> Vec<Process> {
        process::of(self.root())
    }

    /// Waits for a process whose command line contains all of `words`.
    #[track_caller]
    pub fn process(&self, words: &[&str]) -> Process {
        wait_for(&format!("a process {words:?}"), SHORT, || self.find(words))
    }

    /// Returns a process whose command line contains all of `words`, if one is running.
    pub fn find(&self, words: &[&str]) -> Option<Process> {
        self.processes()
            .into_iter()
            .find(|process| words.iter().all(|word| process.command_line.contains(word)))
    }

    /// Returns the tail of each server and daemon log, for failure messages.
    pub fn logs(&self) -> String {
        let mut text = String::new();
        for base in ["data", "state", "run"] {
            collect_logs(&self.root().join(base), &mut text);
        }
        text
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            #[expect(clippy::print_stderr, reason = "a failed test prints the server logs")]
            {
                eprintln!("{}", self.logs());
            }
        }

        // Kill the supervisor first so that it restarts nothing, and repeat until no process is
        // left.
        for _ in 0..50 {
            let mut processes = self.processes();
            if processes.is_empty() {
                break;
            }
            processes.sort_by_key(|p| !p.command_line.contains(" up"));
            processes.iter().for_each(Process::kill);
            std::thread::sleep(Duration::from_millis(50));
        }

        let repairs = std::fs::read_to_string(self.root().join("state/towline/sync/metrics.prom"));
        assert!(repairs.is_err() || std::thread::panicking(), "sync missed changes: {repairs:?}");
    }
}

/// Returns the path in an environment variable of the test.
pub(crate) fn path_in(variable: &str) -> Option<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from)
}

/// Returns the cache directory of the user who runs the test.
pub(crate) fn user_cache() -> Option<PathBuf> {
    path_in("XDG_CACHE_HOME").or_else(|| path_in("HOME").map(|home| home.join(".cache")))
}

/// Creates a cache that links to everything in `shared` except the image store.
#[track_caller]
pub(crate) fn share_all_but_images(shared: &Path, own: &Path) {
    std::fs::create_dir_all(own).expect("a cache");
    for entry in std::fs::read_dir(shared).into_iter().flatten().flatten() {
        if entry.file_name() != "images" {
            let link = own.join(entry.file_name());
            std::os::unix::fs::symlink(entry.path(), link).expect("a link to the cache");
        }
    }
}

fn collect_logs(folder: &Path, text: &mut String) {
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            collect_logs(&path, text);
        } else if path.extension().is_some_and(|extension| extension == "log") {
            let bytes = std::fs::read(&path).unwrap_or_default();
            let tail = &bytes[bytes.len().saturating_sub(6000)..];
            *text += &format!("--- {}\n{}\n", path.display(), String::from_utf8_lossy(tail));
        }
    }
}

/// Returns `TOWLINE_BIN_DIR`, or the build directory of the running test.
pub fn bin_dir() -> PathBuf {
    if let Some(folder) = std::env::var_os("TOWLINE_BIN_DIR") {
        return folder.into();
    }

    // Cargo puts the programs into the profile's directory, and the tests somewhere below it.
    let test = std::env::current_exe().expect("the test's own path");
    let mut folders = test.ancestors().skip(1);
    folders.find(|folder| folder.join("tow").is_file()).expect("`tow` has been built").into()
}

/// Returns this process's `PATH` without the developer's own toolchains, which the local image would
/// otherwise serve to a test's user.
fn search_path() -> std::ffi::OsString {
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut folders: Vec<PathBuf> = std::env::split_paths(&path).collect();
    folders.retain(|folder| home.as_ref().is_none_or(|home| !folder.starts_with(home)));
    std::env::join_paths(folders).expect("the folders come from a PATH")
}

/// Returns whether a program is in `PATH` or in the `sbin` directories.
pub fn in_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let extra = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(extra).any(|folder| folder.join(program).is_file())
}
