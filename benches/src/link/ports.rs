//! A published port, compared with `ssh -L` and direct TCP to the node. Also measures fairness when
//! Towline shares the link with a TCP flow.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use towline_end_to_end::busybox::create;
use towline_end_to_end::cluster::SHORT;
use towline_end_to_end::run::wait_for;

use super::{Bench, LAPTOP, LOSSY, NODE, ROUND_TRIPS, pair};
use crate::Row;
use crate::stats::median;

const NAME: &str = "ports";
/// Port of the server in the sandbox, published under the same number.
const OURS: u16 = 7777;
/// Port of the same server on the node, and the local port of its `ssh -L` forward.
const DIRECT: u16 = 7778;
const FORWARDED: u16 = 7779;
const LOOPBACK: &str = "127.0.0.1";
/// Sends a newline immediately, and an endless stream if the client replies.
const SERVER: [&str; 4] = ["busybox", "sh", "-c", "echo; read -r more && exec cat /dev/zero"];
const WINDOW: Duration = Duration::from_secs(5);
const SHARED: Duration = Duration::from_secs(60);

const GOAL_SHARE: f64 = 0.97;
const GOAL_LOSSY_MBIT: [f64; 2] = [80.0, 55.0];
const GOAL_REPLY: Duration = Duration::from_millis(2);

/// Number of connections that measure only the time to first byte.
const REPLIES: usize = 15;

/// Measurements of one path to a server.
#[derive(Debug, Clone, Copy)]
struct Sample {
    /// Time to first byte, less the time that the server takes to spawn a process per connection.
    reply: Duration,
    mbit: f64,
}

/// Results on one link.
struct Results {
    ours: Sample,
    direct: Sample,
    ssh: Sample,
}

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Measures each path on its own.
pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    with_servers(bench, || {
        let clear = bench.on_each(0, |bench| sample_link(bench, REPLIES))?;
        // Skip the time to first byte on a lossy link: `ssh -L` delays a new connection with data
        // of the closed one.
        let lossy = bench.on_each(LOSSY, |bench| sample_link(bench, 0))?;
        Ok(vec![throughput(&clear), reply(&clear), with_loss(&lossy)])
    })
}

/// Measures Towline and TCP concurrently.
pub(super) fn share_a_link(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    with_servers(bench, || Ok(vec![fairness(&bench.on_each(0, shares)?)]))
}

/// Runs `measure` with a server in a sandbox, one on the node, and an `ssh -L` forward to the
/// latter.
fn with_servers(
    bench: &Bench<'_>,
    measure: impl FnOnce() -> anyhow::Result<Vec<Row>>,
) -> anyhow::Result<Vec<Row>> {
    let laptop = &bench.fleet.laptop;
    let published = OURS.to_string();
    create(laptop, NAME, &["--publish", &published]).map_err(anyhow::Error::msg)?;
    let serve = ["exec", "--no-sync", "-d", NAME, "--", "nc", "-ll", "-p", &published, "-e"];
    laptop.tow(serve.iter().chain(&SERVER)).finish(SHORT).ok();
    let mut direct = bench.lan().command(NODE, "busybox");
    direct.args(["nc", "-ll", "-p", &DIRECT.to_string(), "-e"]).args(SERVER);
    let _direct = Server(direct.stdin(Stdio::null()).spawn()?);
    let forward = format!("{FORWARDED}:{}:{DIRECT}", bench.ssh.address());
    let _forward = Server(bench.ssh.forward(&forward).spawn()?);
    wait_for("all three servers", SHORT, || {
        let all = [(LOOPBACK, OURS), (bench.ssh.address(), DIRECT), (LOOPBACK, FORWARDED)];
        all.iter().all(|at| download(bench, LAPTOP, *at, Duration::ZERO).is_ok()).then_some(())
    });
    let measured = measure();
    laptop.tow(["rm", "--force", NAME]).finish(SHORT).ok();
    measured
}

/// Connects and reads for `window`. Returns the time to first byte and the rate in Mbit/s.
fn download(
    bench: &Bench<'_>,
    from: &str,
    at: (&str, u16),
    window: Duration,
) -> io::Result<(Duration, f64)> {
    bench.lan().on(from, || {
        let start = Instant::now();
        let mut stream = TcpStream::connect(at)?;
        stream.set_read_timeout(Some(SHORT))?;
        if !window.is_zero() {
            stream.write_all(b"\n")?;
        }
        let mut buffer = vec![0; 1 << 16];
        stream.read_exact(&mut buffer[..1])?;
        let reply = start.elapsed();
        let mut bytes = 0;
        while start.elapsed() < window {
            bytes += stream.read(&mut buffer)?;
        }
        Ok((reply, bytes as f64 * 8e-6 / start.elapsed().as_secs_f64()))
    })
}

