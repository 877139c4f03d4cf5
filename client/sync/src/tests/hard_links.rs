//! Replacing a file that has several names breaks the link, which is reported.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use super::support::{Pair, read, write};

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_hard_link_is_reported_on_either_side() {
    let pair = Pair::new();
    let sides = [
        (pair.laptop(), pair.guest(), "a", "on this machine"),
        (pair.guest(), pair.laptop(), "b", "in the sandbox"),
    ];
    for (linked, other, name, place) in sides {
        write(&linked.join(name), "old");
        fs::hard_link(linked.join(name), linked.join(name).with_extension("link")).unwrap();
        pair.pull().await;
        write(&other.join(name), "new content");
        let line = format!(
            "hard link broken: {name} (replaced {place}; its other names keep the old content)"
        );
        assert_eq!(pair.pull().await.lines(), [line]);
        assert_eq!(read(&linked.join(name).with_extension("link")), "old");
        write(&other.join(name), "newer content");
        assert!(pair.pull().await.lines().is_empty(), "it has one name now");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_that_stays_in_the_sandbox_is_named_while_it_lasts() {
    let pair = Pair::new();
    write(&pair.laptop().join("shared/file"), "text");
    pair.push().await;
    let shared = pair.guest().join("shared");
    fs::hard_link(shared.join("file"), pair.guest().join("link")).unwrap();
    fs::set_permissions(&shared, fs::Permissions::from_mode(0o1755)).unwrap();
    assert_eq!(
        pair.pull().await.lasting_lines(),
        [
            "differs on this machine: link, shared/file (hard links arrive as separate files)",
            "differs on this machine: shared (set-id and sticky bits do not sync)",
        ]
    );
    fs::remove_file(pair.guest().join("link")).unwrap();
    fs::set_permissions(&shared, fs::Permissions::from_mode(0o755)).unwrap();
    assert_eq!(pair.pull().await.lines(), [""; 0]);
}

/// A new link changes the file's change time in the sandbox, so it is fetched although it is the same.
#[tokio::test(flavor = "multi_thread")]
async fn fetching_an_unchanged_file_does_not_undo_a_local_touch() {
    let pair = Pair::new();
    write(&pair.laptop().join("file"), "same");
    pair.push().await;
    fs::hard_link(pair.guest().join("file"), pair.guest().join("link")).unwrap();
    write(&pair.laptop().join("file"), "same");
    let time = |side: &std::path::Path| side.join("file").metadata().unwrap().modified().unwrap();
    let touched = time(pair.laptop());
    assert!(pair.pull().await.conflicts.is_empty());
    assert_eq!([time(pair.laptop()), time(pair.guest())], [touched; 2]);
}
