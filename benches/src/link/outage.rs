//! Link outage: the time for a command, a terminal, a forwarded connection and file sync to resume,
//! and whether all data sent during the outage arrives exactly once.

use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use towline_end_to_end::busybox::create;
use towline_end_to_end::cluster::SHORT;
use towline_end_to_end::lan::Link;
use towline_end_to_end::run::wait_for;

use super::attached::Attached;
use super::{Bench, LAPTOP, ROUND_TRIPS, folders};
use crate::Row;

const NAME: &str = "away";
/// Port of the echo server in the sandbox, published under the same number.
const PORT: u16 = 7780;
/// Interval between messages.
const SEND_INTERVAL: Duration = Duration::from_millis(100);
/// Duration of the traffic before and after the outage.
const TRAFFIC_DURATION: Duration = Duration::from_secs(5);
/// Goals for an outage that ends unannounced, and for one that ends with an address change.
const GOAL: (Duration, &str) = (Duration::from_secs(1), "≤ 1 s, 0 bytes lost or duplicated");
const GOAL_NEW_ADDRESS: (Duration, &str) = (
    Duration::from_millis(ROUND_TRIPS[0] + 200),
    "≤ a round trip and 200 ms, 0 bytes lost or duplicated",
);
/// Prints a dot when it is ready, then echoes its input on a raw terminal.
const RAW: &str = "busybox stty raw -echo && echo -n . && exec cat";
/// Commands that move the laptop to another network with a new address.
const LEAVE: &str = "ip address flush dev eth0";
const ARRIVE: &str = "ip address add 11.78.0.99/24 dev eth0";

/// A stream to an echo process in the sandbox.
struct Echo {
    to: Box<dyn Write>,
    sent: Vec<u8>,
    received: mpsc::Receiver<(Instant, Vec<u8>)>,
}

/// Effect of one outage on the command, the terminal, the connection and the folder.
struct Results {
    /// Time until each resumed, or `None` if it never did.
    after: [Option<Duration>; 4],
    wrong_bytes: usize,
}

/// Must be the last benchmark, because it changes the laptop's address.
pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let laptop = &bench.fleet.laptop;
    let port = PORT.to_string();
    create(laptop, NAME, &["--publish", &port]).map_err(anyhow::Error::msg)?;
    let serve = ["exec", "--no-sync", "-d", NAME, "--", "nc", "-ll", "-p", &port, "-e", "cat"];
    laptop.tow(serve).finish(SHORT).ok();
    let folder = laptop.root().join("work").join(NAME);
    folders::small(&folder, 100)?;
    let attached = Attached::new(bench.fleet, &folder, "away-files", ["1", "128m", "1g"])?;
    bench.shape_link(ROUND_TRIPS[0], 0);
    let same = run_outage(bench, &attached, false)?;
    let other = run_outage(bench, &attached, true)?;
    attached.end(bench.fleet);
    laptop.tow(["rm", "--force", NAME]).finish(SHORT).ok();
    let label = "recovery from total packet loss: command / terminal / forwarded connection / sync";
    let moved = "the same when the laptop loses its address and gets a new one";
    Ok(vec![row(bench, label, GOAL, &same), row(bench, moved, GOAL_NEW_ADDRESS, &other)])
}

fn run_outage(bench: &Bench<'_>, attached: &Attached, moves: bool) -> anyhow::Result<Results> {
    let (first, command) = exec(bench, &[NAME, "--", "sh", "-c", "echo -n . && exec cat"])?;
    let (second, terminal) = exec(bench, &["-t", NAME, "--", "sh", "-c", RAW])?;
    let connection = wait_for("the server", SHORT, || connect(bench).ok());
    let mut all = [command, terminal, Echo::new(connection.try_clone()?, connection)];
    send_for(&mut all, TRAFFIC_DURATION);

    // Lose the link. The traffic continues meanwhile, and a file changes.
    if moves {
        on_laptop(bench, LEAVE)?;
    } else {
        bench.lan().become_like(Link { lost_permille: 1000, ..Link::default() });
    }
    let edited = format!("edited-{moves}");
    fs::write(attached.local.join(&edited), &edited)?;
    send_for(&mut all, bench.away);

    // Restore the link, and time how soon each stream and the edit get through.
    if moves {
        on_laptop(bench, ARRIVE)?;
    } else {
        bench.shape_link(ROUND_TRIPS[0], 0);
    }
    let back = Instant::now();
    let remote = attached.remote.join(&edited);
    let folder = std::thread::spawn(move || {
        while fs::read_to_string(&remote).ok().as_ref() != Some(&edited) {
            SHORT.checked_sub(back.elapsed())?;
            std::thread::sleep(Duration::from_millis(2));
        }
        Some(back.elapsed())
    });
    send_for(&mut all, TRAFFIC_DURATION);

    let ended = all.map(|echo| echo.end(back));
    for mut tow in [first, second] {
        tow.kill()?;
        tow.wait()?;
    }
    let [command, terminal, connection] = ended.map(|(after, _)| after);
    let after = [command, terminal, connection, folder.join().ok().flatten()];
    Ok(Results { after, wrong_bytes: ended.iter().map(|(_, wrong)| wrong).sum() })
}

