//! A database and its sidecar files travel and conflict as a group.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use super::faults::cut_after;
use super::support::{Pair, barrier, eventually, read, tree, write};
use crate::Direction;

fn sql(database: &Path, commands: &[&str]) -> String {
    let done = Command::new("sqlite3").arg(database).args(commands).output().unwrap();
    assert!(done.status.success(), "{done:?}");
    String::from_utf8(done.stdout).unwrap().lines().last().unwrap_or_default().to_owned()
}

/// Adds rows. `crashes`: leaves them in the write-ahead log, as a killed server does.
fn insert(side: &Path, name: &str, crashes: bool) {
    let insert = format!(
        "with recursive n(i) as (select 1 union all select i + 1 from n where i < 200) \
         insert into t select '{name}', hex(randomblob(40)) from n"
    );
    let close = format!(".dbconfig no_ckpt_on_close {}", if crashes { "on" } else { "off" });
    sql(&side.join("app.db"), &[&close, &insert]);
    assert_eq!(side.join("app.db-wal").exists(), crashes);
}

/// Returns the writers whose rows a database has; it must be intact.
fn writers(database: &Path) -> String {
    assert_eq!(sql(database, &["pragma integrity_check"]), "ok");
    sql(database, &["select group_concat(who) from (select distinct who from t order by 1)"])
}

async fn synced_database() -> Pair {
    let pair = Pair::quick();
    let schema = "pragma journal_mode = wal; create table t(who, v); create index by_v on t(v)";
    sql(&pair.laptop().join("app.db"), &[schema]);
    insert(pair.laptop(), "base", false);
    pair.push().await;
    pair
}

