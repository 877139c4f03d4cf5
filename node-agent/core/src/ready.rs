//! The pool of ready guests: VMs restored in advance, with an image's disks and an empty writable
//! disk, that a matching sandbox can claim.
//!
//! Sandboxes take priority. Ready guests use only unreserved memory, and one is created only if
//! there is also room for the reservation of the sandbox that will claim it, which would otherwise
//! evict it. Guests are created one at a time. The kinds to pool are learned from this node's
//! recent starts.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// Number of most recently started kinds to track.
const KINDS_MAX: usize = 4;
/// Time after its last start for which a kind stays in the pool.
const KIND_TTL: Duration = Duration::from_secs(24 * 3600);
/// The same time on a laptop, whose memory belongs to its user.
const LAPTOP_KIND_TTL: Duration = Duration::from_secs(30 * 60);
/// Consecutive failures after which a kind is skipped until its next start.
const FAILURES_MAX: u32 = 3;
/// Delay between a start and refilling the pool, so that the new sandbox gets the CPU first.
const REFILL_DELAY: Duration = Duration::from_secs(2);
/// Delay before retrying a kind whose guest could not be created.
const RETRY_DELAY: Duration = Duration::from_secs(20);

/// The image and shape of a ready guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadyKind {
    /// The image's layer disks; none for a local image.
    pub layers: Vec<PathBuf>,
    /// Virtual CPUs.
    pub cpus: u32,
    /// Memory of the guest.
    pub memory_mib: u64,
    /// Size of its writable disk.
    pub disk_mib: u64,
}

/// Identifies a ready guest. Unique for the lifetime of the node agent.
pub type ReadyId = u64;

/// An action on the pool for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadyEffect {
    /// Create a guest. Result: `made`, `failed` or `absent`.
    Make(ReadyId, ReadyKind),
    /// Terminate a guest. Result: `ended`.
    End(ReadyId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Creating,
    Idle,
    Terminating,
}

#[derive(Debug, Clone)]
struct Guest {
    kind: ReadyKind,
    state: State,
}

#[derive(Debug, Clone)]
struct RecentKind {
    kind: ReadyKind,
    last: Duration,
    failures: u32,
    not_before: Duration,
}

/// A node's pool of ready guests.
#[derive(Debug, Clone)]
pub struct Ready {
    wanted: usize,
    kinds_max: usize,
    kind_ttl: Duration,
    free_mib: u64,
    /// Ordered by last start, most recent first.
    kinds: Vec<RecentKind>,
    guests: BTreeMap<ReadyId, Guest>,
    ids: ReadyId,
}

impl Ready {
    /// Creates a pool of `wanted` guests per kind. It stays empty until free memory is set.
    pub fn new(wanted: usize) -> Self {
        Self {
            wanted,
            kinds_max: KINDS_MAX,
            kind_ttl: KIND_TTL,
            free_mib: 0,
            kinds: Vec::new(),
            guests: BTreeMap::new(),
            ids: 0,
        }
    }

    /// Creates a pool of one guest, of the kind that was started last.
    #[doc(hidden)] // internal
    pub fn for_laptop() -> Self {
        Self { kinds_max: 1, kind_ttl: LAPTOP_KIND_TTL, ..Self::new(1) }
    }

    /// Sets the node's unreserved memory. Returns whether the value changed.
    pub fn free(&mut self, free_mib: u64) -> bool {
        std::mem::replace(&mut self.free_mib, free_mib) != free_mib
    }

    /// Records the start of a sandbox of this kind.
    pub fn started(&mut self, now: Duration, kind: ReadyKind) {
        let before = self.kinds.iter().position(|used| used.kind == kind);
        let before = before.map(|at| self.kinds.remove(at));
        // A burst of starts must not postpone the refill indefinitely.
        let not_before = match before {
            Some(used) if used.failures == 0 && used.not_before > now => used.not_before,
            _ => now + REFILL_DELAY,
        };
        self.kinds.insert(0, RecentKind { kind, last: now, failures: 0, not_before });
        self.kinds.truncate(self.kinds_max);
    }

