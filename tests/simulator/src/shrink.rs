//! Shrinks a failing plan to one with the fewest steps and the least noise that still fails.
//!
//! Any violation counts, because each is a fault. The result is minimal in the sense of delta
//! debugging: without any one of its steps, it passes.

use crate::plan::{Noise, Plan, Setup};
use crate::world::run;

/// Bound on the plans that one shrink runs, which then takes about a minute at most.
const RUNS_MAX: usize = 600;

/// Returns a smaller plan that fails. A plan that passes is returned unchanged.
pub fn shrink(plan: &Plan) -> Plan {
    let mut shrinker = Shrinker { plan: plan.clone(), runs: 0 };
    if run(plan).is_ok() {
        return shrinker.plan;
    }

    // A simpler setup can make steps dispensable, and the other way round.
    while shrinker.simplify_setup() | shrinker.remove_steps() {}
    shrinker.plan
}

struct Shrinker {
    /// The smallest plan that is known to fail.
    plan: Plan,
    runs: usize,
}

impl Shrinker {
    /// Continues with a candidate if that fails too, and returns whether it does.
    fn try_plan(&mut self, candidate: Plan) -> bool {
        self.runs += 1;
        let fails = self.runs <= RUNS_MAX && run(&candidate).is_err();
        if fails {
            self.plan = candidate;
        }
        fails
    }

    /// Removes ever shorter ranges of steps, the latest first. Returns whether it removed any.
    fn remove_steps(&mut self) -> bool {
        let steps_before = self.plan.steps.len();
        let mut length = steps_before;
        while length > 0 {
            let mut end = self.plan.steps.len();
            while end > 0 {
                let start = end.saturating_sub(length);
                let mut candidate = self.plan.clone();
                candidate.steps.drain(start..end);
                self.try_plan(candidate);
                end = start;
            }
            length /= 2;
        }
        self.plan.steps.len() < steps_before
    }

    /// Applies each simplification for as long as the plan still fails. Returns whether any applied.
    fn simplify_setup(&mut self) -> bool {
        let mut is_simpler = false;
        for simplify in SIMPLIFICATIONS {
            loop {
                let mut candidate = self.plan.clone();
                simplify(&mut candidate.setup);
                if candidate.setup == self.plan.setup || !self.try_plan(candidate) {
                    break;
                }
                is_simpler = true;
            }
        }
        is_simpler
    }
}

const SIMPLIFICATIONS: [fn(&mut Setup); 11] = [
    |setup| setup.noise = Noise::default(),
    |setup| setup.noise.lost_messages = 0,
    |setup| setup.noise.slow_messages = 0,
    |setup| setup.noise.late_requests = 0,
    |setup| setup.noise.failed_jobs = 0,
    |setup| setup.noise.failed_copies = 0,
    |setup| setup.members = 1,
    |setup| setup.has_bucket = false,
    // One client must still name the image.
    |setup| setup.clients = setup.clients.div_ceil(2),
    |setup| setup.operations = setup.operations.div_ceil(2),
    |setup| setup.operations -= u64::from(setup.operations > 1),
];
