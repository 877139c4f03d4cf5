//! Replays the corpus of every fuzz target, with truncated and mutated variants of each input.

use std::path::Path;

use towline_fuzz_targets::{TARGETS, Target};

const CORPUS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/corpus");

fn replay(name: &str, target: Target) {
    let folder = Path::new(CORPUS).join(name);
    let mut inputs = 0;
    for entry in std::fs::read_dir(&folder).expect("the corpus") {
        let input = std::fs::read(entry.expect("an entry").path()).expect("an input");
        inputs += 1;
        target(&input);
        for cut in [input.len() / 2, input.len().saturating_sub(1)] {
            target(&input[..cut]);
        }
        for at in (0..input.len()).step_by((input.len() / 32).max(1)) {
            let mut changed = input.clone();
            changed[at] ^= 0xff;
            target(&changed);
        }
    }
    assert!(inputs > 0, "{} has no inputs", folder.display());
}

#[test]
fn no_input_of_the_corpus_fails() {
    for (name, target) in TARGETS {
        replay(name, *target);
    }
}

#[test]
fn every_corpus_has_a_target() {
    for entry in std::fs::read_dir(CORPUS).expect("the corpus") {
        let folder = entry.expect("an entry").file_name();
        assert!(TARGETS.iter().any(|(name, _)| folder == *name), "{folder:?}");
    }
}
