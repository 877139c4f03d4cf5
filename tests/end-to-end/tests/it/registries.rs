//! Pulling, pushing, importing and exporting images, with a real registry and with archives.
#![allow(clippy::unwrap_used, reason = "helpers of tests: a panic is the failure")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;
use towline_end_to_end::cluster::{BOOT, SHORT};
use towline_end_to_end::oci::{File, layer, layout};
use towline_end_to_end::registry::Registry;
use towline_end_to_end::run::{Running, wait_for};
use towline_end_to_end::{Cluster, or_skip, skipped};

/// Writes an image whose output shows every config setting, with a layer of incompressible data.
fn image(folder: &Path, busybox: &[u8]) -> PathBuf {
    let program = |path| File { path, mode: 0o755, content: busybox };
    let text = |path, content| File { path, mode: 0o644, content };
    let lower = layer(&[
        program("bin/sh"),
        program("bin/id"),
        program("bin/pwd"),
        program("bin/cat"),
        text("etc/passwd", b"root:x:0:0::/root:/bin/sh\napp:x:1234:1234::/srv:/bin/sh\n"),
        text("etc/group", b"root:x:0:\napp:x:1234:\n"),
        text("srv/deleted", b"deleted"),
    ]);
    let mut noise = 1u32;
    let content: Vec<u8> = std::iter::repeat_with(|| {
        noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        noise.to_be_bytes()[0]
    })
    .take(3 << 20)
    .collect();
    let upper = layer(&[
        text("srv/.wh.deleted", b""),
        text("srv/kept", b"kept"),
        text("srv/noise", &content),
    ]);
    let config = json!({
        "Env": ["PATH=/bin", "GREETING=hello"], "User": "app", "WorkingDir": "/srv",
        "Entrypoint": ["/bin/sh", "-c"], "Cmd": ["echo $GREETING; pwd; id -un; echo *; cat kept"],
    });
    let path = folder.join("layout");
    layout(&path, &[lower, upper], &config);
    path
}

const PRINTED: &str = "hello\n/srv\napp\nkept noise\nkept";

#[test]
fn pull_survives_corrupt_blobs_and_registry_outages() {
    let Ok(busybox) = fs::read("/bin/busybox") else {
        skipped!("/bin/busybox (busybox-static) is not installed: make test installs it");
    };
    let cluster = or_skip!(Cluster::prepare().map(Cluster::with_own_images)).without_vms();
    let mut registry = or_skip!(Registry::start(&cluster.root().join("registry"), false));
    let layout = image(cluster.root(), &busybox);
    registry.push(&layout, "x");
    let name = format!("{}/x", registry.address());
    let run = || cluster.tow(["run", "--rm", "--no-sync", "--image", &name]).finish(BOOT);
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();

    // The registry serves a blob that does not match its digest.
    let blob = registry.blob(registry.layers("x").last().unwrap());
    let original = fs::read(&blob).unwrap();
    let mut wrong = original.clone();
    wrong[1 << 20] ^= 1;
    fs::write(&blob, &wrong).unwrap();
    let failed = run().expect(125);
    assert!(failed.err().contains("digest"), "{}", failed.err());

    // The download is cut short. The partial blob stays on disk, and the next pull resumes it.
    fs::write(&blob, &original[..2 << 20]).unwrap();
    let failed = run().expect(125);
    assert!(failed.err().contains("layer 2"), "{}", failed.err());
    registry.stop();
    let failed = run().expect(125);
    assert!(failed.err().contains(&registry.address()), "{}", failed.err());
    assert!(cluster.json(["image", "ls", "--json"]).is_empty(), "an incomplete image has no name");
    let partial = fs::read_dir(cluster.cache().join("images/partial")).unwrap();
    let kept: u64 = partial.flatten().map(|entry| entry.metadata().unwrap().len()).sum();
    assert_eq!(kept, 2 << 20, "the partial blob is kept");
    fs::write(&blob, &original).unwrap();
    registry.restart();
    assert_eq!(run().ok().out(), PRINTED);
    let partial = fs::read_dir(cluster.cache().join("images/partial")).unwrap();
    assert_eq!(partial.count(), 0, "nothing is left behind");

    // The cluster now stores the image, so running and tagging it need no registry.
    registry.stop();
    let images = cluster.json(["image", "ls", "--json"]);
    assert_eq!(images[0]["name"], json!(name));
    cluster.tow(["image", "tag", &name, "mine:1"]).finish(SHORT).ok();
    let shown =
        cluster.tow(["run", "--rm", "--no-sync", "--image", "mine:1"]).finish(BOOT).ok().out();
    assert_eq!(shown, PRINTED);
}

