//! Continuous sync: edits propagate without a barrier, unfinished writes wait, and broken streams
//! are reopened.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::fs::{CWD, RenameFlags, renameat_with};
use tokio::sync::Notify;
use towline_filesync::TreePath;
use towline_proto::frame::FrameKind;
use towline_proto::v1::{FilesOpen, StreamError, StreamErrorCode};

use super::support::{
    Ends, Pair, barrier, barrier_request, eventually, framed, live_tree, read, request, serve,
    tree, write,
};
use crate::{Direction, SyncRequest};

fn text(path: PathBuf) -> Option<String> {
    fs::read_to_string(path).ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn edits_sync_without_a_barrier() {
    let pair = Pair::new();
    write(&pair.laptop().join("d/f"), "first");
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    assert_eq!(read(&pair.guest().join("d/f")), "first");

    fs::write(pair.laptop().join("d/f"), "edited here").unwrap();
    eventually("the sandbox sees an edit", || {
        text(pair.guest().join("d/f")).is_some_and(|text| text == "edited here")
    })
    .await;
    fs::write(pair.guest().join("d/f"), "edited there").unwrap();
    fs::create_dir_all(pair.guest().join("new/deep")).unwrap();
    fs::write(pair.guest().join("new/deep/g"), "made there").unwrap();
    eventually("this machine sees edits", || {
        text(pair.laptop().join("d/f")).is_some_and(|text| text == "edited there")
            && text(pair.laptop().join("new/deep/g")).is_some_and(|text| text == "made there")
    })
    .await;
    fs::rename(pair.laptop().join("new"), pair.laptop().join("old")).unwrap();
    eventually("a rename syncs and removes the old name", || {
        text(pair.guest().join("old/deep/g")).is_some() && !pair.guest().join("new").exists()
    })
    .await;
    fs::write(pair.laptop().join(".towignore"), "*.o\n").unwrap();
    fs::create_dir(pair.laptop().join("late")).unwrap();
    fs::write(pair.laptop().join("late/x.o"), "ignored").unwrap();
    for name in ["late/h", "late/i"] {
        fs::write(pair.laptop().join(name), "late").unwrap();
        eventually("files created after a rule change sync", || pair.guest().join(name).exists())
            .await;
    }
    assert!(!pair.guest().join("late/x.o").exists());
    fs::remove_file(pair.laptop().join("late/x.o")).unwrap();
    let report = barrier(&live.handle(), Direction::Down).await;
    assert!(report.conflicts.is_empty() && report.unsettled.is_empty(), "{report:?}");
    assert_eq!(live_tree(pair.laptop()), tree(pair.guest()));
    live.end().await;
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
    let report = pair.pull().await;
    assert_eq!((report.came_down, report.went_up), (0, 0), "all of it was saved: {report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn edits_download_after_an_upload_overflows_the_inotify_queue() {
    let pair = Pair::new();
    // The inotify queue holds 16,384 events by default, and further events cause no wakeup.
    for number in 0..17_000 {
        fs::File::create(pair.laptop().join(number.to_string())).unwrap();
    }
    // Many frames follow the last event.
    fs::write(pair.laptop().join("long"), vec![1; 32 << 20]).unwrap();
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    fs::write(pair.guest().join("made"), "there").unwrap();
    eventually("this machine sees it", || pair.laptop().join("made").exists()).await;
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bursts_and_the_edits_after_them_arrive_with_or_without_a_barrier() {
    let pair = Pair::new();
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    for has_barrier in [false, true] {
        let names: Vec<_> = (0..600).map(|number| format!("{has_barrier}-{number}")).collect();
        names.iter().for_each(|name| fs::write(pair.guest().join(name), name).unwrap());
        let has_arrived = |name: &String| text(pair.laptop().join(name)).as_ref() == Some(name);
        if has_barrier {
            barrier(&live.handle(), Direction::Down).await;
            assert!(names.iter().all(has_arrived));
        }
        eventually("the burst arrives", || names.iter().all(has_arrived)).await;
        let later = format!("later-{has_barrier}");
        fs::write(pair.guest().join(&later), &later).unwrap();
        eventually("a later edit arrives", || has_arrived(&later)).await;
    }
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_file_is_downloaded_when_complete() {
    let pair = Pair::new();
    write(&pair.laptop().join("f"), "first");
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Down).await;
    let mut half = fs::File::create(pair.guest().join("half")).unwrap();
    half.write_all(b"half").unwrap();
    fs::write(pair.guest().join("whole"), "whole").unwrap();
    eventually("the other file arrives", || pair.laptop().join("whole").exists()).await;
    assert!(!pair.laptop().join("half").exists());
    half.write_all(b" and half").unwrap();
    drop(half);
    eventually("the complete file arrives", || {
        text(pair.laptop().join("half")).is_some_and(|text| text == "half and half")
    })
    .await;
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mass_deletion_is_held() {
    let pair = Pair::new();
    for number in 0..300 {
        write(&pair.laptop().join(format!("f{number}")), "precious");
    }
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Down).await;
    for number in 0..300 {
        fs::remove_file(pair.guest().join(format!("f{number}"))).unwrap();
        if number % 30 == 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    let report = barrier(&live.handle(), Direction::Down).await;
    assert_eq!(report.held.len(), 300, "{:?}", report.lines());
    assert_eq!(fs::read_dir(pair.laptop()).unwrap().count(), 300);
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gradual_mass_deletion_is_held() {
    let pair = Pair::new();
    for number in 0..300 {
        write(&pair.laptop().join(format!("f{number}")), "precious");
    }
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Down).await;
    let left = || fs::read_dir(pair.laptop()).unwrap().count();
    let remove = |numbers: std::ops::Range<u32>| {
        for number in numbers {
            fs::remove_file(pair.guest().join(format!("f{number}"))).unwrap();
        }
    };
    remove(0..60);
    eventually("a few removals are followed", || left() == 240).await;
    remove(60..120);
    write(&pair.guest().join("g"), "comes all the same");
    eventually("other files still sync", || pair.laptop().join("g").exists()).await;
    tokio::time::sleep(Duration::from_millis(2500)).await;
    assert_eq!(left(), 241, "more than a hundred wait for the command's end");
    remove(120..300);
    let report = barrier(&live.handle(), Direction::Down).await;
    assert_eq!((report.held.len(), left()), (240, 241), "{:?}", report.lines());
    let report = barrier(&live.handle(), Direction::Down).await;
    assert_eq!((report.removed_here, left()), (0, 241), "not the next time either");
    live.end().await;
}

/// Covers a daemon that is killed right after an edit and restarted.
#[tokio::test(flavor = "multi_thread")]
async fn a_revert_after_a_daemon_crash_is_preserved() {
    let pair = Pair::new();
    write(&pair.laptop().join("f"), "first");
    write(&pair.laptop().join("g"), "first");
    pair.push().await;
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    write(&pair.laptop().join("f"), "second");
    fs::remove_file(pair.laptop().join("g")).unwrap();
    eventually("both edits sync", || {
        text(pair.guest().join("f")).is_some_and(|text| text == "second")
            && !pair.guest().join("g").exists()
    })
    .await;
    let killed = pair.saved_state();
    live.end().await;
    pair.restore_state(killed);
    write(&pair.laptop().join("f"), "first");
    write(&pair.laptop().join("g"), "first");
    pair.pull().await;
    for side in [pair.laptop(), pair.guest()] {
        assert_eq!(
            (read(&side.join("f")), read(&side.join("g"))),
            ("first".into(), "first".into())
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_reverted_by_a_sandbox_after_a_daemon_crash_expose_nothing() {
    let pair = Pair::new();
    let local = pair.laptop().join("d");
    let remote = pair.guest().join("d");
    write(&pair.laptop().join(".git/HEAD"), "ref: refs/heads/main\n");
    write(&local.join(".gitignore"), "/notes\n");
    write(&local.join("notes"), "mine");
    pair.push().await;
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    // Swapping its directory out and back leaves a file's stamp unchanged.
    let copy = pair.guest().with_file_name("aside");
    write(&copy.join(".gitignore"), "");
    let swap = || renameat_with(CWD, &remote, CWD, &copy, RenameFlags::EXCHANGE).unwrap();
    swap();
    eventually("the rules arrive", || text(local.join(".gitignore")).as_deref() == Some("")).await;
    let killed = pair.saved_state();
    live.end().await;
    pair.restore_state(killed);
    swap();
    pair.push().await;
    let report = pair.push().await;
    assert!(!remote.join("notes").exists(), "{report:?}");
}

/// Covers the request of a foreground command after its daemon died.
#[tokio::test(flavor = "multi_thread")]
async fn the_next_daemon_resumes_sync_without_a_barrier() {
    let pair = Pair::new();
    write(&pair.laptop().join("f"), "first");
    pair.push().await;
    write(&pair.guest().join("g"), "made while there was none");
    let live = pair.resume_session();
    eventually("the new file arrives", || pair.laptop().join("g").exists()).await;
    fs::write(pair.laptop().join("f"), "edited here").unwrap();
    eventually("the sandbox sees an edit", || {
        text(pair.guest().join("f")).is_some_and(|text| text == "edited here")
    })
    .await;
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refs_sync_when_git_releases_its_lock() {
    let pair = Pair::new();
    write(&pair.laptop().join(".git/HEAD"), "ref: refs/heads/main\n");
    write(&pair.laptop().join(".git/refs/heads/main"), "1234\n");
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    fs::write(pair.guest().join(".git/index.lock"), "").unwrap();
    fs::write(pair.guest().join(".git/refs/heads/main"), "5678\n").unwrap();
    fs::write(pair.guest().join("f"), "f").unwrap();
    eventually("other files arrive", || pair.laptop().join("f").exists()).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(read(&pair.laptop().join(".git/refs/heads/main")), "1234\n");
    fs::remove_file(pair.guest().join(".git/index.lock")).unwrap();
    eventually("the ref arrives without another change", || {
        read(&pair.laptop().join(".git/refs/heads/main")) == "5678\n"
    })
    .await;
    live.end().await;
}

/// Returns a stream that breaks on demand.
fn until_cut(guest: PathBuf, open: FilesOpen, cut: Arc<Notify>) -> Ends {
    let (near, mut middle_near) = tokio::io::duplex(64 << 10);
    let (mut middle_far, far) = tokio::io::duplex(64 << 10);
    serve(guest, open, far);
    tokio::spawn(async move {
        tokio::select! {
            _ = tokio::io::copy_bidirectional(&mut middle_near, &mut middle_far) => {}
            () = cut.notified() => {}
        }
    });
    framed(near)
}

/// Returns a stream to a node that has just restarted and not adopted the sandbox yet.
fn not_running() -> Ends {
    let (near, far) = tokio::io::duplex(64 << 10);
    let message = "the sandbox is not running on this node: it is not ready, or not here".into();
    let error = StreamError { code: StreamErrorCode::NotRunning.into(), message };
    tokio::spawn(async move {
        let (mut reader, mut writer) = framed(far);
        writer.send_message(FrameKind::Error, &error).await.unwrap();
        while let Ok(Some(_)) = reader.next().await {}
    });
    framed(near)
}

#[tokio::test(flavor = "multi_thread")]
async fn sync_waits_for_a_node_to_adopt_the_sandbox() {
    let pair = Pair::new();
    write(&pair.laptop().join("f"), "first");
    let cut = Arc::new(Notify::new());
    let opened = Arc::new(AtomicU32::new(0));
    let guest = pair.guest().to_owned();
    let cuts = cut.clone();
    let count = opened.clone();
    let live = pair.start_session(move |open| match count.fetch_add(1, Ordering::Relaxed) {
        1 | 2 => Ok(not_running()),
        _ => Ok(until_cut(guest.clone(), open, cuts.clone())),
    });
    barrier(&live.handle(), Direction::Up).await;
    cut.notify_one();
    eventually("it is tried again", || opened.load(Ordering::Relaxed) >= 4).await;
    fs::write(pair.laptop().join("f"), "edited here").unwrap();
    eventually("the sandbox sees an edit", || {
        text(pair.guest().join("f")).is_some_and(|text| text == "edited here")
    })
    .await;
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_passing_local_error_between_barriers_does_not_end_sync() {
    let pair = Pair::quick();
    let away = pair.laptop().with_extension("away");
    let opener = pair.opener();
    let from = away.clone();
    let to = pair.laptop().to_owned();
    // The folder returns when the session tries again.
    let live = pair.start_session(move |open| {
        let _ = fs::rename(&from, &to);
        opener(open)
    });
    barrier(&live.handle(), Direction::Up).await;
    fs::rename(pair.laptop(), &away).unwrap();
    write(&pair.guest().join("result"), "done");
    eventually("the download", || pair.laptop().join("result").exists()).await;
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_a_failed_scan_has_listed_are_uploaded() {
    let pair = Pair::quick();
    let nested = pair.laptop().with_extension("nested");
    write(&nested.join("file"), "text");
    assert!(Command::new("git").arg("init").arg(&nested).output().unwrap().status.success());
    // Git's settings are read after the repository has been listed.
    write(&nested.join(".git/config"), "[half written");
    let config = pair.laptop().join("nested/.git/config");
    let repaired = config.clone();
    let opener = pair.opener();
    let live = pair.start_session(move |open| {
        let _ = fs::write(&repaired, "");
        opener(open)
    });
    barrier(&live.handle(), Direction::Up).await;
    fs::rename(&nested, pair.laptop().join("nested")).unwrap();
    eventually("the next attempt", || read(&config).is_empty()).await;
    barrier(&live.handle(), Direction::Up).await;
    assert_eq!(read(&pair.guest().join("nested/file")), "text");
    live.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_stream_is_reopened_and_misses_nothing() {
    let pair = Pair::new();
    write(&pair.laptop().join("f"), "first");
    let cut = Arc::new(Notify::new());
    let opened = Arc::new(AtomicU32::new(0));
    let guest = pair.guest().to_owned();
    let cuts = cut.clone();
    let count = opened.clone();
    let live = pair.start_session(move |open| {
        count.fetch_add(1, Ordering::Relaxed);
        Ok(until_cut(guest.clone(), open, cuts.clone()))
    });
    barrier(&live.handle(), Direction::Up).await;
    for number in 1..4 {
        cut.notify_one();
        fs::write(pair.laptop().join("f"), format!("here {number}")).unwrap();
        fs::write(pair.guest().join("g"), format!("there {number}")).unwrap();
        eventually("both edits sync", || {
            text(pair.guest().join("f")).is_some_and(|text| text == format!("here {number}"))
                && text(pair.laptop().join("g"))
                    .is_some_and(|text| text == format!("there {number}"))
        })
        .await;
    }
    assert!(opened.load(Ordering::Relaxed) >= 4);
    live.end().await;
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_edits_converge() {
    let pair = Pair::quick();
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    let work = |root: PathBuf, step: usize| async move {
        for number in 0..400 {
            let at = root.join(format!("d{}", number * step % 7));
            match number % 5 {
                0 => drop(fs::remove_dir_all(&at)),
                1 => drop(fs::rename(&at, root.join(format!("d{}", number % 7)))),
                _ => {
                    let _ = fs::create_dir_all(&at);
                    let _ =
                        fs::write(at.join(format!("f{}", number % 11)), format!("{step} {number}"));
                }
            }
            if number % 16 == 0 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    };
    let laptop = pair.laptop().to_owned();
    let guest = pair.guest().to_owned();
    tokio::join!(tokio::spawn(work(laptop, 3)), tokio::spawn(work(guest, 5))).0.unwrap();
    let mut report = barrier(&live.handle(), Direction::Down).await;
    for _ in 0..5 {
        if report.unsettled.is_empty() {
            break;
        }
        report = barrier(&live.handle(), Direction::Down).await;
    }
    assert_eq!(live_tree(pair.laptop()), tree(pair.guest()), "{report:?}");
    live.end().await;
    assert_eq!(tree(pair.laptop()), tree(pair.guest()), "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn accepting_a_held_file_applies_only_once() {
    let pair = Pair::new();
    write(&pair.laptop().join(".git/HEAD"), "ref: refs/heads/main\n");
    write(&pair.laptop().join(".gitignore"), "*.o\n");
    write(&pair.laptop().join("d/x.o"), "object");
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    write(&pair.guest().join(".envrc"), "first");
    write(&pair.guest().join(".vscode/tasks.json"), "tasks");
    let path = |text: &str| TreePath::from_bytes(text.as_bytes()).unwrap();
    let handle = live.handle();
    let why = async |text: &str| {
        request(&handle, SyncRequest { why: Some(path(text)), ..barrier_request(Direction::Down) })
            .await
            .why
            .unwrap()
    };
    assert_eq!(why(".envrc").await, "held: a tool on this machine could run code from it");
    assert_eq!(why("d/x.o").await, "stays here: ignored by `*.o` in .gitignore");
    assert_eq!(why(".gitignore").await, "synced: both sides have the same");

    let accept = SyncRequest { accept: vec![path(".envrc")], ..barrier_request(Direction::Down) };
    let state = request(&handle, accept).await;
    assert_eq!(read(&pair.laptop().join(".envrc")), "first");
    assert!(state.held.iter().all(|(path, _)| path.to_string().starts_with(".vscode")));
    assert!(!state.held.is_empty() && !pair.laptop().join(".vscode").exists());
    write(&pair.guest().join(".envrc"), "second");
    let state = request(&handle, barrier_request(Direction::Down)).await;
    assert!(state.held.iter().any(|(held, _)| *held == path(".envrc")), "{:?}", state.held);
    assert_eq!(read(&pair.laptop().join(".envrc")), "first");
    drop(handle);
    live.end().await;
}

/// Deletes and recreates files as `configure` does, so a path may be back by the time its deletion
/// is checked.
async fn remove_and_make_again(side: fn(&Pair) -> &Path) {
    let pair = Pair::quick();
    write(&pair.laptop().join("f"), "first");
    let live = pair.start_session(pair.opener());
    barrier(&live.handle(), Direction::Up).await;
    for number in 0..400_u64 {
        let at = side(&pair).join(format!("t{}.o", number % 3));
        fs::write(&at, "x".repeat(usize::try_from(number).unwrap())).unwrap();
        tokio::time::sleep(Duration::from_millis(number % 7)).await;
        fs::remove_file(&at).unwrap();
        tokio::time::sleep(Duration::from_millis(number % 2)).await;
    }
    let report = barrier(&live.handle(), Direction::Down).await;
    assert!(report.conflicts.is_empty(), "{:?}", report.conflicts);
    assert_eq!(live_tree(pair.laptop()), tree(pair.guest()));
    live.end().await;
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_delete_and_recreate_is_no_conflict() {
    remove_and_make_again(Pair::guest).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn local_delete_and_recreate_is_no_conflict() {
    remove_and_make_again(Pair::laptop).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rewriting_an_ignore_file_in_place_uploads_no_ignored_file() {
    for name in [".towignore", ".gitignore"] {
        let pair = Pair::new();
        let local = pair.laptop();
        let remote = pair.guest();
        write(&local.join(name), "private/\nshared/\n");
        for file in ["private/key", "shared/notes", "marker"] {
            write(&local.join(file), "text");
        }
        let live = pair.start_session(pair.opener());
        barrier(&live.handle(), Direction::Up).await;

        let mut truncated = fs::File::create(local.join(name)).unwrap();
        // As if the writer had outlasted the wait for a save.
        truncated.set_modified(std::time::UNIX_EPOCH).unwrap();
        // The second edit proves that a whole round has run with the empty file.
        for edit in ["one", "two"] {
            fs::write(local.join("marker"), edit).unwrap();
            eventually("edits sync", || text(remote.join("marker")).as_deref() == Some(edit)).await;
        }
        assert!(!remote.join("private").exists(), "{name}");
        truncated.write_all(b"private/\n").unwrap();
        drop(truncated);
        eventually("the new rules apply", || remote.join("shared/notes").exists()).await;
        live.end().await;
        assert!(!remote.join("private").exists(), "{name}");
    }
}
