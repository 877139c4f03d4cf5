//! One sandbox's rule changes expose nothing to the folder's other sandboxes.

use std::fs;

use super::support::{Pair, barrier, read, write};
use crate::Direction;

/// Returns a folder with `notes` that git ignores, and its first sandbox.
async fn folder() -> Pair {
    let pair = Pair::new();
    write(&pair.laptop().join(".git/HEAD"), "ref: refs/heads/main\n");
    write(&pair.laptop().join(".gitignore"), "notes\n");
    write(&pair.laptop().join("other/.gitignore"), "*.o\n");
    write(&pair.laptop().join("sub/notes"), "mine");
    write(&pair.laptop().join("sub/code"), "everybody's");
    pair.push().await;
    pair
}

async fn gets_notes(pair: &Pair) -> bool {
    pair.push().await;
    let report = pair.push().await;
    let gets = pair.guest().join("sub/notes").exists();
    assert_eq!(report.kept_back.is_empty(), gets, "{report:?}");
    gets
}

#[tokio::test(flavor = "multi_thread")]
async fn withheld_files_are_released_only_by_a_user_edit_of_the_rules() {
    for (file, text) in
        [(".gitignore", Some("")), (".gitignore", None), ("sub/.gitignore", Some("!notes\n"))]
    {
        let first = folder().await;
        match text {
            Some(text) => write(&first.guest().join(file), text),
            None => fs::remove_file(first.guest().join(file)).unwrap(),
        }
        first.pull().await;
        first.restore_state(None);
        let next = first.another("next");
        assert!(!gets_notes(&next).await, "{file}");
        write(&next.laptop().join("other/.gitignore"), "*.a\n");
        assert!(!gets_notes(&next).await, "{file}: the user has not seen that one");
        write(&next.laptop().join(file), "!notes\n# and I mean it\n");
        assert!(gets_notes(&first.another("third")).await, "{file}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_from_one_sandbox_are_not_attributed_to_the_user() {
    let first = folder().await;
    let second = first.another("second");
    let both = [&first, &second].map(|pair| (pair, pair.start_session(pair.opener())));
    for turn in 0..6 {
        let [(writer, its), (reader, others)] = [&both[turn % 2], &both[1 - turn % 2]];
        let text = format!("# {turn}\n");
        write(&writer.guest().join(".gitignore"), &text);
        barrier(&its.handle(), Direction::Down).await;
        barrier(&others.handle(), Direction::Up).await;
        assert_eq!(read(&reader.guest().join(".gitignore")), text);
    }
    for (pair, live) in both {
        live.end().await;
        assert!(!gets_notes(pair).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_record_stops_all_uploads() {
    let pair = folder().await;
    write(&pair.guest().join(".gitignore"), "");
    pair.pull().await;
    fs::write(pair.shared_state().join("kept"), "damaged").unwrap();
    let error = pair.attempt(Direction::Up, pair.opener()).await.unwrap_err();
    assert!(format!("{error:#}").contains("the file is corrupt"), "{error:#}");
    assert!(!pair.guest().join("sub/notes").exists());
}
