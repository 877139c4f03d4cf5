//! What watchers are told, and what those are told that come back.

use towline_proto::ids::NodeId;
use towline_proto::v1::{Sandbox, SandboxRecord, SandboxSpec};

use super::*;

fn id(n: u8) -> SandboxId {
    SandboxId::from_bytes([n; 16])
}

fn caller(name: &str) -> Caller {
    Caller { role: Role::User, name: name.to_owned() }
}

/// A state with these sandboxes, each of which changed in a step of its own.
struct World {
    state: State,
    watch_cache: WatchCache,
}

impl World {
    fn new() -> Self {
        Self { state: State::default(), watch_cache: WatchCache::default() }
    }

    fn make(&mut self, n: u8, owner: &str) -> Vec<Effect> {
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
        self.watch_cache.tell(&self.state, &changes)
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
fn who_comes_back_hears_what_changed_since_and_only_what_is_his() {
    let mut world = World::new();
    world.make(1, "ada");
    world.make(2, "bob");
    assert_eq!(world.watch("ada", 0), "everything s1 @2");
    let told = world.make(3, "ada");
    assert!(
        matches!(&told[..], [Effect::WatchEvents(WatchId(1), events)] if text(events) == "s3 @3")
    );
    assert!(world.make(4, "bob").is_empty(), "what is another's is no news");
    world.changed(3);
    assert_eq!(world.watch("ada", 2), "s3 @5", "once, as it is now");
    assert_eq!(world.watch("ada", 5), "@5");
    assert_eq!(world.watch("ada", 9), "everything s1 s3 @5", "a revision that never was");
}

#[test]
fn what_is_gone_is_told_and_what_is_forgotten_is_told_anew() {
    let mut world = World::new();
    world.make(1, "ada");
    world.make(2, "ada");
    let gone = world.state.sandboxes.get(id(1)).unwrap().sandbox.clone().unwrap();
    world.state = State { revision: 2, ..State::default() };
    world.state.revision += 1;
    let changes = Changes { removed: vec![gone], ..Default::default() };
    world.watch_cache.tell(&world.state, &changes);
    assert_eq!(world.watch("ada", 2), "-s1 @3");
    assert_eq!(world.watch("bob", 2), "@3");
    for _ in 0..KEPT_MAX {
        world.changed(9);
    }
    assert_eq!((world.watch_cache.kept.len(), world.watch_cache.kept_size), (KEPT_MAX, KEPT_MAX));
    assert!(world.watch("ada", 2).starts_with("everything"));
    world.watch_cache.restart(world.state.revision);
    assert!(world.watch("ada", 5000).starts_with("everything"), "nothing is known of before");
}
