//! Growth of a member's memory and restart time with the number of sandboxes.

use std::path::Path;

use tokio::runtime::Runtime;

use super::load::resident_mib;
use super::stalls::until_no_snapshot;
use super::{MEMBERS, add_nodes, add_sandboxes, leader, members, restart, revision};
use crate::Row;

/// The measured sizes, in quarters of the final one.
const QUARTERS: [usize; 3] = [1, 2, 4];

pub(crate) fn measure(
    bin_dir: &Path,
    runtime: &Runtime,
    nodes: usize,
    sandboxes: usize,
) -> anyhow::Result<Vec<Row>> {
    let fleet = members(bin_dir)?;
    let mut memory = Vec::new();
    let mut restarts = Vec::new();

    runtime.block_on(async {
        let _hollow = add_nodes(&fleet, nodes).await?;
        let (name, mut client) = leader(&fleet).await?;
        let mut created = 0;
        for size in QUARTERS.map(|quarters| sandboxes * quarters / 4) {
            add_sandboxes(&mut client, size - created).await?;
            created = size;

            until_no_snapshot(&fleet).await?;
            memory.push(resident_mib(fleet.pid(name)) as f64);

            let known = revision(&fleet.admin_socket(name), None).await?;
            // The followers' snapshots differ in age, so take the mean of both.
            let mut mean = 0.0;
            for follower in MEMBERS.into_iter().filter(|member| *member != name) {
                fleet.kill(follower);
                mean += restart(&fleet, follower, known).await?.as_secs_f64() / 2.0;
                fleet.until_caught_up(MEMBERS.len());
            }
            restarts.push(mean);
        }
        anyhow::Ok(())
    })?;

    Ok(vec![
        row("250,000, 500,000 and 1,000,000 sandboxes: memory of the leader", &memory, 0, "MiB"),
        row("at those sizes: restart of a killed follower", &restarts, 1, "s"),
    ])
}

fn row(label: &'static str, values: &[f64], decimals: usize, unit: &str) -> Row {
    let growth = values[values.len() - 1] / values[0];
    let values: Vec<_> = values.iter().map(|value| format!("{value:.decimals$}")).collect();
    Row {
        label,
        goal: "≤ 4 × for 4 × the sandboxes",
        measured: format!("{} {unit} ({growth:.1} ×)", values.join(", ")),
        met: growth <= 4.0,
    }
}
