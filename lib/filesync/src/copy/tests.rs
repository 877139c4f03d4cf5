use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use super::*;

fn base(path: &Path) -> Base {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY;
    let directory = rustix::fs::open(path, flags, Mode::empty()).unwrap();
    Base::unrestricted(directory)
}

/// Copies between two directories as `tow cp` does.
fn copy(from: &Path, source: &str, to: &Path, place: &str) -> Result<Totals, String> {
    let name = source_name(source.as_bytes());
    let source = base(from).source(source.as_bytes()).map_err(|e| e.to_string())?;
    let mut archive = Vec::new();
    pack(&source, &mut archive).map_err(|e| e.to_string())?;
    let place = base(to).place(place.as_bytes(), name, true).map_err(|e| e.to_string())?;
    unpack(&archive[..], &place, None).map_err(|e| e.to_string())
}

fn source_and_destination() -> (tempfile::TempDir, tempfile::TempDir) {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    fs::create_dir_all(from.path().join("d/e")).unwrap();
    fs::write(from.path().join("d/e/f"), "deep").unwrap();
    fs::write(from.path().join("file"), "text").unwrap();
    symlink("e/f", from.path().join("d/link")).unwrap();
    (from, to)
}

#[test]
fn restricted_paths_are_skipped_and_cannot_be_named() {
    let (from, to) = source_and_destination();
    let from = from.path().canonicalize().unwrap();
    let to = to.path().canonicalize().unwrap();
    symlink("d/e", from.join("alias")).unwrap();
    let rules = Restrictions::new(&["/d/e/".into()], &["/d/link".into()]).unwrap();
    let rules = rules.relative_to(vec![from.clone(), to.clone()]);
    let source = |path: &str| base(&from).source(path.as_bytes()).unwrap();
    let packed = |path| pack_restricted(&source(path), Vec::new(), &rules);
    assert_eq!(packed("d").map(|it| (it.files, it.skipped)).unwrap(), (2, 1));
    assert_eq!(packed("alias/").map(|it| (it.files, it.skipped)).unwrap(), (0, 1));
    assert!(packed("alias/f").unwrap_err().to_string().contains("policy hides it"));

    let mut archive = Vec::new();
    pack(&source("d"), &mut archive).unwrap();
    let unpacked = |path: &str| {
        let place = base(&to).place(path.as_bytes(), Some(b"d"), true).unwrap();
        unpack_restricted(&archive[..], &place, None, &rules).map(|it| (it.files, it.skipped))
    };
    assert_eq!(unpacked(".").unwrap(), (1, 3));
    assert!(unpacked("d/e").unwrap_err().to_string().contains("policy protects it"));
    assert_eq!(fs::read_dir(to.join("d")).unwrap().count(), 0);
    assert_eq!(unpacked("review").unwrap(), (4, 0));
}

#[test]
fn the_four_cases_of_docker_cp() {
    let (from, to) = source_and_destination();
    let from = from.path();
    let to = to.path();
    // A file to a new name, over an existing file, and into a directory.
    copy(from, "file", to, "new").unwrap();
    assert_eq!(fs::read(to.join("new")).unwrap(), b"text");
    fs::write(to.join("new"), "old and longer").unwrap();
    copy(from, "file", to, "new").unwrap();
    assert_eq!(fs::read(to.join("new")).unwrap(), b"text");
    copy(from, "file", to, ".").unwrap();
    assert_eq!(fs::read(to.join("file")).unwrap(), b"text");
    assert!(copy(from, "file", to, "absent/").unwrap_err().contains("not a directory"));
    assert!(copy(from, "file", to, "absent/deeper").is_err());
    // A directory takes a new name, but is nested in an existing directory.
    copy(from, "d", to, "copy").unwrap();
    assert_eq!(fs::read(to.join("copy/e/f")).unwrap(), b"deep");
    copy(from, "d", to, "copy").unwrap();
    assert_eq!(fs::read(to.join("copy/d/e/f")).unwrap(), b"deep");
    assert_eq!(fs::read_link(to.join("copy/link")).unwrap(), Path::new("e/f"));
    // A directory's content.
    copy(from, "d/.", to, "content").unwrap();
    assert_eq!(fs::read(to.join("content/e/f")).unwrap(), b"deep");
    copy(from, "d/.", to, "content").unwrap();
    assert!(!to.join("content/d").exists());
    assert!(copy(from, "d", to, "new").is_err(), "a directory does not replace a file");
    assert!(copy(from, "gone", to, "x").is_err());
    assert!(!to.join(".tow-stage").exists());
}

