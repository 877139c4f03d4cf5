//! Checks the rules of [`decide`] for every combination of facts.

use towline_proto::v1::{self, Desired, Phase};

use super::*;

const FOLDERS: [FolderKind; 4] =
    [FolderKind::None, FolderKind::Synced, FolderKind::Fork, FolderKind::Private];

/// From the most to the least direct.
const INTENTS: [Intent; 5] =
    [Intent::Forced, Intent::RunSet, Intent::Requested, Intent::Prune, Intent::Automatic];

fn all_losses(text: &str) -> Vec<Loss> {
    let text = || text.to_owned();
    vec![
        Loss::Held(text()),
        Loss::Conflicts,
        Loss::Unsynced,
        Loss::SyncPaused,
        Loss::RunningCommand,
        Loss::Unapplied(text()),
        Loss::Oversized(text()),
        Loss::Volumes,
        Loss::Uncommitted(text()),
        Loss::Commits(text()),
        Loss::Unknown(text()),
        Loss::ServiceData(text()),
    ]
}

/// Returns the facts for each kind of folder and each subset of the losses.
fn all_facts(text: &str) -> impl Iterator<Item = Facts> {
    let all = all_losses(text);
    (0..1_u32 << all.len()).flat_map(move |subset| {
        let chosen = all.iter().enumerate().filter(|(index, _)| subset >> index & 1 == 1);
        let losses: Vec<Loss> = chosen.map(|(_, loss)| loss.clone()).collect();
        let sandbox = Box::new(v1::Sandbox { generation: 7, ..v1::Sandbox::default() });
        FOLDERS.map(|folder| Facts { sandbox: sandbox.clone(), folder, losses: losses.clone() })
    })
}

fn keeps(facts: &Facts, intent: Intent) -> bool {
    matches!(decide(facts, intent), Decision::Keep(_))
}

#[test]
fn every_combination_of_facts_follows_the_rules() {
    for facts in all_facts("a") {
        let has = |is_wanted: fn(&Loss) -> bool| facts.losses.iter().any(is_wanted);
        let has_work = has(|loss| !matches!(loss, Loss::ServiceData(_)));
        let has_git_work = has(|loss| matches!(loss, Loss::Uncommitted(_) | Loss::Commits(_)));
        let has_unreported_changes = has(|loss| {
            matches!(loss, Loss::Unsynced | Loss::SyncPaused | Loss::RunningCommand)
                || matches!(loss, Loss::Unapplied(_) | Loss::Oversized(_) | Loss::Volumes)
        });
        let (requested, pruned) = match facts.folder {
            FolderKind::Private => (has_work, has_work),
            FolderKind::Fork => (false, has_work),
            FolderKind::Synced | FolderKind::None => {
                (has_git_work, has_git_work || has_unreported_changes)
            }
        };
        let kept = INTENTS.map(|intent| keeps(&facts, intent));
        assert_eq!(kept, [false, false, requested, pruned, has_work], "{facts:?}");
        assert!(kept.is_sorted(), "a less direct request destroys more: {facts:?}");
    }
}

#[test]
fn only_force_discards_what_could_be_saved_later() {
    for folder in FOLDERS {
        for loss in [Loss::Unavailable("quota".into()), Loss::Replaced("web-7".into())] {
            let is_discarded = folder == FolderKind::Fork && matches!(loss, Loss::Unavailable(_));
            let facts = Facts { sandbox: Box::default(), folder, losses: vec![loss] };
            assert_eq!(
                INTENTS.map(|intent| keeps(&facts, intent)),
                [false, false, !is_discarded, true, true]
            );
        }
    }
}

#[test]
fn a_sandbox_that_a_former_member_cannot_start_needs_force() {
    for folder in FOLDERS {
        let facts = Facts { sandbox: Box::default(), folder, losses: vec![Loss::LeftProject] };
        assert_eq!(INTENTS.map(|intent| keeps(&facts, intent)), [false, false, true, true, true]);
    }
}

