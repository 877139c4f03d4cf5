//! One-way paths: nothing flows backwards, and no local edit is lost.

use super::*;

/// Plans with `a` upload-only and `b` download-only.
fn plan(
    base: &Model,
    laptop: &Model,
    guest: &Model,
    brings_back: Option<SyncDirection>,
    is_accepted: bool,
) -> BTreeMap<TreePath, Step> {
    let context = PlanContext {
        git_locked: false,
        accepted: &|_| is_accepted,
        files: &|| files(base).len(),
        removed: 0,
        kept_by_git: &|_| false,
        ways: &DirectionRules::new(b"up: /a\ndown: /b\n"),
        brings_back,
        has_worktree: &|_| true,
    };
    reconcile(&nodes(base), &nodes(laptop), &nodes(guest), context)
}

/// Returns the step for one file, given its content in each tree.
fn step(way: SyncDirection, base: Option<u8>, laptop: Option<u8>, guest: Option<u8>) -> Step {
    let at = path(if way == SyncDirection::Up { "a" } else { "b" });
    let tree = |text: Option<u8>| text.map(|text| (at.clone(), Some(text))).into_iter().collect();
    plan(&tree(base), &tree(laptop), &tree(guest), None, false)[&at]
}

#[test]
fn upload_only_decision_table() {
    let step = |base, laptop, guest| step(SyncDirection::Up, base, laptop, guest);
    let stays = Step::Held(Held::OneWay(SyncDirection::Up));
    assert_eq!(step(None, Some(1), None), Step::ToGuest(0o644));
    assert_eq!(step(Some(1), Some(2), Some(1)), Step::ToGuest(0o644));
    assert_eq!(step(Some(1), None, Some(1)), Step::RemoveGuest);
    for (base, laptop, guest) in [
        (None, None, Some(1)),
        (Some(1), Some(1), Some(2)),
        (Some(1), Some(1), None),
        (Some(1), None, Some(2)),
    ] {
        assert_eq!(step(base, laptop, guest), stays, "{base:?} {laptop:?} {guest:?}");
    }
    assert_eq!(step(Some(1), Some(2), Some(3)), Step::ToGuest(0o644), "the laptop's wins");
    assert_eq!(step(Some(1), Some(2), Some(2)), Step::Adopt);
}

#[test]
fn download_only_decision_table() {
    let step = |base, laptop, guest| step(SyncDirection::Down, base, laptop, guest);
    let stays = Step::Held(Held::OneWay(SyncDirection::Down));
    assert_eq!(step(None, None, Some(1)), Step::ToLaptop(0o644));
    assert_eq!(step(Some(1), Some(1), Some(2)), Step::ToLaptop(0o644));
    assert_eq!(step(Some(1), Some(1), None), Step::RemoveLaptop);
    for (base, laptop, guest) in [
        (None, Some(1), None),
        (Some(1), Some(2), Some(1)),
        (Some(1), None, Some(1)),
        (Some(1), Some(2), None),
    ] {
        assert_eq!(step(base, laptop, guest), stays, "{base:?} {laptop:?} {guest:?}");
    }
    assert_eq!(step(Some(1), Some(2), Some(3)), Step::Held(Held::OtherHere), "none is lost");
    assert_eq!(step(None, Some(1), Some(1)), Step::Adopt);
}

#[test]
fn barriers_restore_deletions_and_accepting_overwrites() {
    let tree = |texts: &[(&str, u8)]| -> Model {
        texts.iter().map(|(name, text)| (path(name), Some(*text))).collect()
    };
    let base = tree(&[("a", 1), ("b", 1)]);
    let laptop = tree(&[("a", 1)]);
    let guest = tree(&[("b", 1)]);
    for (way, at, step) in [
        (SyncDirection::Up, "a", Step::ToGuest(0o644)),
        (SyncDirection::Down, "b", Step::ToLaptop(0o644)),
    ] {
        let steps = plan(&base, &laptop, &guest, Some(way), false);
        assert_eq!(steps[&path(at)], step);
        let held = steps.values().filter(|step| matches!(step, Step::Held(_))).count();
        assert_eq!(held, 1, "the other one waits for its barrier");
    }
    let steps = plan(&base, &tree(&[("b", 2)]), &tree(&[("b", 3)]), None, true);
    assert_eq!(steps[&path("b")], Step::ToLaptop(0o644));
}

/// Returns the subtree at a name.
fn part(model: &Model, top: &str) -> Model {
    let top = path(top);
    let part = model.iter().filter(|(path, _)| **path == top || path.is_below(&top));
    part.map(|(path, text)| (path.clone(), *text)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]
    #[test]
    fn nothing_flows_backwards_and_no_local_edit_is_lost(
        first in prop::collection::vec(edit(), 0..12),
        on_laptop in prop::collection::vec(edit(), 0..8),
        on_guest in prop::collection::vec(edit(), 0..8),
        brings_back in prop::sample::select(vec![None, Some(SyncDirection::Up), Some(SyncDirection::Down)]),
    ) {
        let mut base = Model::new();
        first.iter().for_each(|edit| apply_edit(&mut base, edit));
        let mut laptop = base.clone();
        let mut guest = base.clone();
        on_laptop.iter().for_each(|edit| apply_edit(&mut laptop, edit));
        on_guest.iter().for_each(|edit| apply_edit(&mut guest, edit));

        let steps = plan(&base, &laptop, &guest, brings_back, false);
        let synced = carry_out(&laptop, &guest, &steps);
        prop_assert_eq!(part(&synced.laptop, "a"), part(&laptop, "a"), "{:?}", &steps);
        prop_assert_eq!(part(&synced.guest, "b"), part(&guest, "b"), "{:?}", &steps);
        let was = files(&base);
        let kept = files(&synced.laptop);
        for edit in files(&laptop).difference(&was) {
            prop_assert!(kept.contains(edit), "the laptop's {edit:?} stays in place");
        }
    }
}
