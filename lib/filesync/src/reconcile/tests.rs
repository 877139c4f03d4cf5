//! Properties of plans over random trees: they converge, lose no edit and are idempotent.

mod one_way;

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::content::ContentId;
use crate::decide::Content;

/// A tree of one-byte files; `None` is a directory.
type Model = BTreeMap<TreePath, Option<u8>>;

fn path(text: &str) -> TreePath {
    TreePath::from_bytes(text.as_bytes()).unwrap()
}

fn node(text: Option<u8>) -> Node {
    match text {
        None => Node { what: NodeKind::Directory, mode: 0o755 },
        Some(text) => Node {
            what: NodeKind::File { content: Content::Known(ContentId::of(&[text])), size: 1 },
            mode: 0o644,
        },
    }
}

fn nodes(model: &Model) -> Nodes {
    model.iter().map(|(path, text)| (path.clone(), node(*text))).collect()
}

#[derive(Debug, Clone)]
enum Edit {
    Write(TreePath, u8),
    MakeDirectory(TreePath),
    Remove(TreePath),
}

fn edit() -> impl Strategy<Value = Edit> {
    let path = prop::collection::vec(prop::sample::select(vec!["a", "b", "c"]), 1..4)
        .prop_map(|names| path(&names.join("/")));
    prop_oneof![
        3 => (path.clone(), 0u8..6).prop_map(|(path, text)| Edit::Write(path, text)),
        1 => path.clone().prop_map(Edit::MakeDirectory),
        2 => path.prop_map(Edit::Remove),
    ]
}

fn remove(model: &mut Model, path: &TreePath) {
    model.retain(|other, _| other != path && !other.is_below(path));
}

fn make_parents(model: &mut Model, path: &TreePath) {
    if let Some(parent) = path.parent() {
        make_parents(model, &parent);
        if model.get(&parent).is_none_or(Option::is_some) {
            model.insert(parent, None);
        }
    }
}

fn apply_edit(model: &mut Model, edit: &Edit) {
    match edit {
        Edit::Remove(path) => remove(model, path),
        Edit::Write(path, text) => {
            remove(model, path);
            make_parents(model, path);
            model.insert(path.clone(), Some(*text));
        }
        Edit::MakeDirectory(path) => {
            if model.get(path).is_none_or(Option::is_some) {
                make_parents(model, path);
                model.insert(path.clone(), None);
            }
        }
    }
}

/// Plans over the whole trees.
fn plan(base: &Nodes, laptop: &Nodes, guest: &Nodes) -> BTreeMap<TreePath, Step> {
    let files = base.values().filter(|node| node.what != NodeKind::Directory).count();
    reconcile(
        base,
        laptop,
        guest,
        PlanContext {
            git_locked: false,
            accepted: &|_| false,
            files: &|| files,
            removed: 0,
            kept_by_git: &|_| false,
            ways: &DirectionRules::default(),
            brings_back: None,
            has_worktree: &|_| true,
        },
    )
}

#[test]
fn new_files_are_uploaded_into_a_directory_whose_deletion_is_held() {
    let path = |text: &str| TreePath::from_bytes(text.as_bytes()).unwrap();
    let file = |size| Node { what: NodeKind::File { content: Content::Base, size }, mode: 0o644 };
    let directory = || Node { what: NodeKind::Directory, mode: 0o755 };
    let mut base: Nodes = (0..200).map(|n| (path(&format!("d/{n}")), file(1))).collect();
    base.insert(path("d"), directory());
    base.insert(path("e"), directory());
    base.insert(path("e/1"), file(1));
    let mut laptop = base.clone();
    laptop.insert(path("d/new"), file(2));
    let context = PlanContext {
        git_locked: false,
        accepted: &|_| false,
        files: &|| 201,
        removed: 0,
        kept_by_git: &|_| false,
        ways: &DirectionRules::default(),
        brings_back: None,
        has_worktree: &|_| true,
    };
    let steps = reconcile(&base, &laptop, &Nodes::new(), context);
    assert_eq!(steps[&path("d")], Step::ToGuest(0o755));
    assert_eq!(steps[&path("d/new")], Step::ToGuest(0o644));
    for held in ["d/7", "e", "e/1"] {
        assert_eq!(steps[&path(held)], Step::Held(Held::MassDeletion), "{held}");
    }
}

