//! GPUs of a node: what is taken of each, and which ones a sandbox gets. A part that an operator has cut off
//! for good (MIG) is a GPU of its own here, with a model of its own.
//!
//! Left out: on which node (`placement`, `fragmentation`). The invariant: a GPU keeps its number on its node
//! for as long as anything is reserved of it.

use std::fmt;

use towline_proto::v1::{Gpu, GpuPart, GpuRequest};

/// Most GPUs and parts of GPUs of one node: eight cards of seven parts each are 56.
pub const GPUS_MAX: usize = 64;
/// A whole GPU, in thousandths.
pub const WHOLE: u16 = 1000;

/// Thousandths of each GPU of a node, by its number there.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Gpus([u16; GPUS_MAX]);

impl Default for Gpus {
    fn default() -> Self {
        Self([0; GPUS_MAX])
    }
}

impl fmt::Debug for Gpus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let taken = self.0.iter().enumerate().filter(|(_, milli)| **milli != 0);
        f.debug_map().entries(taken).finish()
    }
}

impl Gpus {
    /// So much of each.
    pub(crate) fn of(each: impl IntoIterator<Item = u32>) -> Self {
        let mut gpus = Self::default();
        for (to, milli) in gpus.0.iter_mut().zip(each) {
            *to = u16::try_from(milli).unwrap_or(u16::MAX);
        }
        gpus
    }

    /// What a sandbox or a reservation has.
    pub(crate) fn of_parts(parts: &[GpuPart]) -> Self {
        let mut gpus = Self::default();
        for part in parts {
            let number = usize::try_from(part.number).unwrap_or(usize::MAX);
            if let Some(milli) = gpus.0.get_mut(number) {
                *milli = milli.saturating_add(u16::try_from(part.milli).unwrap_or(u16::MAX));
            }
        }
        gpus
    }

    /// Of each, by number.
    pub(crate) fn each(&self) -> impl Iterator<Item = u16> + '_ {
        self.0.iter().copied()
    }

    /// Thousandths of all together.
    pub fn total(&self) -> u64 {
        self.0.iter().map(|milli| u64::from(*milli)).sum()
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        self.with(other, u16::saturating_add)
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        self.with(other, u16::saturating_sub)
    }

    pub(crate) fn max(self, other: Self) -> Self {
        self.with(other, u16::max)
    }

    pub(crate) fn within(self, other: Self) -> bool {
        self.0.iter().zip(&other.0).all(|(own, most)| own <= most)
    }

    fn with(mut self, other: Self, both: impl Fn(u16, u16) -> u16) -> Self {
        for (own, other) in self.0.iter_mut().zip(other.0) {
            *own = both(*own, other);
        }
        self
    }
}

/// Whether a GPU is one that was asked for.
pub(crate) fn is_wanted(gpu: &Gpu, request: &GpuRequest) -> bool {
    let model = request.models.is_empty() || request.models.contains(&gpu.model);
    model && !gpu.gone && (gpu.shared || request.share_milli == 0)
}

/// Which GPUs of a node a sandbox gets, when so much of each is free: whole ones by their number, a part of
/// the one on which the least is left then. The applier and all who plan ask here.
pub(crate) fn choose(gpus: &[Gpu], free: Gpus, request: &GpuRequest) -> Option<Gpus> {
    let free = free.each().enumerate();
    let mut wanted =
        gpus.iter().zip(free).filter(|(gpu, _)| is_wanted(gpu, request)).map(|(_, free)| free);
    let mut chosen = Gpus::default();
    if request.share_milli != 0 {
        let share = u16::try_from(request.share_milli).ok()?;
        let (number, _) =
            wanted.filter(|(_, free)| *free >= share).min_by_key(|(_, free)| *free)?;
        chosen.0[number] = share;
        return Some(chosen);
    }
    for _ in 0..request.count {
        let (number, _) = wanted.find(|(_, free)| *free == WHOLE)?;
        chosen.0[number] = WHOLE;
    }
    Some(chosen)
}

/// The same, with the names that the node knows.
pub(crate) fn parts(gpus: &[Gpu], taken: Gpus) -> Vec<GpuPart> {
    let taken = taken.each().zip(0..).filter(|(milli, _)| *milli != 0);
    let part = |(milli, number): (u16, u32)| {
        let gpu = usize::try_from(number).ok().and_then(|number| gpus.get(number));
        let id = gpu.map_or_else(String::new, |gpu| gpu.id.clone());
        GpuPart { number, id, milli: milli.into() }
    };
    taken.map(part).collect()
}

/// How many such requests one after the other get GPUs of a node on which so much of each is free.
pub(crate) fn times(gpus: &[Gpu], free: Gpus, request: &GpuRequest) -> u64 {
    let free = gpus.iter().zip(free.each()).filter(|(gpu, _)| is_wanted(gpu, request));
    let free = free.map(|(_, free)| u64::from(free));
    match request.share_milli {
        0 => {
            free.filter(|free| *free == WHOLE.into()).count() as u64
                / u64::from(request.count.max(1))
        }
        share => free.map(|free| free / u64::from(share)).sum(),
    }
}