#[test]
fn pull_uses_docker_credentials_and_import_reads_docker_archives() {
    let Ok(busybox) = fs::read("/bin/busybox") else {
        skipped!("/bin/busybox (busybox-static) is not installed: make test installs it");
    };
    let cluster = or_skip!(Cluster::prepare().map(Cluster::with_own_images)).without_vms();
    let registry = or_skip!(Registry::start(&cluster.root().join("registry"), true));
    let layout = image(cluster.root(), &busybox);
    registry.push(&layout, "x");
    let name = format!("{}/x", registry.address());
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    let pull = || cluster.tow(["image", "pull", "--json", &name]).finish(SHORT);

    let failed = pull().expect(1);
    let hint = format!("`docker login {}`", registry.address());
    assert!(failed.err().contains(&hint), "{}", failed.err());
    let docker = cluster.home().join(".docker");
    fs::create_dir_all(&docker).unwrap();
    let config = docker.join("config.json");
    // First alice:wrong, then a credential helper with the right password.
    let auths = json!({"auths": {registry.address(): {"auth": "YWxpY2U6d3Jvbmc="}}});
    fs::write(&config, auths.to_string()).unwrap();
    let failed = pull().expect(1);
    assert!(failed.err().contains("denied access"), "{}", failed.err());
    let helpers = cluster.root().join("helpers");
    fs::create_dir_all(&helpers).unwrap();
    let helper = helpers.join("docker-credential-test");
    let script = format!(
        "#!/bin/sh\nread -r server || [ -n \"$server\" ]\n[ \"$1 $server\" = \"get {}\" ] || exit 1\n\
         echo '{{\"Username\":\"alice\",\"Secret\":\"s3cret\"}}'\n",
        registry.address()
    );
    fs::write(&helper, script).unwrap();
    let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(&helper, executable).unwrap();
    let stores = json!({"credHelpers": {registry.address(): "test"}});
    fs::write(&config, stores.to_string()).unwrap();
    let mut command =
        cluster.tow_command(&cluster.root().join("work"), ["image", "pull", "--json"]);
    let path = std::env::var("PATH").unwrap();
    command.arg(&name).env("PATH", format!("{}:{path}", helpers.display()));
    let pulled = Running::start(&mut command, None).finish(SHORT).ok();
    let pulled: serde_json::Value = serde_json::from_str(&pulled.out()).unwrap();
    assert_eq!(pulled["name"], json!(name));
    let logs = cluster.logs();
    assert!(!logs.contains("s3cret") && !logs.contains("YWxpY2U6"), "no password is logged");

    // The same image in the format of `docker save`, written by skopeo.
    let archive = cluster.root().join("saved.tar");
    let mut command = Command::new("skopeo");
    command.args(["copy", "--quiet", "--insecure-policy"]);
    command.arg(format!("oci:{}", layout.display()));
    command.arg(format!("docker-archive:{}:saved:1", archive.display()));
    Running::start(&mut command, None).finish(SHORT).ok();
    cluster.tow(["image", "import", archive.to_str().unwrap(), "saved:1"]).finish(SHORT).ok();
    let shown =
        cluster.tow(["run", "--rm", "--no-sync", "--image", "saved:1"]).finish(BOOT).ok().out();
    assert_eq!(shown, PRINTED);
}