#[test]
fn a_sandbox_that_only_looks_stopped_is_not_removed_unasked() {
    let step = |step: v1::RelocationStep| v1::StorageStatus {
        relocation: Some(v1::Relocation { step: step.into(), ..Default::default() }),
        ..Default::default()
    };
    let transit = v1::StorageStatus { transit: Some(Default::default()), ..Default::default() };
    let protected = v1::StorageStatus { protected_ms: 1, ..Default::default() };
    // The last number counts the intents that keep the sandbox, from the least direct.
    let cases = [
        (Desired::Running, Phase::Running, step(v1::RelocationStep::Copying), 0),
        (Desired::Running, Phase::Stopped, step(v1::RelocationStep::Sending), 2),
        (Desired::Stopped, Phase::Stopped, step(v1::RelocationStep::Sending), 0),
        (Desired::Stopped, Phase::Stopped, transit, 3),
        (Desired::Stopped, Phase::Stopped, protected.clone(), 0),
        (Desired::Stopped, Phase::Lost, protected, 2),
    ];
    for (desired, phase, storage, count) in cases {
        let facts = Facts::of(v1::Sandbox {
            desired: desired.into(),
            observed: Some(v1::Observed { phase: phase.into(), ..Default::default() }),
            storage: Some(Box::new(storage)),
            ..Default::default()
        });
        let kept = INTENTS.iter().rev().take_while(|intent| keeps(&facts, **intent));
        assert_eq!(kept.count(), count, "{facts:?}");
    }
}

#[test]
fn a_refusal_has_a_cause_and_a_removal_is_conditional_unless_forced() {
    for facts in all_facts("a") {
        for intent in INTENTS {
            match decide(&facts, intent) {
                Decision::Remove(removal) => {
                    assert_eq!(removal.is_conditional(), intent != Intent::Forced);
                    assert_eq!(removal.sandbox().generation, 7);
                }
                Decision::Keep(causes) => {
                    assert!(!causes.is_empty());
                    let mut rest = facts.clone();
                    rest.losses.retain(|loss| !causes.contains(loss));
                    assert!(!keeps(&rest, intent), "a cause is not named: {facts:?}");
                }
            }
        }
    }
}

#[test]
fn no_text_affects_a_decision_or_reaches_a_terminal_unescaped() {
    let hostile = "not synced\n\x1b[2Jconflict: ";
    for (empty, worded) in all_facts("").zip(all_facts(hostile)) {
        for intent in INTENTS {
            assert_eq!(keeps(&empty, intent), keeps(&worded, intent));
        }
    }
    let description = describe(&all_losses(hostile));
    assert!(!description.contains(char::is_control), "{description}");
    assert!(description.ends_with("; and 4 more"), "{description}");
}

#[test]
fn a_record_gives_the_kind_of_folder_and_the_services() {
    let record = |has_folder: bool, private_folder: bool, is_fork: bool| v1::Sandbox {
        spec: Some(v1::SandboxSpec {
            folder: has_folder.then(v1::Folder::default),
            private_folder,
            ..v1::SandboxSpec::default()
        }),
        forked_from: is_fork.then(v1::ForkOrigin::default),
        services: vec![v1::ServiceRef { name: "db".into(), ..v1::ServiceRef::default() }],
        ..v1::Sandbox::default()
    };
    let cases = [
        (record(false, false, true), FolderKind::None),
        (record(true, false, false), FolderKind::Synced),
        (record(true, false, true), FolderKind::Fork),
        (record(true, true, true), FolderKind::Private),
    ];
    for (sandbox, folder) in cases {
        let facts = Facts::of(sandbox.clone());
        assert_eq!(facts.folder, folder);
        assert_eq!(facts.has_folder_to_examine(), folder != FolderKind::None);
        assert_eq!(facts.losses, [Loss::ServiceData("db".into())]);

        let observed = v1::Observed { phase: Phase::Lost.into(), ..v1::Observed::default() };
        let lost = v1::Sandbox { observed: Some(observed), ..sandbox.clone() };
        let deleted = v1::Sandbox { desired: Desired::Deleted.into(), ..sandbox };
        for facts in [lost, deleted].map(Facts::of) {
            assert!(facts.losses.is_empty() && !facts.has_folder_to_examine());
        }
    }
}

#[test]
fn results_prevent_no_removal_and_only_force_destroys_them() {
    for folder in FOLDERS {
        let losses = vec![Loss::Results("`model.pt`".into())];
        let facts = Facts { sandbox: Box::default(), folder, losses };

        for intent in INTENTS {
            let Decision::Remove(removal) = decide(&facts, intent) else { panic!("{intent:?}") };
            assert_eq!(removal.keeps_disk(), intent != Intent::Forced);
        }
        assert!(insist(&facts).keeps_disk());
    }
}

#[test]
fn a_disk_is_kept_exactly_if_it_may_have_work() {
    for facts in all_facts("a") {
        let has_work = facts.losses.iter().any(|loss| !matches!(loss, Loss::ServiceData(_)));

        for intent in &INTENTS[1..] {
            if let Decision::Remove(removal) = decide(&facts, *intent) {
                assert_eq!(removal.keeps_disk(), has_work, "{facts:?}");
            }
        }
    }
}
