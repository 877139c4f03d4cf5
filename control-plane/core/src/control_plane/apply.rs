//! The Raft ready loop: emits effects, applies committed entries and delivers results to their
//! waiters.

use towline_proto::v1::{self, command::What, node_directive::Directive};

use super::{ControlPlane, Read};
use crate::formats::command::{self, Halt};
use crate::formats::snapshot;
use crate::input::storage::StorageAnswer;
use crate::input::{Answer, Effect};
use crate::invariants;
use crate::metrics::storage::Operations;
use crate::planted::{Planted, is_planted};
use crate::policy_checks::PolicyChecks;
use crate::proposals::Waiter;
use crate::raft::replica::Committed;
use crate::refusal::Refusal;
use crate::scheduler::ranking::Ranking;
use crate::state::ApplyResult;
use crate::state::tenants::visibility;
use crate::watch::node_sessions::{Session, directive, must_reset};
use crate::watch::rights_feed::affects_rights;

impl ControlPlane {
    pub(super) fn drive(&mut self, effects: &mut Vec<Effect>) -> Result<(), Halt> {
        while let Some(round) = self.replica.round()? {
            effects.extend(round.effects);
            self.handle_role_change(effects);

            if let Some(record) = round.snapshot {
                self.install(&record)?;
            }
            for entry in round.committed {
                self.apply(entry, effects)?;
            }
            self.replica.applied(self.applied);

            // A confirmed read is answered once the state has caught up with its index.
            for (context, index) in round.reads {
                self.follower_reads.answered(context, index);
                let asked = self.reads.asked.iter_mut().find(|round| round.context == context);
                if let Some(asked) = asked {
                    asked.index = Some(index);
                }
            }

            self.answer_reads(effects);
            self.offer_snapshot(effects);
        }

        self.handle_role_change(effects);
        self.scheduling.note_changed_nodes(self.state.nodes.take_changed());
        self.scheduling.note_changed_nodes(self.proposals.take_changed());
        self.save_snapshot(effects);
        Ok(())
    }

    fn handle_role_change(&mut self, effects: &mut Vec<Effect>) {
        let leads = self.replica.leads();
        if leads && !self.led {
            self.scheduling.liveness.lead(self.now.mono_ms);
            self.scheduling.may_drain = true;
            self.early.extend(self.follower_reads.take_for_leader());
        }
        if !leads && self.led {
            self.step_down(effects);
        }
        self.led = leads;
    }

    fn install(&mut self, record: &v1::SnapshotRecord) -> Result<(), Halt> {
        let state = snapshot::decode(record.index, &record.state)?;
        invariants::check(&state).map_err(|violation| Halt::Snapshot {
            index: record.index,
            reason: violation.to_string(),
        })?;

        self.watch_cache.restart(state.revision);
        self.state = state;
        self.revocations_changed = true;
        self.scheduling.ranking = Ranking::default();
        self.policy_checks = PolicyChecks::new(&self.state);
        self.applied = record.index;
        self.saved = record.index;
        self.unsaved_bytes = 0;
        Ok(())
    }

    fn apply(&mut self, entry: Committed, effects: &mut Vec<Effect>) -> Result<(), Halt> {
        let waiters = self.proposals.take(entry.term, entry.index);
        // An entry of this leader's own term follows everything that earlier leaders have committed.
        self.ready = self.ready || (self.led && entry.term == self.replica.term());

        // Raft's own entries, such as a new leader's first one, carry no commands.
        if entry.data.is_empty() {
            self.applied = entry.index;
            self.fail_all(waiters.unwrap_or_else(|stale| stale), effects);
            return Ok(());
        }

        self.unsaved_bytes += entry.data.len();
        let batch = command::decode(entry.index, &entry.data)?;
        let steps = Operations::steps(&self.state, &batch);
        let (results, changes) = self.state.apply(&batch);
        self.operations.follow(&self.state, steps, &results, self.ready);
        if self.ready {
            self.wakes += changes.wakes;
        }

        // Invalidate the soft state that derives from what has changed. This comes first, because
        // settling a waiter can schedule again.
        self.image_review_stale |= batch.commands.iter().any(affects_image_review);
        if !batch.commands.iter().all(affects_only_sandboxes) {
            self.scheduling.liveness.invalidate();
            self.scheduling.may_drain = true;
        }
        self.revocations_changed |= changes.revoked;
        let mut succeeded =
            batch.commands.iter().zip(&results).filter(|(_, result)| result.is_ok());
        if changes.revoked
            || changes.dedicated
            || succeeded.any(|(command, _)| affects_rights(command))
        {
            self.rights_feed.note_change(&self.sessions);
        }
        for key in &changes.policies {
            self.policy_checks.note_change(&self.state, key);
        }

        self.applied = entry.index;
        match waiters {
            Ok(waiters) => {
                for (waiter, result) in waiters.into_iter().zip(results) {
                    self.settle(waiter, result, effects);
                }
            }
            Err(stale) => self.fail_all(stale, effects),
        }

        // End the sessions and watches that the batch has outdated, so that they get none of the updates
        // below.
        for node in &changes.fenced {
            if is_planted(Planted::StaleNodeHeard) {
                continue;
            }
            self.scheduling.liveness.forget(*node);
            let why = "sandboxes of this node were rescheduled: it must register again";
            effects.extend(self.sessions.end_of(*node, why));
        }

        if changes.revoked {
            self.seen_roles.retain(|user, _| self.state.has_user(user));
        }

        if changes.transferred {
            // Only a full list tells the previous owner that the sandbox is gone.
            self.watch_cache.restart(self.state.revision);
        }
        if changes.demoted || changes.transferred {
            let why = Refusal::unavailable("a user's role or sandboxes have changed: watch again");
            effects.extend(self.watches.end_all(&why));
            effects.extend(self.watch_cache.end_all(&why));
        }

        // Tell the nodes and the watchers. A node gets a sandbox's rules before its desired state.
        for node in &changes.inventoried {
            self.inventory_received(*node, effects);
        }
        effects.extend(self.sessions.notify_access(&self.state, &changes));
        effects.extend(self.sessions.notify(&self.state, &changes));
        self.scheduler().notify_image_events(&changes, effects);
        self.recorder().record_findings(&changes.image_events);
        effects.extend(self.watches.notify(&self.state, &changes));
        effects.extend(self.watch_cache.notify(&self.state, &changes));
        Ok(())
    }

