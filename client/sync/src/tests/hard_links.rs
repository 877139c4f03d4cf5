//! Replacing a file that has several names breaks the link, which is reported.

use std::fs;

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
        assert!(pair.pull().await.lines().is_empty());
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
    assert!(pair.pull().await.lines().is_empty());
    assert_eq!([time(pair.laptop()), time(pair.guest())], [touched; 2]);
}
