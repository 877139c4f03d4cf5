//! Tests of whole rebases.

use super::*;
use crate::fixture::{status, tree};

const STATUS: &str = "/var/lib/dpkg/status";

/// Returns a base with one version of `libssl`.
fn base(version: &str) -> Files {
    tree(
        &Files::default(),
        &[
            ("/etc/os-release", "ID=debian\nVERSION_ID=\"12\"\n"),
            ("/etc/passwd", "root:x:0:0::/:\n"),
            ("/bin/sh", "shell"),
            (STATUS, &status(&[("libssl", version)])),
            ("/var/lib/dpkg/info/libssl.list", "/lib/libssl.so\n/lib/engine.so\n"),
            ("/lib/libssl.so", version),
            ("/lib/engine.so", "engine"),
        ],
    )
}

/// Returns the base with `libssl` upgraded to version 2, and `curl` installed.
fn upgraded(old: &Files) -> Files {
    tree(
        old,
        &[
            (STATUS, &status(&[("curl", "8"), ("libssl", "2")])),
            ("/var/lib/dpkg/info/curl.list", "/bin/curl\n"),
            ("/bin/curl", "curl"),
            ("/lib/libssl.so", "2"),
        ],
    )
}

fn rebase(old: &Files, image: &Files, new: &Files) -> Result<Rebased> {
    Trees { old, image, new }.rebase()
}

#[test]
fn a_newer_package_of_the_base_replaces_the_layers() {
    let old = base("1");
    let rebased = rebase(&old, &upgraded(&old), &base("3")).unwrap();
    assert_eq!(text(&rebased.files, STATUS).unwrap(), status(&[("curl", "8"), ("libssl", "3")]));
    assert_eq!(text(&rebased.files, "/lib/libssl.so").unwrap(), "3");
    assert_eq!(text(&rebased.files, "/bin/curl").unwrap(), "curl");
    assert!(rebased.hidden.is_empty());
}

#[test]
fn a_newer_package_of_the_layers_moves_with_all_its_files() {
    let old = base("1");
    let new = tree(&base("1.5"), &[("/lib/engine.so", "other")]);
    let rebased = rebase(&old, &upgraded(&old), &new).unwrap();
    assert_eq!(text(&rebased.files, STATUS).unwrap(), status(&[("curl", "8"), ("libssl", "2")]));
    assert_eq!(text(&rebased.files, "/lib/engine.so").unwrap(), "engine");
}

#[test]
fn a_deleted_database_does_not_hide_the_new_one() {
    let old = base("1");
    let rebased = rebase(&old, &tree(&old, &[("/var/lib", "-")]), &base("3")).unwrap();
    assert_eq!(text(&rebased.files, STATUS).unwrap(), status(&[("libssl", "3")]));
}

#[test]
fn other_releases_and_rpm_are_refused() {
    let old = base("1");
    let next = tree(&base("3"), &[("/etc/os-release", "ID=debian\nVERSION_ID=13")]);
    assert!(matches!(rebase(&old, &upgraded(&old), &next), Err(Error::OtherRelease { .. })));
    let image = tree(&old, &[("/var/lib/rpm/rpmdb.sqlite", "x")]);
    assert!(matches!(rebase(&old, &image, &old), Err(Error::Unmergeable(_))));
}

#[test]
fn python_packages_keep_one_version() {
    let pip = |base: &Files, version: &str| {
        let record = format!("/site/pip-{version}.dist-info/RECORD");
        tree(base, &[("/site", "-"), ("/site/pip.py", version), (&record, "pip.py,,\n")])
    };
    let old = pip(&Files::default(), "23.0");
    let files = rebase(&old, &pip(&old, "24.0"), &pip(&Files::default(), "25.0")).unwrap().files;
    assert_eq!(text(&files, "/site/pip.py").unwrap(), "25.0");
    assert!(files.find("/site/pip-24.0.dist-info").is_none());
}

#[test]
fn the_missing_shell_and_user_are_named() {
    let old = tree(&base("1"), &[("/etc/passwd", "root:x:0:0::/:\nweb:x:33:33::/:\n")]);
    let image = tree(&old, &[("/bin/run", "#!/bin/sh\n"), ("/bin/broken", "#!/bin/perl\n")]);
    let new = tree(&base("1"), &[("/bin", "-> usr/bin"), ("/usr/bin/true", "x")]);
    let settings = ImageConfig { user: "web".into(), ..ImageConfig::default() };
    let rebased = rebase(&old, &image, &new).unwrap();
    assert!(rebased.files.get(Path::new("/usr/bin/run")).is_some());
    let missing = rebased.missing(&image, &settings, &settings).unwrap();
    let named: Vec<_> = missing.iter().map(|it| (it.kind, &*it.name)).collect();
    assert_eq!(named, [(needs::Kind::Shell, "/bin/sh"), (needs::Kind::User, "web")]);
}
