//! Waiting for a network that is away. The kernel tells when this machine gets an address or a route
//! (rtnetlink(7)), and whoever waits tries again at once. So they do when one of them has got through.
//!
//! That only makes waits shorter: where nothing is told, they end by their time.

use std::os::fd::OwnedFd;
use std::sync::Once;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// An address and its routes come one after the other.
const TOGETHER: Duration = Duration::from_millis(20);
/// Attempts of one caller, however often the network changes.
const ATTEMPTS_MAX: usize = 4;
const FIRST_PAUSE: Duration = Duration::from_millis(50);

static CHANGED: Notify = Notify::const_new();
static LINKED: Notify = Notify::const_new();

/// Returns when this machine's addresses or routes have changed.
pub async fn changed() {
    static LISTENING: Once = Once::new();
    LISTENING.call_once(|| {
        let thread = std::thread::Builder::new().name("network".into());
        if let Err(error) = subscribe().and_then(|socket| thread.spawn(move || listen(&socket))) {
            tracing::debug!(%error, "changes of the network are not heard of");
        }
    });
    CHANGED.notified().await;
}

/// A link to a node was made: that ends all pauses of this process.
pub fn linked() {
    LINKED.notify_waiters();
}

/// Waits so long from now, or until the network has changed or a link was made.
pub fn pause(most: Duration) -> impl Future<Output = ()> {
    let waiting = timeout(most, async {
        tokio::select! {
            () = changed() => {}
            () = LINKED.notified() => {}
        }
    });
    async { waiting.await.unwrap_or_default() }
}

/// Makes an attempt, and another one beside it when the network has changed: the first may have sent into the
/// void, and wait for seconds. Fails when all have.
pub async fn insist<T, E, F>(attempt: impl Fn() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
{
    let mut attempts = FuturesUnordered::from_iter([attempt()]);
    let mut made = 1;
    loop {
        tokio::select! {
            Some(ended) = attempts.next() => {
                if ended.is_ok() || attempts.is_empty() {
                    return ended;
                }
            }
            () = changed(), if made < ATTEMPTS_MAX => {
                attempts.push(attempt());
                made += 1;
            }
        }
    }
}

/// The pauses between attempts: each twice as long as the one before, up to a bound.
#[derive(Debug)]
pub struct ReconnectBackoff {
    next: Duration,
    longest: Duration,
}

impl ReconnectBackoff {
    pub fn up_to(longest: Duration) -> Self {
        Self { next: FIRST_PAUSE, longest }
    }

    /// Something has worked.
    pub fn reset(&mut self) {
        self.next = FIRST_PAUSE;
    }

    /// Waits after an attempt that `began` then. Who has waited for its answer need not wait again.
    pub async fn after(&mut self, began: Instant) {
        pause(self.after_one_of(began.elapsed())).await;
    }

    /// Attempts that meet silence are no reason for long pauses afterwards: the first answer after an outage
    /// may be that a node is not ready yet.
    fn after_one_of(&mut self, took: Duration) -> Duration {
        let left = self.next.saturating_sub(took);
        self.next =
            if took >= self.longest { FIRST_PAUSE } else { (self.next * 2).min(self.longest) };
        left.max(FIRST_PAUSE)
    }
}

fn subscribe() -> std::io::Result<OwnedFd> {
    let groups = libc::RTMGRP_IPV4_IFADDR
        | libc::RTMGRP_IPV4_ROUTE
        | libc::RTMGRP_IPV6_IFADDR
        | libc::RTMGRP_IPV6_ROUTE;
    let (family, flags) = (AddressFamily::NETLINK, SocketFlags::CLOEXEC);
    let socket = rustix::net::socket_with(family, SocketType::RAW, flags, None)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups.cast_unsigned()))?;
    Ok(socket)
}

/// What has changed does not matter, nor that more has than the kernel kept.
fn listen(socket: &OwnedFd) {
    let hears = |flags| {
        let heard = rustix::net::recv(socket, &mut [0u8; 16], flags);
        matches!(heard, Ok(_) | Err(Errno::INTR | Errno::NOBUFS))
    };
    while hears(RecvFlags::empty()) {
        std::thread::sleep(TOGETHER);
        while hears(RecvFlags::DONTWAIT) {}
        CHANGED.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;
    use rustix::thread::UnshareFlags;

    use super::*;

    #[tokio::test]
    async fn an_attempt_that_hears_nothing_gets_another_one_beside_it() {
        let made = Cell::new(0);
        let mut insisting = Box::pin(insist(|| async {
            match made.replace(made.get() + 1) {
                0 => std::future::pending().await,
                1 => Err("there is no route yet"),
                _ => Ok(()),
            }
        }));
        while (&mut insisting).now_or_never().map(Result::unwrap).is_none() {
            CHANGED.notify_waiters();
        }
        assert_eq!(made.get(), 3);
        assert_eq!(insist(|| async { Err::<(), _>("refused") }).await, Err("refused"));
    }

    #[test]
    fn pauses_grow_with_refusals_and_begin_anew_after_a_silence() {
        let mut pauses = ReconnectBackoff::up_to(Duration::from_millis(200));
        let took_ms = [0, 0, 0, 0, 5000, 0, 0];
        let waits = took_ms.map(|ms| pauses.after_one_of(Duration::from_millis(ms)).as_millis());
        assert_eq!(waits, [50, 100, 200, 200, 50, 50, 100]);
    }

    #[tokio::test]
    async fn whoever_gets_through_ends_the_pauses_of_the_others() {
        let mut waiting = Box::pin(pause(Duration::from_secs(3600)));
        assert!((&mut waiting).now_or_never().is_none());
        linked();
        assert!(waiting.now_or_never().is_some());
    }

    #[tokio::test]
    #[expect(
        unsafe_code,
        clippy::print_stderr,
        reason = "a network of its own, or why there is none"
    )]
    async fn a_new_address_ends_a_pause() {
        // SAFETY: only the table of descriptors is unsafe to leave.
        if let Err(error) = unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) } {
            return eprintln!("SKIPPED: no network namespace: {error}");
        }
        // Another test of this process may have begun to listen outside.
        let socket = subscribe().unwrap();
        std::thread::spawn(move || listen(&socket));
        let mut waiting = Box::pin(pause(Duration::from_secs(3600)));
        assert!((&mut waiting).now_or_never().is_none());
        let add = ["address", "add", "192.0.2.1/24", "dev", "lo"];
        assert!(std::process::Command::new("ip").args(add).status().unwrap().success());
        timeout(Duration::from_secs(60), waiting).await.expect("the pause goes on");
    }
}
