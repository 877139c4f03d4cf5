//! Finds out which of the node's images the cluster can do without. Any doubt keeps an image.
//!
//! An image that the cluster needs is deleted only after each of its holders has shown its copy.
//! Showing it counts as a use, which protects that copy from any pass in progress there. Of two nodes
//! that rely on each other, the one that began first therefore keeps the image.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};
use towline_images::Digest;
use towline_images::evict::{Entry, Kind};
use towline_node_core::space::Class;
use towline_proto::v1::{Forgotten, ReviewImagesRequest, ReviewImagesResponse};
use towline_rpc::grpc;

use super::survey::Survey;
use crate::image::COLLECT_GRACE;
use crate::image::peers::Peers;

/// Maximum digests in one request.
const DIGESTS_MAX: usize = 1024;
/// Timeout for an answer from the control plane or from a holder.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a pass asks no further holders.
const PROBES_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum images whose holders are asked at once.
const PROBES_MAX: usize = 4;
/// Intervals between reviews that serve only the health report: after a change, and otherwise.
const CHANGED_INTERVAL: Duration = Duration::from_secs(60);
const UNCHANGED_INTERVAL: Duration = Duration::from_secs(600);
/// Time for naming an image that the previous node agent may not have reported.
const RESTART_GRACE: Duration = Duration::from_secs(120);
/// Time for which images from a data loss window of the control plane stay.
const FORGOTTEN_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// The node's questions about its images.
#[derive(Debug)]
pub(super) struct Reviewer {
    peers: Arc<Peers>,
    started: SystemTime,
    last: Option<Review>,
    /// The images that only removed projects had created. No recovery can have lost their names.
    pub(super) orphans: BTreeSet<Digest>,
    /// The images that are not kept for a name that a recovery may have lost.
    pub(super) copies: BTreeSet<Digest>,
}

/// An answer of the control plane, and its circumstances.
#[derive(Debug)]
struct Review {
    time: Instant,
    asked: Vec<String>,
    /// The images that this node had to replicate when it asked.
    replicated: Vec<String>,
    answer: ReviewImagesResponse,
}

/// The spare images of one pass whose holders have not been asked yet.
#[derive(Debug)]
pub(super) struct Spares {
    unconfirmed: BTreeMap<usize, (Digest, Vec<Vec<u8>>)>,
    deadline: Instant,
}

impl Reviewer {
    pub(super) fn new(peers: Arc<Peers>) -> Self {
        Self {
            peers,
            started: SystemTime::now(),
            last: None,
            orphans: BTreeSet::new(),
            copies: BTreeSet::new(),
        }
    }

    /// Classifies the survey's images by a new answer of the control plane.
    pub(super) async fn review(&mut self, survey: &mut Survey) -> Spares {
        let asked = digests(survey);
        let replicated = self.peers.replicated_images.borrow().clone();
        self.last = match self.ask(&asked, false).await {
            Ok(answer) => Some(Review { time: Instant::now(), asked, replicated, answer }),
            Err(error) => {
                survey.obstacle = Some(format!("the control plane has not reviewed them: {error}"));
                None
            }
        };
        self.classify(survey)
    }

    /// Classifies them for a report, by an answer that may be too old for a deletion.
    pub(super) async fn estimate(&mut self, survey: &mut Survey, is_embedded: bool) {
        let is_recent = self.last.as_ref().is_some_and(|last| {
            let is_same = last.asked == digests(survey)
                && last.replicated == *self.peers.replicated_images.borrow();
            last.time.elapsed() < if is_same { UNCHANGED_INTERVAL } else { CHANGED_INTERVAL }
        });
        // An embedded node is no holder, so it does not notice the removal of a name.
        if is_recent && !is_embedded {
            self.classify(survey);
        } else {
            self.review(survey).await;
        }
    }

    /// Tells the control plane that the node lacks space although it has collected all it could.
    /// Returns whether some of the images that it was last asked about will soon be unused.
    pub(super) async fn ask_for_room(&self) -> bool {
        let Some(last) = &self.last else { return false };
        self.ask(&last.asked, true).await.is_ok_and(|answer| answer.is_releasing)
    }

    async fn ask(
        &self,
        digests: &[String],
        lacks_room: bool,
    ) -> anyhow::Result<ReviewImagesResponse> {
        let mut all = ReviewImagesResponse::default();
        for digests in digests.chunks(DIGESTS_MAX) {
            anyhow::ensure!(self.peers.session.borrow().is_some(), "this node has no session");
            let answer = Box::pin(self.peers.call_control_plane(|channel| {
                let request = ReviewImagesRequest { digests: digests.to_vec(), lacks_room };
                async move { grpc::control_plane(channel).review_images(request).await }
            }));
            let answer = timeout(ANSWER_TIMEOUT, answer).await??;
            all.unused.extend(answer.unused);
            all.spare.extend(answer.spare);
            all.is_releasing |= answer.is_releasing;
        }
        Ok(all)
    }

