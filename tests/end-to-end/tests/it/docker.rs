//! An OCI image behaves in a sandbox as it does in a container, except as the manual says.
//!
//! `docker/scenarios.sh` runs the same probes with `tow` and with podman. Podman itself runs in a
//! microVM, so that its results do not depend on the host's kernel, cgroups or privileges. That is
//! slow, so they are recorded in `docker/podman.txt`, which the long form verifies.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde_json::json;
use tar::EntryType;
use towline_end_to_end::cluster::{BOOT, SHORT, in_path};
use towline_end_to_end::form::is_long;
use towline_end_to_end::{Cluster, Running, oci, or_skip, skipped};

const SCENARIOS: &str = include_str!("docker/scenarios.sh");
const RECORDING: &str = include_str!("docker/podman.txt");
const MANUAL: &str = include_str!("../../../../docs/reference/docker-commands.md");

/// The documented differences: a row of the manual's table, and the probes that show it.
const DIFFERENCES: &[(&str, &[&str])] = &[
    ("PID 1", &["is-pid-1"]),
    ("Processes left at a stop", &["worker"]),
    (
        "Privileges",
        &["capabilities", "status.Seccomp", "mount.masks", "write./proc/sys/kernel/hostname"],
    ),
    ("`/sys/fs/cgroup`", &["mount./sys/fs/cgroup"]),
    ("`/dev` and `/dev/shm`", &["mount./dev", "mount./dev/shm", "device./dev/core"]),
    ("Loop devices", &["device./dev/loop"]),
    ("Generated files", &["mount./etc/hostname", "mount./etc/hosts"]),
    ("Extra variables", &["env.USER", "env.LOGNAME", "env.SHELL", "env.LANG", "env.TZ"]),
    (
        "Extra files",
        &[
            "mount./run/towline",
            "file./run/towline",
            "file./etc/machine-id",
            "file./etc/resolv.conf",
            "mount./lib/modules",
        ],
    ),
    ("Missing files", &["mount./run/.containerenv", "file./etc/mtab"]),
    ("Volumes", &["mount./data", "file./data"]),
    ("Open files", &["limit.files"]),
];

const PASSWD: &str = "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n\
                      nobody:x:65534:65534::/nonexistent:/bin/false\n";
const GROUP: &str = "root:x:0:\nstaff:x:50:app\napp:x:1000:\nnogroup:x:65534:\n";
const PROGRAMS: &str = "cat cut date echo env grep hostname id readlink rm sed sh sleep sort stat \
                        stty touch tr true xargs";

/// Writes the layout of an image like a database's: it has an entrypoint, a user, a directory in
/// /run, a volume, a stop signal, and a profile that replaces PATH.
pub(crate) fn write_image(folder: &Path) -> Result<(), String> {
    let busybox = fs::read("/bin/busybox").map_err(|_| "/bin/busybox is missing".to_owned())?;
    let mut layer = tar::Builder::new(Vec::new());
    let header = |kind, mode, owner, size: usize| {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(owner);
        header.set_gid(owner);
        header.set_size(size as u64);
        header.set_mtime(1);
        header
    };
    let plain = ["bin", "etc", "home", "kit", "run", "srv"].map(|path| (path, 0o755, 0));
    let special = [
        ("home/app", 0o755, 1000),
        ("run/lock", 0o1777, 0),
        ("run/service", 0o2775, 1000),
        ("tmp", 0o1777, 0),
    ];
    for (path, mode, owner) in plain.into_iter().chain(special) {
        let mut header = header(EntryType::Directory, mode, owner, 0);
        layer.append_data(&mut header, path, std::io::empty()).unwrap();
    }
    let files: [(&str, u32, &[u8]); 10] = [
        ("bin/busybox", 0o755, &busybox),
        ("entrypoint", 0o755, b"#!/bin/sh\necho \"entrypoint: $*\"; exec \"$@\"\n"),
        ("etc/group", 0o644, GROUP.as_bytes()),
        ("etc/passwd", 0o644, PASSWD.as_bytes()),
        ("etc/profile", 0o644, b"export PATH=/bin\n"),
        ("kit/tool", 0o755, b"#!/bin/sh\necho found\n"),
        ("lib/terminfo/x/xterm-256color", 0o644, b""),
        ("probe", 0o755, include_bytes!("docker/probe.sh")),
        ("run/service/shipped", 0o644, b""),
        ("service", 0o755, include_bytes!("docker/service.sh")),
    ];
    for (path, mode, content) in files {
        let mut header = header(EntryType::Regular, mode, 0, content.len());
        layer.append_data(&mut header, path, content).unwrap();
    }
    for program in PROGRAMS.split(' ') {
        let mut header = header(EntryType::Symlink, 0o777, 0, 0);
        layer.append_link(&mut header, format!("bin/{program}"), "busybox").unwrap();
    }
    let config = json!({
        "Entrypoint": ["/entrypoint"], "Cmd": ["/probe", "all"], "User": "app",
        "Env": ["PATH=/kit:/bin", "GREETING=hello"], "WorkingDir": "/srv/new",
        "Volumes": {"/data": {}}, "StopSignal": "SIGUSR1",
    });
    oci::layout(folder, &[layer.into_inner().unwrap()], &config);
    Ok(())
}