#[test]
fn image_is_pushed_and_exported() {
    let cluster = or_skip!(Cluster::prepare().map(Cluster::with_own_images)).without_vms();
    let registry = or_skip!(Registry::start(&cluster.root().join("registry"), true));
    let layout = image(cluster.root(), b"no program");
    cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    let import = |path: &Path, name: &str| {
        cluster.tow(["image", "import", path.to_str().unwrap(), name]).finish(SHORT).ok().out()
    };
    let digest = import(&layout, "app:1");
    let target = format!("{}/team/app:1", registry.address());
    let push = |name: &str, target: &str| {
        cluster.tow(["image", "push", "--json", name, target]).finish(SHORT)
    };
    let failed = push("app:1", &target).expect(1);
    let hint = format!("`docker login {}`", registry.address());
    assert!(failed.err().contains("team/app"), "{}", failed.err());
    assert!(failed.err().contains(&hint), "{}", failed.err());
    log_in(&cluster, &registry);
    let parse = |finished: towline_end_to_end::Finished| {
        serde_json::from_str::<serde_json::Value>(&finished.ok().out()).unwrap()
    };
    let pushed = parse(push("app:1", &target));
    assert_eq!((&pushed["blobs_sent"], &pushed["digest"]), (&json!(3), &json!(digest)));
    assert_eq!(registry.layers_of("team/app", "1").len(), 2);
    let again = parse(push("app:1", &target));
    assert_eq!((&again["blobs_sent"], &again["bytes_sent"]), (&json!(0), &json!(0)));
    // Pushed under its own name, the image mounts its layers from the other repository.
    let other = format!("{}/other/app:2", registry.address());
    for name in [&target, &other] {
        cluster.tow(["image", "tag", "app:1", name]).finish(SHORT).ok();
    }
    let mounted = parse(cluster.tow(["image", "push", "--json", &other]).finish(SHORT));
    assert_eq!((&mounted["blobs_sent"], &mounted["blobs_mounted"]), (&json!(0), &json!(3)));
    assert!(!cluster.logs().contains("s3cret"), "no password is logged");

    let export = |to: &str| cluster.tow(["image", "export", "app:1", to]).finish(SHORT);
    let at = |name: &str| cluster.root().join(name);
    let archive = at("out.tar");
    let folder = at("out");
    assert_eq!(export(archive.to_str().unwrap()).ok().out(), digest);
    assert_eq!(export(folder.to_str().unwrap()).ok().out(), digest);
    assert!(export("-").ok().stdout == fs::read(&archive).unwrap(), "the same bytes");
    assert_eq!(import(&archive, "again:1"), digest);
    assert_eq!(import(&folder, "again:2"), digest);
    let failed = export(folder.to_str().unwrap()).expect(1);
    assert!(failed.err().contains(folder.to_str().unwrap()), "{}", failed.err());
    let failed = cluster.tow(["image", "export", "nope", "x.tar"]).finish(SHORT).expect(1);
    assert!(failed.err().contains("nope"), "{}", failed.err());

    // Exporting a blob that is corrupt on disk fails and leaves no output file.
    let blobs = fs::read_dir(cluster.cache().join("images/blobs/sha256")).unwrap();
    let blobs = blobs.map(|entry| entry.unwrap().path());
    let largest = blobs.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&largest).unwrap();
    bytes[1 << 20] ^= 1;
    fs::write(&largest, bytes).unwrap();
    for to in ["bad.tar", "bad"] {
        let failed = export(at(to).to_str().unwrap()).expect(1);
        assert!(
            failed.err().contains(&*largest.file_name().unwrap().to_string_lossy()),
            "{}",
            failed.err()
        );
        assert!(!at(to).exists(), "{to}");
    }
    let failed = export("-").expect(1);
    assert!(failed.stdout.len() > 1 << 20, "data before the error was streamed");
    let left = fs::read_dir(cluster.root()).unwrap().flatten();
    assert!(left.into_iter().all(|e| !e.file_name().to_string_lossy().starts_with(".tow-export")));
}

