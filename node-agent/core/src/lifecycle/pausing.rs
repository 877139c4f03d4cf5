//! Pausing and resuming: Running ─▶ Pausing ─▶ Paused ─▶ Resuming ─▶ the desired state at that
//! time.
//!
//! A sandbox is paused on request, by a rule on its events, because it needs a lease and the node has
//! none, or because the node's disk is full.

use towline_proto::v1::Desired;

use super::bounds::{PAUSE_TIMEOUT, RESUME_TIMEOUT};
use super::{Cause, Context, Sandbox, Stage};
use crate::input::{Effect, Gate};

/// The reason reported for a fenced sandbox.
const FENCED_REASON: &str = "its node lost contact with the control plane; it resumes on reconnect";
/// The reason reported for a sandbox that could not write.
const STARVED_REASON: &str = "its node's disk is full; it resumes when there is room";

impl Sandbox {
    /// Returns whether the sandbox is replaceable on another node, and so runs only under a lease.
    pub(crate) fn needs_lease(&self) -> bool {
        self.record.assignment.spec.needs_lease()
    }

    /// Returns whether the sandbox must be paused when the lease is about to expire.
    pub(crate) fn will_be_fenced(&self) -> bool {
        self.needs_lease() && !self.fenced
    }

    /// Returns the effective desired state: a fenced or held sandbox is paused instead of running.
    pub(super) fn wanted(&self) -> Desired {
        match self.desired() {
            Desired::Running if self.fenced || self.is_starved || self.record.held.is_some() => {
                Desired::Paused
            }
            desired => desired,
        }
    }

    /// Holds a sandbox that should run. A transition in progress pauses it when it completes.
    pub(crate) fn pause_requested(&mut self, reason: String, cx: &mut Context<'_>) {
        let is_up = matches!(
            self.stage,
            Stage::Adopting { .. }
                | Stage::Probing { .. }
                | Stage::Running
                | Stage::Resuming { .. }
        );
        if is_up && self.wanted() == Desired::Running {
            self.record.held = Some(reason);
            if self.stage == Stage::Running {
                self.pause(cx);
            }
            self.persist(cx);
        }
    }

    /// Fences the sandbox before the lease expires, or unfences it after renewal.
    pub(crate) fn fence(&mut self, fenced: bool, cx: &mut Context<'_>) {
        self.fenced = fenced;
        self.follow_wanted(cx);
    }

    /// Pauses the sandbox while the node's disk is full, so that none of its writes fails.
    pub(crate) fn starve(&mut self, is_starved: bool, cx: &mut Context<'_>) {
        self.is_starved = is_starved;
        self.follow_wanted(cx);
    }

    fn follow_wanted(&mut self, cx: &mut Context<'_>) {
        match self.stage {
            Stage::Running if self.fenced || self.is_starved => self.pause(cx),
            Stage::Pausing { .. } | Stage::Paused if self.wanted() == Desired::Running => {
                self.resume(cx);
            }
            // A transition in progress checks the effective desired state when it completes.
            _ => {}
        }
    }

    /// Kills a VM that could not be paused while the node still has no lease.
    pub(super) fn kill_unfenced(&mut self, cx: &mut Context<'_>) {
        let reason = "its node had no lease, and could not pause it".to_owned();
        self.gate_shut(&reason, cx);
        self.kill(Cause::Broken { reason }, cx);
    }

    pub(super) fn want_paused(
        &mut self,
        new_epoch: bool,
        refusal: Option<String>,
        cx: &mut Context<'_>,
    ) {
        match self.stage {
            // A sandbox at rest cannot be paused.
            Stage::Resting if self.record.rest.is_some() => self.persist(cx),
            Stage::Running if !new_epoch => {
                self.pause(cx);
                self.persist(cx);
            }
            // Already paused, or will be once the transition in progress completes.
            Stage::Pausing { .. } | Stage::Paused | Stage::Resuming { .. } if !new_epoch => {
                self.persist(cx);
            }
            _ => self.want_running(new_epoch, refusal, cx),
        }
    }

    pub(super) fn pause(&mut self, cx: &mut Context<'_>) {
        self.note.clear();
        self.set_idle(false);
        self.stage = Stage::Pausing { deadline: cx.now + PAUSE_TIMEOUT };
        self.gate_paused(cx);
        cx.effects.push(Effect::PauseVm { sandbox: self.id(), run: self.run });
    }

    /// Rejects new streams and leaves open ones alone.
    fn gate_paused(&self, cx: &mut Context<'_>) {
        let reason = if self.fenced {
            FENCED_REASON.to_owned()
        } else if self.is_starved {
            STARVED_REASON.to_owned()
        } else {
            "it is paused; resume it with `tow resume`".to_owned()
        };
        cx.effects.push(Effect::Gate { sandbox: self.id(), gate: Gate::Closing { reason } });
    }

    pub(super) fn resume(&mut self, cx: &mut Context<'_>) {
        if self.note == FENCED_REASON || self.note == STARVED_REASON {
            self.note.clear();
        }
        self.stage = Stage::Resuming { deadline: cx.now + RESUME_TIMEOUT };
        let assignment = Box::new(self.record.assignment.clone());
        cx.effects.push(Effect::ResumeVm { run: self.run, assignment });
    }

    pub(crate) fn vm_paused(&mut self, cx: &mut Context<'_>) {
        if !matches!(self.stage, Stage::Pausing { .. } | Stage::Adopting { .. }) {
            return;
        }
        self.stage = Stage::Paused;
        self.gate_paused(cx);
        if self.fenced {
            FENCED_REASON.clone_into(&mut self.note);
        } else if self.is_starved {
            STARVED_REASON.clone_into(&mut self.note);
        }
        if let Some(reason) = &self.record.held {
            self.note.clone_from(reason);
        }
        if self.wanted() != Desired::Paused {
            self.resume(cx);
        }
    }

    pub(crate) fn pause_failed(&mut self, reason: &str, cx: &mut Context<'_>) {
        if matches!(self.stage, Stage::Pausing { .. }) {
            self.note = format!("it could not be paused: {reason}");
            match self.desired() {
                Desired::Stopped => self.stop(cx),
                // Its traffic is already blocked. The VM is killed when the pause times out.
                Desired::Running if self.fenced => {}
                Desired::Running if self.record.held.is_some() => {
                    let reason = self.record.held.take().unwrap_or_default();
                    self.gate_shut(&reason, cx);
                    self.kill(Cause::Broken { reason }, cx);
                }
                _ => self.open(cx),
            }
        }
    }

    pub(crate) fn vm_resumed(&mut self, cx: &mut Context<'_>) {
        if matches!(self.stage, Stage::Resuming { .. }) {
            match self.record.assignment.desired {
                // The pause timed out, which the note reports to the control plane.
                Desired::Paused if !self.note.is_empty() && !self.fenced => self.open(cx),
                _ => self.enter_desired_state(cx),
            }
        }
    }
}
