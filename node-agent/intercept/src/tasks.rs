//! The tasks of one connection, which end with it.

use tokio_util::sync::{CancellationToken, DropGuard};

#[derive(Debug, Clone)]
pub(crate) struct Tasks(CancellationToken);

impl Tasks {
    /// Returns an executor, and a guard that ends its tasks when it is dropped.
    pub(crate) fn new() -> (Self, DropGuard) {
        let token = CancellationToken::new();
        (Self(token.clone()), token.drop_guard())
    }

    pub(crate) fn spawn(&self, task: impl Future + Send + 'static) {
        let token = self.0.clone();
        let task = Box::pin(task);
        tokio::spawn(async move {
            token.run_until_cancelled(task).await;
        });
    }
}

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, task: F) {
        self.spawn(task);
    }
}
