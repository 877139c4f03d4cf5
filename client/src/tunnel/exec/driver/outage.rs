//! The behaviour of a command's session while it has no stream to its sandbox.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use towline_proto::limits::DATA_CHUNK_MAX;
use towline_proto::signal;
use towline_sdk::network;
use towline_workspace::command::outcome::Ended;
use towline_workspace::signal::Termination;

use crate::error::Failure;
use crate::tunnel::exec::dialer::{Dialer, ExecStream, Verdict};
use crate::tunnel::exec::driver::{Session, Stop, next_input, sleep_until};
use crate::tunnel::exec::outage::{Outage, interrupts};
use crate::tunnel::exec::signals::Received;
use crate::tunnel::terminal;

/// Timeout for one attempt to open the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// An attempt that takes longer than this to fail is assumed to have received no response.
const UNANSWERED_AFTER: Duration = Duration::from_secs(3);
/// Delay before waiting again for a sandbox that still sleeps.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);

impl<D: Dialer> Session<'_, D> {
    /// Opens a stream, with a timeout.
    pub(super) async fn dial(&mut self) -> Result<ExecStream, Stop> {
        let dialer = self.dialer;
        let dialing = tokio::time::timeout(OPEN_TIMEOUT, dialer.dial(self.client.open()));
        let began = Instant::now();

        // After an unanswered attempt, `wait` has skipped the check of the sandbox. Do it meanwhile.
        let check_sandbox = self.was_unanswered;
        let dialing = async {
            tokio::select! {
                dialled = dialing => Ok(dialled),
                Verdict::Gone(error) = async { dialer.verdict().await }, if check_sandbox => Err(Stop::Failed(error)),
            }
        };
        let dialled = self.meanwhile(Box::pin(dialing)).await.map_err(Stop::Ended)??;

        self.was_unanswered = !matches!(dialled, Ok(Ok(_))) && began.elapsed() > UNANSWERED_AFTER;
        match dialled {
            Ok(Ok(stream)) => {
                self.start_requests += 1;
                Ok(stream)
            }
            Ok(Err(error)) if error.retry => Err(Stop::Broken(error.error)),
            Ok(Err(error)) => Err(Stop::Failed(error.error)),
            Err(_) => Err(Stop::Broken(
                Failure::new("the sandbox's node did not answer")
                    .hint("`tow status` shows the cluster's health")
                    .into(),
            )),
        }
    }

    /// Waits before the next attempt, or fails if there is to be none.
    pub(super) async fn wait(
        &mut self,
        cause: anyhow::Error,
        refused: bool,
    ) -> anyhow::Result<Option<Ended>> {
        tracing::debug!(%cause, "link lost");
        let now = Instant::now();
        let runs = self.client.started();
        let outage =
            self.outage.get_or_insert_with(|| Outage::new(now, runs, terminal::is_interactive()));

        // Let the delay run from now. Without a network, the check of the sandbox below is slow, and
        // the network may be back by the time that it fails.
        let pause = outage.failed(now, refused, &cause.to_string()).map(network::pause);
        if self.was_unanswered && pause.is_some() {
            return Ok(None);
        }

        let dialer = self.dialer;
        match self.meanwhile(Box::pin(dialer.verdict())).await {
            Ok(Verdict::Asleep(_)) if runs => return self.outlast_sleep().await,
            Ok(Verdict::Asleep(error)) if refused => return Err(error),
            Ok(Verdict::MayComeBack | Verdict::Asleep(_)) => {}
            Ok(Verdict::Gone(error)) => return Err(error),
            Err(ended) => return Ok(Some(ended)),
        }

        match pause {
            Some(pause) => Ok(self.meanwhile(pause).await.err()),
            None => Err(self.timeout_error(cause)),
        }
    }

    /// Waits until something wakes the sandbox, or the user has input for the command.
    pub(super) async fn outlast_sleep(&mut self) -> anyhow::Result<Option<Ended>> {
        let dialer = self.dialer;
        dialer.notice("the sandbox is asleep; the command continues when it wakes");
        self.outage = None;
        self.has_input = Arc::default();
        let has_input = Arc::clone(&self.has_input);

        let awake = async {
            loop {
                dialer.outlast_sleep().await;
                match dialer.verdict().await {
                    Verdict::Asleep(_) => tokio::time::sleep(WATCH_RETRY_DELAY).await,
                    verdict => return verdict,
                }
            }
        };
        let waiting = async {
            tokio::select! {
                () = has_input.notified() => Verdict::MayComeBack,
                verdict = awake => verdict,
            }
        };

        match self.meanwhile(Box::pin(waiting)).await {
            Ok(Verdict::Gone(error)) => Err(error),
            result => Ok(result.err()),
        }
    }

    pub(super) fn timeout_error(&self, cause: anyhow::Error) -> anyhow::Error {
        let now = Instant::now();
        let elapsed_text =
            self.outage.as_ref().map_or_else(String::new, |outage| outage.elapsed_text(now));
        let failure = if self.client.started() {
            let again = self.dialer.again(self.client.exec_id());
            Failure::new(format!(
                "no link to the sandbox for {elapsed_text}: timed out; the command keeps running"
            ))
            .hint(format!("`{again}` reattaches to it; `tow status` shows the cluster's health"))
        } else {
            Failure::new(format!("could not reach the sandbox for {elapsed_text}"))
                .hint("`tow status` shows the cluster's health")
        };
        failure.because(cause).into()
    }

    /// Runs `work` while there is no stream, handling signals, keys and notices meanwhile.
    pub(super) async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Ended> {
        let mut work = std::pin::pin!(work);
        loop {
            let next_notice_at = self.outage.as_ref().map(Outage::next_notice_at);
            let takes_keys = self.raw.is_some() && self.client.input_room() >= DATA_CHUNK_MAX;
            let ended = tokio::select! {
                done = &mut work => return Ok(done),
                received = self.signals.next() => self.on_signal_in_outage(received),
                bytes = next_input(&mut self.input), if takes_keys => self.on_keys_in_outage(bytes),
                () = sleep_until(self.job.poll_at) => {
                    self.poll_job_control(true);
                    None
                }
                () = sleep_until(next_notice_at), if next_notice_at.is_some() => {
                    self.notify();
                    None
                }
            };
            if let Some(ended) = ended {
                return Err(ended);
            }
        }
    }

    pub(super) fn notify(&mut self) {
        if let Some(outage) = &mut self.outage {
            let text = outage.notify(Instant::now());
            self.dialer.notice(&text);
        }
    }

    /// Handles a signal during an outage. It is queued for the command, unless it ends the wait or
    /// is the second signal.
    pub(super) fn on_signal_in_outage(&mut self, received: Received) -> Option<Ended> {
        if let Received::Signal(signal) = received
            && (std::mem::replace(&mut self.signalled, true) || self.ends_wait(signal))
        {
            return Some(self.leave(signal));
        }
        if matches!(received, Received::Signal(_)) {
            self.has_input.notify_one();
        }
        self.on_signal(received)
    }

    /// Whether a single such signal ends the wait for a link. Ctrl-c must be pressed twice if the
    /// command may be running and a user is at the terminal.
    pub(super) fn ends_wait(&self, signal: i32) -> bool {
        let may_run = self.client.started() || self.start_requests > 0;
        let is_interactive =
            self.outage.as_ref().map_or_else(terminal::is_interactive, Outage::is_interactive);
        let takes_two = signal == signal::INT && may_run && is_interactive;
        Termination::includes(signal) && !takes_two
    }

    /// Handles an unreachable guest: an unconfirmed signal is treated as if it had just arrived.
    pub(super) fn on_unreachable(&mut self) -> Option<Ended> {
        let signal = self.unconfirmed.take()?;
        if self.ends_wait(signal) {
            return Some(self.leave(signal));
        }
        self.signalled = true;
        self.dialer.notice("the sandbox does not answer: press ctrl-c again to cancel");
        None
    }

    /// Handles raw-mode input during an outage. Ctrl-c counts as a signal once the outage has been
    /// reported.
    pub(super) fn on_keys_in_outage(&mut self, bytes: Option<Bytes>) -> Option<Ended> {
        if bytes.is_none() {
            // The terminal is gone, and there is no link over which to hang the command up.
            return Some(Ended::Signalled(signal::HUP));
        }

        if self.outage.as_ref().is_some_and(Outage::is_reported) {
            let pressed = bytes.as_deref().map_or(0, interrupts);
            if pressed + usize::from(self.signalled) > 1 {
                return Some(self.leave(signal::INT));
            }
            self.signalled |= pressed > 0;
        }
        self.has_input.notify_one();
        self.on_input(bytes)
    }
}
