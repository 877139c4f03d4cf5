//! The decision under random orders, crashes, lost disks and lost messages.

use super::*;

/// A deterministic generator (SplitMix64).
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ (mixed >> 31)) % bound as u64).unwrap()
    }
}

enum Process {
    Down,
    Asking {
        formation: Formation,
        period: u64,
        round: Round,
    },
    Founding,
    /// Joining through these members, with the keys of a cluster once they are on their way.
    Joining(Vec<String>, Option<u64>),
    Serving,
}

struct World {
    addresses: Vec<String>,
    processes: Vec<Process>,
    /// The cluster whose keys each disk holds.
    disks: Vec<Option<u64>>,
    random: Random,
    next_id: u64,
    founded: usize,
    /// Found after one round, to show that the simulation finds a wrong rule.
    is_hasty: bool,
}

impl World {
    fn new(size: usize, seed: u64) -> Self {
        Self {
            addresses: (0..size).map(|index| index.to_string()).collect(),
            processes: (0..size).map(|_| Process::Down).collect(),
            disks: vec![None; size],
            random: Random(seed),
            next_id: 0,
            founded: 0,
            is_hasty: false,
        }
    }

    fn start(&mut self, index: usize) -> Process {
        if self.disks[index].is_some() {
            return Process::Serving;
        }
        self.next_id += 1;
        let own = &self.addresses[index];
        let formation = Formation::new(own, own, self.addresses.clone());
        Process::Asking { formation, period: self.next_id, round: Vec::new() }
    }

    fn ask(&self, peer: usize) -> Seen {
        match &self.processes[peer] {
            Process::Down => Seen::Unknown("down".into()),
            Process::Asking { period, .. } => Seen::Empty {
                period: period.to_be_bytes().to_vec(),
                name: peer.to_string(),
                initial_members: self.addresses.clone(),
            },
            Process::Founding | Process::Joining(..) => Seen::Busy,
            Process::Serving => Seen::Member(self.disks[peer].unwrap().to_string()),
        }
    }

    /// Runs one atomic step of one member. Its message, if any, is lost if `is_cut_off`.
    fn step(&mut self, index: usize, is_cut_off: bool) {
        self.processes[index] = match std::mem::replace(&mut self.processes[index], Process::Down) {
            Process::Down => self.start(index),
            Process::Asking { formation, period, mut round } => {
                match (0..self.disks.len()).filter(|peer| *peer != index).nth(round.len()) {
                    Some(peer) => {
                        let lost = Seen::Unknown("cut off".into());
                        round.push((
                            peer.to_string(),
                            if is_cut_off { lost } else { self.ask(peer) },
                        ));
                        Process::Asking { formation, period, round }
                    }
                    None => self.decide(formation, period, round),
                }
            }
            Process::Founding => {
                (self.next_id, self.founded) = (self.next_id + 1, self.founded + 1);
                self.disks[index] = Some(self.next_id);
                Process::Serving
            }
            Process::Joining(through, None) => {
                let peer: usize = through[self.random.below(through.len())].parse().unwrap();
                match self.processes[peer] {
                    Process::Serving if !is_cut_off => Process::Joining(through, self.disks[peer]),
                    _ => self.start(index),
                }
            }
            Process::Joining(_, keys) => {
                self.disks[index] = keys;
                Process::Serving
            }
            Process::Serving => Process::Serving,
        };
    }

    fn decide(&self, mut formation: Formation, period: u64, round: Round) -> Process {
        match formation.decide(round) {
            Step::Found => Process::Founding,
            Step::Confirm if self.is_hasty => Process::Founding,
            Step::Join(through) => Process::Joining(through, None),
            Step::Confirm | Step::Wait(_) => {
                Process::Asking { formation, period, round: Vec::new() }
            }
        }
    }

    /// Runs bursts of steps with faults. Returns whether two clusters ever existed at once.
    fn splits(&mut self, loses_disks: bool) -> bool {
        (0..400).any(|_| {
            let index = self.random.below(self.disks.len());
            match self.random.below(10) {
                0 => self.processes[index] = Process::Down,
                1 | 2 if loses_disks => {
                    (self.processes[index], self.disks[index]) = (Process::Down, None);
                    self.step(index, false);
                }
                fault => (0..=self.random.below(5)).for_each(|_| self.step(index, fault == 3)),
            }
            self.disks.iter().flatten().collect::<BTreeSet<_>>().len() > 1
        })
    }

    /// Runs without faults, and checks that all members end up in one cluster.
    fn converge(&mut self) {
        let size = self.disks.len();
        (0..40 * size).for_each(|turn| self.step(turn % size, false));
        assert!(self.processes.iter().all(|process| matches!(process, Process::Serving)));
        assert!(self.disks.iter().all(|disk| *disk == self.disks[0]));
    }
}

#[test]
fn any_order_of_starts_crashes_and_partitions_founds_exactly_one_cluster() {
    for (size, seed) in (1..=5).flat_map(|size| (0..40).map(move |seed| (size, seed))) {
        let mut world = World::new(size, seed);
        assert!(!world.splits(false), "size {size}, seed {seed}");
        world.converge();
        assert_eq!(world.founded, 1, "size {size}, seed {seed}");
    }
}

#[test]
fn no_cluster_is_founded_while_a_disk_holds_one() {
    for (size, seed) in (2..=4).flat_map(|size| (0..SEEDS).map(move |seed| (size, seed))) {
        let mut world = World::new(size, seed);
        assert!(!world.splits(true), "size {size}, seed {seed}");
        world.converge();
    }
}

const SEEDS: u64 = 80;

/// The data moves to a member that has already answered, and then its source loses its disk.
#[test]
fn a_single_round_would_found_a_second_cluster() {
    for is_hasty in [true, false] {
        let mut world = World { is_hasty, ..World::new(3, 0) };
        world.disks[2] = Some(1000);
        [0, 1, 2, 0].into_iter().for_each(|index| world.step(index, false));
        (0..5).for_each(|_| world.step(1, false));
        assert_eq!(world.disks, [None, Some(1000), Some(1000)]);
        (world.processes[2], world.disks[2]) = (Process::Down, None);
        [2, 0, 0, 0].into_iter().for_each(|index| world.step(index, false));
        assert_eq!(world.founded, usize::from(is_hasty));
    }
}

#[test]
fn inconsistent_configurations_found_nothing() {
    let list = || vec!["a".to_owned(), "b".to_owned()];
    let empty = |name: &str, initial_members| Seen::Empty {
        period: vec![1],
        name: name.into(),
        initial_members,
    };
    let cases = [
        (list(), empty("m2", vec!["b".into()]), "initial_members differ"),
        (list(), empty("m1", list()), "member_name"),
        (Vec::new(), empty("m2", Vec::new()), "no data"),
    ];
    for (initial_members, seen, expected) in cases {
        let mut formation = Formation::new("m1", "a", initial_members);
        for _ in 0..3 {
            let step = formation.decide(vec![("b".into(), seen.clone())]);
            assert!(matches!(&step, Step::Wait(why) if why.contains(expected)), "{step:?}");
        }
    }
    let split = ["b", "c"].map(|peer| (peer.to_owned(), Seen::Member(peer.into())));
    assert!(matches!(Formation::new("m1", "a", list()).decide(split.into()), Step::Wait(_)));
}
