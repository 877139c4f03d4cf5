//! Test fixture for a sandbox with the real guest agent: drivers, layer, disk, configuration and
//! commands.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;
use towline_node_agent::config::HELPER_VARIABLE;
use towline_node_agent::vm::cloud_hypervisor::{
    CloudHypervisor, CloudHypervisorConfig, PROGRAM_VARIABLE,
};
use towline_node_agent::vm::guest_link::{GuestLink, GuestLinkError};
use towline_node_agent::vm::process::Process;
use towline_node_agent::vm::qemu::{Qemu, QemuConfig};
use towline_node_agent::vm::{
    Capabilities, DiskLimits, Hypervisor, HypervisorError, Starter, Vm, VmSpec, disks, initramfs,
    kernel,
};
use towline_node_helper::client::Helper;
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{
    ExecAck, ExecExit, ExecOpen, ExecStart, GuestConfigure, StreamError, StreamOpen, User,
    exec_open::How, exit_status, stream_open::Kind,
};
use towline_streams::{FrameReader, FrameWriter, MuxRecv, MuxSend, Priority};

pub(crate) const SECRET: [u8; 32] = [0x5e; 32];
/// Timeout for a boot or any other step, on a loaded machine or under emulated KVM.
pub(crate) const BOOT_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout for a command's next frame. Moving 50 MB in a nested guest is slow.
const FRAME_TIMEOUT: Duration = Duration::from_secs(300);
pub(crate) const PROCESSES_MAX: u32 = 60;
const MEMORY_MIB: u64 = 320;

/// Programs that the tests run, copied from the host with their libraries.
const PROGRAMS: [&str; 26] = [
    "bash",
    "sh",
    "cat",
    "head",
    "tail",
    "ls",
    "id",
    "stat",
    "dd",
    "df",
    "rm",
    "mkdir",
    "sleep",
    "stty",
    "tty",
    "uname",
    "touch",
    "mount",
    "perl",
    "find",
    "sort",
    "env",
    "mknod",
    "umount",
    "seq",
    "sha256sum",
];
/// Programs that are copied only if the host has them.
const OPTIONAL_PROGRAMS: [&str; 2] = ["kmod", "ssh-keygen"];
pub(crate) struct Guest {
    pub(crate) capabilities: Capabilities,
    pub(crate) vm: VmGuard,
    pub(crate) link: GuestLink,
    pub(crate) next_key: std::cell::Cell<u128>,
}

/// A VM that is killed on drop, so that it does not outlive a failed test.
pub(crate) struct VmGuard(pub(crate) Vm);

impl std::ops::Deref for VmGuard {
    type Target = Vm;

    fn deref(&self) -> &Vm {
        &self.0
    }
}

impl VmGuard {
    /// Forgets the handle and adopts the VM from its directory, as a restarted node agent does.
    pub(crate) fn adopted(self, driver: &dyn Hypervisor) -> Self {
        let dir = self.dir().to_owned();
        let identity = self.identity().clone();
        std::mem::forget(self);
        let vm = driver.adopt(&dir).unwrap().expect("a running VM is found");
        assert_eq!(vm.identity(), &identity);
        Self(vm)
    }
}

impl Drop for VmGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
    }
}

/// The result of a command.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) code: i32,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    pub(crate) reason: String,
    pub(crate) refused: Option<StreamError>,
}

impl Guest {
    /// Boots and configures a guest with the test layer.
    pub(crate) async fn boot(driver: &dyn Hypervisor, dir: &Path) -> Option<Self> {
        let mut guest = Self::boot_only(driver, dir, vec![layer(dir)?]).await;
        let configure = GuestConfigure {
            layers: 1,
            memory_max_bytes: if guest.capabilities.own_kernel { 0 } else { MEMORY_MIB << 20 },
            ..configuration()
        };
        guest.link.configure(&guest.vm, &configure, BOOT_TIMEOUT).await.unwrap();
        Some(guest)
    }

