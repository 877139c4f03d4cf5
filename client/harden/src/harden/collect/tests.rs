use super::*;
use crate::fixture::{status, tree};

/// Returns a build variant with a shell, pip and one module of the standard library.
fn variant() -> Files {
    tree(
        &Files::default(),
        &[
            ("/usr/bin/sh", "x"),
            ("/usr/local/bin/python", "x"),
            ("/usr/local/bin/pip", "x"),
            ("/usr/local/lib/python3.13/os.py", "x"),
            ("/usr/local/lib/python3.13/site-packages/pip/__main__.py", "x"),
            ("/usr/local/lib/python3.13/site-packages/pip-25.dist-info/METADATA", "x"),
            ("/root/.profile", "x"),
            ("/tmp/.keep", ""),
            ("/etc/passwd", "root:x:0:0::/root:\n"),
            ("/var/lib/dpkg/status", ""),
        ],
    )
}

fn collected(changes: &[(&str, &str)], named: &Named) -> Collection {
    let before = variant();
    let after = tree(&before, changes);
    let base = tree(&Files::default(), &[("/usr/local/bin/python", "x")]);
    let settings = ImageConfig { workdir: "/app".into(), ..ImageConfig::default() };
    collect(Stage { before: &before, after: &after, settings: &settings }, named, &base).unwrap()
}

fn names(paths: &BTreeSet<PathBuf>) -> Vec<&str> {
    paths.iter().map(|path| path.to_str().unwrap()).collect()
}

#[test]
fn results_are_copied_as_whole_trees_without_caches_and_installers() {
    let changes = [
        ("/app/main.py", "x"),
        ("/etc/passwd", "web:x:1000:1000::/:\n"),
        ("/etc/shadow", "x"),
        ("/root/.cache/models/weights", "x"),
        ("/root/.cache/pip/http/1", "x"),
        ("/tmp/build.log", "x"),
        ("/tmp/data/table", "x"),
        ("/usr/local/bin/gunicorn", "x"),
        ("/usr/local/lib/python3.13/__pycache__/os.cpython-313.pyc", "x"),
        ("/usr/local/lib/python3.13/site-packages/flask/app.py", "x"),
    ];
    let named = Named { paths: ["/tmp".into(), "/tmp/data".into()].into(), ..Named::default() };
    let collection = collected(&changes, &named);

    let site = "/usr/local/lib/python3.13/site-packages";
    assert_eq!(
        names(&collection.paths),
        ["/app", "/etc/passwd", "/root/.cache", "/tmp/data", "/usr/local/bin/gunicorn", site]
    );
    assert_eq!(
        names(&collection.discarded),
        ["/root/.cache/pip", &format!("{site}/pip"), &format!("{site}/pip-25.dist-info")]
    );
    assert_eq!(names(&collection.owned), ["/app", "/root"]);
}

#[test]
fn packages_are_copied_unless_only_the_build_needs_them() {
    let simple = status(&[("gcc", "1"), ("git", "1"), ("libpq5", "1"), ("graphics", "1")]);
    let database = simple + "Package: libpq-dev\nVersion: 1\nDepends: libpq5 (= 1)\n\n";
    let changes = [
        ("/app/main.py", "subprocess.run(['git', 'log'])"),
        ("/etc/alternatives/convert", "-> /usr/bin/convert-7"),
        ("/etc/made-by-a-package", "x"),
        ("/usr/bin/convert", "-> /etc/alternatives/convert"),
        ("/usr/bin/convert-7", "x"),
        ("/usr/bin/gcc", "x"),
        ("/usr/bin/git", "x"),
        ("/usr/lib/libpq.so.5", "x"),
        ("/var/lib/apt/extended_states", "Package: libpq5\nAuto-Installed: 1\n\n"),
        ("/var/lib/dpkg/info/gcc.list", "/usr/bin/gcc\n"),
        ("/var/lib/dpkg/info/git.list", "/usr/bin/git\n"),
        ("/var/lib/dpkg/info/graphics.list", "/usr/bin/convert-7\n"),
        ("/var/lib/dpkg/info/libpq5.list", "/usr/lib/libpq.so.5\n"),
        ("/var/lib/dpkg/status", &database),
    ];
    let named = Named { packages: ["libpq-dev".to_owned()].into(), ..Named::default() };
    let collection = collected(&changes, &named);

    assert_eq!(Vec::from_iter(&collection.packages), ["git", "graphics", "libpq5"]);
    assert_eq!(Vec::from_iter(&collection.left_behind), ["gcc", "libpq-dev"]);
    assert_eq!(names(&collection.paths), ["/app", "/etc/alternatives/convert", "/usr/bin/convert"]);
}

#[test]
fn a_shell_and_a_package_manager_are_missing_and_never_copied() {
    let changes = [("/app/start", "#!/usr/bin/sh\n"), ("/app/serve", "#!/usr/local/bin/python\n")];
    let programs = ["./start", "./serve", "pip", "absent"];
    let programs = programs.map(|name| (name.to_owned(), "line 1".to_owned())).to_vec();
    let collection = collected(&changes, &Named { programs, ..Named::default() });

    let missing: Vec<_> = collection.missing.iter().map(|it| it.name.as_str()).collect();
    assert_eq!(missing, ["/usr/bin/sh", "absent", "pip"]);
    assert_eq!(names(&collection.paths), ["/app"]);
}
