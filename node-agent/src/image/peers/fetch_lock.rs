//! The lock that lets only one task fetch an image, and shows its progress to those that wait.

use std::pin::pin;

use tokio::sync::{Mutex, MutexGuard, watch};

/// The lock for fetching one image.
#[derive(Debug, Default)]
pub(super) struct FetchLock {
    lock: Mutex<()>,
    /// The latest progress of the task that holds the lock.
    progress: watch::Sender<String>,
}

impl FetchLock {
    /// Waits for the lock, and passes its holder's progress to `on_progress` meanwhile.
    ///
    /// A sandbox fails if its preparation reports no progress for some time. Without these reports, that
    /// would happen to every sandbox but the first that needs a large image.
    pub(super) async fn lock(&self, on_progress: impl Fn(String)) -> MutexGuard<'_, ()> {
        let mut progress = self.progress.subscribe();
        let mut locking = pin!(self.lock.lock());

        loop {
            tokio::select! {
                guard = &mut locking => return guard,
                Ok(()) = progress.changed() => {
                    let text = progress.borrow_and_update().clone();
                    on_progress(text);
                }
            }
        }
    }

    /// Shows the holder's progress to the tasks that wait for the lock.
    pub(super) fn report(&self, text: &str) {
        self.progress.send_replace(text.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_waiting_task_sees_the_progress_of_the_holder() {
        let lock = FetchLock::default();
        let (sender, mut seen) = tokio::sync::mpsc::unbounded_channel();
        let guard = lock.lock(|text| panic!("nobody has reported {text}")).await;

        let waiter = lock.lock(|text| sender.send(text).unwrap());
        let holder = async {
            for text in ["1 MiB", "2 MiB"] {
                lock.report(text);
                assert_eq!(seen.recv().await.unwrap(), text);
            }
            drop(guard);
        };

        // The waiter is polled first, so it already waits when the first report is made.
        let _ = tokio::join!(biased; waiter, holder);
    }
}