#[test]
fn modes_times_links_and_long_names_are_kept() {
    let (from, to) = source_and_destination();
    let from = from.path();
    let to = to.path();
    let long = "n".repeat(200);
    let deep = format!("d/{long}/{long}");
    fs::create_dir(from.join(format!("d/{long}"))).unwrap();
    fs::write(from.join(&deep), vec![7; 3 << 20]).unwrap();
    symlink("t".repeat(300), from.join("d/far")).unwrap();
    fs::set_permissions(from.join("d/e/f"), fs::Permissions::from_mode(0o640)).unwrap();
    fs::set_permissions(from.join("d/e"), fs::Permissions::from_mode(0o550)).unwrap();
    let old = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000);
    fs::File::open(from.join("d/e/f")).unwrap().set_modified(old).unwrap();
    fs::File::open(from.join("d/e")).unwrap().set_modified(old).unwrap();
    let totals = copy(from, "d", to, "d").unwrap();
    assert_eq!((totals.files, totals.bytes), (7, (3 << 20) + 4));
    assert_eq!(fs::read(to.join(&deep)).unwrap(), vec![7; 3 << 20]);
    assert_eq!(fs::read_link(to.join("d/far")).unwrap().as_os_str().len(), 300);
    let file = fs::metadata(to.join("d/e/f")).unwrap();
    assert_eq!((file.mode() & 0o777, file.mtime()), (0o640, 1_000_000));
    let directory = fs::metadata(to.join("d/e")).unwrap();
    assert_eq!((directory.mode() & 0o777, directory.mtime()), (0o550, 1_000_000));
    for dir in [from, to] {
        fs::set_permissions(dir.join("d/e"), fs::Permissions::from_mode(0o750)).unwrap();
    }
}

#[test]
fn special_files_are_left_out_and_counted() {
    let (from, to) = source_and_destination();
    std::os::unix::net::UnixListener::bind(from.path().join("d/socket")).unwrap();
    let source = base(from.path()).source(b"d").unwrap();
    assert_eq!(pack(&source, io::sink()).unwrap().skipped, 1);
    drop(to);
}

/// Builds an archive with one raw entry.
fn raw_archive(kind: tar::EntryType, name: &[u8], link: &[u8], body: &[u8]) -> Vec<u8> {
    let mut header = tar::Header::new_gnu();
    header.as_old_mut().name[..name.len()].copy_from_slice(name);
    header.as_old_mut().linkname[..link.len()].copy_from_slice(link);
    header.set_entry_type(kind);
    header.set_mode(0o4777);
    header.set_mtime(1);
    header.set_size(body.len() as u64);
    header.set_cksum();
    let mut archive = header.as_bytes().to_vec();
    archive.extend_from_slice(body);
    archive.resize(archive.len().next_multiple_of(512) + 1024, 0);
    archive
}

#[test]
fn escaping_and_unrequested_entries_are_rejected() {
    use tar::EntryType as T;
    let outside = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    symlink(outside.path(), to.path().join("out")).unwrap();
    let cases: [(T, &[u8], &[u8], &str); 10] = [
        (T::Regular, b"/etc/x", b"", "absolute"),
        (T::Regular, b"../x", b"", "`../x`"),
        (T::Regular, b"a/../../x", b"", "has an invalid path"),
        (T::Regular, b"out/x", b"", "`out/x`"),
        (T::Directory, b"out/d/", b"", "`out/d/`"),
        (T::Link, b"hard", b"/etc/passwd", "hard link"),
        (T::Char, b"null", b"", "device"),
        (T::Block, b"sda", b"", "device"),
        (T::Fifo, b"pipe", b"", "pipe"),
        (T::Symlink, b"empty", b"", "invalid target"),
    ];
    let place = base(to.path()).place(b".", None, true).unwrap();
    for (kind, name, link, wanted) in cases {
        let error = unpack(&raw_archive(kind, name, link, b"")[..], &place, None).unwrap_err();
        assert!(error.to_string().contains(wanted), "{error}");
    }
    // An escaping symlink is only data: it is created but never followed.
    unpack(&raw_archive(T::Symlink, b"link", b"/etc", b"")[..], &place, None).unwrap();
    assert!(unpack(&raw_archive(T::Regular, b"link/x", b"", b"")[..], &place, None).is_err());
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);

    let place = base(to.path()).place(b".", Some(b"wanted"), true).unwrap();
    let error =
        unpack(&raw_archive(T::Regular, b".bashrc", b"", b"x")[..], &place, None).unwrap_err();
    assert!(error.to_string().contains("not requested"), "{error}");
    unpack(&raw_archive(T::Regular, b"wanted", b"", b"x")[..], &place, None).unwrap();
    let mode = fs::metadata(to.path().join("wanted")).unwrap().mode();
    assert_eq!(mode & 0o7777, 0o777, "no set-user-id");
    assert!(!to.path().join(".tow-stage").exists());
}

#[test]
fn truncated_archives_and_oversized_records_are_rejected() {
    let to = tempfile::tempdir().unwrap();
    let place = base(to.path()).place(b".", None, true).unwrap();
    let whole = raw_archive(tar::EntryType::Regular, b"f", b"", &[1; 4000]);
    assert!(unpack(&whole[..2000], &place, None).is_err());
    assert_eq!(fs::read_dir(to.path()).unwrap().count(), 0);
    let long = raw_archive(tar::EntryType::GNULongName, b"x", b"", &vec![b'a'; 100_000]);
    let error = unpack(&long[..], &place, None).unwrap_err();
    assert!(error.to_string().contains("extension record"), "{error}");
}
