//! One operation on the cluster: its retries, its timeout and its interruption.

use std::cell::{Cell, RefCell};
use std::io::{self, Write as _};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use towline_sdk::{Progress, Reason, checkpoints, human, sandboxes, v1};

use crate::connection::{Cluster, Connection};
use crate::diagnostic::{Diagnostic, Result};
use crate::value::Value;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Additional time for the response to a write, so that the state records its outcome.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// The context of one create, read, update or delete.
pub(crate) struct Operation<'a> {
    connection: &'a Connection,
    stop: &'a CancellationToken,
    /// The key in the `timeouts` block.
    action: &'static str,
    timeout: Duration,
    deadline: Instant,
    /// The latest reason for waiting, in the control plane's words where it gave any.
    status: RefCell<String>,
    is_uncertain: Cell<bool>,
    has_logged_in_again: Cell<bool>,
    /// The attributes as of the last completed step, which the state keeps if a later step fails.
    pub(crate) progress: RefCell<Option<Value>>,
    pub(crate) warnings: RefCell<Vec<Diagnostic>>,
}

impl<'a> Operation<'a> {
    pub(crate) fn new(
        connection: &'a Connection,
        stop: &'a CancellationToken,
        action: &'static str,
        timeout: Duration,
    ) -> Self {
        Self {
            connection,
            stop,
            action,
            timeout,
            deadline: Instant::now() + timeout,
            status: RefCell::new(format!("{} has not answered", connection.describe())),
            is_uncertain: Cell::new(false),
            has_logged_in_again: Cell::new(false),
            progress: RefCell::default(),
            warnings: RefCell::default(),
        }
    }

    pub(crate) fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns whether a write got no response, and may have been applied.
    pub(crate) fn is_uncertain(&self) -> bool {
        self.is_uncertain.get()
    }

    /// Records that a read has revealed the outcome of an unanswered write.
    pub(crate) fn resolve_uncertainty(&self) {
        self.is_uncertain.set(false);
    }

    /// Runs a call or a wait that is safe to repeat and to abandon, until it is not transient.
    pub(crate) async fn call<T>(
        &self,
        call: impl AsyncFn(&Cluster) -> towline_sdk::Result<T>,
    ) -> Result<T> {
        loop {
            let began = Instant::now();
            let attempt = async { Ok(call(&*self.connection.cluster().await?).await?) };
            let result = self.bounded(Duration::ZERO, Box::pin(attempt)).await?;
            if let Some(value) = self.settle(began, result).await? {
                return Ok(value);
            }
        }
    }

    /// Opens the connection. A deletion that needs no call does this, so that a logout can follow.
    pub(crate) async fn connect(&self) -> Result<()> {
        self.call(async |_| Ok(())).await
    }

    /// Like [`Self::call`], for a write. A repeated write may find its own effect: see
    /// [`Self::is_uncertain`].
    pub(crate) async fn write<T>(
        &self,
        write: impl AsyncFn(&Cluster) -> towline_sdk::Result<T>,
    ) -> Result<T> {
        loop {
            let began = Instant::now();
            let connected = self.bounded(Duration::ZERO, self.connection.cluster()).await?;
            let Ok(cluster) = connected else {
                self.settle(began, connected).await?;
                continue;
            };

            // The outcome is uncertain while the write is in flight, and after a transient failure. A
            // refusal settles it only if no earlier attempt has gone unanswered.
            let was_uncertain = self.is_uncertain.replace(true);
            let result = self.bounded(WRITE_TIMEOUT, Box::pin(write(&cluster))).await?;
            let result = result.map_err(Diagnostic::from);
            self.is_uncertain
                .set(result.as_ref().is_err_and(|it| was_uncertain || it.is_transient));

            if let Some(value) = self.settle(began, result).await? {
                return Ok(value);
            }
        }
    }

    /// Returns the value of a successful attempt, or `None` when it is time for another.
    async fn settle<T>(&self, began: Instant, result: Result<T>) -> Result<Option<T>> {
        let error = match result {
            Ok(value) => {
                self.connection.end_outage();
                return Ok(Some(value));
            }
            Err(error) if error.is_transient => error,
            // The `destroy` of another configuration may have removed the provider's user.
            Err(error)
                if error.is(Reason::NotLoggedIn)
                    && !self.has_logged_in_again.replace(true)
                    && self.connection.log_in_again() =>
            {
                error
            }
            Err(error) => return Err(error),
        };

        let limit = match self.action {
            "read" => self.connection.connect_timeout().min(self.timeout),
            _ => self.connection.connect_timeout(),
        };
        if error.is_outage() && self.connection.record_outage(began) >= limit {
            return Err(error.hint(&format!(
                "The cluster has been unavailable for {}. Check that a majority of its members is \
                 running and reachable. `connect_timeout` and `timeouts` set how long to wait.",
                human::timeout(limit.as_secs())
            )));
        }
        self.pause(&error.detail).await.map(|()| None)
    }

    /// Waits a moment before the next poll. `reason` becomes the cause of a timeout.
    pub(crate) async fn pause(&self, reason: &str) -> Result<()> {
        self.report(reason);
        self.bounded(Duration::ZERO, sleep(POLL_INTERVAL)).await
    }

    /// Records what the operation is waiting for, and logs it for `TF_LOG=info`.
    fn report(&self, status: &str) {
        if self.status.replace(status.to_owned()) != status {
            let _ = writeln!(io::stderr(), "[INFO] waiting: {}", human::printable(status));
        }
    }

    /// Runs a future until `grace` after the timeout or after an interruption.
    async fn bounded<T>(&self, grace: Duration, future: impl Future<Output = T>) -> Result<T> {
        let ended = async {
            tokio::select! {
                () = self.stop.cancelled() => {}
                () = sleep_until(self.deadline) => {}
            }
            if !grace.is_zero() {
                sleep(grace).await;
            }
        };

        tokio::select! {
            biased;
            () = ended => Err(self.ended()),
            value = future => Ok(value),
        }
    }

    fn ended(&self) -> Diagnostic {
        let action = self.action;
        let status = self.status.borrow();
        if self.stop.is_cancelled() {
            return Diagnostic::error("Interrupted", format!("The {action} was waiting: {status}"))
                .hint("Apply again to continue.");
        }
        let timeout = human::timeout(self.timeout.as_secs());
        Diagnostic::error(
            "Timed out",
            format!("The {action} did not finish in {timeout}: {status}"),
        )
    }
}

impl Progress for Operation<'_> {
    fn sandbox(&self, sandbox: &v1::Sandbox) {
        self.report(&sandboxes::describe(sandbox));
    }

    fn image(&self, progress: &v1::ImageImportProgress) {
        let stage = human::printable(&progress.stage);
        let done = human::bytes(progress.done);
        self.report(&format!("{stage}: {done}"));
    }

    fn checkpoint(&self, checkpoint: &v1::Checkpoint) {
        let progress = checkpoints::describe_progress(checkpoint);
        let progress = progress.as_deref().unwrap_or("waiting for the node");
        self.report(&format!("checkpoint {}: {progress}", checkpoints::name(checkpoint)));
    }

    fn waiting(&self, reason: &str) {
        self.report(reason);
    }
}
