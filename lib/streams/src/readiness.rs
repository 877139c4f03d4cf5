//! One-shot notification that a file descriptor is readable, without reading from it.
#![expect(unsafe_code, reason = "registering a descriptor with tokio is unsafe")]

use std::future::Future;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// Delay of the first recheck. Each further one waits four times as long.
const FIRST_RECHECK_DELAY: Duration = Duration::from_millis(1);

/// Calls a callback when a descriptor becomes readable, then waits to be rearmed. Stops when
/// dropped.
#[derive(Debug)]
pub struct ReadinessNotifier {
    rearm: mpsc::Sender<Duration>,
    recheck: mpsc::Sender<Duration>,
    _task: JoinSet<()>,
}

impl ReadinessNotifier {
    /// Calls `notify` a short delay `after` the descriptor becomes readable. The delay occupies a
    /// blocking thread. Must be called inside a tokio runtime.
    pub fn new<F: Future<Output = ()> + Send>(
        descriptor: OwnedFd,
        after: Duration,
        notify: impl Fn() -> F + Send + 'static,
    ) -> io::Result<Self> {
        // SAFETY: the descriptor stays open and the same for as long as the task owns it.
        let fd = unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE)? };
        let (rearm, mut pauses) = mpsc::channel(1);
        let (recheck, mut requests) = mpsc::channel(1);

        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut delay = FIRST_RECHECK_DELAY;
            loop {
                // Wait for the descriptor, or for a recheck whose limit allows the current delay.
                let is_due = async {
                    while requests.recv().await.is_some_and(|longest| delay > longest) {}
                    tokio::time::sleep(delay).await;
                };
                delay = tokio::select! {
                    readable = until_readable(&fd) => match readable {
                        Ok(()) => FIRST_RECHECK_DELAY,
                        Err(_) => break,
                    },
                    () = is_due => delay * 4,
                };

                // tokio's timers round up to millisecond ticks, so its shortest sleep takes two.
                drop(tokio::task::spawn_blocking(move || std::thread::sleep(after)).await);
                notify().await;

                let Some(pause) = pauses.recv().await else { break };
                // Adding `after` keeps a short delay from raising the rate under continuous events.
                tokio::time::sleep(pause + after).await;
            }
        });

        Ok(Self { rearm, recheck, _task: task })
    }

    /// Rearms the notifier after the descriptor was read. The next call comes after `pause` at the
    /// earliest.
    pub fn rearm(&self, pause: Duration) {
        let _ = self.rearm.try_send(pause);
    }

    /// Requests another call even without a new event, with growing delays up to `longest`.
    ///
    /// The kernel reports that a file is closed before the close has finished. A reader may therefore
    /// consume the last event and still find the work incomplete, and no further event would follow.
    pub fn recheck(&self, longest: Duration) {
        let _ = self.recheck.try_send(longest);
    }
}

async fn until_readable(fd: &AsyncFd<OwnedFd>) -> io::Result<()> {
    loop {
        fd.readable().await?.clear_ready();
        // The readiness may be stale, if the data was read in the meantime.
        if is_readable(fd.get_ref()) {
            return Ok(());
        }
    }
}

fn is_readable(descriptor: &OwnedFd) -> bool {
    let mut fds = [PollFd::new(descriptor, PollFlags::IN)];
    // If polling fails, report readiness and let the reader see the error.
    poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).map_or(true, |ready| ready > 0)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _, pipe};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn data_that_was_already_read_causes_no_notification() {
        let (mut reader, mut writer) = pipe().unwrap();
        let calls = Arc::new(AtomicUsize::new(0));
        let (requests, mut notified) = mpsc::channel(1);
        let count = Arc::clone(&calls);
        let descriptor = OwnedFd::from(reader.try_clone().unwrap());
        let notifier = ReadinessNotifier::new(descriptor, Duration::ZERO, move || {
            count.fetch_add(1, Ordering::Relaxed);
            let requests = requests.clone();
            async move {
                let _ = requests.send(()).await;
            }
        });
        let notifier = notifier.unwrap();
        for round in 1..4 {
            writer.write_all(b"a").unwrap();
            notified.recv().await.unwrap();
            // This byte arrives before the first is read, and is read with it.
            writer.write_all(b"b").unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
            reader.read_exact(&mut [0; 2]).unwrap();
            notifier.rearm(Duration::ZERO);
            tokio::time::sleep(Duration::from_millis(50)).await;
            assert_eq!(calls.load(Ordering::Relaxed), round);
        }
    }
}