/// The GPUs of a node that registers anew: each that it had keeps its number.
pub(crate) fn renumber(known: &[Gpu], said: &[Gpu]) -> Vec<Gpu> {
    let mut gpus = known.to_vec();
    for gpu in &mut gpus {
        gpu.gone = true;
    }
    for new in said {
        let new = |reserved_milli| Gpu { reserved_milli, gone: false, ..new.clone() };
        let same = gpus.iter().position(|gpu| gpu.id == new(0).id);
        let free = || gpus.iter().position(|gpu| gpu.gone && gpu.reserved_milli == 0);
        // One that comes back takes its own place, not that of another that is gone.
        match same.or_else(|| free().filter(|at| !said.iter().any(|it| it.id == gpus[*at].id))) {
            Some(at) => gpus[at] = new(gpus[at].reserved_milli),
            None if gpus.len() < GPUS_MAX => gpus.push(new(0)),
            None => {}
        }
    }
    while gpus.last().is_some_and(|gpu| gpu.gone && gpu.reserved_milli == 0) {
        gpus.pop();
    }
    gpus
}

/// `2 GPUs`, `a GPU (h100 or h200)`, `0.5 of a GPU`: what is asked for, for people.
pub(crate) fn asked(request: &GpuRequest) -> String {
    let what = match (request.share_milli, request.count) {
        (0, 0 | 1) => "a GPU".to_owned(),
        (0, count) => format!("{count} GPUs"),
        (milli, _) => {
            let digits = format!("{milli:03}");
            format!("0.{} of a GPU", digits.trim_end_matches('0'))
        }
    };
    match request.models.as_slice() {
        [] => what,
        models => format!("{what} ({})", models.join(" or ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gpu(id: &str, model: &str) -> Gpu {
        Gpu { id: id.into(), model: model.into(), shared: true, ..Default::default() }
    }

    fn whole(count: u32) -> GpuRequest {
        GpuRequest { count, ..Default::default() }
    }

    fn share(share_milli: u32) -> GpuRequest {
        GpuRequest { share_milli, ..Default::default() }
    }

    #[test]
    fn whole_ones_are_free_ones_and_parts_fill_what_is_begun() {
        let gpus = [gpu("a", "x"), gpu("b", "x"), gpu("c", "y"), gpu("d", "x")];
        let free = Gpus::of([1000, 300, 1000, 600]);
        assert_eq!(choose(&gpus, free, &whole(2)), Some(Gpus::of([1000, 0, 1000])));
        assert_eq!(choose(&gpus, free, &whole(3)), None);
        assert_eq!(choose(&gpus, free, &share(300)), Some(Gpus::of([0, 300])));
        assert_eq!(choose(&gpus, free, &share(301)), Some(Gpus::of([0, 0, 0, 301])));
        let only = GpuRequest { models: vec!["y".into()], ..share(10) };
        assert_eq!(choose(&gpus, free, &only), Some(Gpus::of([0, 0, 10])));
        let none = GpuRequest { models: vec!["z".into()], ..whole(1) };
        assert_eq!(choose(&gpus, free, &none), None);
        let alone = [Gpu { shared: false, ..gpu("a", "x") }];
        assert_eq!(choose(&alone, free, &share(10)), None);
        assert_eq!(choose(&alone, free, &whole(1)), Some(Gpus::of([1000])));
    }

    #[test]
    fn a_gpu_keeps_its_number_while_it_is_used() {
        let mut known = renumber(&[], &[gpu("a", "x"), gpu("b", "x"), gpu("c", "x")]);
        known[1].reserved_milli = 500;
        // `a` and `b` are gone: only one of them makes room for `d`.
        let later = renumber(&known, &[gpu("d", "x"), gpu("c", "x")]);
        let ids: Vec<&str> = later.iter().map(|gpu| gpu.id.as_str()).collect();
        assert_eq!(ids, ["d", "b", "c"]);
        assert!(later[1].gone && later[1].reserved_milli == 500 && !later[0].gone);
        let back = renumber(&later, &[gpu("e", "x"), gpu("b", "x"), gpu("c", "x"), gpu("d", "x")]);
        let ids: Vec<&str> = back.iter().map(|gpu| gpu.id.as_str()).collect();
        assert_eq!(ids, ["d", "b", "c", "e"]);
        assert_eq!(back[1].reserved_milli, 500);
        assert!(renumber(&renumber(&[], &[gpu("a", "x")]), &[]).is_empty());
    }

    #[test]
    fn what_is_asked_for_reads_well() {
        assert_eq!(asked(&whole(1)), "a GPU");
        assert_eq!(asked(&whole(4)), "4 GPUs");
        assert_eq!(asked(&share(50)), "0.05 of a GPU");
        let models = vec!["h100".into(), "h200".into()];
        assert_eq!(asked(&GpuRequest { models, ..share(500) }), "0.5 of a GPU (h100 or h200)");
    }
}
