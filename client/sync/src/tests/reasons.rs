//! The barrier after a command, that of a flush, and `why` give the same reason for a path that does not sync.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::Path;

use towline_filesync::TreePath;

use super::support::{Pair, barrier, barrier_request, request, write};
use crate::{Direction, SyncRequest};

/// Makes a path unable to sync, and returns the file that must stay open for that.
type Cause = fn(laptop: &Path, guest: &Path) -> Option<File>;

fn edit(path: &Path) -> Option<File> {
    write(path, "edited");
    None
}

fn open(path: &Path) -> Option<File> {
    Some(File::options().append(true).open(path).unwrap())
}

fn socket(path: &Path) -> Option<File> {
    UnixListener::bind(path).unwrap();
    None
}

const CASES: &[(&str, &str, &str, Cause)] = &[
    (".envrc", "held", "a tool on this machine", |_, guest| edit(&guest.join(".envrc"))),
    (".git/config", "held", "git could run code", |_, guest| edit(&guest.join(".git/config"))),
    ("link", "held", "leaves the folder", |_, guest| {
        symlink("/etc", guest.join("link")).unwrap();
        None
    }),
    (".git/HEAD", "held", "holds a lock", |_, guest| {
        edit(&guest.join(".git/index.lock"));
        edit(&guest.join(".git/HEAD"))
    }),
    ("out", "held", "the local copy differs", |laptop, guest| {
        write(&laptop.join("out"), "mine");
        edit(&guest.join("out"))
    }),
    ("file", "not synced yet", "open for writing on this machine", |laptop, guest| {
        edit(&guest.join("file"));
        open(&laptop.join("file"))
    }),
    ("file", "not synced yet", "open for writing in the sandbox", |laptop, guest| {
        let writer = open(&guest.join("file"));
        edit(&laptop.join("file"));
        writer
    }),
    ("a.db-wal", "not synced yet", "database is open for writing in the sandbox", |_, guest| {
        let writer = open(&guest.join("a.db"));
        edit(&guest.join("a.db-wal"));
        writer
    }),
    ("a.db", "not synced", "log a.db-journal is ignored", |laptop, guest| {
        edit(&laptop.join("a.db-journal"));
        edit(&guest.join("a.db"))
    }),
    ("a.db", "not synced", "log a.db-journal is ignored", |laptop, guest| {
        edit(&guest.join("a.db-journal"));
        edit(&laptop.join("a.db"))
    }),
    ("b.db-wal", "skipped", "a database that is not synced", |_, guest| {
        edit(&guest.join("b.db"));
        edit(&guest.join("b.db-wal"))
    }),
    ("socket", "stayed here", "it is a socket", |laptop, _| socket(&laptop.join("socket"))),
    ("socket", "not synced", "it is a socket", |_, guest| socket(&guest.join("socket"))),
    ("dir", "not synced", "a directory with ignored files", |laptop, guest| {
        edit(&laptop.join("dir/x.o"));
        fs::remove_dir_all(guest.join("dir")).unwrap();
        edit(&guest.join("dir"))
    }),
    (".env", "stayed here", "looks like a secret", |laptop, _| edit(&laptop.join(".env"))),
    ("private", "stayed here", "a sandbox changed what git ignores", |_, guest| {
        edit(&guest.join(".gitignore"))
    }),
];

async fn synced_pair() -> Pair {
    let pair = Pair::quick();
    for (name, text) in [
        (".git/HEAD", "ref: refs/heads/main\n"),
        (".gitignore", "/private\n"),
        (".towignore", "*.o\n*-journal\nb.db\ndown: /out\n"),
        ("private", "text"),
        ("file", "text"),
        ("dir/file", "text"),
        ("a.db", "text"),
    ] {
        write(&pair.laptop().join(name), text);
    }
    pair.push().await;
    pair
}

fn why(path: &str) -> SyncRequest {
    SyncRequest {
        why: Some(TreePath::from_bytes(path.as_bytes()).unwrap()),
        ..barrier_request(Direction::Down)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn run_flush_and_why_give_the_same_reason() {
    for (path, label, words, cause) in CASES {
        let pair = synced_pair().await;
        let _writer = cause(pair.laptop(), pair.guest());
        let live = pair.start_session(pair.opener());
        let mut run = barrier(&live.handle(), Direction::Down).await.lines();
        run.extend(barrier(&live.handle(), Direction::Up).await.lines());
        let flush = request(&live.handle(), barrier_request(Direction::Down)).await;
        let answer = request(&live.handle(), why(path)).await.why.unwrap();
        live.end().await;

        let reason = answer.strip_prefix(&format!("{label}: ")).filter(|it| it.contains(words));
        let reason = reason.unwrap_or_else(|| panic!("why {path}: {answer}"));
        let names_it = |line: &String| {
            line.starts_with(&format!("{label}: "))
                && line.contains(path)
                && line.ends_with(&format!("({reason})"))
        };
        assert!(run.iter().any(names_it), "run: {path} ({reason}): {run:?}");
        let mut lines = flush.report.lines();
        lines.extend(flush.held.iter().map(|(it, held)| format!("held: {it} ({})", held.reason())));
        assert!(lines.iter().any(names_it), "flush: {path} ({reason}): {lines:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn why_tells_an_ignored_file_in_the_sandbox_from_a_missing_one() {
    let pair = synced_pair().await;
    edit(&pair.guest().join("x.o"));
    let live = pair.start_session(pair.opener());
    for (path, wanted) in
        [("x.o", "stays in the sandbox: it is ignored there"), ("y.o", "on neither side")]
    {
        assert_eq!(request(&live.handle(), why(path)).await.why.unwrap(), wanted);
    }
    live.end().await;
}
