//! Tests of watch events and of resuming from a bookmark.

use towline_proto::ids::NodeId;
use towline_proto::v1::{Sandbox, SandboxRecord, SandboxSpec};

use super::*;

fn id(n: u8) -> SandboxId {
    SandboxId::from_bytes([n; 16])
}

fn caller(name: &str) -> Caller {
    Caller { role: Role::User, name: name.to_owned() }
}

/// A state and its cache. Each sandbox change is one batch.
struct World {
    state: State,
    watch_cache: WatchCache,
}

impl World {
    fn new() -> Self {
        Self { state: State::default(), watch_cache: WatchCache::default() }
    }

    fn create(&mut self, n: u8, owner: &str) -> Vec<Effect> {
        let sandbox = Sandbox {
            id: id(n).to_vec(),
            owner: owner.to_owned(),
            node_id: NodeId::from_bytes([1; 16]).to_vec(),
            spec: Some(SandboxSpec { name: format!("s{n}"), ..Default::default() }),
            ..Default::default()
        };
        let record = SandboxRecord { sandbox: Some(sandbox), ..Default::default() };
        self.state.sandboxes.insert(record).unwrap();
        self.changed(n)
    }

    fn changed(&mut self, n: u8) -> Vec<Effect> {
        self.state.revision += 1;
        let changes = Changes { sandboxes: BTreeSet::from([id(n)]), ..Default::default() };
        self.watch_cache.notify(&self.state, &changes)
    }

    fn watch(&mut self, name: &str, after: u64) -> String {
        let events = self.watch_cache.add(WatchId(after + 1), caller(name), after, &self.state);
        text(&events)
    }
}

fn text(events: &[v1::WatchEvent]) -> String {
    let words = events.iter().map(|event| match event.event.as_ref().unwrap() {
        Event::Everything(_) => "everything".to_owned(),
        Event::Changed(sandbox) => sandbox.spec.clone().unwrap().name,
        Event::Removed(id) => format!("-s{}", id[0]),
        Event::Bookmark(revision) => format!("@{revision}"),
    });
    words.collect::<Vec<_>>().join(" ")
}

#[test]
fn resumed_watch_gets_only_its_own_missed_changes() {
    let mut world = World::new();
    world.create(1, "ada");
    world.create(2, "bob");
    assert_eq!(world.watch("ada", 0), "everything s1 @2");
    let effects = world.create(3, "ada");
    assert!(
        matches!(&effects[..], [Effect::WatchEvents(WatchId(1), events)] if text(events) == "s3 @3")
    );
    assert!(world.create(4, "bob").is_empty(), "other users' changes are hidden");
    world.changed(3);
    assert_eq!(world.watch("ada", 2), "s3 @5", "one event with the latest state");
    assert_eq!(world.watch("ada", 5), "@5");
    assert_eq!(world.watch("ada", 9), "everything s1 s3 @5", "a future revision");
}

#[test]
fn removals_are_replayed_and_compaction_forces_a_full_list() {
    let mut world = World::new();
    world.create(1, "ada");
    world.create(2, "ada");
    let gone = world.state.sandboxes.get(id(1)).unwrap().sandbox.clone().unwrap();
    world.state = State { revision: 2, ..State::default() };
    world.state.revision += 1;
    let changes = Changes { removed: vec![gone], ..Default::default() };
    world.watch_cache.notify(&world.state, &changes);
    assert_eq!(world.watch("ada", 2), "-s1 @3");
    assert_eq!(world.watch("bob", 2), "@3");
    for _ in 0..CACHED_CHANGES_MAX {
        world.changed(9);
    }
    assert_eq!(
        (world.watch_cache.batches.len(), world.watch_cache.size),
        (CACHED_CHANGES_MAX, CACHED_CHANGES_MAX)
    );
    assert!(world.watch("ada", 2).starts_with("everything"));
    world.watch_cache.restart(world.state.revision);
    assert!(world.watch("ada", 5000).starts_with("everything"), "the cache is empty");
}
