//! Tells when a descriptor can be read, without reading it: once, and again after it was seen to.
#![expect(unsafe_code, reason = "registering a descriptor asks for a promise about it")]

use std::future::Future;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// When it rings again for what is unfinished; each time after that four times as late.
const AGAIN_FIRST: Duration = Duration::from_millis(1);

/// Rings until it is dropped.
#[derive(Debug)]
pub struct Alarm {
    seen: mpsc::Sender<Duration>,
    unfinished: mpsc::Sender<Duration>,
    _task: JoinSet<()>,
}

impl Alarm {
    /// Calls `ring` so long after the descriptor can be read: a moment, which takes a thread. Inside a runtime.
    pub fn new<F: Future<Output = ()> + Send>(
        descriptor: OwnedFd,
        after: Duration,
        ring: impl Fn() -> F + Send + 'static,
    ) -> io::Result<Self> {
        // SAFETY: the descriptor stays open and the same for as long as the task owns it.
        let fd = unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE)? };
        let (seen, mut pauses) = mpsc::channel(1);
        let (unfinished, mut told) = mpsc::channel(1);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut again = AGAIN_FIRST;
            loop {
                let is_due = async {
                    while told.recv().await.is_some_and(|longest| again > longest) {}
                    tokio::time::sleep(again).await;
                };
                again = tokio::select! {
                    readable = until_readable(&fd) => match readable {
                        Ok(()) => AGAIN_FIRST,
                        Err(_) => break,
                    },
                    () = is_due => again * 4,
                };
                // The runtime's timers tick once a millisecond and round up: the shortest takes two.
                drop(tokio::task::spawn_blocking(move || std::thread::sleep(after)).await);
                ring().await;
                let Some(pause) = pauses.recv().await else { break };
                // Whoever hears sooner of what begins hears no more often of what goes on.
                tokio::time::sleep(pause + after).await;
            }
        });
        Ok(Self { seen, unfinished, _task: task })
    }

    /// What could be read has been: it may ring again, after this pause at the least.
    pub fn seen_to(&self, pause: Duration) {
        let _ = self.seen.try_send(pause);
    }

    /// Something was found unfinished, and its end may have been told already: the kernel tells that a file is
    /// closed before it is. So it rings again by itself, ever later, while that is no later than this.
    pub fn ring_again(&self, longest: Duration) {
        let _ = self.unfinished.try_send(longest);
    }
}

async fn until_readable(fd: &AsyncFd<OwnedFd>) -> io::Result<()> {
    loop {
        fd.readable().await?.clear_ready();
        // What could be read may have been, since the last time.
        if can_be_read(fd.get_ref()) {
            return Ok(());
        }
    }
}

fn can_be_read(descriptor: &OwnedFd) -> bool {
    let mut asked = [PollFd::new(descriptor, PollFlags::IN)];
    // One that cannot be asked is for the reader to find out.
    poll(&mut asked, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).map_or(true, |ready| ready > 0)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _, pipe};
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn it_does_not_ring_for_what_was_read_meanwhile() {
        let (mut reader, mut writer) = pipe().unwrap();
        let rings = Arc::new(AtomicUsize::new(0));
        let (told, mut heard) = mpsc::channel(1);
        let count = Arc::clone(&rings);
        let descriptor = OwnedFd::from(reader.try_clone().unwrap());
        let alarm = Alarm::new(descriptor, Duration::ZERO, move || {
            count.fetch_add(1, Ordering::Relaxed);
            let told = told.clone();
            async move {
                let _ = told.send(()).await;
            }
        });
        let alarm = alarm.unwrap();
        for round in 1..4 {
            writer.write_all(b"a").unwrap();
            heard.recv().await.unwrap();
            // Comes while the first is being read, and is read with it.
            writer.write_all(b"b").unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
            reader.read_exact(&mut [0; 2]).unwrap();
            alarm.seen_to(Duration::ZERO);
            tokio::time::sleep(Duration::from_millis(50)).await;
            assert_eq!(rings.load(Ordering::Relaxed), round);
        }
    }
}
