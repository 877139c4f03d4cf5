//! A mass deletion that was reported as held stays held until it is accepted or undone.

use std::fs;

use towline_filesync::TreePath;

use super::support::{Pair, barrier, barrier_request, request, tree, write};
use crate::{Direction, SyncHandle};

/// Creates a folder with 90 files in `large`, 20 in `small` and one other.
async fn synced_pair() -> Pair {
    let pair = Pair::quick();
    (0..90).for_each(|number| write(&pair.laptop().join(format!("large/{number}")), "mine"));
    (0..20).for_each(|number| write(&pair.laptop().join(format!("small/{number}")), "mine"));
    write(&pair.laptop().join("other"), "mine");
    pair.push().await;
    pair
}

fn delete_directories(pair: &Pair) {
    fs::remove_dir_all(pair.guest().join("large")).unwrap();
    fs::remove_dir_all(pair.guest().join("small")).unwrap();
}

async fn accept(handle: &SyncHandle, path: &str) {
    let mut options = barrier_request(Direction::Down);
    options.accept = vec![TreePath::from_bytes(path.as_bytes()).unwrap()];
    request(handle, options).await;
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Growth,
    Restart,
    PartialAcceptance,
}

#[tokio::test(flavor = "multi_thread")]
async fn no_sequence_of_other_events_releases_a_held_deletion() {
    let events = [Event::Growth, Event::Restart, Event::PartialAcceptance];
    for sequence in events.into_iter().flat_map(|first| events.map(|second| [first, second])) {
        let pair = synced_pair().await;
        let kept = tree(&pair.laptop().join("small"));
        delete_directories(&pair);
        let mut live = pair.start_session(pair.opener());
        assert_ne!(barrier(&live.handle(), Direction::Down).await.held, []);
        for event in sequence {
            match event {
                Event::Growth => {
                    let output = pair.guest().join("output");
                    (0..150).for_each(|number| write(&output.join(number.to_string()), "built"));
                }
                Event::Restart => {
                    live.end().await;
                    live = pair.start_session(pair.opener());
                }
                Event::PartialAcceptance => {
                    accept(&live.handle(), "large").await;
                    assert!(!pair.laptop().join("large").exists(), "{sequence:?}");
                }
            }
            barrier(&live.handle(), Direction::Up).await;
            barrier(&live.handle(), Direction::Down).await;
            assert!(pair.laptop().join("small").exists(), "{sequence:?}");
            assert_eq!(tree(&pair.laptop().join("small")), kept, "{sequence:?}");
        }
        accept(&live.handle(), "small").await;
        assert!(!pair.laptop().join("small").exists(), "{sequence:?}");
        live.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undone_mass_deletion_holds_no_other_deletion() {
    let pair = synced_pair().await;
    delete_directories(&pair);
    assert_ne!(pair.pull().await.held, []);
    (0..90).for_each(|number| write(&pair.guest().join(format!("large/{number}")), "mine"));
    (0..20).for_each(|number| write(&pair.guest().join(format!("small/{number}")), "mine"));
    fs::remove_file(pair.guest().join("other")).unwrap();
    assert_eq!(pair.pull().await.held, []);
    assert!(!pair.laptop().join("other").exists());

    fs::remove_file(pair.guest().join("small/0")).unwrap();
    assert_eq!(pair.pull().await.held, []);
    assert_eq!(tree(pair.laptop()), tree(pair.guest()));
}
