//! A user-space Ethernet switch with configurable delay, bandwidth and loss, because not every
//! kernel has `netem`.
#![expect(unsafe_code, reason = "TUNSETIFF has no safe form")]

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags, open};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::random::Rng;

/// The device name in each namespace.
pub(crate) const DEVICE: &str = "eth0";
/// Maximum frame size. Devices deliver at most their MTU plus an Ethernet header.
const FRAME_MAX: usize = 2048;
/// Interval for checking the stop flag.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Length of the Ethernet header, which does not count towards a link's rate.
const HEADER: usize = 14;
/// The EtherType of ARP. ARP frames are never dropped: they would not cross a real long-distance
/// link, and Linux retries only after a second.
const ARP: [u8; 2] = [8, 6];

/// Properties of the link to each host.
#[derive(Debug, Clone, Copy, Default)]
pub struct Link {
    /// One-way delay.
    pub delay: Duration,
    /// Frames lost per thousand.
    pub lost_permille: u64,
    /// Rate limit in Mbit/s, or 0 for none.
    pub mbit: u64,
    /// Maximum queueing delay. Frames that would wait longer are dropped.
    pub queue: Duration,
}

#[derive(Debug, Default)]
struct Shared {
    link: Mutex<Link>,
    /// The only port to whose frames `link` applies, if it does not apply to all.
    only_port: Mutex<Option<usize>>,
    stopped: AtomicBool,
}

/// The egress queue towards one host.
#[derive(Debug, Default)]
struct Queue {
    in_flight: VecDeque<(Instant, Vec<u8>)>,
    /// The time at which all queued frames will have been transmitted.
    free_at: Option<Instant>,
}

impl Queue {
    /// Queues a frame, or drops it if the queue is full.
    fn take(&mut self, now: Instant, link: &Link, frame: &[u8]) {
        let bits = 8 * frame.len().saturating_sub(HEADER) as u64;
        let mut at = now;
        if let Some(takes) = (1000 * bits).checked_div(link.mbit).map(Duration::from_nanos) {
            let begins = self.free_at.map_or(now, |free_at| free_at.max(now));
            if begins - now > link.queue {
                return;
            }
            at = begins + takes;
            self.free_at = Some(at);
        }
        self.in_flight.push_back((at + link.delay, frame.to_vec()));
    }
}

/// A running switch. Dropping it removes its devices.
#[derive(Debug)]
pub(crate) struct Switch {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Switch {
    /// Creates a TAP device in each namespace (`ip netns`) and connects them.
    pub(crate) fn new(namespaces: &[&str]) -> Result<Self, String> {
        let mut ports = Vec::new();
        for netns in namespaces {
            ports.push(port(netns).map_err(|error| format!("a device in {netns}: {error}"))?);
        }

        let shared = Arc::new(Shared::default());
        let for_thread = Arc::clone(&shared);
        let thread = Some(std::thread::spawn(move || forward_frames(&ports, &for_thread)));
        Ok(Self { shared, thread })
    }

    /// Applies these properties to the links of one port, or else to all.
    pub(crate) fn set(&self, link: Link, only_port: Option<usize>) {
        *self.shared.only_port.lock() = only_port;
        *self.shared.link.lock() = link;
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

fn port(netns: &str) -> io::Result<OwnedFd> {
    within(netns, device)?
}

/// Runs a closure on a new thread in a network namespace.
pub(crate) fn within<T: Send>(netns: &str, action: impl FnOnce() -> T + Send) -> io::Result<T> {
    let path = format!("/run/netns/{netns}");
    let done = std::thread::scope(|scope| {
        let entered = scope.spawn(|| -> io::Result<T> {
            let namespace = open(&path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            Ok(action())
        });
        entered.join()
    });
    done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn device() -> io::Result<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = open("/dev/net/tun", flags, Mode::empty())?;
    // SAFETY: all-zero is a valid ifreq, whose name keeps its final NUL; the kernel reads it, and
    // writes the name back into it.
    let result = unsafe {
        let mut request: libc::ifreq = std::mem::zeroed();
        for (to, from) in request.ifr_name.iter_mut().zip(DEVICE.as_bytes()) {
            *to = from.cast_signed();
        }
        let flags = libc::IFF_TAP | libc::IFF_NO_PI;
        request.ifr_ifru.ifru_flags = u16::try_from(flags).unwrap_or_default().cast_signed();
        libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request)
    };
    if result == 0 { Ok(file) } else { Err(io::Error::last_os_error()) }
}

fn forward_frames(ports: &[OwnedFd], shared: &Shared) {
    let mut mac_table: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
    let mut queues: Vec<Queue> = ports.iter().map(|_| Queue::default()).collect();
    let mut rng = Rng::default();
    let mut buffer = vec![0; FRAME_MAX];

    while !shared.stopped.load(Ordering::Relaxed) {
        // Deliver the frames whose delay has passed.
        let now = Instant::now();
        for (queue, port) in queues.iter_mut().zip(ports) {
            while queue.in_flight.front().is_some_and(|(at, _)| *at <= now) {
                let Some((_, frame)) = queue.in_flight.pop_front() else { break };
                // If the kernel has no room, the frame is lost, as on a real link.
                let _ = rustix::io::write(port, &frame);
            }
        }

        // Wait for a new frame, but only until the next queued one is due.
        let next = queues.iter().filter_map(|queue| Some(queue.in_flight.front()?.0)).min();
        let next =
            next.map_or(POLL_INTERVAL, |at| at.saturating_duration_since(now).min(POLL_INTERVAL));
        let wait = Timespec::try_from(next).ok();
        let mut polled: Vec<_> =
            ports.iter().map(|port| PollFd::new(port, PollFlags::IN)).collect();
        if poll(&mut polled, wait.as_ref()).is_err() {
            continue;
        }

        // Queue the new frames. Like a real switch, this one learns the port of each sender, and
        // floods a frame whose receiver it does not know.
        let link = *shared.link.lock();
        let only_port = *shared.only_port.lock();
        let ready = polled.iter().enumerate().filter(|(_, port)| !port.revents().is_empty());
        for (from, _) in ready {
            while let Ok(length) = rustix::io::read(&ports[from], &mut buffer) {
                let frame = &buffer[..length];
                let (Some(to), Some(source)) = (frame.get(..6), frame.get(6..12)) else { break };
                mac_table.insert(source.to_vec(), from);
                let targets = match mac_table.get(to) {
                    Some(port) => *port..*port + 1,
                    None => 0..ports.len(),
                };

                for target in targets.filter(|target| *target != from) {
                    let applies = only_port.is_none_or(|port| port == from || port == target);
                    let link = if applies { link } else { Link::default() };
                    if frame.get(12..HEADER) == Some(&ARP) || rng.below(1000) >= link.lost_permille
                    {
                        queues[target].take(Instant::now(), &link, frame);
                    }
                }
            }
        }
    }
}