/// Imports the image of [`write_image`] as `app:1`.
pub(crate) fn import_image(cluster: Cluster) -> Result<Cluster, String> {
    let layout = cluster.root().join("layout");
    write_image(&layout)?;
    cluster.tow(["image", "import", layout.to_str().unwrap(), "app:1"]).finish(SHORT).ok();
    Ok(cluster)
}

/// Parses `SCENARIO PROBE: VALUE` lines.
fn results(text: &str) -> BTreeMap<(&str, &str), &str> {
    let result = |line| {
        let (scenario, rest) = str::split_once(line, ' ')?;
        let (probe, value) = rest.split_once(':')?;
        Some(((scenario, probe), value.trim()))
    };
    text.lines().map(|line| result(line).unwrap_or_else(|| panic!("no result: {line}"))).collect()
}

#[test]
fn a_sandbox_differs_from_podman_only_as_documented() {
    let cluster = or_skip!(Cluster::up().and_then(import_image))
        .with("TZ", "JST-9")
        .with("GIT_CONFIG_NOSYSTEM", "1");
    let create = "create --no-sync --name box --image app:1 --cpus 1 --memory 256m --policy none";
    cluster.tow(create.split(' ')).finish(BOOT).ok();
    // The home directory is not a workspace folder, so `tow run` finds the sandbox by its name.
    let mut script = cluster.command("sh", &cluster.home());
    script.args(["-c", SCENARIOS, "scenarios", "tow"]).arg(cluster.bin().join("tow"));
    let done = Running::start(&mut script, None).finish(BOOT).ok();
    let output = done.out();
    let ours = results(&output);
    let podmans = results(RECORDING);

    let mut unused: BTreeSet<&str> = DIFFERENCES.iter().flat_map(|row| row.1).copied().collect();
    let documented = unused.clone();
    let mut undocumented = Vec::new();
    for key in ours.keys().chain(podmans.keys()).collect::<BTreeSet<_>>() {
        let (scenario, probe) = key;
        let ours = ours.get(key);
        let podmans = podmans.get(key);
        if ours != podmans {
            unused.remove(probe);
            if !documented.contains(probe) {
                undocumented.push(format!("{scenario} {probe}: {ours:?}; podman: {podmans:?}"));
            }
        }
    }
    assert!(undocumented.is_empty(), "{}\n{}", undocumented.join("\n"), done.err());
    assert!(unused.is_empty(), "documented, but the same as under podman: {unused:?}");
    for (row, _) in DIFFERENCES {
        assert!(
            MANUAL.contains(&format!("\n| {row} |")),
            "docs/reference/docker-commands.md has no row `{row}`"
        );
    }
}

#[test]
fn the_recording_is_what_podman_does() {
    if !is_long() {
        skipped!("podman is slow under emulation: make test-podman runs it");
    }
    assert!(in_path("podman") && in_path("crun"), "make test-podman installs podman and crun");
    let cluster = or_skip!(Cluster::up());
    let folder = cluster.folder("podman");
    write_image(&folder.join("layout")).unwrap();
    let run = "run --memory 1g --policy none -u root -- sh -c".split(' ');
    let run = run.chain([SCENARIOS, "scenarios", "podman", "layout"]);
    let done = cluster.tow_in(&folder, run).finish(5 * BOOT).ok();
    if std::env::var_os("TOWLINE_RECORD").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/docker/podman.txt");
        fs::write(path, &done.stdout).unwrap();
    } else {
        assert_eq!(results(&done.out()), results(RECORDING), "{}", done.err());
    }
}
