//! How connections share simulated links: ours beside Cubic, and beside one of ours that began later.
//! Prints the tables of docs/performance.md, the same on every machine:
//!
//!     cargo run --release -p towline-link --example fairness

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "the tables are what it is for")]
#![allow(dead_code, reason = "the tests of the controller ask the link for more")]

#[path = "../tests/it/congestion/cubic.rs"]
mod cubic;
#[path = "../tests/it/congestion/link.rs"]
mod link;

use link::{Kind, Link, first_minute};

const MTU: u16 = 1452;
const RATES: [f64; 4] = [1.0, 10.0, 100.0, 500.0];
const ROUND_TRIPS_MS: [f64; 4] = [1.0, 5.0, 20.0, 80.0];
/// In shares of what is on the link itself.
const QUEUES: [(f64, &str); 2] = [(0.5, "shallow"), (4.0, "deep")];
const LOSSES: [f64; 3] = [0.0, 1.0, 5.0];
/// The second one begins later, as it does in life.
const LATER_S: f64 = 3.0;

fn main() {
    for (other, what) in [(Kind::Linux, "Cubic"), (Kind::Ours, "another one of ours")] {
        println!("\nOurs and {what}, in Mbit/s:\n");
        println!("| round trip | queue | lost | 1 Mbit/s | 10 | 100 | 500 |");
        println!("|---|---|---|---|---|---|---|");
        for round_trip_ms in ROUND_TRIPS_MS {
            for (queue, depth) in QUEUES {
                for loss_percent in LOSSES {
                    let cells = RATES.map(|mbit| {
                        let link = Link {
                            mbit,
                            round_trip_ms,
                            queue,
                            loss_percent,
                            burst_ms: 0.0,
                            busy_ms: 0.0,
                            then: None,
                        };
                        cell(&link, other)
                    });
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
    // It cannot use half of such a link, whoever is beside it.
    let cubics = beside(other);
    format!("{shares} ({})", shown(cubics[0].midpoint(cubics[1])))
}