    fn fail_all(&mut self, waiters: Vec<Waiter>, effects: &mut Vec<Effect>) {
        for waiter in waiters {
            self.fail(waiter, &Refusal::unknown(), effects);
        }
    }

    fn settle(
        &mut self,
        waiter: Waiter,
        result: Result<ApplyResult, Refusal>,
        effects: &mut Vec<Effect>,
    ) {
        match waiter {
            Waiter::Request(id) => {
                let answer = result.map(|result| self.with_budget_warning(to_answer(result)));
                effects.push(Effect::Answer(id, answer));
            }
            Waiter::Withheld(id, answer) => {
                effects.push(Effect::Answer(id, result.map(|_| *answer)));
            }
            Waiter::Create(creation) => {
                self.proposals.end(&creation);
                let id = creation.request_id;
                match result {
                    Err(raced) if creation.is_raced(&raced) => {
                        if let Err(refusal) = self.scheduler().create_again(*creation, raced) {
                            effects.push(Effect::Answer(id, Err(refusal)));
                        }
                    }
                    result => {
                        let answer = result.map(|created| self.with_emulation(to_answer(created)));
                        let answer = answer.map(|answer| self.with_budget_warning(answer));
                        effects.push(Effect::Answer(id, answer));
                    }
                }
            }
            Waiter::Observed(session, sequence) => match result {
                Ok(_) if is_planted(Planted::ReportUnanswered) => {}
                Ok(_) => {
                    let ack = Directive::ObservedAck(v1::ObservedAck { sequence });
                    effects.push(Effect::Directives(session, vec![directive(ack)]));
                }
                Err(refusal) => {
                    self.sessions.close(session);
                    effects.push(must_reset(session, &refusal.message));
                    effects.push(Effect::EndSession(session, refusal));
                }
            },
            Waiter::Open(session) => self.opened(session, result, effects),
            Waiter::Replace(replacement) => self.scheduler().replacement_settled(&replacement),
            Waiter::Leave(id, room) => self.scheduler().eviction_settled(id, room),
            Waiter::Scale => self.scheduling.autoscaler.settled(),
            Waiter::RunSet(id, room) => self.scheduler().step_settled(id, room, result.map(drop)),
            Waiter::RecoveryReport(_) | Waiter::Liveness(_) | Waiter::Internal => {}
        }
    }

    /// Marks the new sandboxes whose node emulates them, so that the client can warn its user.
    fn with_emulation(&self, mut answer: Answer) -> Answer {
        let created = match &mut answer {
            Answer::Sandbox(sandbox) => std::slice::from_mut(&mut **sandbox),
            Answer::Several(sandboxes) => sandboxes.as_mut_slice(),
            _ => &mut [],
        };

        for sandbox in created {
            if sandbox.spec.iter().any(|spec| spec.isolation() == v1::Isolation::Process) {
                continue;
            }
            let node = self.state.node_record(&sandbox.node_id).and_then(|it| it.node.as_ref());
            let mut drivers = node.into_iter().flat_map(|node| &node.drivers);
            if let Some(driver) = drivers.find(|driver| driver.accel == "tcg") {
                sandbox.emulation_reason = match driver.accel_reason.as_str() {
                    "" => "its node does not use KVM".to_owned(),
                    reason => reason.to_owned(),
                };
            }
        }
        answer
    }