/// Returns the median time to first byte over `replies` connections.
fn first_reply(
    bench: &Bench<'_>,
    from: &str,
    at: (&str, u16),
    replies: usize,
) -> io::Result<Duration> {
    let replies = (0..replies).map(|_| Ok(download(bench, from, at, Duration::ZERO)?.0));
    Ok(median(&replies.collect::<io::Result<Vec<_>>>()?))
}

fn sample_link(bench: &Bench<'_>, replies: usize) -> anyhow::Result<Results> {
    let server = first_reply(bench, NODE, (LOOPBACK, DIRECT), replies)?;
    let sample = |at, runs| -> io::Result<Sample> {
        let reply = first_reply(bench, LAPTOP, at, replies)?.saturating_sub(server);
        let rates = (0..runs).map(|_| Ok(download(bench, LAPTOP, at, WINDOW)?.1));
        let mut rates = rates.collect::<io::Result<Vec<_>>>()?;
        rates.sort_by(f64::total_cmp);
        Ok(Sample { reply, mbit: rates[rates.len() / 2] })
    };
    Ok(Results {
        ours: sample((LOOPBACK, OURS), bench.runs)?,
        direct: sample((bench.ssh.address(), DIRECT), 1)?,
        ssh: sample((LOOPBACK, FORWARDED), 1)?,
    })
}

/// Returns the rates of Towline and TCP in the least fair of a few runs.
fn shares(bench: &Bench<'_>) -> anyhow::Result<[f64; 2]> {
    let runs = (0..bench.few_runs()).map(|_| share(bench));
    let mut runs = runs.collect::<anyhow::Result<Vec<_>>>()?;
    let unfairness = |[ours, theirs]: &[f64; 2]| (ours / theirs).max(theirs / ours);
    runs.sort_by(|one, other| unfairness(other).total_cmp(&unfairness(one)));
    Ok(runs[0])
}

/// Returns the rates of concurrent Towline and TCP transfers.
fn share(bench: &Bench<'_>) -> anyhow::Result<[f64; 2]> {
    std::thread::scope(|scope| {
        let theirs = scope.spawn(|| download(bench, LAPTOP, (bench.ssh.address(), DIRECT), SHARED));
        let ours = download(bench, LAPTOP, (LOOPBACK, OURS), SHARED)?.1;
        let theirs = theirs.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok([ours, theirs.1])
    })
}

/// Formats the results of all three paths.
fn format_all(results: &[Results; 2], unit: &str, show: impl Fn(Sample) -> String) -> String {
    let each = |of: fn(&Results) -> Sample| pair(results, |results| show(of(results)));
    format!(
        "{} {unit} (direct {}, `ssh -L` {})",
        each(|results| results.ours),
        each(|results| results.direct),
        each(|results| results.ssh)
    )
}

fn throughput(results: &[Results; 2]) -> Row {
    Row {
        label: "a published port, 20 / 80 ms",
        goal: "≥ 0.97 × direct TCP",
        measured: format_all(results, "Mbit/s", |sample| format!("{:.0}", sample.mbit)),
        met: results.iter().all(|results| results.ours.mbit >= GOAL_SHARE * results.direct.mbit),
    }
}

fn reply(results: &[Results; 2]) -> Row {
    let in_time = |(results, round_trip_ms): (&Results, u64)| {
        results.ours.reply <= Duration::from_millis(round_trip_ms) + GOAL_REPLY
    };
    Row {
        label: "a published port: connect and first byte",
        goal: "≤ a round trip and 2 ms",
        measured: format_all(results, "ms", |sample| {
            format!("{:.1}", sample.reply.as_secs_f64() * 1e3)
        }),
        met: results.iter().zip(ROUND_TRIPS).all(in_time),
    }
}

fn with_loss(results: &[Results; 2]) -> Row {
    Row {
        label: "the same with 1 % of packets lost",
        goal: "≥ 80 / 55 Mbit/s",
        measured: format_all(results, "Mbit/s", |sample| format!("{:.1}", sample.mbit)),
        met: results.iter().zip(GOAL_LOSSY_MBIT).all(|(results, goal)| results.ours.mbit >= goal),
    }
}

fn fairness(results: &[[f64; 2]; 2]) -> Row {
    Row {
        label: "sharing the link with one TCP Cubic flow for a minute: least fair run",
        goal: "neither gets more than twice the other's rate",
        measured: pair(results, |[ours, theirs]| format!("{ours:.0} and {theirs:.0}")) + " Mbit/s",
        met: results.iter().all(|[ours, theirs]| *ours <= 2.0 * theirs && *theirs <= 2.0 * ours),
    }
}
