//! Scans the images that the control plane assigns to this node, one at a time.
//!
//! The assignment is level-triggered: it lists an image until a scan with the current database is
//! recorded. A node without Syft or Grype reports nothing, so that another holder's result counts.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use towline_images::Digest;
use towline_proto::v1;

use super::{ScanAttempt, attempt, prepare};
use crate::image::Images;
use crate::image::peers::Peers;

/// Interval of checks for missing programs, databases and images.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before scanning an image again that the control plane still lists.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before repeating a scan that failed. The image itself may be the cause.
const FAILURE_INTERVAL: Duration = Duration::from_secs(3600);

/// The earliest time of each image's next scan with one database.
#[derive(Debug, Default)]
struct Schedule {
    database: String,
    not_before: BTreeMap<Digest, Instant>,
}

impl Schedule {
    fn next(
        &mut self,
        database: &str,
        mut wanted: impl Iterator<Item = Digest>,
        now: Instant,
    ) -> Option<Digest> {
        if self.database != database {
            *self = Self { database: database.to_owned(), ..Self::default() };
        }
        self.not_before.retain(|_, time| *time > now);
        wanted.find(|image| !self.not_before.contains_key(image))
    }
}

/// Keeps a copy of the database, and scans the assigned images.
pub(crate) async fn rescan_forever(images: &Images, peers: &Peers) -> ! {
    let mut updates = peers.duties();
    let mut schedule = Schedule::default();
    let mut last_problem = String::new();

    loop {
        let v1::ImageDuties { database, scan, .. } = updates.borrow_and_update().clone();

        // An image that is assigned but cannot be scanned yet must be looked at again, even if the
        // duties do not change.
        let mut is_pending = !scan.is_empty();
        if let Some(database) = &database {
            let wanted = scan.iter().filter_map(|digest| digest.parse::<Digest>().ok());
            let stored = wanted.filter(|image| images.store.has_image(image));
            let next = schedule.next(&database.digest, stored, Instant::now());
            match (prepare(images, peers, database).await, next) {
                (Ok(()), Some(image)) => {
                    let delay = rescan(images, peers, image, database).await;
                    schedule.not_before.insert(image, Instant::now() + delay);
                    continue;
                }
                (Ok(()), None) => last_problem.clear(),
                (Err(refused), _) => {
                    if refused.message != last_problem {
                        tracing::warn!(reason = refused.message, "this node cannot scan images");
                    }
                    last_problem = refused.message;
                    is_pending = true;
                }
            }
        }

        let wait = if is_pending { POLL_INTERVAL } else { Duration::MAX };
        if let Ok(Err(_)) = timeout(wait, updates.changed()).await {
            std::future::pending::<!>().await;
        }
    }
}

/// Scans one image, and returns the delay before it may be scanned again.
async fn rescan(
    images: &Images,
    peers: &Peers,
    image: Digest,
    database: &v1::ScanDatabase,
) -> Duration {
    match attempt(images, peers, image, database, &|_| {}).await {
        ScanAttempt { scanned: Ok(report), .. } => {
            tracing::info!(%image, findings = report.matches.len(), "image scanned");
            RETRY_INTERVAL
        }
        ScanAttempt { scanned: Err(refused), is_recorded } => {
            tracing::warn!(%image, reason = refused.message, "could not scan the image");
            if is_recorded { FAILURE_INTERVAL } else { RETRY_INTERVAL }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delayed_image_blocks_no_other_and_a_new_database_ends_the_delay() {
        let first = Digest::of(b"1");
        let second = Digest::of(b"2");
        let now = Instant::now();
        let mut schedule = Schedule::default();
        let wanted = || [first, second].into_iter();
        assert_eq!(schedule.next("a", wanted(), now), Some(first));
        schedule.not_before.insert(first, now + FAILURE_INTERVAL);
        assert_eq!(schedule.next("a", wanted(), now), Some(second));
        assert_eq!(schedule.next("b", wanted(), now), Some(first));
        schedule.not_before.insert(first, now + FAILURE_INTERVAL);
        assert_eq!(schedule.next("b", wanted(), now + FAILURE_INTERVAL), Some(first));
    }
}