fn open(path: &Path) -> File {
    File::options().append(true).open(path).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_on_both_sides_are_one_conflict_and_both_databases_are_intact() {
    for (crashes_locally, crashes_remotely) in [(false, true), (true, false), (true, true)] {
        for direction in [Direction::Up, Direction::Down] {
            let pair = synced_database().await;
            insert(pair.laptop(), "laptop", crashes_locally);
            insert(pair.guest(), "sandbox", crashes_remotely);
            let report = pair.attempt(direction, pair.opener()).await.unwrap();
            assert_eq!(report.lines().len(), 1, "{report:?}");
            let [(path, kept)] = &report.conflicts[..] else { panic!("{report:?}") };
            assert_eq!(path.to_string(), "app.db");
            assert_eq!(tree(pair.laptop()), tree(pair.guest()));
            assert_eq!(writers(&pair.laptop().join(kept)), "base,sandbox");
            for side in [pair.laptop(), pair.guest()] {
                assert_eq!(writers(&side.join("app.db")), "base,laptop");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_travels_with_its_database_and_goes_when_it_is_merged() {
    let pair = synced_database().await;
    for (from, to, name) in [(pair.guest(), pair.laptop(), "c"), (pair.laptop(), pair.guest(), "d")]
    {
        insert(from, name, true);
        assert!(pair.pull().await.lines().is_empty());
        assert_eq!(tree(from), tree(to));
        assert!(writers(&to.join("app.db")).ends_with(name));
        assert!(pair.pull().await.lines().is_empty());
        assert_eq!(tree(from), tree(to));
        assert!(!from.join("app.db-wal").exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_moves_while_either_side_has_the_database_open() {
    for (changed, opened) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        let pair = synced_database().await;
        let sides = [pair.laptop(), pair.guest()];
        insert(sides[changed], "new", true);
        let writer = open(&sides[opened].join("app.db"));
        let before = tree(sides[1 - changed]);
        let live = pair.start_session(pair.opener());
        let report = barrier(&live.handle(), Direction::Down).await;
        assert!(report.lines()[0].contains("the database is open for writing"), "{report:?}");
        assert_eq!(report.only_there, changed == 1);
        assert_eq!(tree(sides[1 - changed]), before);
        drop(writer);
        barrier(&live.handle(), Direction::Up).await;
        live.end().await;
        assert_eq!(writers(&sides[1 - changed].join("app.db")), "base,new");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_follows_without_a_barrier() {
    let pair = synced_database().await;
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    insert(pair.guest(), "sandbox", true);
    eventually("the log arrives", || pair.laptop().join("app.db-wal").exists()).await;
    live.end().await;
    assert_eq!(writers(&pair.laptop().join("app.db")), "base,sandbox");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_stream_leaves_all_of_a_group_or_none() {
    // Random bytes, so that the cut falls where it is meant to after compression.
    let noise = |path: &Path, seed: &str| {
        let mut bytes = vec![0; 300_000];
        blake3::Hasher::new().update(seed.as_bytes()).finalize_xof().fill(&mut bytes);
        fs::write(path, bytes).unwrap();
    };
    for up in [true, false] {
        let pair = Pair::quick();
        for name in ["a.db", "a.db-journal", "a.db-wal"] {
            write(&pair.laptop().join(name), "old");
        }
        pair.push().await;
        let (from, to) =
            if up { (pair.laptop(), pair.guest()) } else { (pair.guest(), pair.laptop()) };
        let before = tree(to);
        fs::remove_file(from.join("a.db-journal")).unwrap();
        ["a.db", "a.db-wal"].iter().for_each(|name| noise(&from.join(name), name));
        let was_opened = AtomicBool::new(false);
        let guest = pair.guest().to_owned();
        let cut = pair.attempt(Direction::Down, move |open| {
            anyhow::ensure!(!was_opened.swap(true, Ordering::Relaxed), "no way");
            Ok(cut_after(guest.clone(), open, 450_000, up))
        });
        assert!(cut.await.is_err());
        assert_eq!(tree(to), before, "up: {up}");
        assert!(pair.pull().await.lines().is_empty());
        assert_eq!(tree(from), tree(to));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_touched_database_is_no_conflict() {
    let pair = synced_database().await;
    open(&pair.guest().join("app.db")).set_modified(std::time::UNIX_EPOCH).unwrap();
    insert(pair.laptop(), "laptop", true);
    assert!(pair.pull().await.lines().is_empty());
    assert_eq!(writers(&pair.guest().join("app.db")), "base,laptop");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_log_of_an_ignored_database_stays_with_it() {
    let pair = synced_database().await;
    write(&pair.laptop().join(".towignore"), "*.db\n");
    pair.push().await;
    insert(pair.laptop(), "laptop", false);
    insert(pair.guest(), "sandbox", true);
    assert_eq!(pair.pull().await.orphans.len(), 2);
    assert_eq!(writers(&pair.laptop().join("app.db")), "base,laptop");
    assert_eq!(writers(&pair.guest().join("app.db")), "base,sandbox");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_only_database_replaces_the_log_in_the_sandbox_too() {
    let pair = synced_database().await;
    write(&pair.laptop().join(".towignore"), "up: /app.db*\n");
    pair.push().await;
    insert(pair.guest(), "sandbox", true);
    pair.pull().await;
    insert(pair.laptop(), "laptop", false);
    assert!(pair.push().await.lines().is_empty());
    assert_eq!(writers(&pair.guest().join("app.db")), "base,laptop");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_is_removed_with_its_database() {
    for side in [Pair::laptop, Pair::guest] {
        let pair = Pair::quick();
        for name in ["d/a.duckdb", "d/a.duckdb.wal"] {
            write(&pair.laptop().join(name), name);
        }
        pair.push().await;
        fs::remove_dir_all(side(&pair).join("d")).unwrap();
        assert!(pair.pull().await.lines().is_empty());
        assert!(tree(pair.laptop()).is_empty() && tree(pair.guest()).is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn text_files_with_such_names_are_no_group() {
    let pair = Pair::quick();
    for name in ["notes", "notes-journal", "0001.wal"] {
        write(&pair.laptop().join(name), "old");
    }
    pair.push().await;
    write(&pair.laptop().join("notes"), "laptop");
    write(&pair.guest().join("notes-journal"), "sandbox");
    assert!(pair.pull().await.lines().is_empty());
    assert_eq!(read(&pair.laptop().join("notes-journal")), "sandbox");
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
}