    /// Removes and returns the oldest idle guest of this kind.
    pub fn claim(&mut self, kind: &ReadyKind) -> Option<ReadyId> {
        let (&id, _) = self
            .guests
            .iter()
            .find(|(_, guest)| guest.state == State::Idle && guest.kind == *kind)?;
        self.guests.remove(&id);
        Some(id)
    }

    /// Records that a guest was created and is idle.
    pub fn made(&mut self, id: ReadyId) {
        let Some(guest) = self.guests.get_mut(&id) else { return };
        if guest.state == State::Creating {
            guest.state = State::Idle;
        }
        let kind = guest.kind.clone();
        if let Some(used) = self.used(&kind) {
            used.failures = 0;
        }
    }

    /// Records that a guest could not be created or exited while idle. It has been cleaned up.
    pub fn failed(&mut self, now: Duration, id: ReadyId) {
        self.gone(now, id, 1);
    }

    /// Records that a guest could not be created because its template does not exist yet.
    pub fn absent(&mut self, now: Duration, id: ReadyId) {
        self.gone(now, id, 0);
    }

    /// Records that a guest has been terminated and cleaned up.
    pub fn ended(&mut self, id: ReadyId) {
        self.guests.remove(&id);
    }

    /// Returns the layer disks that the pool's guests use, or will use.
    pub fn layers(&self) -> impl Iterator<Item = &PathBuf> {
        let kinds = if self.wanted > 0 { self.kinds.iter() } else { Default::default() };
        let planned = kinds.map(|recent| &recent.kind);
        planned.chain(self.guests.values().map(|guest| &guest.kind)).flat_map(|kind| &kind.layers)
    }

    /// Returns whether the pool fits in unreserved memory.
    pub fn fits(&self) -> bool {
        self.memory_mib() <= self.free_mib
    }

    /// Returns the actions that are due, in order.
    pub fn next(&mut self, now: Duration) -> Vec<ReadyEffect> {
        self.kinds.retain(|used| now.saturating_sub(used.last) < self.kind_ttl);
        let mut effects = Vec::new();
        while let Some(id) = self.excess() {
            let guest = self.guests.get_mut(&id).expect("`excess` returns an existing guest");
            guest.state = State::Terminating;
            effects.push(ReadyEffect::End(id));
        }
        effects.extend(self.make(now));
        effects
    }

    /// Returns the time at which `next` must be called again if no event occurs first.
    pub fn next_deadline(&self, now: Duration) -> Option<Duration> {
        let ends = self.kinds.iter().map(|used| used.last + self.kind_ttl);
        let retries = self.kinds.iter().map(|used| used.not_before);
        ends.chain(retries).filter(|&at| at > now).min()
    }

    /// Returns the memory of all guests, including those being terminated.
    fn memory_mib(&self) -> u64 {
        self.guests.values().map(|guest| guest.kind.memory_mib).sum()
    }

    fn used(&mut self, kind: &ReadyKind) -> Option<&mut RecentKind> {
        self.kinds.iter_mut().find(|used| used.kind == *kind)
    }

    fn gone(&mut self, now: Duration, id: ReadyId, failures: u32) {
        let Some(guest) = self.guests.remove(&id) else { return };
        if let Some(used) = self.used(&guest.kind) {
            used.failures += failures;
            used.not_before = now + RETRY_DELAY;
        }
    }

    /// Returns a guest to evict because its kind is no longer tracked or memory is short. Picks the
    /// newest guest of the least recently started kind.
    fn excess(&self) -> Option<ReadyId> {
        if let Some((&id, _)) =
            self.live_guests().find(|(_, guest)| self.rank(&guest.kind).is_none())
        {
            return Some(id);
        }

        let used_mib: u64 = self.live_guests().map(|(_, guest)| guest.kind.memory_mib).sum();
        if used_mib <= self.free_mib {
            return None;
        }
        let (&id, _) =
            self.live_guests().max_by_key(|(id, guest)| (self.rank(&guest.kind), **id))?;
        Some(id)
    }

