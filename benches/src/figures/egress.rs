//! A download into a `process` sandbox, against the same download outside it.

use std::path::Path;

use towline_end_to_end::wire::{Side, Wire};

use super::rounds::{Rounds, Sample};
use super::site::{self, PROCESS, Site};
use crate::egress::{self, PYTHON};

const NAME: &str = "egress";

struct Egress {
    site: Site,
    wire: Wire,
}

pub(super) fn prepare(bin_dir: &Path) -> anyhow::Result<Box<dyn Rounds>> {
    let wire = egress::start_server()?;
    let site = Site::start(Site::prepare(bin_dir)?.within(wire.name(Side::Node)))?;
    site.time(&["create", "--no-sync", "--name", NAME, "--image=local", PROCESS])?;
    Ok(Box::new(Egress { site, wire }))
}

impl Rounds for Egress {
    fn play(&mut self, _round: usize) -> anyhow::Result<Vec<Sample>> {
        let client = self.site.client();
        let mut in_sandbox = client.tow_command(&client.home(), ["exec", NAME, "--", PYTHON]);
        site::settle();
        let ours = egress::run_client(&mut in_sandbox)?;

        site::settle();
        let direct = egress::run_client(&mut self.wire.command(Side::Node, PYTHON))?;
        Ok(vec![Sample::times("egress", ours.down, direct.down)])
    }
}
