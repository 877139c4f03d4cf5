//! A published port, `ssh -L`, and TCP straight to the node; and who gets how much of a link that ours
//! shares with TCP.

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
/// Of the server in the sandbox, published under the same number.
const OURS: u16 = 7777;
/// Of the same server on the node itself, and where `ssh -L` has it.
const DIRECT: u16 = 7778;
const FORWARDED: u16 = 7779;
const LOOPBACK: &str = "127.0.0.1";
/// Says a line at once. Who answers gets bytes without end.
const SERVER: [&str; 4] = ["busybox", "sh", "-c", "echo; read -r more && exec cat /dev/zero"];
const WINDOW: Duration = Duration::from_secs(5);
const SHARED: Duration = Duration::from_secs(60);

const GOAL_SHARE: f64 = 0.97;
const GOAL_LOSSY_MBIT: [f64; 2] = [80.0, 55.0];
const GOAL_REPLY: Duration = Duration::from_millis(2);

/// Connections that are made for a first reply only.
const REPLIES: usize = 15;

/// Connections to a server.
#[derive(Debug, Clone, Copy)]
struct Sample {
    /// Without what the server itself takes: it starts a program for each connection.
    reply: Duration,
    mbit: f64,
}

/// What was seen on one link.
struct Seen {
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

/// What each server gives alone.
pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    with_servers(bench, || {
        let clear = bench.on_each(0, |bench| look(bench, REPLIES))?;
        // Where packets are lost, what `ssh -L` still sends for a closed connection holds up the next
        // for long.
        let lossy = bench.on_each(LOSSY, |bench| look(bench, 0))?;
        Ok(vec![throughput(&clear), reply(&clear), with_loss(&lossy)])
    })
}

/// Ours and TCP at the same time.
pub(super) fn share_a_link(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    with_servers(bench, || Ok(vec![fairness(&bench.on_each(0, shares)?)]))
}

/// Has a server in a sandbox, one on its node, and that through `ssh -L`, while it measures.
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
        all.iter().all(|at| ask(bench, LAPTOP, *at, Duration::ZERO).is_ok()).then_some(())
    });
    let measured = measure();
    laptop.tow(["rm", "--force", NAME]).finish(SHORT).ok();
    measured
}

/// Connects and reads for so long: how long the first byte took, and how many came in a second.
fn ask(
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

/// The median of so many first replies.
fn first_reply(
    bench: &Bench<'_>,
    from: &str,
    at: (&str, u16),
    replies: usize,
) -> io::Result<Duration> {
    let replies = (0..replies).map(|_| Ok(ask(bench, from, at, Duration::ZERO)?.0));
    Ok(median(&replies.collect::<io::Result<Vec<_>>>()?))
}

fn look(bench: &Bench<'_>, replies: usize) -> anyhow::Result<Seen> {
    let server = first_reply(bench, NODE, (LOOPBACK, DIRECT), replies)?;
    let sample = |at, runs| -> io::Result<Sample> {
        let reply = first_reply(bench, LAPTOP, at, replies)?.saturating_sub(server);
        let rates = (0..runs).map(|_| Ok(ask(bench, LAPTOP, at, WINDOW)?.1));
        let mut rates = rates.collect::<io::Result<Vec<_>>>()?;
        rates.sort_by(f64::total_cmp);
        Ok(Sample { reply, mbit: rates[rates.len() / 2] })
    };
    Ok(Seen {
        ours: sample((LOOPBACK, OURS), bench.runs)?,
        direct: sample((bench.ssh.address(), DIRECT), 1)?,
        ssh: sample((LOOPBACK, FORWARDED), 1)?,
    })
}

/// What ours and TCP get of a link that both use: of a few runs the least fair one.
fn shares(bench: &Bench<'_>) -> anyhow::Result<[f64; 2]> {
    let runs = (0..bench.few_runs()).map(|_| share(bench));
    let mut runs = runs.collect::<anyhow::Result<Vec<_>>>()?;
    let unfairness = |[ours, theirs]: &[f64; 2]| (ours / theirs).max(theirs / ours);
    runs.sort_by(|one, other| unfairness(other).total_cmp(&unfairness(one)));
    Ok(runs[0])
}

/// Both at the same time.
fn share(bench: &Bench<'_>) -> anyhow::Result<[f64; 2]> {
    std::thread::scope(|scope| {
        let theirs = scope.spawn(|| ask(bench, LAPTOP, (bench.ssh.address(), DIRECT), SHARED));
        let ours = ask(bench, LAPTOP, (LOOPBACK, OURS), SHARED)?.1;
        let theirs = theirs.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok([ours, theirs.1])
    })
}

/// What was seen of all three servers.
fn beside(seen: &[Seen; 2], unit: &str, show: impl Fn(Sample) -> String) -> String {
    let each = |of: fn(&Seen) -> Sample| pair(seen, |seen| show(of(seen)));
    format!(
        "{} {unit} (direct {}, `ssh -L` {})",
        each(|seen| seen.ours),
        each(|seen| seen.direct),
        each(|seen| seen.ssh)
    )
}

fn throughput(seen: &[Seen; 2]) -> Row {
    Row {
        what: "a published port, 20 / 80 ms",
        goal: "≥ 0.97 × direct TCP",
        measured: beside(seen, "Mbit/s", |sample| format!("{:.0}", sample.mbit)),
        met: seen.iter().all(|seen| seen.ours.mbit >= GOAL_SHARE * seen.direct.mbit),
    }
}

fn reply(seen: &[Seen; 2]) -> Row {
    let in_time = |(seen, round_trip_ms): (&Seen, u64)| {
        seen.ours.reply <= Duration::from_millis(round_trip_ms) + GOAL_REPLY
    };
    Row {
        what: "there: connect and first reply",
        goal: "≤ a round trip and 2 ms",
        measured: beside(seen, "ms", |sample| format!("{:.1}", sample.reply.as_secs_f64() * 1e3)),
        met: seen.iter().zip(ROUND_TRIPS).all(in_time),
    }
}

fn with_loss(seen: &[Seen; 2]) -> Row {
    Row {
        what: "the same with 1 % of packets lost",
        goal: "≥ 80 / 55 Mbit/s",
        measured: beside(seen, "Mbit/s", |sample| format!("{:.1}", sample.mbit)),
        met: seen.iter().zip(GOAL_LOSSY_MBIT).all(|(seen, goal)| seen.ours.mbit >= goal),
    }
}

fn fairness(seen: &[[f64; 2]; 2]) -> Row {
    Row {
        what: "ours beside one TCP connection with Cubic, for a minute: the least fair run",
        goal: "neither has more than twice the other's",
        measured: pair(seen, |[ours, theirs]| format!("{ours:.0} and {theirs:.0}")) + " Mbit/s",
        met: seen.iter().all(|[ours, theirs]| *ours <= 2.0 * theirs && *theirs <= 2.0 * ours),
    }
}