    fn classify(&self, survey: &mut Survey) -> Spares {
        let deadline = Instant::now() + PROBES_TIMEOUT;
        let mut spares = Spares { unconfirmed: BTreeMap::new(), deadline };
        let Some(Review { answer, .. }) = &self.last else { return spares };
        let Some(session) = self.peers.session.borrow().clone() else { return spares };

        let unused: BTreeSet<&String> = answer.unused.iter().collect();
        let replicated = answer.spare.iter().filter(|image| !image.holders.is_empty());
        let holders_of: BTreeMap<_, _> =
            replicated.map(|image| (&image.digest, &image.holders)).collect();

        // An image with copies elsewhere is a cache entry here, once those are confirmed. An unused
        // image is garbage, unless the control plane may merely not know of its use.
        let now = SystemTime::now();

        let mut classes = Vec::new();
        for (index, entry) in survey.idle_images() {
            let digest = entry.digest.to_string();
            let is_copy = self.copies.contains(&entry.digest);
            let forgotten = if is_copy { &[][..] } else { &session.forgotten[..] };
            if let Some(holders) = holders_of.get(&digest) {
                spares.unconfirmed.insert(index, (entry.digest, holders.to_vec()));
                classes.push((index, Class::Cache));
            } else if unused.contains(&digest)
                && (self.orphans.contains(&entry.digest)
                    || !may_be_unknown(entry, forgotten, self.started, now))
            {
                classes.push((index, Class::Garbage));
            }
        }

        for (index, class) in classes {
            survey.classify(index, class);
        }
        spares
    }

    /// Returns whether the holders of all spare images in a plan have shown their copies. Otherwise
    /// asks for some of them and pins the images that fail, after which the caller plans again.
    pub(super) async fn confirm(
        &self,
        spares: &mut Spares,
        plan: &BTreeSet<usize>,
        survey: &mut Survey,
    ) -> bool {
        let planned = plan.iter().filter_map(|index| spares.unconfirmed.remove_entry(index));
        let planned: Vec<_> = planned.take(PROBES_MAX).collect();

        let probes = planned.iter().map(|(_, (digest, holders))| {
            let copies =
                holders.iter().map(|holder| Box::pin(self.peers.has_copy(holder, *digest)));
            timeout(ANSWER_TIMEOUT, join_all(copies))
        });
        let probes: Vec<_> = probes.collect();
        for (copies, (index, _)) in join_all(probes).await.into_iter().zip(&planned) {
            if !copies.is_ok_and(|copies| copies.iter().all(|exists| *exists)) {
                survey.classify(*index, Class::Pinned);
            }
        }

        // When time runs out, the images that nobody has confirmed stay.
        if Instant::now() >= spares.deadline {
            for index in std::mem::take(&mut spares.unconfirmed).into_keys() {
                survey.classify(index, Class::Pinned);
            }
        }
        planned.is_empty()
    }
}

fn digests(survey: &Survey) -> Vec<String> {
    survey.idle_images().map(|(_, entry)| entry.digest.to_string()).collect()
}

/// Returns whether an entry may be wanted although the control plane knows of no use.
fn may_be_unknown(
    entry: &Entry,
    forgotten: &[Forgotten],
    started: SystemTime,
    now: SystemTime,
) -> bool {
    let grace = match entry.kind {
        // No upload is recorded for an artifact.
        Kind::Artifact => COLLECT_GRACE,
        _ if entry.added < started => RESTART_GRACE,
        _ => Duration::ZERO,
    };
    now < entry.added + grace || forgotten.iter().any(|window| may_be_lost_in(window, entry, now))
}

/// Returns whether a recent data loss window of the control plane may have contained an image's name.
fn may_be_lost_in(window: &Forgotten, entry: &Entry, now: SystemTime) -> bool {
    let from = UNIX_EPOCH + Duration::from_millis(window.from_ms);
    let until = UNIX_EPOCH + Duration::from_millis(window.until_ms);

    // An image can be named for some time after its upload.
    let overlaps = entry.added + COLLECT_GRACE >= from && entry.added <= until;
    overlaps && now < until + FORGOTTEN_RETENTION
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_control_plane_may_have_missed_stays_for_a_while() {
        let minute = |number: u64| UNIX_EPOCH + Duration::from_secs(60 * number);
        let stays = |kind, added, now| {
            let added = minute(added);
            let digest = Digest::of(b"");
            let entry = Entry { kind, digest, added, used: added, parts: BTreeSet::new() };
            let window = Forgotten { from_ms: 100 * 60_000, until_ms: 200 * 60_000, generation: 0 };
            may_be_unknown(&entry, &[window], minute(300), minute(now))
        };
        assert!(!stays(Kind::Image, 301, 301));
        assert!(stays(Kind::Image, 299, 300) && !stays(Kind::Image, 299, 302));
        assert!(stays(Kind::Artifact, 301, 360) && !stays(Kind::Artifact, 301, 362));
        let by_upload = [39, 41, 199, 201].map(|added| stays(Kind::Image, added, 10_000));
        assert_eq!(by_upload, [false, true, true, false]);
        assert!(!stays(Kind::Image, 199, 11_000));
    }
}
