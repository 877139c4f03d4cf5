//! An Ethernet switch in user space, whose links can be made slow, narrow and lossy: not every kernel can
//! do that to its own (`netem`).
#![expect(unsafe_code, reason = "TUNSETIFF has no safe form")]

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags, open};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::moments::Moments;

/// What the device is called in each namespace.
pub(crate) const DEVICE: &str = "eth0";
/// Largest frame: devices hand over no more than their MTU and an Ethernet header.
const FRAME_MAX: usize = 2048;
/// Between two looks at whether it is over.
const LOOK: Duration = Duration::from_millis(100);

/// Ethernet's own, which does not count towards a link's rate.
const HEADER: usize = 14;
/// Frames of this type are not lost: they do not travel on a far link, and Linux asks again only after a second.
const ARP: [u8; 2] = [8, 6];

/// How the way to each machine is.
#[derive(Debug, Clone, Copy, Default)]
pub struct Link {
    /// Each frame arrives so much later.
    pub delay: Duration,
    /// So many of a thousand do not arrive.
    pub lost_permille: u64,
    /// Megabits of packets a second; 0 is no limit.
    pub mbit: u64,
    /// What would have to wait longer for that is dropped.
    pub queue: Duration,
}

#[derive(Debug, Default)]
struct Weather {
    link: Mutex<Link>,
    over: AtomicBool,
}

/// The way to one machine.
#[derive(Debug, Default)]
struct Way {
    under_way: VecDeque<(Instant, Vec<u8>)>,
    /// When it has sent all that waits.
    free_at: Option<Instant>,
}

impl Way {
    /// Takes a frame, or drops it where the queue is full.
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
        self.under_way.push_back((at + link.delay, frame.to_vec()));
    }
}

/// The switch, gone with its devices when dropped.
#[derive(Debug)]
pub(crate) struct Switch {
    weather: Arc<Weather>,
    carrier: Option<JoinHandle<()>>,
}

impl Switch {
    /// Makes a device in each of these namespaces (`ip netns`) and connects them all.
    pub(crate) fn new(namespaces: &[&str]) -> Result<Self, String> {
        let made =
            |netns: &&str| port(netns).map_err(|error| format!("a device in {netns}: {error}"));
        let ports = namespaces.iter().map(made).collect::<Result<Vec<_>, _>>()?;
        let weather = Arc::new(Weather::default());
        let under = Arc::clone(&weather);
        let carrier = Some(std::thread::spawn(move || carry(&ports, &under)));
        Ok(Self { weather, carrier })
    }

    /// From now on all links are like this.
    pub(crate) fn set(&self, link: Link) {
        *self.weather.link.lock().unwrap_or_else(PoisonError::into_inner) = link;
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.weather.over.store(true, Ordering::Relaxed);
        drop(self.carrier.take().map(JoinHandle::join));
    }
}

fn port(netns: &str) -> io::Result<OwnedFd> {
    within(netns, device)?
}

/// Does something in a namespace: in a thread of its own, which ends there.
pub(crate) fn within<T: Send>(netns: &str, what: impl FnOnce() -> T + Send) -> io::Result<T> {
    let path = format!("/run/netns/{netns}");
    let done = std::thread::scope(|scope| {
        let entered = scope.spawn(|| -> io::Result<T> {
            let namespace = open(&path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?;
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            Ok(what())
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

fn carry(ports: &[OwnedFd], weather: &Weather) {
    let mut known: BTreeMap<Vec<u8>, usize> = BTreeMap::new();
    let mut ways: Vec<Way> = ports.iter().map(|_| Way::default()).collect();
    let mut moments = Moments::default();
    let mut buffer = vec![0; FRAME_MAX];
    while !weather.over.load(Ordering::Relaxed) {
        let now = Instant::now();
        for (way, port) in ways.iter_mut().zip(ports) {
            while way.under_way.front().is_some_and(|(at, _)| *at <= now) {
                let Some((_, frame)) = way.under_way.pop_front() else { break };
                // One that the kernel has no room for is lost, as on any link.
                let _ = rustix::io::write(port, &frame);
            }
        }
        let next = ways.iter().filter_map(|way| Some(way.under_way.front()?.0)).min();
        let next = next.map_or(LOOK, |at| at.saturating_duration_since(now).min(LOOK));
        let wait = Timespec::try_from(next).ok();
        let mut polled: Vec<_> =
            ports.iter().map(|port| PollFd::new(port, PollFlags::IN)).collect();
        if poll(&mut polled, wait.as_ref()).is_err() {
            continue;
        }
        let link = *weather.link.lock().unwrap_or_else(PoisonError::into_inner);
        let ready = polled.iter().enumerate().filter(|(_, port)| !port.revents().is_empty());
        for (from, _) in ready {
            while let Ok(length) = rustix::io::read(&ports[from], &mut buffer) {
                let frame = &buffer[..length];
                let (Some(to), Some(source)) = (frame.get(..6), frame.get(6..12)) else { break };
                known.insert(source.to_vec(), from);
                let targets = match known.get(to) {
                    Some(port) => *port..*port + 1,
                    None => 0..ports.len(),
                };
                for target in targets.filter(|target| *target != from) {
                    if frame.get(12..HEADER) == Some(&ARP)
                        || moments.below(1000) >= link.lost_permille
                    {
                        ways[target].take(Instant::now(), &link, frame);
                    }
                }
            }
        }
    }
}