/// Plans over the unsettled region only.
fn plan_in_part(base: &Nodes, laptop: &Nodes, guest: &Nodes) -> BTreeMap<TreePath, Step> {
    let settled =
        |row: &Row<'_, Node, Node, Node>| row.1.is_some() && row.1 == row.2 && row.2 == row.3;
    let all = || zip_trees(base, laptop, guest);
    let unsettled = all().filter(|row| !settled(row)).map(|row| row.0.clone()).collect();
    let is_directory = |path: &TreePath| {
        [laptop, guest]
            .iter()
            .all(|tree| tree.get(path).is_some_and(|node| node.what == NodeKind::Directory))
    };
    let region = region(&unsettled, base, laptop, guest, is_directory);
    let part = |tree: &Nodes| -> Nodes {
        tree.iter()
            .filter(|(path, _)| region.contains(path))
            .map(|(p, n)| (p.clone(), n.clone()))
            .collect()
    };
    let files = base.values().filter(|node| node.what != NodeKind::Directory).count();
    let context = PlanContext {
        git_locked: false,
        accepted: &|_| false,
        files: &|| files,
        removed: 0,
        kept_by_git: &|_| false,
        ways: &DirectionRules::default(),
        brings_back: None,
        has_worktree: &|_| true,
    };
    let mut steps = reconcile(&part(base), &part(laptop), &part(guest), context);
    steps.extend(
        all().filter(|row| !region.contains(row.0)).map(|row| (row.0.clone(), Step::Adopt)),
    );
    steps
}

struct Synced {
    laptop: Model,
    guest: Model,
    conflict_copies: Vec<(TreePath, u8)>,
}

/// Applies a plan as the two ends do: deletions bottom-up, then the rest top-down.
fn carry_out(laptop: &Model, guest: &Model, steps: &BTreeMap<TreePath, Step>) -> Synced {
    let mut out =
        Synced { laptop: laptop.clone(), guest: guest.clone(), conflict_copies: Vec::new() };
    for (path, step) in steps.iter().rev() {
        match step {
            Step::RemoveGuest => take_away(&mut out.guest, path),
            Step::RemoveLaptop => take_away(&mut out.laptop, path),
            Step::Conflict => {
                if let Some(Some(text)) = guest.get(path) {
                    out.conflict_copies.push((path.clone(), *text));
                }
                if !guest.get(path).is_some_and(Option::is_none)
                    || !laptop.get(path).is_some_and(Option::is_none)
                {
                    take_away(&mut out.guest, path);
                }
            }
            Step::ToGuest(_)
                if guest.get(path).is_some_and(Option::is_none) != laptop[path].is_none() =>
            {
                take_away(&mut out.guest, path);
            }
            Step::ToLaptop(_)
                if laptop.get(path).is_some_and(Option::is_none) != guest[path].is_none() =>
            {
                take_away(&mut out.laptop, path);
            }
            _ => {}
        }
    }
    for (path, step) in steps {
        match step {
            Step::ToGuest(_) => put(&mut out.guest, path, laptop[path]),
            Step::ToLaptop(_) => put(&mut out.laptop, path, guest[path]),
            Step::Conflict if laptop.contains_key(path) => put(&mut out.guest, path, laptop[path]),
            Step::Compare => panic!("everything is known here"),
            _ => {}
        }
    }
    out
}

fn take_away(model: &mut Model, path: &TreePath) {
    assert!(!model.keys().any(|other| other.is_below(path)), "{path} is not empty");
    model.remove(path);
}

fn put(model: &mut Model, path: &TreePath, text: Option<u8>) {
    if let Some(parent) = path.parent() {
        assert_eq!(model.get(&parent), Some(&None), "{path} has a directory to be in");
    }
    model.insert(path.clone(), text);
}

fn files(model: &Model) -> BTreeSet<(TreePath, u8)> {
    model.iter().filter_map(|(path, text)| text.map(|text| (path.clone(), text))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]
    #[test]
    fn plans_converge_and_lose_no_edit(
        first in prop::collection::vec(edit(), 0..12),
        on_laptop in prop::collection::vec(edit(), 0..8),
        on_guest in prop::collection::vec(edit(), 0..8),
    ) {
        let mut base = Model::new();
        first.iter().for_each(|edit| apply_edit(&mut base, edit));
        let mut laptop = base.clone();
        let mut guest = base.clone();
        on_laptop.iter().for_each(|edit| apply_edit(&mut laptop, edit));
        on_guest.iter().for_each(|edit| apply_edit(&mut guest, edit));

        let base_nodes = nodes(&base);
        let ours = nodes(&laptop);
        let theirs = nodes(&guest);
        let steps = plan(&base_nodes, &ours, &theirs);
        prop_assert_eq!(&steps, &plan_in_part(&base_nodes, &ours, &theirs), "the part is enough");
        let synced = carry_out(&laptop, &guest, &steps);

        prop_assert_eq!(&synced.laptop, &synced.guest, "both sides agree");
        let was = files(&base);
        let kept = files(&synced.laptop);
        for edit in files(&laptop).difference(&was) {
            prop_assert!(kept.contains(edit), "the laptop's {edit:?} stays in place");
        }
        for edit in files(&guest).difference(&was) {
            prop_assert!(kept.contains(edit) || synced.conflict_copies.contains(edit), "{edit:?} is kept");
        }
        for file in &was {
            if files(&laptop).contains(file) && files(&guest).contains(file) {
                prop_assert!(kept.contains(file) || synced.conflict_copies.contains(file), "{file:?} was not modified");
            }
        }
        let rest = plan(&nodes(&synced.laptop), &nodes(&synced.laptop), &nodes(&synced.guest));
        prop_assert!(rest.values().all(|step| *step == Step::Adopt), "a second plan is empty");
    }

    #[test]
    fn touched_files_are_compared_before_anything_conflicts(
        first in prop::collection::vec(edit(), 0..12),
        edits in prop::collection::vec(edit(), 0..8),
    ) {
        let mut base = Model::new();
        first.iter().for_each(|edit| apply_edit(&mut base, edit));
        let mut edited = base.clone();
        edits.iter().for_each(|edit| apply_edit(&mut edited, edit));
        let base = nodes(&base);
        let edited = nodes(&edited);
        let mut touched = base.clone();
        for node in touched.values_mut() {
            if let NodeKind::File { content, .. } = &mut node.what {
                *content = Content::Unread;
            }
        }
        for steps in [plan(&base, &edited, &touched), plan(&base, &touched, &edited)] {
            let has = |wanted: Step| steps.values().any(|step| *step == wanted);
            prop_assert!(has(Step::Compare) || !has(Step::Conflict), "{steps:?}");
        }
    }
}