    /// Boots up to the hello. Like the node agent, retries once if the VM exits first.
    pub(crate) async fn boot_only(
        driver: &dyn Hypervisor,
        dir: &Path,
        layers: Vec<PathBuf>,
    ) -> Self {
        let spec = spec(dir, layers);
        let vm = VmGuard(driver.boot(&spec).await.unwrap());
        match GuestLink::connect(&vm, SECRET, BOOT_TIMEOUT).await {
            Ok(link) => Self::after_hello(driver, vm, link),
            Err(GuestLinkError::Exited(exit)) => {
                eprintln!("booting once more: {exit}");
                drop(vm);
                Self::hello(driver, driver.boot(&spec).await.unwrap()).await
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Restores this shape's template, up to the hello.
    pub(crate) async fn restore_only(
        driver: &dyn Hypervisor,
        dir: &Path,
        layers: Vec<PathBuf>,
    ) -> Self {
        let vm = driver.restore(&spec(dir, layers)).await.unwrap().expect("a template exists");
        Self::hello(driver, vm).await
    }

    pub(crate) async fn hello(driver: &dyn Hypervisor, vm: Vm) -> Self {
        let vm = VmGuard(vm);
        let link = GuestLink::connect(&vm, SECRET, BOOT_TIMEOUT).await.unwrap();
        Self::after_hello(driver, vm, link)
    }

    fn after_hello(driver: &dyn Hypervisor, vm: VmGuard, link: GuestLink) -> Self {
        assert!(!link.hello.configured);
        let capabilities = driver.capabilities().clone();
        Self { capabilities, vm, link, next_key: std::cell::Cell::new(0) }
    }

    /// Returns `has`, and reports the check as skipped if the capability is missing.
    pub(crate) fn supports(&self, check: &str, capability: &str, has: bool) -> bool {
        if !has {
            let driver = self.capabilities.driver;
            eprintln!("SKIPPED: {check} on {driver}: no capability {capability}");
        }
        has
    }

    pub(crate) async fn run(&self, argv: &[&str]) -> Outcome {
        self.run_as(start(argv)).await
    }

    pub(crate) async fn run_as_root(&self, script: &str) -> Outcome {
        let user = Some(User { name: "root".into(), ..User::default() });
        self.run_as(ExecStart { user, ..start(&["sh", "-c", script]) }).await
    }

    pub(crate) async fn run_as(&self, request: ExecStart) -> Outcome {
        let (mut reader, mut writer) = self.open(request).await;
        writer.send_data(FrameKind::StdinEof, 0, &[]).await.unwrap();
        wait_for_exit(&mut reader, &mut writer).await
    }

    pub(crate) async fn open(
        &self,
        request: ExecStart,
    ) -> (FrameReader<MuxRecv>, FrameWriter<MuxSend>) {
        self.next_key.set(self.next_key.get() + 1);
        let exec_id = self.next_key.get().to_le_bytes().to_vec();
        self.open_stream(Kind::Exec(ExecOpen { exec_id, how: Some(How::Start(request)) })).await
    }

    pub(crate) async fn open_stream(
        &self,
        kind: Kind,
    ) -> (FrameReader<MuxRecv>, FrameWriter<MuxSend>) {
        let (send, recv) = self.link.open(Priority::Interactive).unwrap();
        let mut writer = FrameWriter::new(send);
        let open = StreamOpen { kind: Some(kind), ..StreamOpen::default() };
        writer.send_message(FrameKind::Open, &open).await.unwrap();
        (FrameReader::new(recv), writer)
    }
}

/// Returns a VM spec with a new disk in the VM's directory.
pub(crate) fn spec(dir: &Path, layers: Vec<PathBuf>) -> VmSpec {
    let upper = dir.join("upper.img");
    disks::create(&cache_dir(), &upper, 96).unwrap();
    VmSpec {
        cpus: 1,
        memory_mib: MEMORY_MIB,
        processes_max: PROCESSES_MAX,
        layers,
        upper: Some(upper),
        dir: dir.to_owned(),
        console: std::env::var_os("TOWLINE_TEST_CONSOLE").is_some(),
    }
}

/// Returns a guest configuration without an image.
pub(crate) fn configuration() -> GuestConfigure {
    GuestConfigure {
        resync_marker: SECRET.to_vec(),
        hostname: "first-light".into(),
        unix_ns: 1_800_000_000_000_000_000,
        entropy: vec![7; 64],
        machine_id: vec![0xab; 16],
        folder: b"/home/ann/project".to_vec(),
        user: Some(User {
            name: "ann".into(),
            uid: 1000,
            gid: 1000,
            home: b"/home/ann".to_vec(),
            ..User::default()
        }),
        env: vec![b"FROM_IMAGE=yes".to_vec()],
        processes_max: PROCESSES_MAX,
        ..GuestConfigure::default()
    }
}

/// Returns the product's cache directory, so that the kernel is downloaded only once.
pub(crate) fn cache_dir() -> PathBuf {
    let base = std::env::var_os("XDG_CACHE_HOME")
        .map(PathBuf::from)
        .or_else(|| std::env::var_os("HOME").map(|home| Path::new(&home).join(".cache")));
    base.unwrap_or_else(std::env::temp_dir).join("towline")
}

/// Creates a temporary directory for a VM.
pub(crate) fn vm_dir() -> (TempDir, PathBuf) {
    let guard = tempfile::tempdir().unwrap();
    let dir = std::fs::canonicalize(guard.path()).unwrap();
    (guard, dir)
}

pub(crate) fn run_async(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(test);
}

pub(crate) fn start(argv: &[&str]) -> ExecStart {
    let argv = argv.iter().map(|argument| argument.as_bytes().to_vec()).collect();
    ExecStart { argv, ..ExecStart::default() }
}

pub(crate) async fn frame(reader: &mut FrameReader<MuxRecv>) -> Frame {
    let next = tokio::time::timeout(FRAME_TIMEOUT, reader.next()).await.expect("a frame in time");
    next.unwrap().expect("a frame before the end")
}

pub(crate) async fn read_until(reader: &mut FrameReader<MuxRecv>, words: &str) -> String {
    let mut shown = String::new();
    while !shown.contains(words) {
        let frame = frame(reader).await;
        if !frame.is(FrameKind::Started) && !frame.is(FrameKind::Ack) {
            assert!(frame.is(FrameKind::Stdout), "{shown:?} and then {frame:?}");
            shown += &String::from_utf8_lossy(&frame.split_data().unwrap().1);
        }
    }
    shown
}

pub(crate) async fn message<M: prost::Message + Default>(
    reader: &mut FrameReader<MuxRecv>,
    kind: FrameKind,
) -> M {
    let frame = frame(reader).await;
    assert!(frame.is(kind), "{kind:?} expected, not {frame:?}");
    frame.decode().unwrap()
}

pub(crate) async fn wait_for_exit(
    reader: &mut FrameReader<MuxRecv>,
    writer: &mut FrameWriter<MuxSend>,
) -> Outcome {
    let mut stdout = Vec::new();
    let mut stderr = Vec::new();
    loop {
        let frame = frame(reader).await;
        if frame.is(FrameKind::Stdout) || frame.is(FrameKind::Stderr) {
            let into = if frame.is(FrameKind::Stdout) { &mut stdout } else { &mut stderr };
            into.extend_from_slice(&frame.split_data().unwrap().1);
            let ack = ExecAck {
                stdout_offset: stdout.len() as u64,
                stderr_offset: stderr.len() as u64,
                ..ExecAck::default()
            };
            let _ = writer.send_message(FrameKind::Ack, &ack).await;
        } else if frame.is(FrameKind::Exit) {
            let status = frame.decode::<ExecExit>().unwrap().status.unwrap();
            let code = match status.how.unwrap() {
                exit_status::How::Code(code) => code,
                exit_status::How::Signal(signal) => 128 + signal,
            };
            let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
            let stdout = text(stdout);
            let stderr = text(stderr);
            return Outcome { code, stdout, stderr, reason: status.reason, refused: None };
        } else if frame.is(FrameKind::Error) {
            return Outcome { refused: Some(frame.decode().unwrap()), ..Outcome::default() };
        }
    }
}

/// Returns the `qemu` driver, or reports a skip.
pub(crate) async fn qemu() -> Option<Qemu> {
    if Command::new("qemu-system-x86_64").arg("--version").output().is_err() {
        eprintln!("SKIPPED: qemu-system-x86_64 is not installed");
        return None;
    }
    Some(Qemu::new(config()?).await.unwrap())
}

/// Returns the `cloud-hypervisor` driver, or reports a skip.
pub(crate) async fn cloud_hypervisor() -> Option<CloudHypervisor> {
    cloud_hypervisor_in(None, DiskLimits::default()).await
}

/// Like [`cloud_hypervisor`], with a separate template cache and disk limits.
pub(crate) async fn cloud_hypervisor_in(
    cache: Option<&Path>,
    disk_limits: DiskLimits,
) -> Option<CloudHypervisor> {
    let Some(program) = std::env::var_os(PROGRAM_VARIABLE).filter(|path| !path.is_empty()) else {
        eprintln!("SKIPPED: no Cloud Hypervisor binary");
        return None;
    };
    let QemuConfig { cache_dir, kernel, initramfs, starter, .. } = config()?;
    let cache_dir = cache.map_or(cache_dir, Path::to_owned);
    let program = program.into();
    let wanted =
        CloudHypervisorConfig { cache_dir, program, kernel, initramfs, starter, disk_limits };
    match CloudHypervisor::new(wanted).await {
        Ok(driver) => Some(driver),
        Err(HypervisorError::NoKvm(why)) => {
            eprintln!("SKIPPED: no KVM for Cloud Hypervisor: {why}");
            None
        }
        Err(error) => panic!("{error:?}"),
    }
}

/// Returns the helper named by the environment, or else starts VMs directly.
fn starter() -> Starter {
    let socket = std::env::var_os(HELPER_VARIABLE).filter(|socket| !socket.is_empty());
    socket.map_or(Starter::Own, |socket| Starter::Helper(Arc::new(Helper::new(socket))))
}

/// Returns the QEMU driver's configuration, or reports a skip if no VM can run.
pub(crate) fn config() -> Option<QemuConfig> {
    let cache = cache_dir();
    let kernel = match kernel::ensure(&cache, &|text| eprintln!("{text}")) {
        Ok(kernel) => kernel,
        Err(
            error @ (kernel::KernelError::Tool { .. } | kernel::KernelError::Unavailable { .. }),
        ) => {
            eprintln!("SKIPPED: no guest kernel: {error}");
            return None;
        }
        Err(error) => panic!("{error:?}"),
    };
    let initramfs = initramfs::ensure(&cache, &kernel, &guest_agent()).unwrap();
    let accel = crate::vm_support::accel();
    let starter = starter();
    let disk_limits = DiskLimits::default();
    Some(QemuConfig { cache_dir: cache, kernel, initramfs, accel, starter, disk_limits })
}

/// Returns the `process` driver, or reports a skip. An ordinary user needs a helper that allows it.
pub(crate) fn process() -> Option<Process> {
    let driver = match starter() {
        _ if rustix::process::geteuid().is_root() => Process::new(&guest_agent()),
        Starter::Helper(helper) => Process::with_helper(helper),
        Starter::Own => Err(HypervisorError::NoPrivileges),
    };
    match driver {
        Ok(process) => Some(process),
        Err(HypervisorError::NoPrivileges | HypervisorError::HelperForbidsProcesses) => {
            eprintln!("SKIPPED: the `process` driver needs root");
            None
        }
        Err(error @ HypervisorError::Spec(_)) => {
            eprintln!("SKIPPED: {error}");
            None
        }
        Err(error) => panic!("{error:?}"),
    }
}

/// Returns the static guest agent named by the environment, or builds it.
pub(crate) fn guest_agent() -> PathBuf {
    let given = std::env::var_os("TOWLINE_GUEST_AGENT");
    given.map_or_else(
        || crate::vm_support::static_guests().join("towline-guest-agent"),
        PathBuf::from,
    )
}

/// Builds a layer from the host's shell, tools and their libraries, once per directory.
pub(crate) fn layer(folder: &Path) -> Option<PathBuf> {
    let image = folder.join("layer.sq");
    if image.exists() {
        return Some(image);
    }
    let root = folder.join("root");
    for name in ["usr/bin", "etc", "root"] {
        std::fs::create_dir_all(root.join(name)).unwrap();
    }
    for name in ["bin", "lib", "lib64"] {
        std::fs::create_dir_all(root.join("usr").join(name)).unwrap();
        std::os::unix::fs::symlink(format!("usr/{name}"), root.join(name)).unwrap();
    }
    let mut files = BTreeSet::new();
    for program in PROGRAMS.into_iter().chain(OPTIONAL_PROGRAMS) {
        let path = Path::new("/usr/bin").join(program);
        if OPTIONAL_PROGRAMS.contains(&program) && !path.exists() {
            continue;
        }
        assert!(path.exists(), "{} is on every Debian", path.display());
        let libraries = Command::new("ldd").arg(&path).output().unwrap().stdout;
        let libraries = String::from_utf8(libraries).unwrap();
        files.extend(
            libraries.split_whitespace().filter(|word| word.starts_with('/')).map(PathBuf::from),
        );
        files.insert(path);
    }
    for file in files {
        let target = root.join(file.strip_prefix("/").unwrap());
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        std::fs::copy(&file, target).unwrap();
    }
    let made = Command::new("mksquashfs")
        .args([&root, &image])
        .args(["-comp", "lz4", "-all-root", "-no-progress", "-quiet"])
        .status();
    let Ok(made) = made else {
        eprintln!("SKIPPED: mksquashfs is not installed (package squashfs-tools)");
        return None;
    };
    assert!(made.success(), "{made}");
    Some(image)
}
