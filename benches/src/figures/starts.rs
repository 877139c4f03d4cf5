//! `tow run -- true` in a new microVM of the default shape, with and without a ready guest.

use std::path::Path;
use std::time::Duration;

use towline_end_to_end::Cluster;

use super::rounds::{Rounds, Sample};
use super::site::{self, IMAGE, Site};
use crate::{bare_boot, cold, folders, warm};

const NAME: &str = "start";
const LOCAL_IMAGE: &str = "--image=local";
/// Both images have this static program. The local image's own `true` would also load the C library.
const PROGRAM: &str = "/bin/busybox";
/// The time after a start in which a node begins to restore its next ready guest.
const REFILL_DELAY: Duration = Duration::from_millis(2500);
const ATTEMPTS_MAX: usize = 5;

/// A ready guest has the image of the previous start, so each image has a cluster of its own.
struct Starts {
    without_ready_guests: Site,
    ready_for_oci: Site,
    ready_for_local: Site,
}

pub(super) fn prepare(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let without_ready_guests = Site::local(bin_dir)?;
    warm::wait_for_template(without_ready_guests.client(), "bench:1", &[])?;

    // The embedded cluster keeps a ready guest by default. All three share the template.
    let as_installed = || Site::start(Cluster::prepare_in(bin_dir).map_err(anyhow::Error::msg)?);
    let ready_for_oci = as_installed()?;
    let ready_for_local = as_installed()?;
    Ok(Box::new(Starts { without_ready_guests, ready_for_oci, ready_for_local }))
}

impl Rounds for Starts {
    fn play(&mut self, _round: usize) -> anyhow::Result<Vec<Sample>> {
        let cluster = self.without_ready_guests.client();
        let guest_agent = cluster.bin().join("towline-guest-agent-static");
        site::settle();
        let restore = bare_boot::restore(&cluster.cache(), &guest_agent, cold::shape())?;

        let oci = time_start(&self.without_ready_guests, IMAGE, "warm")?;
        let local = time_start(&self.without_ready_guests, LOCAL_IMAGE, "warm")?;

        let ready_oci = time_start(&self.ready_for_oci, IMAGE, "ready")?;
        std::thread::sleep(REFILL_DELAY);
        let ready_local = time_start(&self.ready_for_local, LOCAL_IMAGE, "ready")?;
        std::thread::sleep(REFILL_DELAY);

        Ok(vec![
            Sample::times("start", oci, restore),
            Sample::times("start/ready", ready_oci, oci),
            Sample::times("start/local", local, oci),
            Sample::times("start/local-ready", ready_local, ready_oci),
        ])
    }
}

/// Times a start of the given kind, in a folder of one file. The removal is not timed.
fn time_start(site: &Site, image: &str, kind: &str) -> anyhow::Result<Duration> {
    let folder = site.folder(NAME)?;
    folders::small(&folder, 1)?;

    // A node has a ready guest only after its first start, and a busy one may fall back to a boot.
    for _ in 0..ATTEMPTS_MAX {
        site::settle();
        let took = site.time_in(&folder, &["run", "--name", NAME, image, "--", PROGRAM, "true"])?;
        let actual_kind = site.kind_of_start(NAME);
        site.discard(NAME)?;
        if actual_kind == kind {
            return Ok(took);
        }
        std::thread::sleep(REFILL_DELAY);
    }
    anyhow::bail!("{ATTEMPTS_MAX} sandboxes did not start {kind}: {}", site.client().logs())
}
