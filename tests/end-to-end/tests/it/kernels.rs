//! Boots guests from real kernels of each kind. `make test-kernels` downloads their packages and
//! runs these tests.

#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::cluster::{BOOT, SHORT, bin_dir};
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Cluster, Running, skipped};

/// Timeout for unpacking or packing a kernel with a debug build on a loaded machine.
const UNPACK: Duration = Duration::from_secs(600);
const NO_PACKAGES: &str = "TOWLINE_KERNEL_PACKAGES names no kernel packages";
/// Writes to the disk, loads a module that no cache holds from the modules disk, and prints the
/// kernel's release.
const PROBE: &str = "echo x > /file && busybox sync && echo 3 > /proc/sys/vm/drop_caches; \
                     busybox modprobe veth && busybox grep -q veth /proc/modules && \
                     cat /file > /dev/null && busybox uname -r";

fn package(name: &str) -> Option<PathBuf> {
    Some(Path::new(&std::env::var_os("TOWLINE_KERNEL_PACKAGES")?).join(format!("{name}.deb")))
}

fn output(command: &mut Command) -> String {
    Running::start(command, None).finish(UNPACK).ok().out()
}

fn release_of(deb: &Path) -> String {
    let name = output(Command::new("dpkg-deb").arg("-f").arg(deb).arg("Package"));
    name.strip_prefix("linux-image-").unwrap().to_owned()
}

/// Returns a cluster with an empty cache that is not started.
fn cluster(bin: &Path) -> Cluster {
    let mut cluster = Cluster::prepare_in(bin).unwrap();
    let cache = cluster.root().join("cache");
    cluster.set("TOWLINE_CACHE", cache.to_str().unwrap());
    cluster
}

fn node_agent(cluster: &Cluster) -> Command {
    cluster.command(cluster.bin().join("towline-node-agent"), cluster.root())
}

/// Starts the cluster, and checks that the doctor and the sandbox `first` report this release.
fn boot(cluster: &Cluster, release: &str) {
    cluster.tow(["up", "--detach"]).finish(UNPACK).ok();
    let doctor = cluster.tow(["doctor"]).finish(SHORT).out();
    assert!(doctor.contains(&format!("ok      guest kernel: Linux {release} from")), "{doctor}");
    // The libraries of `true` give the image a /lib, in which the modules are mounted.
    Busybox::find().unwrap().import_with(cluster, "base:1", &["/bin/true"]).unwrap();
    create(cluster, "first");
    assert_eq!(probe(cluster, "first"), release);
}

fn create(cluster: &Cluster, name: &str) {
    let shape = ["--cpus", "1", "--memory", "256m", "--disk", "256m"];
    let create = ["create", "--no-sync", "--image", "base:1", "--name", name];
    cluster.tow(create.iter().chain(&shape)).finish(BOOT).ok();
}

fn probe(cluster: &Cluster, name: &str) -> String {
    let exec = ["exec", "--no-sync", "-u", "root", name, "--", "sh", "-c", PROBE];
    cluster.tow(exec).finish(BOOT).ok().out()
}

fn boot_configured(kernel: &Path, release: &str) {
    let cluster = cluster(&bin_dir()).with("TOWLINE_WARM", "off");
    cluster.configure_node(&format!("kernel = {kernel:?}\n"));
    boot(&cluster, release);
}

/// Repacks the cloud kernel under `root`, and returns its release.
fn repack(deb: &Path, root: &Path, compressors: [&str; 2]) -> String {
    let mut script = Command::new("sh");
    script.args(["-c", include_str!("kernels/repack.sh"), "repack.sh"]);
    output(script.arg(deb).arg(root).args(compressors))
}

#[test]
fn debians_cloud_kernel_boots() {
    let Some(deb) = package("cloud") else { skipped!("{NO_PACKAGES}") };
    boot_configured(&deb, &release_of(&deb));
}

#[test]
fn debians_generic_kernel_boots() {
    let Some(deb) = package("generic") else { skipped!("{NO_PACKAGES}") };
    boot_configured(&deb, &release_of(&deb));
}

#[test]
fn debians_backport_boots() {
    let Some(deb) = package("backport") else { skipped!("{NO_PACKAGES}") };
    boot_configured(&deb, &release_of(&deb));
}

#[test]
fn a_root_directory_with_a_zstd_kernel_and_xz_modules_boots() {
    let Some(deb) = package("cloud") else { skipped!("{NO_PACKAGES}") };
    let root = tempfile::tempdir().unwrap();
    let release = repack(&deb, root.path(), ["zstd -1", "xz -0 --check=crc32"]);
    boot_configured(root.path(), &release);
}

#[test]
fn a_gzip_image_with_zstd_modules_boots() {
    let Some(deb) = package("cloud") else { skipped!("{NO_PACKAGES}") };
    let root = tempfile::tempdir().unwrap();
    let release = repack(&deb, root.path(), ["gzip -1", "zstd -q --rm"]);
    boot_configured(&root.path().join(format!("usr/lib/modules/{release}/vmlinuz")), &release);
}

#[test]
fn an_installed_archive_boots_and_its_sandboxes_survive_an_update() {
    let (Some(old), Some(new)) = (package("cloud"), package("backport")) else {
        skipped!("{NO_PACKAGES}")
    };
    let prefix = tempfile::tempdir().unwrap();
    let bin = prefix.path().join("bin");
    let lib = prefix.path().join("lib/towline");
    fs::create_dir(&bin).unwrap();
    fs::create_dir_all(&lib).unwrap();
    for name in ["tow", "towline-control-plane", "towline-node-agent", "towline-guest-agent-static"]
    {
        fs::copy(bin_dir().join(name), bin.join(name)).unwrap();
    }
    let cluster = cluster(&bin);
    let archive = lib.join("towline-kernel.tar.zst");
    output(node_agent(&cluster).args(["kernel", "pack", "--from"]).arg(&old).arg(&archive));
    let old_release = release_of(&old);
    let new_release = release_of(&new);
    boot(&cluster, &old_release);

    let config = cluster.root().join("data/towline/node-agent.toml");
    let pinned = format!("kernel = {new:?}\n{}", fs::read_to_string(&config).unwrap());
    fs::write(&config, pinned).unwrap();
    output(node_agent(&cluster).args(["kernel", "update", "--config"]).arg(&config));
    cluster.process(&["towline-node-agent", "--config"]).kill();
    create(&cluster, "second");
    assert_eq!(probe(&cluster, "second"), new_release);
    assert_eq!(probe(&cluster, "first"), old_release);

    // Clones read the old kernel's modules disk, and so do their own clones.
    for (source, clone, module) in [("first", "child", "dummy"), ("child", "grandchild", "loop")] {
        cluster.tow(["fork", source, "--name", clone]).finish(BOOT).ok();
        assert_eq!(probe(&cluster, clone), old_release);
        let load = ["exec", "--no-sync", "-u", "root", clone, "--", "busybox", "modprobe", module];
        cluster.tow(load).finish(SHORT).ok();
    }
    wait_for("a warm start with the new kernel", UNPACK, || {
        create(&cluster, "later");
        assert_eq!(probe(&cluster, "later"), new_release);
        let is_warm = cluster.inspect("later")["start"] == "warm";
        cluster.tow(["rm", "later"]).finish(SHORT).ok();
        is_warm.then_some(())
    });
}
