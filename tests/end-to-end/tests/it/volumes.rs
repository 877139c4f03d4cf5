//! `--volume` in a microVM: both directions, the guards, `--rm`, stop and start, and forks.

use std::fs;
use std::path::Path;

use towline_end_to_end::cluster::BOOT;
use towline_end_to_end::{Cluster, or_skip};

const SHAPE: &str = "shape.cpus = 1\nshape.memory = '128m'\nshape.disk = '256m'\n";

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
    fs::write(path, text).expect("a file");
}

#[test]
fn volumes_sync_like_the_project_folder() {
    let cluster = or_skip!(Cluster::up().and_then(Cluster::on_busybox));
    let folder = cluster.folder("project");
    let [data, input] = ["data", "input"].map(|name| folder.with_file_name(name));
    let read = |name: &str| fs::read_to_string(data.join(name)).unwrap_or_default();
    let tow = |words: &str| cluster.tow_in(&folder, words.split(' ')).finish(BOOT);
    let sh = |words: &str, script: &str| {
        cluster.tow_in(&folder, words.split(' ').chain(["--", "sh", "-c", script])).finish(BOOT)
    };
    write(&data.join("a"), "a");
    write(&data.join(".env"), "secret");
    write(&input.join("b"), "b");
    write(&folder.join("towline.toml"), &format!("volumes = ['../data:/data']\n{SHAPE}"));
    for words in ["run -v ../data:/data -- true", "create -v ../data:/data"] {
        assert!(tow(words).expect(2).err().contains("--volume ../data:/data"), "{words}");
    }
    let refused = tow("run -- true").expect(2).err();
    assert!(refused.contains("outside the workspace folder"), "{refused}");

    let script = "cat /data/a; ls /data/.env; echo made >/data/made; echo x >/data/.envrc";
    let first = sh("run --name box --volume ../data:/data", script).ok();
    assert_eq!(
        (first.out(), read("made"), read(".envrc")),
        ("a".into(), "made\n".into(), "".into())
    );
    assert_eq!(tow("sync flush").code, 1);
    assert!(tow("sync why ../data/.env").ok().out().contains("secret"));
    tow("sync accept ../data/.envrc").ok();
    assert_eq!(read(".envrc"), "x\n");

    // A volume is added to the running sandbox. Root can make it writable, but nothing comes back.
    let script = "cat /in/b; ! touch /in/c && mount -o remount,bind,rw /in && echo x >/in/b";
    assert_eq!(sh("run -u root --volume ../input:/in:ro", script).ok().out(), "b");
    assert_eq!(fs::read_to_string(input.join("b")).expect("the input"), "b");
    assert!(tow("run --volume ../input:/in -- true").expect(125).err().contains("--new"));

    tow("sync pause").ok();
    write(&data.join("a"), "mine");
    sh("exec box", "echo theirs >/data/a").ok();
    tow("sync resume").ok();
    assert!(tow("sync conflicts").ok().out().contains("data/a"));
    tow("sync resolve ../data/a --keep theirs").ok();
    assert_eq!(read("a"), "theirs\n");

    tow("stop box").ok();
    tow("start box").ok();
    assert_eq!(sh("exec --no-sync box", "cat /data/made; ! touch /in/c").ok().out(), "made");
    tow("fork box --name copy").ok();
    sh("exec copy", "echo forked >/data/made").ok();
    assert_eq!(read("made"), "made\n");
    tow("sync --sandbox copy").ok();
    assert_eq!(read("made"), "forked\n");
    tow("rm box copy").ok();

    sh("run --rm --name clean", "echo result >/data/result").ok();
    assert_eq!(read("result"), "result\n");
    assert!(tow("inspect clean").is_sandbox_not_found());
    let kept = sh("run --rm --name kept", "echo y >/data/.npmrc").ok().err();
    assert!(kept.contains("was not removed"), "{kept}");
    write(&folder.join("towline.toml"), SHAPE);
    assert!(sh("exec kept", "true").expect(125).err().contains("--new"));
}
