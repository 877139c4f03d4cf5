//! Git operations in progress: the files that store their state, and which of those are safe to take
//! from a sandbox.
//!
//! Pure. Only known files pass, and only with content from which git runs no program and writes no
//! file outside the repository's refs and working tree.

use towline_filesync::TreePath;

use super::refs::{self, Refs, is_object_id, is_ref_name};
use super::snapshot::{File, Role, Snapshot, Versions, split_checkout};

/// The state files at the top of a git directory, other than refs.
const TOP_FILES: &str = "MERGE_HEAD MERGE_MSG MERGE_MODE SQUASH_MSG BISECT_LOG BISECT_START \
    BISECT_TERMS BISECT_NAMES BISECT_ANCESTORS_OK BISECT_FIRST_PARENT BISECT_RUN";

const DIRECTORIES: &str = "rebase-merge rebase-apply sequencer";

/// The files in those directories that git reads only as ids, flags, messages or patches.
const DATA_FILES: &str = "abort-safety allow_rerere_autoupdate amend applying author-script \
    autostash cdate_is_adate current-fixups dirtyindex done drop_redundant_commits dropped end \
    final-commit git-rebase-todo.backup head ignore_date info interactive keep \
    keep_redundant_commits last message message-fixup message-squash messageid msg msgnum next \
    no-reschedule-failed-exec onto orig-head original-commit patch patch-merge-index quiet \
    quoted-cr rebasing rerere-autoupdate reschedule-failed-exec rewritten rewritten-list \
    rewritten-pending scissors sign signoff squash-onto stopped-sha threeway utf8 verbose";

/// The commands of a todo list, except `exec` and `update-ref`.
const TODO_COMMANDS: &str =
    "pick p revert reword r edit e squash s fixup f drop d break b label l reset t merge m noop";

/// Git runs `git-merge-NAME` from the `PATH` for any other strategy.
const STRATEGIES: &str = "ort recursive resolve octopus ours subtree";

/// The keys of `sequencer/opts` whose values are plain options.
const SEQUENCER_OPTIONS: &str = "no-commit edit signoff record-origin allow-ff mainline \
    allow-empty allow-empty-message drop-redundant-commits keep-redundant-commits \
    allow-rerere-auto default-msg-cleanup strategy-option";

/// The options that `git am` may pass to `git apply`, by their beginning.
const APPLY_OPTIONS: &str = "-3 -q -p -C --whitespace= --ignore- --reject --include= --exclude=";

/// The refs that belong to an operation, by their beginning.
const OPERATION_REFS: &str =
    "CHERRY_PICK_HEAD REVERT_HEAD MERGE_AUTOSTASH BISECT_ refs/bisect/ refs/rewritten/";

fn is_one_of(words: &str, word: &[u8]) -> bool {
    words.split_whitespace().any(|known| known.as_bytes() == word)
}

fn starts_with_one_of(beginnings: &str, text: &[u8]) -> bool {
    beginnings.split_whitespace().any(|beginning| text.starts_with(beginning.as_bytes()))
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty())
}

fn words(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty())
}

/// Returns the words of a list that git quoted for a shell.
fn unquoted_words(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split(|byte| b" \t\n'\"".contains(byte)).filter(|word| !word.is_empty())
}

/// Returns whether text has no character that a shell would expand.
fn is_plain(text: &[u8]) -> bool {
    text.iter().all(|byte| {
        byte.is_ascii_alphanumeric() || !byte.is_ascii() || b" '\"-_./=+,:%".contains(byte)
    })
}

/// Returns whether these components of a path in a checkout's git directory are operation state.
pub(super) fn is_state_file(names: &[&[u8]]) -> bool {
    match names {
        [name] if is_one_of(TOP_FILES, name) => true,
        [directory, ..] => is_one_of(DIRECTORIES, directory),
        [] => false,
    }
}

