//! The delay of an edit while a command runs, against Unison with its watcher.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use towline_end_to_end::busybox::Busybox;

use super::rounds::{Rounds, Sample};
use super::site::{self, ROUND_TRIP_MS, Site};
use crate::folders;
use crate::link::attached::Attached;
use crate::link::{self, edits};
use crate::ssh::Ssh;

/// The pause before an edit. Unison rests for a second after each pass, and its own write causes a
/// second pass. With a shorter pause, its figure would include that rest.
const PAUSE: Duration = Duration::from_secs(3);

/// Each end keeps its archive beside its copy, and finds the watcher in `$watcher`.
const UNISON: &str = r#"PATH=$watcher:$PATH UNISON=$from.unison exec unison "$from" "ssh://$at/$to" \
    -batch -silent -times -repeat watch -sshargs "${ssh#ssh }" \
    -servercmd "PATH=$watcher:\$PATH UNISON=$to.unison unison""#;

struct LiveSync {
    unison: Child,
    peer_folder: PathBuf,
    peer_copy: PathBuf,
    attached: Attached,
    _ssh: Ssh,
    _site: Site,
}

pub(super) fn prepare(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let watcher = site::install("benches/unison-watcher.sh", &[])?;
    let site = Site::remote(bin_dir)?;
    Busybox::find().map_err(anyhow::Error::msg)?.import(site.client());

    let folder = folders::sources(&site.folder("live")?)?.path;
    let peer_folder = folder.with_file_name("peer");
    let peer_copy = folder.with_file_name("peer-copy");
    for copy in [&peer_folder, &peer_copy] {
        site::timed(Command::new("cp").arg("-a").arg(&folder).arg(copy))?;
    }

    let attached = Attached::new(site.fleet()?, &folder, "live", ["1", "256m", "1g"])?;
    link::shape(site.fleet()?.lan(), ROUND_TRIP_MS, 0);

    // The round that warms up also waits for Unison's first scan.
    let ssh = site.ssh()?;
    let mut unison = ssh.script(UNISON, &peer_folder, &peer_copy);
    let unison = unison.env("watcher", watcher).stdout(Stdio::null()).spawn()?;
    Ok(Box::new(LiveSync { unison, peer_folder, peer_copy, attached, _ssh: ssh, _site: site }))
}

impl Rounds for LiveSync {
    fn play(&mut self, round: usize) -> anyhow::Result<Vec<Sample>> {
        let Attached { local, remote, .. } = &self.attached;
        let directions = [
            ("live/up", (local, remote), (&self.peer_folder, &self.peer_copy)),
            ("live/down", (remote, local), (&self.peer_copy, &self.peer_folder)),
        ];

        let mut samples = Vec::new();
        for (label, ours, peer) in directions {
            let text = format!("{label} {round}");
            std::thread::sleep(PAUSE);
            let ours = edits::time_arrival(ours.0, ours.1, &text)?;
            let peer = edits::time_arrival(peer.0, peer.1, &text)?;
            samples.push(Sample::times(label, ours, peer));
        }
        Ok(samples)
    }
}

impl Drop for LiveSync {
    fn drop(&mut self) {
        drop(self.unison.kill());
        drop(self.unison.wait());
    }
}
