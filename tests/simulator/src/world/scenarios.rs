//! Named scenarios: short histories that once broke an invariant, or that catch a planted bug.
//!
//! A seed stops reaching its situation whenever the code or a generator changes. A scenario waits for
//! each state that it needs instead, and fails if that never comes. All checks of a run apply.

mod losses;
mod planted;
mod recoveries;
mod resignations;

use towline_control_core::State;
use towline_proto::ids::SandboxId;
use towline_proto::v1::{self, CheckpointKind, CheckpointState, Desired, Phase};

use super::{Failure, World};
use crate::history::Detail;
use crate::keeper::sandbox_numbered;
use crate::plan::{Action, Content, NewSandbox, NodeFault, Operate, Setup, Use, WhichNode};

/// The longest time that a scenario waits for a state.
const PATIENCE_MS: u64 = 120_000;

type Outcome<T = ()> = Result<T, Failure>;

/// Fails the test with the history of a violation.
fn passes(outcome: Outcome) {
    if let Err(failure) = outcome {
        panic!("\n{failure}");
    }
}

struct Scenario {
    world: World,
}

impl Scenario {
    /// Starts a cluster, and waits until all nodes have joined and the clients are done.
    fn new(setup: Setup) -> Outcome<Self> {
        // The noise, if a scenario sets any, lasts until it finishes.
        let setup = Setup { end_ms: u64::MAX, ..setup };
        let mut scenario = Self { world: World::new(setup, Detail::Brief) };
        scenario.wait(3000)?;
        scenario.wait_until("the cluster is ready", |world| world.unsettled().is_empty())?;
        Ok(scenario)
    }

    /// Starts a cluster of one member whose nodes take checkpoints, with the named disk 0.
    fn with_storage(setup: impl FnOnce(&mut Setup)) -> Outcome<Self> {
        let mut own = Setup::with_storage(1);
        setup(&mut own);

        let mut scenario = Self::new(own)?;
        scenario.act(Action::CreateDisk(0))?;
        scenario
            .wait_until("the disk exists", |world| world.ledger.state.disks.iter().count() == 1)?;
        Ok(scenario)
    }

    fn act(&mut self, action: Action) -> Outcome {
        match self.world.act(&action) {
            Ok(true) => Ok(()),
            Ok(false) => panic!("\n{}", self.world.failure(&format!("{action:?} is impossible"))),
            Err(what) => Err(self.world.failure(&what)),
        }
    }

    fn wait(&mut self, duration_ms: u64) -> Outcome {
        self.world.run_until(self.world.now + duration_ms).map_err(|what| self.world.failure(&what))
    }

    /// Runs until the first event after which a condition holds.
    fn wait_until(&mut self, description: &str, condition: impl Fn(&World) -> bool) -> Outcome {
        let deadline = self.world.now + PATIENCE_MS;
        while !condition(&self.world) {
            let is_in_time = self.world.now < deadline;
            assert!(
                is_in_time,
                "\n{}",
                self.world.failure(&format!("it never happens that {description}"))
            );
            self.world.advance().map_err(|what| self.world.failure(&what))?;
        }
        Ok(())
    }

    /// Ends the noise, lets the cluster settle, and makes the checks at the end of a run.
    fn finish(&mut self) -> Outcome {
        self.world.setup.end_ms = self.world.now;
        self.world.settle().map(drop).map_err(|what| self.world.failure(&what))
    }

    fn state(&self) -> &State {
        &self.world.ledger.state
    }

    fn sandbox(&self, number: usize) -> (SandboxId, &v1::Sandbox) {
        sandbox_numbered(self.state(), number).expect("the sandbox exists")
    }

    fn node_of(&self, number: usize) -> usize {
        self.world.find_node(WhichNode::Running(number)).expect("the sandbox has a node")
    }

    fn fail_node(&mut self, node: usize, fault: NodeFault, duration_ms: u64) -> Outcome {
        self.act(Action::Node(WhichNode::Number(node), fault, duration_ms))
    }

    fn fail_all_copies(&mut self, do_fail: bool) {
        self.world.setup.noise.failed_copies = if do_fail { 100 } else { 0 };
    }

    /// Creates a sandbox, and waits until it runs.
    fn create(&mut self, number: usize, sandbox: NewSandbox) -> Outcome {
        self.act(Action::Sandbox(number, Use::Create(sandbox)))?;
        self.wait_until_running(number, 1)
    }

    /// Creates a sandbox that writes the named disk 0.
    fn create_writer(&mut self, number: usize) -> Outcome {
        self.create(number, NewSandbox { content: Content::Disk(0), ..NewSandbox::default() })
    }

    fn wait_until_running(&mut self, number: usize, least_epoch: u64) -> Outcome {
        self.wait_until("the sandbox runs", |world| {
            sandbox_numbered(&world.ledger.state, number).is_some_and(|(_, sandbox)| {
                let phase = sandbox.observed.as_ref().map(v1::Observed::phase);
                sandbox.epoch >= least_epoch && phase == Some(Phase::Running)
            })
        })
    }

    fn remove(&mut self, number: usize) -> Outcome {
        let (id, _) = self.sandbox(number);
        self.act(Action::Sandbox(number, Use::SetDesired(Desired::Deleted)))?;
        self.wait_until("the sandbox is gone", |world| {
            world.ledger.state.sandboxes.get(id).is_none()
        })
    }

    /// Takes a checkpoint, and returns its id at the moment when it becomes ready.
    fn checkpoint(&mut self, number: usize) -> Outcome<Vec<u8>> {
        let count = manual_checkpoints(self.state()).count();
        self.act(Action::Sandbox(number, Use::Checkpoint))?;
        self.wait_until("the checkpoint is ready", |world| {
            manual_checkpoints(&world.ledger.state).count() > count
        })?;
        Ok(manual_checkpoints(self.state()).last().expect("it is ready").id.clone())
    }

    /// Takes a checkpoint, and waits until it and the named disk have their second copies.
    fn copied_checkpoint(&mut self, number: usize) -> Outcome<Vec<u8>> {
        let id = self.checkpoint(number)?;
        self.wait_until("each checkpoint has two copies", |world| {
            world
                .ledger
                .state
                .checkpoints
                .after(None)
                .all(|checkpoint| checkpoint.holders.len() == 2)
        })?;
        Ok(id)
    }

    fn add_member(&mut self) -> Outcome {
        self.act(Action::Operator(Operate::ChangeMembers(0)))?;
        self.wait_until("the member has joined", |world| world.operator.is_done())?;
        self.wait(5000)
    }

    /// Restores the newest backup.
    fn roll_back(&mut self) -> Outcome {
        self.act(Action::Operator(Operate::RollBack { age: 0, down_ms: 1000 }))
    }
}

fn manual_checkpoints(state: &State) -> impl Iterator<Item = &v1::Checkpoint> {
    state.checkpoints.after(None).filter(|checkpoint| {
        checkpoint.kind() == CheckpointKind::Manual && checkpoint.state() == CheckpointState::Ready
    })
}

fn record<'a>(world: &'a World, id: &[u8]) -> &'a v1::Checkpoint {
    let mut checkpoints = world.ledger.state.checkpoints.after(None);
    checkpoints.find(|checkpoint| checkpoint.id == id).expect("the checkpoint is on record")
}

/// Returns the id of the current content of the named disk 0.
fn disk_content(world: &World) -> Vec<u8> {
    world.ledger.state.disks.iter().next().expect("the disk exists").checkpoint_id.clone()
}
