//! One sandbox's rule changes expose nothing to the folder's other sandboxes.

use std::fs;

use super::support::{Pair, barrier, read, write};
use crate::Direction;

/// A folder with `notes` that git ignores, and its first sandbox.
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
async fn the_next_sandbox_gets_what_was_ignored_only_when_the_user_has_edited_those_rules() {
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
async fn rules_of_one_sandbox_do_not_pass_for_the_users_with_another() {
    let first = folder().await;
    let second = first.another("second");
    let both = [&first, &second].map(|pair| (pair, pair.keep(pair.opener())));
    for turn in 0..6 {
        let [(writer, its), (reader, others)] = [&both[turn % 2], &both[1 - turn % 2]];
        let text = format!("# {turn}\n");
        write(&writer.guest().join(".gitignore"), &text);
        barrier(&its.asker(), Direction::Down).await;
        barrier(&others.asker(), Direction::Up).await;
        assert_eq!(read(&reader.guest().join(".gitignore")), text);
    }
    for (pair, live) in both {
        live.end().await;
        assert!(!gets_notes(pair).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_note_that_can_be_read_nothing_goes_up() {
    let pair = folder().await;
    write(&pair.guest().join(".gitignore"), "");
    pair.pull().await;
    fs::write(pair.shared_state().join("kept"), "damaged").unwrap();
    let error = pair.attempt(Direction::Up, pair.opener()).await.unwrap_err();
    assert!(format!("{error:#}").contains("it is damaged"), "{error:#}");
    assert!(!pair.guest().join("sub/notes").exists());
}