/// Starts a command in the sandbox and waits for its first byte.
fn exec(bench: &Bench<'_>, arguments: &[&str]) -> anyhow::Result<(Child, Echo)> {
    let laptop = &bench.fleet.laptop;
    let exec = ["exec", "--no-sync"].iter().chain(arguments);
    let mut command = laptop.tow_command(&laptop.root().join("work"), exec);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut tow = command.spawn()?;
    let (keys, mut screen) = tow.stdin.take().zip(tow.stdout.take()).context("missing pipes")?;
    screen.read_exact(&mut [0]).context("reading the command's first byte")?;
    Ok((tow, Echo::new(keys, screen)))
}

fn on_laptop(bench: &Bench<'_>, script: &str) -> anyhow::Result<()> {
    let ended = bench.lan().command(LAPTOP, "sh").args(["-c", script]).status()?;
    anyhow::ensure!(ended.success(), "`{script}`: {ended}");
    Ok(())
}

/// Connects to the echo server and checks that it responds.
fn connect(bench: &Bench<'_>) -> io::Result<TcpStream> {
    bench.lan().on(LAPTOP, || {
        let mut stream = TcpStream::connect(("127.0.0.1", PORT))?;
        stream.set_read_timeout(Some(SHORT))?;
        stream.write_all(b"?")?;
        stream.read_exact(&mut [0])?;
        stream.set_read_timeout(None)?;
        Ok(stream)
    })
}

/// Sends messages on all streams for the duration `lasts`.
fn send_for(all: &mut [Echo], lasts: Duration) {
    let start = Instant::now();
    while start.elapsed() < lasts {
        all.iter_mut().for_each(Echo::send);
        std::thread::sleep(SEND_INTERVAL);
    }
}

impl Echo {
    fn new(to: impl Write + 'static, mut from: impl Read + Send + 'static) -> Self {
        let (sender, received) = mpsc::channel();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                if sender.send((Instant::now(), buffer[..length].to_vec())).is_err() {
                    break;
                }
            }
        });
        Self { to: Box::new(to), sent: Vec::new(), received }
    }

    /// Sends the number of bytes sent so far, which makes each message unique.
    fn send(&mut self) {
        let word = format!("{}\n", self.sent.len());
        // A stream that fails here also stops echoing, which the result reports.
        if self.to.write_all(word.as_bytes()).is_ok() {
            self.sent.extend_from_slice(word.as_bytes());
        }
    }

    /// Returns the time from `back` to the next echo, and the number of bytes lost or duplicated.
    fn end(self, back: Instant) -> (Option<Duration>, usize) {
        let mut received = Vec::new();
        let mut after = None;
        while received.len() < self.sent.len() {
            let Ok((at, bytes)) = self.received.recv_timeout(SHORT) else { break };
            after = after.or_else(|| at.checked_duration_since(back));
            received.extend(bytes);
        }
        let matching =
            self.sent.iter().zip(&received).take_while(|(sent, received)| sent == received).count();
        (after, self.sent.len().max(received.len()) - matching)
    }
}

fn row(
    bench: &Bench<'_>,
    label: &'static str,
    goal: (Duration, &'static str),
    results: &Results,
) -> Row {
    let seconds = |after: Duration| format!("{:.2} s", after.as_secs_f64());
    let after = results.after.map(|after| after.map_or_else(|| "never".to_owned(), seconds));
    let in_time = |after: &Option<Duration>| after.is_some_and(|after| after <= goal.0);
    Row {
        label,
        goal: goal.1,
        measured: format!(
            "after {} ({} min outage), {} bytes lost or duplicated",
            after.join(" / "),
            bench.away.as_secs() / 60,
            results.wrong_bytes
        ),
        met: results.after.iter().all(in_time) && results.wrong_bytes == 0,
    }
}