    fn opened(
        &mut self,
        session: crate::input::SessionId,
        result: Result<ApplyResult, Refusal>,
        effects: &mut Vec<Effect>,
    ) {
        match result {
            Ok(ApplyResult::Node { id, epoch }) => {
                self.scheduling.liveness.record_heartbeat(id, self.now.mono_ms);
                self.scheduling.image_placement.note_session(id);
                self.rights_feed.note_session(id);
                let opened = Session { node: id, epoch };
                effects.extend(self.sessions.open(session, opened, &self.state));
            }
            Ok(_) => {}
            Err(refusal) => effects.push(Effect::EndSession(session, refusal)),
        }
    }

    fn answer_reads(&mut self, effects: &mut Vec<Effect>) {
        let (ready, waiting) = std::mem::take(&mut self.reads.asked)
            .into_iter()
            .partition(|round| round.index.is_some_and(|index| index <= self.applied));
        self.reads.asked = waiting;
        for read in ready.into_iter().flat_map(|round: super::ReadRound| round.reads) {
            self.answer_read(read, effects);
        }
    }

    fn answer_read(&mut self, read: Read, effects: &mut Vec<Effect>) {
        match read {
            Read::Request(id, caller, request) => {
                let answer = self.answer(&caller, &request);
                effects.push(Effect::Answer(id, answer));
            }
            Read::Refusal(id, refusal) => effects.push(Effect::Answer(id, Err(*refusal))),
            Read::Watch(id, caller, which) => {
                let caller = self.state.with_assigned_role(caller);
                let sandbox = self
                    .check_holder(&caller)
                    .and_then(|()| visibility::find(&self.state, &caller, &which));
                match sandbox {
                    Ok((sandbox, record)) => {
                        let view = self.state.view(record);
                        self.watches.add(id, sandbox);
                        effects.push(Effect::WatchUpdate(id, Box::new(view)));
                    }
                    Err(refusal) => effects.push(Effect::WatchEnd(id, Some(refusal))),
                }
            }
            Read::WatchAll(id, caller, after) => {
                let caller = self.state.with_assigned_role(caller);
                if let Err(refusal) = self.check_holder(&caller) {
                    return effects.push(Effect::WatchEnd(id, Some(refusal)));
                }

                let events = self.watch_cache.add(id, caller, after, &self.state);
                effects.push(Effect::WatchEvents(id, events));
            }
            Read::Beats(beats) => {
                beats.into_iter().for_each(|(id, beat)| self.renew_lease(id, beat, effects));
            }
        }
    }
}

/// Returns whether a command changes nodes only in their reservations. Nearly all commands do.
fn affects_only_sandboxes(command: &v1::Command) -> bool {
    matches!(
        command.what,
        Some(
            What::CreateSandbox(_)
                | What::ReportObserved(_)
                | What::SetDesired(_)
                | What::StopOverBudget(_)
                | What::Sleep(_)
                | What::Share(_)
                | What::StepRunSet(_)
                | What::Storage(_)
                | What::Audit(_)
        )
    )
}

/// Returns whether a command can change the scans and attestations that nodes are assigned.
fn affects_image_review(command: &v1::Command) -> bool {
    matches!(
        command.what,
        Some(
            What::PutImage(_)
                | What::DeleteImage(_)
                | What::PutProjectImage(_)
                | What::DeleteProjectImage(_)
                | What::SupplyChain(_)
                | What::RegisterNode(_)
                | What::SetNodeState(_)
                | What::DeclareNodeLost(_)
                | What::RemoveNode(_)
                | What::DrainNodes(_)
                | What::CordonNode(_)
                | What::ChangeResource(_)
                | What::ScalePool(_)
        )
    )
}

fn to_answer(result: ApplyResult) -> Answer {
    match result {
        ApplyResult::Sandbox(sandbox) => Answer::Sandbox(sandbox),
        ApplyResult::Several(sandboxes) => Answer::Several(sandboxes),
        ApplyResult::RunSet(set) => Answer::RunSet(set),
        ApplyResult::Image(image) => Answer::Image(image),
        ApplyResult::Token(id) => Answer::Token(id),
        ApplyResult::Member(member) => Answer::Member(member),
        ApplyResult::Judged(node) => Answer::Node(node),
        ApplyResult::Resource(resource) => Answer::Resource(resource),
        ApplyResult::Project(project) => Answer::Project(project),
        ApplyResult::Admitted { role, project } => Answer::Admitted { role, project },
        ApplyResult::Checkpoint(checkpoint) => {
            Answer::Storage(StorageAnswer::Checkpoint(checkpoint))
        }
        ApplyResult::Disk(disk) => Answer::Storage(StorageAnswer::Disk(*disk)),
        ApplyResult::Share(share) => Answer::Share(share),
        ApplyResult::Node { .. } | ApplyResult::Nothing => Answer::Done,
    }
}
