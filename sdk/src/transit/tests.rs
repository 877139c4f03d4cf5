//! Explores every interleaving of two movers with a model of the clusters. A mover can crash or be
//! aborted between any two reads or writes, and be replaced by one with either goal.

use std::collections::HashSet;

use super::decision::{Destination, End, Goal, Memory, Next, Source, Step, next};

/// The number of copies that the explored movers may create, and of the user's writes.
const COPIES: usize = 2;
const WRITES: u8 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Fault {
    None,
    /// The source accepts STAY for any copy.
    StayWithoutId,
    /// The destination accepts VOID after ARRIVE.
    VoidAfterArrive,
    /// The destination's node accepts a round after it has installed the disk.
    WriteAfterInstall,
    /// The source accepts STAY from a mover that has not seen PREPARE.
    StayAfterPrepare,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Replica {
    cluster: u8,
    has_arrived: bool,
    /// It has moved on to a third cluster, where no mover sees it.
    has_left: bool,
    /// The number of writes that its installed disk has.
    disk: Option<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct World {
    fault: Fault,
    has_source: bool,
    leaving: Option<(u8, usize)>,
    is_prepared: bool,
    is_running: bool,
    writes: u8,
    /// Indexed by id. The last one is spare, for the mover that repairs.
    copies: [Option<Replica>; COPIES + 1],
    created: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Position {
    Start,
    Read(Source<usize>),
    /// The step, its copy, and whether the source was prepared when it was read.
    Decided(Step, usize, bool),
    /// It has a checkpoint with this many writes, and has yet to send it.
    Sending(Step, usize, u8),
    Ended(End),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Mover {
    cluster: u8,
    goal: Goal,
    memory: Memory<usize>,
    position: Position,
}

impl World {
    fn named(&self, cluster: u8) -> Option<usize> {
        (0..=COPIES).find(|id| self.visible(*id).is_some_and(|copy| copy.cluster == cluster))
    }

    fn visible(&self, id: usize) -> Option<Replica> {
        self.copies[id].filter(|copy| !copy.has_left)
    }

    fn usable(&self) -> usize {
        let arrived = self.copies.iter().flatten().filter(|copy| copy.has_arrived);
        arrived.count() + usize::from(self.has_source && self.leaving.is_none())
    }

    fn check(&self) -> Result<(), &'static str> {
        let mut arrived = self.copies.iter().flatten().filter(|copy| copy.has_arrived).peekable();
        if self.usable() > 1 {
            Err("two usable copies")
        } else if !self.has_source && arrived.peek().is_none() {
            Err("no copy")
        } else if arrived.any(|copy| copy.disk != Some(self.writes) || self.is_running) {
            Err("a lost write")
        } else {
            Ok(())
        }
    }

    /// Applies a write as the cluster does. A refused one changes nothing.
    fn apply(&mut self, step: Step, cluster: u8, id: usize, saw_prepare: bool) {
        let is_ours = self.leaving == Some((cluster, id));
        let has_missed_prepare =
            self.is_prepared && !saw_prepare && self.fault != Fault::StayAfterPrepare;
        let copy = &mut self.copies[id];
        match step {
            Step::Leave if self.has_source && self.leaving.is_none() => {
                self.leaving = Some((cluster, id));
            }
            Step::Stop if self.leaving.is_some() => self.is_running = false,
            Step::Arrive => copy.iter_mut().for_each(|copy| copy.has_arrived = true),
            Step::Void => {
                copy.take_if(|copy| !copy.has_arrived || self.fault == Fault::VoidAfterArrive);
            }
            Step::Finish if is_ours => (self.has_source, self.leaving) = (false, None),
            Step::Prepare if is_ours => self.is_prepared = true,
            Step::Stay if is_ours && !has_missed_prepare || self.fault == Fault::StayWithoutId => {
                (self.leaving, self.is_prepared) = (None, false);
            }
            _ => {}
        }
    }

    /// Returns the worlds after the user or the source's node has acted.
    fn by_others(self) -> Vec<Self> {
        let is_usable = self.has_source && self.leaving.is_none();
        let write = Self { writes: self.writes + 1, ..self };
        let toggle = Self { is_running: !self.is_running, ..self };
        let writes = (self.is_running && self.writes < WRITES).then_some(write);
        let toggles = (self.is_running || is_usable).then_some(toggle);
        let mut moved_on = self;
        moved_on.copies.iter_mut().flatten().for_each(|copy| copy.has_left = copy.has_arrived);
        writes.into_iter().chain(toggles).chain([moved_on]).collect()
    }
}

impl Mover {
    fn new(cluster: u8, goal: Goal) -> Self {
        Self { cluster, goal, memory: Memory::default(), position: Position::Start }
    }

    /// Performs one read or one write.
    fn advance(&mut self, world: &mut World) {
        self.position = match self.position {
            Position::Start => Position::Read(match world.leaving {
                _ if !world.has_source => Source::Gone,
                None => Source::Usable,
                Some((cluster, _)) if cluster != self.cluster => Source::Elsewhere,
                Some((_, copy)) => Source::Leaving {
                    copy,
                    is_stopped: !world.is_running,
                    is_prepared: world.is_prepared,
                },
            }),
            Position::Read(source) => {
                let id = match source {
                    Source::Leaving { copy, .. } => Some(copy),
                    _ => world.named(self.cluster),
                };
                let destination = match id.and_then(|id| Some((id, world.visible(id)?))) {
                    Some((id, copy)) if copy.has_arrived => Destination::Arrived(id),
                    Some((id, _)) => Destination::Arriving(id),
                    None => Destination::Absent,
                };
                let saw_prepare = matches!(source, Source::Leaving { is_prepared: true, .. });
                match next(&source, &destination, self.goal, &self.memory) {
                    Next::Step(step) => {
                        Position::Decided(step, id.unwrap_or_default(), saw_prepare)
                    }
                    Next::End(end) => Position::Ended(end),
                }
            }
            Position::Decided(Step::Create, ..) => {
                if world.named(self.cluster).is_none() {
                    let copy = Replica {
                        cluster: self.cluster,
                        has_arrived: false,
                        has_left: false,
                        disk: None,
                    };
                    world.copies[world.created] = Some(copy);
                    self.memory.done = Some((Step::Create, world.created));
                    world.created += 1;
                }
                Position::Start
            }
            Position::Decided(step @ (Step::Copy | Step::CopyRest), id, _) if world.has_source => {
                Position::Sending(step, id, world.writes)
            }
            Position::Decided(step, id, saw_prepare) => {
                let existed = world.copies[id].is_some();
                world.apply(step, self.cluster, id, saw_prepare);
                if existed && world.copies[id].is_none() {
                    self.memory.done = Some((Step::Void, id));
                }
                Position::Start
            }
            Position::Sending(step, id, writes) => {
                // The node may not know yet that the copy has arrived.
                if let Some(copy) = &mut world.copies[id] {
                    match copy.disk {
                        None if step == Step::CopyRest => copy.disk = Some(writes),
                        Some(_) if world.fault == Fault::WriteAfterInstall => {
                            copy.disk = Some(writes);
                        }
                        _ => {}
                    }
                    self.memory.done = Some((step, id));
                }
                Position::Start
            }
            ended @ Position::Ended(_) => ended,
        };
    }

    /// Runs alone to the end.
    fn finish(mut self, world: &mut World) -> Result<End, &'static str> {
        for _ in 0..64 {
            self.advance(world);
            world.check()?;
            if let Position::Ended(end) = self.position {
                return Ok(end);
            }
        }
        Err("a mover that never ends")
    }
}

/// Checks that either goal leads from a world to one usable sandbox, and to nothing else.
fn check_repair(world: World, clusters: [u8; 2]) -> Result<(), &'static str> {
    for goal in [Goal::Move, Goal::Cancel] {
        let mut world = world;
        let was_committed = world.copies.iter().flatten().any(|copy| copy.has_arrived);
        let first = world.leaving.map_or(clusters[0], |(cluster, _)| cluster);
        let is_in_doubt =
            world.is_prepared && world.leaving.is_some_and(|(_, id)| world.visible(id).is_none());
        let end = Mover::new(first, goal).finish(&mut world)?;
        if is_in_doubt && end == End::InDoubt {
            continue;
        }
        for cluster in clusters {
            Mover::new(cluster, Goal::Cancel).finish(&mut world)?;
        }
        let records = world.copies.iter().flatten().count() + usize::from(world.has_source);
        let has_moved = goal == Goal::Move || was_committed;
        let is_reported = match end {
            End::Moved => has_moved,
            End::Stayed => !has_moved,
            End::Gone => world.named(first).is_none(),
            End::Elsewhere | End::Duplicate | End::InDoubt => false,
        };
        if world.usable() != 1 || records != 1 || world.has_source == has_moved || !is_reported {
            return Err("a repair that does not end with one copy in the right place");
        }
    }
    Ok(())
}

/// Returns the number of reachable states, or the first violation.
fn explore(fault: Fault, clusters: [u8; 2]) -> Result<usize, &'static str> {
    let world = World {
        fault,
        has_source: true,
        leaving: None,
        is_prepared: false,
        is_running: true,
        writes: 0,
        copies: [None; COPIES + 1],
        created: 0,
    };
    let first = (world, clusters.map(|cluster| Mover::new(cluster, Goal::Move)));
    let mut seen = HashSet::from([first]);
    let mut worlds = HashSet::new();
    let mut queue = vec![first];
    while let Some((world, movers)) = queue.pop() {
        if worlds.insert(world) {
            world.check()?;
            check_repair(world, clusters)?;
        }
        let mut found: Vec<_> = world.by_others().into_iter().map(|it| (it, movers)).collect();
        for index in 0..2 {
            let mut state = (world, movers);
            state.1[index].advance(&mut state.0);
            found.extend((state.0.created <= COPIES).then_some(state));
            for goal in [Goal::Move, Goal::Cancel] {
                let mut restarted = movers;
                restarted[index] = Mover::new(clusters[index], goal);
                found.push((world, restarted));
            }
        }
        queue.extend(found.into_iter().filter(|state| seen.insert(*state)));
    }
    Ok(seen.len())
}

#[test]
fn two_movers_to_one_cluster_leave_one_usable_copy() {
    assert!(explore(Fault::None, [0, 0]).unwrap() > 10_000);
}

#[test]
fn two_movers_to_different_clusters_leave_one_usable_copy() {
    assert!(explore(Fault::None, [0, 1]).unwrap() > 10_000);
}

#[test]
fn each_precondition_of_the_clusters_is_needed() {
    for fault in [
        Fault::StayWithoutId,
        Fault::VoidAfterArrive,
        Fault::WriteAfterInstall,
        Fault::StayAfterPrepare,
    ] {
        assert!(explore(fault, [0, 0]).is_err(), "{fault:?}");
    }
}