#[test]
fn a_mass_deletion_by_the_guest_is_held_and_one_by_the_laptop_is_not() {
    let full: Model = (0..200).map(|n| (path(&format!("f{n}")), Some(1))).collect();
    let few: Model = full.clone().into_iter().take(90).collect();
    let by_guest = plan(&nodes(&full), &nodes(&full), &nodes(&few));
    let held = by_guest.values().filter(|step| **step == Step::Held(Held::MassDeletion)).count();
    assert_eq!(held, 110);
    let by_laptop = plan(&nodes(&full), &nodes(&few), &nodes(&full));
    assert_eq!(by_laptop.values().filter(|step| **step == Step::RemoveGuest).count(), 110);
}

fn one(path_text: &str, base: Option<Node>, laptop: Option<Node>, guest: Option<Node>) -> Step {
    let tree = |node: Option<Node>| node.into_iter().map(|node| (path(path_text), node)).collect();
    plan(&tree(base), &tree(laptop), &tree(guest))[&path(path_text)]
}

#[test]
fn guarded_paths_are_uploaded_but_never_downloaded() {
    let a = node(Some(1));
    let b = node(Some(2));
    let hook = ".git/hooks/pre-commit";
    assert_eq!(one(hook, None, None, Some(a.clone())), Step::Held(Held::Git));
    assert_eq!(one(hook, Some(a.clone()), Some(a.clone()), None), Step::Held(Held::Git));
    assert_eq!(one(hook, Some(a.clone()), Some(b.clone()), Some(a.clone())), Step::ToGuest(0o644));
    assert_eq!(one(hook, None, Some(a.clone()), Some(b.clone())), Step::Held(Held::Git));
    assert_eq!(one(".git", None, None, Some(a.clone())), Step::Held(Held::Git), "a gitdir file");
    assert_eq!(one("x/HEAD", None, None, Some(a.clone())), Step::Held(Held::Git));
    assert_eq!(
        one("x/HEAD", Some(a.clone()), Some(a.clone()), Some(b.clone())),
        Step::ToLaptop(0o644)
    );
    let link = |target: &str| Node { what: NodeKind::Symlink(target.into()), mode: 0 };
    assert_eq!(one("l", None, None, Some(link("/etc"))), Step::Held(Held::Symlink));
    assert_eq!(one("l", None, None, Some(link("a/b"))), Step::ToLaptop(0));
    assert_eq!(one("l", None, Some(link("/etc")), None), Step::ToGuest(0), "data on the way up");
    assert_eq!(
        one(".git/index", Some(a.clone()), Some(a.clone()), Some(b.clone())),
        Step::Held(Held::UpOnly)
    );
    assert_eq!(
        one(".git/index", Some(a), Some(b.clone()), Some(node(Some(3)))),
        Step::ToGuest(0o644)
    );
}

