//! Warm starts: a restored guest is equivalent to a booted one, and shares no secret with other
//! guests from the same template.

use std::collections::BTreeSet;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use futures_util::future::BoxFuture;
use towline_node_agent::vm::cloud_hypervisor::CloudHypervisor;
use towline_node_agent::vm::guest_link::GuestLink;
use towline_node_agent::vm::qemu::Qemu;
use towline_node_agent::vm::{DiskLimits, Hypervisor, VmShape};
use towline_proto::v1::{ExecStart, GuestConfigure, User};

use crate::conformance::guest::{
    BOOT_TIMEOUT, Guest, SECRET, cloud_hypervisor_in, config, configuration, layer, run_async,
    spec, start, vm_dir,
};

pub(crate) const SHAPE: VmShape = VmShape { cpus: 1, memory_mib: 320 };

/// Prints the machine state visible to programs, one fact per line, except time, load and values
/// that are unique by design. It is a single program because starting processes is slow under
/// emulation.
const DUMP_STATE: &str = r#"
sub slurp { my $text = ""; if (open my $file, "<", $_[0]) { local $/; $text = <$file> // $!; } else { $text = "$!\n" } $text }
sub say_all { my ($what, $text) = @_; print "$what: $_\n" for split /\n/, $text }
say_all("mount", slurp("/proc/self/mountinfo"));
print "environment: $_=$ENV{$_}\n" for sort keys %ENV;
print "user: $< $> $( $)\n";
say_all($_, slurp("/proc/self/$_")) for qw(limits oom_score_adj cgroup);
say_all($_, slurp("/proc/$_")) for qw(cmdline version cpuinfo partitions filesystems devices misc);
for (split /\n/, slurp("/proc/modules")) { my @field = split; print "module: @field[0..4]\n" }
sub names { opendir my $dir, $_[0] or return; sort grep { !/^\.\.?$/ } readdir $dir }
for (grep { /^\d+$/ && $_ != $$ } names("/proc")) { print "process: $_ ", slurp("/proc/$_/comm") }
sub walk {
  my ($do, $from, @skip) = @_;
  for my $name (names($from)) {
    my $path = "$from/$name"; $path =~ s{^//}{/};
    next if grep { $path =~ $_ } @skip;
    $do->($path);
    walk($do, $path, @skip) if -d $path && !-l $path;
  }
}
walk(sub { my $p = $_[0]; print "setting: $p ", slurp($p) =~ s/\n/ /gr, "\n" if -f $p && -r $p }, "/proc/sys",
  qr{/random/|nr-?_|_nr$|-nr$|-state$|ns_last_pid|/quota/|/pty/nr|stable_secret|netdev_rss_key|dentry|inode});
walk(sub { my @s = lstat $_[0]; my $to = readlink($_[0]) // ""; printf "file: %s %o %d:%d %d %s\n", $_[0], $s[2], $s[4], $s[5], $s[2] & 0x4000 ? 0 : $s[7], $to },
  "/", qr{^/(proc|sys|lib/modules|usr/lib/modules)/});
walk(sub { print "device: $_[0] ", readlink($_[0]) // "", "\n" }, $_) for qw(/sys/bus/virtio /sys/class/net /sys/class/block /sys/class/misc);
for my $disk (map { "/sys/block/$_" } names("/sys/block")) { print "disk: $disk ", map({ slurp("$disk/$_") =~ s/\n/ /r } qw(size ro serial)), "\n" }
"#;

/// The settings that are 1/32 of the free memory early in boot, in KiB, and so vary between boots.
const RESERVES: [&str; 2] =
    ["setting: /proc/sys/vm/user_reserve_kbytes ", "setting: /proc/sys/vm/admin_reserve_kbytes "];
/// Tolerance for [`RESERVES`] in KiB, equivalent to 2 MiB of free memory.
const RESERVE_SLACK: u64 = 64;

/// Prints the random values that a guest generates, one per line.
const RANDOM_VALUES: &str = r#"
cat /proc/sys/kernel/random/uuid /proc/sys/kernel/random/boot_id /etc/machine-id
perl -e 'open F, "<", "/dev/urandom"; read F, $b, 32; print unpack("H*", $b), "\n"'
perl -e '$b = "\0" x 32; syscall(318, $b, 32, 0) == 32 or die; print unpack("H*", $b), "\n"'
mknod /dev/drawn c 10 183 && perl -e 'open F, "<", "/dev/drawn"; sysread F, $b, 32; print unpack("H*", $b), "\n"'; rm /dev/drawn
perl -e 'open F, "<", "/proc/self/auxv"; local $/; $_ = <F>; print unpack("H*", $_), "\n"'
if type ssh-keygen > /dev/null 2>&1; then echo root:x:0:0::/root:/bin/sh > /etc/passwd; ssh-keygen -q -t ed25519 -N "" -f /root/key < /dev/null && cat /root/key.pub; fi
"#;

/// Creates a driver with a private template cache. The guest kernel stays in the shared cache.
type DriverFactory<'m, D> = &'m dyn Fn(&Path) -> BoxFuture<'_, Option<D>>;

/// Returns a QEMU driver with a private template cache.
pub(crate) fn own_qemu(cache: &Path) -> BoxFuture<'_, Option<Qemu>> {
    Box::pin(async move {
        let mut config = config()?;
        cache.clone_into(&mut config.cache_dir);
        Some(Qemu::new(config).await.unwrap())
    })
}

/// Returns a Cloud Hypervisor driver with a private template cache.
pub(crate) fn own_cloud_hypervisor(cache: &Path) -> BoxFuture<'_, Option<CloudHypervisor>> {
    Box::pin(cloud_hypervisor_in(Some(cache), DiskLimits::default()))
}

pub(crate) async fn configure(guest: &mut Guest, number: u8) {
    let configure = GuestConfigure {
        layers: 1,
        machine_id: vec![number; 16],
        entropy: towline_node_agent::sandbox::guest_config::random::<64>().unwrap().to_vec(),
        ..configuration()
    };
    guest.link.configure(&guest.vm, &configure, BOOT_TIMEOUT).await.unwrap();
}

async fn script(guest: &Guest, script: &str) -> String {
    let out = guest.run_as_root(script).await;
    assert_eq!((out.code, &out.refused), (0, &None), "{out:?}");
    out.stdout
}

#[test]
fn restored_qemu_matches_a_booted_one_and_shares_no_secret() {
    check_restore(&own_qemu);
}

#[test]
fn restored_cloud_hypervisor_matches_a_booted_one_and_shares_no_secret() {
    check_restore(&own_cloud_hypervisor);
}

pub(crate) fn check_restore<D: Hypervisor>(new_driver: DriverFactory<'_, D>) {
    run_async(async {
        let cache = tempfile::tempdir().unwrap();
        let Some(driver) = new_driver(cache.path()).await else { return };
        assert!(driver.capabilities().snapshot);
        let dirs = [vm_dir(), vm_dir(), vm_dir()];
        let [(_, first), (_, second), (_, third)] = &dirs;
        assert!(
            driver.restore(&spec(first, vec![])).await.unwrap().is_none(),
            "no template exists yet"
        );
        driver.make_template(SHAPE).await.unwrap();
        check_template_files(&cache.path().join("templates"));

        // Restore two guests concurrently from one file.
        let layers = vec![layer(first).unwrap()];
        let (mut one, mut two) = tokio::join!(
            Guest::restore_only(&driver, first, layers.clone()),
            Guest::restore_only(&driver, second, layers.clone()),
        );
        tokio::join!(configure(&mut one, 1), configure(&mut two, 2));
        let mut cold = Guest::boot_only(&driver, third, layers).await;
        configure(&mut cold, 3).await;

        compare(&dump_state(&two).await, &dump_state(&cold).await);
        let of_one = script(&one, RANDOM_VALUES).await;
        let of_two = script(&two, RANDOM_VALUES).await;
        assert!(of_one.lines().count() >= 7, "{of_one}");
        for (one, two) in of_one.lines().zip(of_two.lines()) {
            assert_ne!(one, two, "two guests generated the same value");
        }
        check_clock(&one).await;
        check_modules(&one).await;
        check_later_session(one).await;
    });
}

async fn dump_state(guest: &Guest) -> String {
    let user = Some(User { name: "root".into(), ..User::default() });
    let out = guest.run_as(ExecStart { user, ..start(&["perl", "-e", DUMP_STATE]) }).await;
    assert_eq!((out.code, out.stderr.as_str()), (0, ""), "{:?}", out.refused);
    out.stdout
}

fn compare(warm: &str, booted: &str) {
    for setting in RESERVES {
        let reserve = |text: &str| -> u64 {
            let line = text.lines().find_map(|line| line.strip_prefix(setting));
            line.expect("the reserve").trim().parse().unwrap()
        };
        let one = reserve(warm);
        let other = reserve(booted);
        assert!(one.abs_diff(other) <= RESERVE_SLACK, "{setting}{one} and {other}");
    }
    let is_reserve = |line: &str| RESERVES.iter().any(|setting| line.starts_with(setting));
    let lines = |text: &str| {
        // The balloon's driver is loaded some seconds after the start, and uses the other virtio modules.
        let is_timed = |line: &str| line.contains("balloon") || line.starts_with("module: virtio");
        let same = text.lines().filter(|line| !is_reserve(line) && !is_timed(line));
        same.map(str::to_owned).collect::<BTreeSet<_>>()
    };
    let warm = lines(warm);
    let booted = lines(booted);
    let only_warm: Vec<_> = warm.difference(&booted).collect();
    let only_booted: Vec<_> = booted.difference(&warm).collect();
    let none: Vec<&String> = Vec::new();
    assert_eq!((&only_warm, &only_booted), (&none, &none), "{only_warm:#?}{only_booted:#?}");
    for wanted in ["mount: ", "/lib/modules ro,", "file: /etc/hostname ", "disk: /sys/block/vda "] {
        assert!(
            warm.iter().any(|line| line.contains(wanted)),
            "`{wanted}` is missing in {warm:#?}"
        );
    }
    let disks: Vec<_> = warm.iter().filter(|line| line.starts_with("disk: ")).collect();
    assert_eq!(disks.len(), 3, "unused disk slots are hidden: {disks:?}");
    assert!(warm.len() > 800, "{} lines", warm.len());
}

/// Checks that the template files are private and that no temporary files remain.
fn check_template_files(templates: &Path) {
    let names = |dir: &Path| {
        let entries = std::fs::read_dir(dir).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect::<Vec<_>>()
    };
    let mut names = names(templates);
    names.sort();
    let [template, key, lock] = &names[..] else { panic!("{names:?}") };
    assert!(template.ends_with("-1x320.template"), "{names:?}");
    assert_eq!((key.as_str(), lock.as_str()), ("key", "lock"));
    let mut bytes = 0;
    for path in [templates.join(template).join("saved")].iter().flat_map(|path| files(path)) {
        let meta = std::fs::metadata(&path).unwrap();
        assert_eq!(meta.permissions().mode() & 0o077, 0, "{}", path.display());
        bytes += meta.blocks() * 512;
    }
    assert!(bytes < 200 << 20, "{bytes} bytes");
}

/// Returns a file, or a directory and its entries.
fn files(path: &Path) -> Vec<PathBuf> {
    let inside = std::fs::read_dir(path).into_iter().flatten().flatten();
    inside.map(|entry| entry.path()).chain([path.to_owned()]).collect()
}

async fn check_clock(guest: &Guest) {
    // The clock comes from the configuration, not from the template.
    let now: u64 = script(guest, "perl -e 'print time'").await.parse().unwrap();
    assert!((1_800_000_000..1_800_000_600).contains(&now), "{now}");
}

/// Checks that kernel modules can be loaded by name.
async fn check_modules(guest: &Guest) {
    let look = "ls /lib/modules/$(uname -r)/modules.dep && type kmod";
    if guest.run_as_root(look).await.code != 0 {
        eprintln!("SKIPPED: this machine has no kmod");
        return;
    }
    let out = script(guest, "bash -c 'exec -a modprobe kmod veth' && cat /proc/modules").await;
    assert!(out.contains("\nveth ") || out.starts_with("veth "), "{out}");
    let out = guest.run_as_root("touch /lib/modules/x").await;
    assert!(out.stderr.contains("Read-only"), "{out:?}");
}

/// Checks that a new node agent can reconnect to a restored guest.
async fn check_later_session(mut guest: Guest) {
    drop(guest.link);
    guest.link = GuestLink::connect(&guest.vm, SECRET, BOOT_TIMEOUT).await.unwrap();
    assert!(guest.link.hello.configured && !guest.link.hello.boot_id.is_empty());
    assert_eq!(guest.run(&["sh", "-c", "exit 7"]).await.code, 7);
}

#[test]
fn damaged_template_is_discarded_and_rebuilt() {
    run_async(async {
        let cache = tempfile::tempdir().unwrap();
        let Some(driver) = own_qemu(cache.path()).await else { return };
        driver.make_template(SHAPE).await.unwrap();
        let templates = cache.path().join("templates");
        let template = std::fs::read_dir(&templates)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .find(|path| path.extension().is_some_and(|ext| ext == "template"))
            .unwrap();
        let saved = template.join("saved");
        let file = std::fs::OpenOptions::new().write(true).open(&saved).unwrap();
        file.set_len(file.metadata().unwrap().len() / 2).unwrap();
        let (_guard, dir) = vm_dir();
        assert!(
            driver.restore(&spec(&dir, vec![])).await.unwrap().is_none(),
            "the seal does not match"
        );
        assert!(!template.exists(), "the template is removed");

        // The next build removes the leftovers of an interrupted one.
        let left = templates.join("making-x/save");
        std::fs::create_dir_all(&left).unwrap();
        driver.make_template(SHAPE).await.unwrap();
        assert!(!left.exists());
        // A seal does not match a replaced file.
        let seal = template.join("template.v1");
        std::fs::copy(&saved, template.join("copy")).unwrap();
        std::fs::rename(template.join("copy"), &saved).unwrap();
        assert!(driver.restore(&spec(&dir, vec![])).await.unwrap().is_none());
        // A template without a seal is ignored.
        driver.make_template(SHAPE).await.unwrap();
        std::fs::remove_file(&seal).unwrap();
        assert!(driver.restore(&spec(&dir, vec![])).await.unwrap().is_none());
        driver.make_template(SHAPE).await.unwrap();
        let vm = driver.restore(&spec(&dir, vec![])).await.unwrap().unwrap();
        vm.kill().unwrap();
        vm.wait_exit().await;
        driver.drop_template(SHAPE);
        assert!(!template.exists() && !seal.exists());
    });
}