/// Returns whether the sandbox's version of a state file is safe. `local` is the laptop's version,
/// whose commands the user has chosen.
pub(super) fn is_safe(path: &TreePath, file: &File, local: Option<&File>) -> bool {
    let (_, inside) = split_checkout(path.as_bytes());
    let names: Vec<&[u8]> = inside.split(|byte| *byte == b'/').collect();
    let text = file.bytes.trim_ascii();
    let local = local.map_or(&[][..], |local| &local.bytes);

    match names[..] {
        _ if file.is_directory() => is_one_of(DIRECTORIES, inside),
        // Git passes these to other commands, and its older versions do so through a shell.
        [b"BISECT_START"] => !text.starts_with(b"-") && is_ref_name(&[b"refs/", text].concat()),
        [b"BISECT_NAMES" | b"BISECT_TERMS"] => lines(text).all(|line| {
            is_plain(line)
                && unquoted_words(line).all(|word| word == b"--" || !word.starts_with(b"-"))
        }),
        [name] => is_one_of(TOP_FILES, name),
        [_, b"git-rebase-todo" | b"todo"] => {
            lines(text).all(|line| is_safe_command(line) || lines(local).any(|known| known == line))
        }
        [_, b"head-name"] => text == b"detached HEAD" || is_ref_name(text),
        [_, b"update-refs"] => lines(text).all(|line| is_object_id(line) || is_ref_name(line)),
        [_, b"refs-to-delete"] => {
            lines(text).all(|line| line.starts_with(b"refs/rewritten/") && is_ref_name(line))
        }
        [_, b"strategy"] => is_one_of(STRATEGIES, text),
        [_, b"strategy_opts"] => is_plain(text),
        [_, b"gpg_sign_opt"] => text == b"-S",
        [_, b"apply-opt"] => {
            is_plain(text)
                && unquoted_words(text).all(|word| starts_with_one_of(APPLY_OPTIONS, word))
        }
        [_, b"opts"] => lines(text).all(is_safe_option),
        [_, name] => is_one_of(DATA_FILES, name) || name.iter().all(u8::is_ascii_digit),
        _ => false,
    }
}

fn is_safe_command(line: &[u8]) -> bool {
    let mut words = words(line);
    match words.next() {
        Some(b"update-ref" | b"u") => words.next().is_some_and(is_ref_name),
        Some(command) => command.starts_with(b"#") || is_one_of(TODO_COMMANDS, command),
        None => true,
    }
}

fn is_safe_option(line: &[u8]) -> bool {
    match words(line).collect::<Vec<_>>()[..] {
        [b"[options]"] | [b"gpg-sign", b"="] => true,
        [b"strategy", b"=", name] => is_one_of(STRATEGIES, name),
        [key, b"=", value] => is_one_of(SEQUENCER_OPTIONS, key) && is_plain(value),
        _ => false,
    }
}

/// Returns the git command whose operation is in progress in a checkout.
pub(super) fn in_progress(snapshot: &Snapshot, refs: &Refs, prefix: &[u8]) -> Option<&'static str> {
    let markers = [
        ("rebase-apply/applying", "am"),
        ("rebase-apply", "rebase"),
        ("rebase-merge", "rebase"),
        ("MERGE_HEAD", "merge"),
        ("REVERT_HEAD", "revert"),
        ("CHERRY_PICK_HEAD", "cherry-pick"),
        ("sequencer", "cherry-pick"),
        ("BISECT_START", "bisect"),
    ];

    let marker = markers.into_iter().find(|(name, _)| {
        snapshot.get(prefix, name).is_some()
            || refs.contains_key(&[prefix, name.as_bytes()].concat())
    });
    marker.map(|(_, command)| command)
}

/// Returns whether each side has moved a checkout in its own way: its HEAD, the commit there, or
/// the state of an operation.
pub(super) fn has_diverged(
    snapshots: &Versions<&Snapshot>,
    refs: &Versions<Refs>,
    prefix: &[u8],
) -> bool {
    let mut parts = vec![refs.map(|side| refs::head_commit(side, prefix))];
    for name in refs.all().into_iter().flat_map(Refs::keys) {
        let (checkout, inside) = split_checkout(name);
        if checkout == prefix && (inside == b"HEAD" || starts_with_one_of(OPERATION_REFS, inside)) {
            parts.push(refs.map(|side| side.get(name).map(Vec::as_slice)));
        }
    }
    for (path, _) in snapshots.all().into_iter().flat_map(|side| side.files(Role::Operation)) {
        if split_checkout(path.as_bytes()).0 == prefix {
            parts.push(snapshots.map(|side| side.0.get(path).map(|file| &file.bytes[..])));
        }
    }

    parts.iter().any(Versions::is_new_on_laptop) && parts.iter().any(Versions::is_new_in_guest)
}