    /// Returns the guests that are not being terminated, the newest first.
    fn live_guests(&self) -> impl Iterator<Item = (&ReadyId, &Guest)> {
        self.guests.iter().rev().filter(|(_, guest)| guest.state != State::Terminating)
    }

    /// Returns the position of a kind among the recently started ones, if it is one of them.
    fn rank(&self, kind: &ReadyKind) -> Option<usize> {
        self.kinds.iter().position(|recent| recent.kind == *kind)
    }

    fn make(&mut self, now: Duration) -> Option<ReadyEffect> {
        if self.guests.values().any(|guest| guest.state == State::Creating) {
            return None;
        }
        let used = self.kinds.iter().find(|used| {
            let have = self.guests.values().filter(|guest| guest.kind == used.kind).count();
            // Room for the guest and for the sandbox that will claim it.
            let with_it = self.memory_mib().saturating_add(used.kind.memory_mib.saturating_mul(2));
            have < self.wanted
                && used.failures < FAILURES_MAX
                && used.not_before <= now
                && with_it <= self.free_mib
        })?;
        let kind = used.kind.clone();
        self.ids += 1;
        self.guests.insert(self.ids, Guest { kind: kind.clone(), state: State::Creating });
        Some(ReadyEffect::Make(self.ids, kind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time at which kinds are started, and the earliest time at which the pool is refilled.
    const START: Duration = Duration::from_secs(1000);
    const NOW: Duration = START.saturating_add(REFILL_DELAY);

    fn kind(image: &str, memory_mib: u64) -> ReadyKind {
        ReadyKind { layers: vec![image.into()], cpus: 1, memory_mib, disk_mib: 64 }
    }

    fn made(ready: &mut Ready, now: Duration) -> Option<(ReadyId, ReadyKind)> {
        match ready.next(now).as_slice() {
            [] => None,
            [ReadyEffect::Make(id, kind)] => {
                ready.made(*id);
                Some((*id, kind.clone()))
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn pools_recent_kinds_within_free_memory() {
        let a = kind("a", 1000);
        let b = kind("b", 500);
        let mut ready = Ready::new(2);
        ready.started(START, b.clone());
        ready.started(START, a.clone());
        assert_eq!(made(&mut ready, NOW), None, "nothing is known to be free");
        // Room for two of `a` plus one claim, or for one fewer plus those of `b`.
        ready.free(3000);
        assert_eq!(made(&mut ready, NOW), Some((1, a.clone())));
        assert_eq!(made(&mut ready, NOW), Some((2, a.clone())));
        assert_eq!(made(&mut ready, NOW), Some((3, b.clone())), "2000 and twice 500");
        assert_eq!(made(&mut ready, NOW), None);
        // A sandbox reserves its memory and then claims its guest without causing an eviction.
        ready.free(2500);
        assert_eq!(ready.next(NOW), []);
        assert!(ready.fits());
        assert_eq!(ready.claim(&b), Some(3));
        assert_eq!(ready.claim(&b), None);
        // The node fills up: the newest guest is evicted, and counts until it has exited.
        ready.free(1999);
        assert_eq!(ready.next(NOW), [ReadyEffect::End(2)]);
        assert!(!ready.fits());
        assert_eq!(ready.claim(&a), Some(1));
        ready.ended(2);
        assert!(ready.fits());
    }

    #[test]
    fn terminating_guest_is_never_claimed() {
        let a = kind("a", 100);
        let mut ready = Ready::new(1);
        ready.started(START, a.clone());
        ready.free(1000);
        let (id, _) = made(&mut ready, NOW).unwrap();
        ready.free(0);
        assert_eq!(ready.next(NOW), [ReadyEffect::End(id)]);
        assert_eq!(ready.claim(&a), None);
        assert_eq!(ready.next(NOW), [], "once");
        // A guest evicted during creation cannot be claimed when its creation completes.
        ready.free(1000);
        ready.ended(id);
        let [ReadyEffect::Make(id, _)] = ready.next(NOW)[..] else { panic!("not made") };
        ready.free(0);
        assert_eq!(ready.next(NOW), [ReadyEffect::End(id)]);
        ready.made(id);
        assert_eq!(ready.claim(&a), None);
    }

    #[test]
    fn retries_are_bounded_and_old_kinds_expire() {
        let a = kind("a", 100);
        let mut ready = Ready::new(1);
        ready.free(1000);
        ready.started(START, a.clone());
        let mut now = NOW;
        for _ in 0..FAILURES_MAX {
            let [ReadyEffect::Make(id, _)] = ready.next(now)[..] else { panic!("not tried") };
            ready.failed(now, id);
            assert_eq!(ready.next(now), [], "not at once");
            assert_eq!(ready.next_deadline(now), Some(now + RETRY_DELAY));
            now += RETRY_DELAY;
        }
        assert_eq!(ready.next(now), []);
        // A start resets the failure count. A missing template is not a failure.
        ready.started(now, a.clone());
        assert_eq!(ready.next(now), [], "the refill is delayed after a start");
        now += Duration::from_secs(1);
        ready.started(now, a.clone());
        now += REFILL_DELAY - Duration::from_secs(1);
        for _ in 0..2 * FAILURES_MAX {
            let [ReadyEffect::Make(id, _)] = ready.next(now)[..] else { panic!("not tried") };
            ready.absent(now, id);
            now += RETRY_DELAY;
        }
        let (id, _) = made(&mut ready, now).unwrap();
        now += KIND_TTL;
        assert_eq!(ready.next(now), [ReadyEffect::End(id)]);
        assert_eq!(ready.next_deadline(now), None);
    }

    #[test]
    fn tracks_only_recent_kinds() {
        let mut ready = Ready::new(1);
        ready.free(1 << 20);
        for number in 0..=KINDS_MAX {
            ready.started(START, kind(&number.to_string(), 100));
            assert!(ready.next(NOW).iter().any(|effect| matches!(effect, ReadyEffect::Make(..))));
            ready.made(ready.ids);
        }
        assert_eq!(ready.guests.values().filter(|it| it.state == State::Idle).count(), KINDS_MAX);
        assert_eq!(ready.claim(&kind("0", 100)), None);
    }

    /// In any history the pool fits in unreserved memory, holds at most `wanted` guests of each
    /// kind and creates one at a time.
    #[test]
    fn random_histories_stay_within_free_memory() {
        for seed in 0..500u64 {
            let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
            let mut random = move |below: u64| {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                state % below
            };
            let mut ready = Ready::new(2);
            let mut now = NOW;
            let mut making = Vec::new();
            let mut ending = Vec::new();
            for _ in 0..200 {
                now += Duration::from_secs(random(40));
                let one = kind(&random(6).to_string(), 100 * (1 + random(3)));
                match random(6) {
                    0 => ready.started(now, one),
                    1 => {
                        let _ = ready.free(random(2000));
                    }
                    2 => drop(ready.claim(&one)),
                    3 if !making.is_empty() => {
                        let id = making.swap_remove(0);
                        match random(3) {
                            0 => ready.made(id),
                            1 => ready.failed(now, id),
                            _ => ready.absent(now, id),
                        }
                    }
                    4 if !ending.is_empty() => ready.ended(ending.swap_remove(0)),
                    _ => {}
                }
                for effect in ready.next(now) {
                    match effect {
                        ReadyEffect::Make(id, _) => making.push(id),
                        ReadyEffect::End(id) => {
                            making.retain(|other| *other != id);
                            ending.push(id);
                        }
                    }
                }
                let lives =
                    || ready.guests.values().filter(|guest| guest.state != State::Terminating);
                assert!(lives().map(|guest| guest.kind.memory_mib).sum::<u64>() <= ready.free_mib);
                assert!(making.len() <= 1, "seed {seed}");
                for used in &ready.kinds {
                    assert!(lives().filter(|guest| guest.kind == used.kind).count() <= 2);
                }
            }
        }
    }
}