#[test]
fn a_shared_linked_worktree_syncs_its_head() {
    let at = |name: &str| path(&format!(".git/worktrees/w/{name}"));
    let tree = |texts: &[(&str, u8)]| -> Nodes {
        texts.iter().map(|(name, text)| (at(name), node(Some(*text)))).collect()
    };
    let local = tree(&[("HEAD", 1), ("commondir", 1), ("gitdir", 1), ("index", 1)]);
    let remote = tree(&[("HEAD", 2), ("commondir", 2), ("gitdir", 2), ("index", 2)]);
    let guarded = Step::Held(Held::Git);
    let up_only = Step::Held(Held::UpOnly);
    let steps: Vec<Step> = plan(&local, &local, &remote).into_values().collect();
    assert_eq!(steps, [Step::ToLaptop(0o644), guarded, up_only, up_only]);
    let context = PlanContext {
        git_locked: false,
        accepted: &|_| false,
        files: &|| local.len(),
        removed: 0,
        kept_by_git: &|_| false,
        ways: &DirectionRules::default(),
        brings_back: None,
        has_worktree: &|_| false,
    };
    for remote in [&remote, &tree(&[("commondir", 1), ("gitdir", 1), ("index", 1)])] {
        let steps = reconcile(&local, &local, remote, context);
        assert_eq!(steps[&at("HEAD")], guarded, "its files are elsewhere");
    }
    let steps: Vec<Step> = plan(&Nodes::new(), &Nodes::new(), &remote).into_values().collect();
    assert_eq!(steps, [guarded, guarded, guarded, up_only], "it was made there");
    let removed_remotely = plan(&local, &local, &Nodes::new());
    assert!(removed_remotely.values().all(|step| *step == guarded), "{removed_remotely:?}");
    let remote = tree(&[("HEAD", 1), ("commondir", 1), ("gitdir", 1), ("index", 2)]);
    let removed_locally = plan(&local, &Nodes::new(), &remote);
    assert!(removed_locally.values().all(|step| *step == Step::RemoveGuest), "{removed_locally:?}");
}

#[test]
fn only_accepted_paths_are_downloaded() {
    let hook = path(".git/hooks/pre-commit");
    let other = path(".envrc");
    let guest: Nodes = [&hook, &other].map(|path| (path.clone(), node(Some(1)))).into();
    let accepted = |path: &TreePath| *path == hook;
    let context = PlanContext {
        git_locked: false,
        accepted: &accepted,
        files: &|| 0,
        removed: 0,
        kept_by_git: &|_| false,
        ways: &DirectionRules::default(),
        brings_back: None,
        has_worktree: &|_| true,
    };
    let steps = reconcile(&Nodes::new(), &Nodes::new(), &guest, context);
    assert_eq!(steps[&hook], Step::ToLaptop(0o644));
    assert_eq!(steps[&other], Step::Held(Held::Tool));
}

#[test]
fn a_directory_replaced_by_a_held_symlink_keeps_the_laptops_files() {
    let mut laptop = nodes(&[(path("d"), None), (path("d/f"), Some(1))].into());
    let base = laptop.clone();
    let guest: Nodes =
        [(path("d"), Node { what: NodeKind::Symlink(b"/etc".to_vec()), mode: 0 })].into();
    let steps = plan(&base, &laptop, &guest);
    assert!(steps.values().all(|step| *step == Step::Held(Held::Symlink)), "{steps:?}");
    laptop.insert(path("d/g"), node(Some(2)));
    let steps = plan(&base, &laptop, &guest);
    assert!(steps.values().all(|step| *step == Step::Held(Held::Symlink)), "{steps:?}");
}

#[test]
fn config_is_guarded_when_the_folder_is_a_bare_repository() {
    let laptop: Model =
        [(path("HEAD"), Some(1)), (path("config"), Some(2)), (path("objects"), None)].into();
    let mut guest = laptop.clone();
    for file in ["config", "objects/1"] {
        apply_edit(&mut guest, &Edit::Write(path(file), 3));
    }
    let laptop = nodes(&laptop);
    let guest = nodes(&guest);
    for steps in [plan(&laptop, &laptop, &guest), plan_in_part(&laptop, &laptop, &guest)] {
        assert_eq!(steps[&path("config")], Step::Held(Held::Git));
        assert_eq!(steps[&path("objects/1")], Step::ToLaptop(0o644));
    }
}

#[test]
fn objects_that_complete_a_bare_repository_are_guarded() {
    // The guest has removed `objects` and then written `config`, which was no longer guarded.
    let laptop: Model =
        [(path("r"), None), (path("r/HEAD"), Some(1)), (path("r/config"), Some(2))].into();
    let mut guest = laptop.clone();
    for file in ["r/objects/1", "other/objects/1"] {
        apply_edit(&mut guest, &Edit::Write(path(file), 3));
    }
    let laptop = nodes(&laptop);
    let guest = nodes(&guest);
    for steps in [plan(&laptop, &laptop, &guest), plan_in_part(&laptop, &laptop, &guest)] {
        assert_eq!(steps[&path("r/objects")], Step::Held(Held::Git));
        assert_eq!(steps[&path("r/objects/1")], Step::Held(Held::Git));
        assert_eq!(steps[&path("other/objects/1")], Step::ToLaptop(0o644));
    }
}
