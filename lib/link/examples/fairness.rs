//! Prints the fairness tables that docs/internals/benchmarks.md draws on: Towline's controller against
//! Cubic, and against a later flow of its own, on simulated links. The output is deterministic.
//!
//!     cargo run --release -p towline-link --example fairness

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "prints tables")]
#![allow(dead_code, reason = "the tests use more of the simulator")]

#[path = "../tests/it/congestion/cubic.rs"]
mod cubic;
#[path = "../tests/it/congestion/link.rs"]
mod link;

use link::{Kind, Link, first_minute, link};

const MTU: u16 = 1452;
const RATES: [f64; 4] = [1.0, 10.0, 100.0, 500.0];
const ROUND_TRIPS_MS: [f64; 4] = [1.0, 5.0, 20.0, 80.0];
/// Queue sizes as multiples of the bandwidth-delay product.
const QUEUES: [(f64, &str); 2] = [(0.5, "shallow"), (4.0, "deep")];
const LOSSES: [f64; 3] = [0.0, 1.0, 5.0];
/// Start time of the second flow.
const LATER_S: f64 = 3.0;

fn main() {
    for (other, what) in [(Kind::Linux, "Cubic"), (Kind::Ours, "another one of ours")] {
        println!("\nOurs and {what}, in Mbit/s:\n");
        println!("| round trip | queue | lost | 1 Mbit/s | 10 | 100 | 500 |");
        println!("|---|---|---|---|---|---|---|");
        for round_trip_ms in ROUND_TRIPS_MS {
            for (queue, depth) in QUEUES {
                for loss_percent in LOSSES {
                    let cells = RATES
                        .map(|mbit| cell(&link(mbit, round_trip_ms, queue, loss_percent), other));
                    println!(
                        "| {round_trip_ms} ms | {depth} | {loss_percent} % | {} |",
                        cells.join(" | ")
                    );
                }
            }
        }
    }
}

fn cell(link: &Link, other: Kind) -> String {
    let beside = |first| first_minute(link, &[(first, 0.0), (other, LATER_S)]).mbit;
    let shown =
        |mbit: f64| format!("{mbit:.*}", usize::from(mbit < 10.0) + usize::from(mbit < 1.0));
    let both = beside(Kind::Ours);
    let shares = format!("{} / {}", shown(both[0]), shown(both[1]));
    if matches!(other, Kind::Ours) || link.loss_percent == 0.0 {
        return shares;
    }
    // Cubic cannot use half of a lossy link, so show the rate of two Cubic flows for comparison.
    let cubics = beside(other);
    format!("{shares} ({})", shown(cubics[0].midpoint(cubics[1])))
}
