//! Creations whose clients wait for room.
//!
//! Such a client repeats its request with one idempotency key. From the first repetition on, the
//! creation has a place in the queue, which is a run set without commands. The sandbox is still created
//! only by the request, so a client that has gone leaves nothing behind.

use std::collections::BTreeMap;

use towline_proto::ids::RunSetId;
use towline_proto::reason::Reason;
use towline_proto::v1::{self, RunSetKind, RunSetState, command::What};

use crate::capacity::requirements::Requirements;
use crate::formats::command::{QUEUE, internal};
use crate::formats::negotiated::cluster_version;
use crate::proposals::{Creation, Waiter};
use crate::random::fingerprint;
use crate::refusal::Refusal;
use crate::scheduler::Scheduler;
use crate::state::workloads::run_sets::{name_of, run_set_id};

/// Time after which a creation that is not repeated loses its place. Clients repeat it every second.
const SILENCE_MS: u64 = 8000;
/// Maximum number of creations that are remembered before they have a place.
const CALLERS_MAX: usize = 20_000;

/// The time of the last request of each waiting creation, by the name of its place.
#[derive(Debug, Default)]
pub(super) struct Callers {
    last_ms: BTreeMap<String, u64>,
    /// The time of this leader's first tick. It knows nothing of earlier requests.
    since_ms: Option<u64>,
}

impl Callers {
    pub(super) fn forget_silent(&mut self, now_ms: u64) {
        self.since_ms.get_or_insert(now_ms);
        self.last_ms.retain(|_, last_ms| now_ms < *last_ms + SILENCE_MS);
    }

    fn is_waiting(&self, name: &str, now_ms: u64) -> bool {
        // After an election, clients need some time to find the new leader.
        let is_new_leader = self.since_ms.is_none_or(|since_ms| now_ms < since_ms + 2 * SILENCE_MS);
        is_new_leader || self.last_ms.contains_key(name)
    }
}

impl Scheduler<'_> {
    /// Runs `create`, in the creation's turn if that has come. If there is no room and the request is a
    /// repeated one, gives it a place in the queue.
    pub(in crate::scheduler) fn create_in_turn(
        &mut self,
        creation: Creation,
        create: impl FnOnce(&mut Self, Creation) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let name = name_of_place(&creation.key);
        let now_ms = self.now.mono_ms;
        let was_refused = self.soft.queue.callers.last_ms.remove(&name).is_some();

        let project = self.state.project_of_new(&creation.key.caller, &creation.specs[0]);
        let place = self.state.run_sets.by_name(project, &name);
        let place = place
            .filter(|set| set.kind() == RunSetKind::Creation && set.owner == creation.key.caller);

        let Some(place) = place else {
            let request = if was_refused { self.place_for(&creation, &name) } else { None };
            let refusal = match create(self, creation) {
                Err(refusal) if refusal.reason == Reason::NoCapacity => refusal,
                result => return result,
            };

            if self.soft.queue.callers.last_ms.len() < CALLERS_MAX {
                self.soft.queue.callers.last_ms.insert(name, now_ms);
            }
            if let Some(request) = request {
                self.pending.push((Waiter::Internal, internal(What::CreateRunSet(request))));
            }
            return Err(refusal);
        };

        let id = run_set_id(&place.id)?;
        if place.state() != RunSetState::Running {
            self.delete_set(id);
            return Err(Refusal::precondition(
                "the request was cancelled while it waited in the queue",
            ));
        }

        let status = self.queries().queue_status(place);
        let mut result = self.in_turn(id, |scheduler| create(scheduler, creation));

        // A node may get room before the project's quota has any. The queue keeps that quota for the
        // creation, so it waits on. Its client repeats a request only for a lack of capacity.
        if let Err(refusal) = &result
            && refusal.reason == Reason::OverQuota
            && self.soft.queue.awaited_quota.contains_key(&place.project)
        {
            let message = format!("it waits for room in the quota of project `{}`", place.project);
            result = Err(Refusal::no_capacity(message));
        }

        match result {
            Err(mut refusal) if refusal.reason == Reason::NoCapacity => {
                self.soft.queue.callers.last_ms.insert(name, now_ms);
                if let Some(v1::QueueStatus { position: position @ 2.., .. }) = status {
                    refusal.message =
                        format!("it is number {position} in the queue: {}", refusal.message);
                }
                Err(refusal)
            }
            result => {
                self.delete_set(id);
                result
            }
        }
    }

    /// Returns the command that gives a creation its place, unless it has to wait without one.
    fn place_for(&mut self, creation: &Creation, name: &str) -> Option<v1::CreateRunSetCommand> {
        let owner = creation.key.caller.clone();
        let mut spec = creation.specs.first()?.clone();
        let project = self.state.project_of_new(&owner, &spec).to_owned();

        // A place describes one kind of sandbox.
        let want = Requirements::new(&spec);
        let is_uniform = creation.specs.iter().all(|other| Requirements::new(other) == want);
        if !is_uniform
            || cluster_version(self.state) < QUEUE
            || self.state.check_queue_has_room(&project).is_err()
        {
            return None;
        }

        // The variables do not affect placement, and may be large.
        spec.env.clear();
        let spec = v1::RunSetSpec {
            name: name.to_owned(),
            kind: RunSetKind::Creation.into(),
            sandbox: Some(Box::new(spec)),
            items: vec![v1::RunSetItem::default(); creation.specs.len()],
            ..Default::default()
        };
        let id = self.new_id().to_vec();
        Some(v1::CreateRunSetCommand { id, spec: Some(spec), owner, project, ..Default::default() })
    }

    /// Deletes the place of a creation whose client has stopped repeating it. Returns whether it did.
    pub(in crate::scheduler) fn expire_place(&mut self, id: RunSetId, place: &v1::RunSet) -> bool {
        let has_gone = !self.soft.queue.callers.is_waiting(name_of(place), self.now.mono_ms);
        if has_gone {
            self.delete_set(id);
        }
        has_gone
    }
}

/// Returns the name of a creation's place. A new leader derives the same from the repeated request.
fn name_of_place(key: &v1::Idempotency) -> String {
    let identity = [key.caller.as_bytes(), b"\0", &key.key].concat();
    format!("wait-{:016x}", fingerprint(&identity))
}