/// Writes the credentials file as `docker login` does.
fn log_in(cluster: &Cluster, registry: &Registry) {
    let docker = cluster.home().join(".docker");
    fs::create_dir_all(&docker).unwrap();
    // alice:s3cret
    let auths = json!({"auths": {registry.address(): {"auth": "YWxpY2U6czNjcmV0"}}});
    fs::write(docker.join("config.json"), auths.to_string()).unwrap();
}

/// Two clusters share only a registry, first without authentication and then with it.
#[test]
fn saved_image_runs_on_another_cluster_and_pushes_only_new_layers() {
    let Ok(busybox) = fs::read("/bin/busybox") else {
        skipped!("/bin/busybox (busybox-static) is not installed: make test installs it");
    };
    let [here, elsewhere] = match [Cluster::prepare(), Cluster::prepare()] {
        [Ok(here), Ok(elsewhere)] => [here, elsewhere].map(|it| it.with_own_images().without_vms()),
        [Err(why), _] | [_, Err(why)] => skipped!("{why}"),
    };
    for cluster in [&here, &elsewhere] {
        cluster.tow(["up", "--detach"]).finish(BOOT).ok();
    }
    let layout = image(here.root(), &busybox);
    here.tow(["image", "import", layout.to_str().unwrap(), "base:1"]).finish(SHORT).ok();
    here.tow(["create", "--image", "base:1", "--no-sync", "--name", "it"]).finish(BOOT).ok();
    let append = |text: &str| {
        let script = format!("echo {text} >> /srv/kept");
        let exec = ["exec", "-u", "root", "it", "--", "/bin/sh", "-c", &script];
        here.tow(exec).finish(SHORT).ok();
    };
    for login in [false, true] {
        let folder = here.root().join(format!("registry-{login}"));
        let registry = or_skip!(Registry::start(&folder, login));
        if login {
            for cluster in [&here, &elsewhere] {
                log_in(cluster, &registry);
            }
        }
        let mut sent = 0;
        for tag in ["1", "2"] {
            append(&format!("{tag}-{login}"));
            let name = format!("{}/team/app:{tag}", registry.address());
            let digest = here.tow(["save", "--push", "it", &name]).finish(SHORT).ok().out();
            let copy = here.root().join(format!("copy-{login}-{tag}"));
            assert_eq!(registry.pull("team/app", tag, &copy), digest);
            let manifest = registry.manifest("team/app", tag);

            let manifest_at = format!("/v2/team/app/manifests/{tag}");
            let writes = wait_for("the registry's log", SHORT, || {
                let writes = registry.writes().split_off(sent);
                writes.contains(&manifest_at).then_some(writes)
            });
            sent += writes.len();
            let of = |blob: &serde_json::Value| blob["digest"].as_str().unwrap().to_owned();
            let layers = manifest["layers"].as_array().unwrap();
            assert_eq!(layers.len(), 3);
            // The base layers are uploaded only once.
            let new = layers.iter().skip(if tag == "1" { 0 } else { 2 }).map(of);
            let new: Vec<_> = new.chain([of(&manifest["config"])]).collect();
            let mut expected = vec!["begun".to_owned(); new.len()];
            expected.extend(new);
            expected.push(manifest_at);
            assert_same_elements(writes, expected);

            let run = ["run", "--rm", "--no-sync", "--image", &name, "--", "cat kept"];
            let shown = elsewhere.tow(run).finish(BOOT).ok().out();
            assert!(shown.ends_with(&format!("{tag}-{login}")), "{shown}");
        }
    }
}

fn assert_same_elements(mut one: Vec<String>, mut other: Vec<String>) {
    one.sort();
    other.sort();
    assert_eq!(one, other);
}
