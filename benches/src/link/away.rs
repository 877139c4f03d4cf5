//! A link that goes away for a while: how soon a command, a terminal, a forwarded connection and the folder go on
//! when it is back, and whether all that was said meanwhile arrives, once.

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
/// Of the server in the sandbox, published under the same number.
const PORT: u16 = 7780;
/// Between two words.
const PAUSE: Duration = Duration::from_millis(100);
/// So long everybody talks before the link goes, and after it is back.
const AROUND: Duration = Duration::from_secs(5);
/// Where nothing tells the laptop that it is back, and where a new address does.
const GOAL: (Duration, &str) = (Duration::from_secs(1), "≤ 1 s, 0 bytes lost or doubled");
const GOAL_TOLD: (Duration, &str) = (
    Duration::from_millis(ROUND_TRIPS[0] + 200),
    "≤ a round trip and 200 ms, 0 bytes lost or doubled",
);
/// Says back what is typed, once it has said that it will.
const RAW: &str = "busybox stty raw -echo && echo -n . && exec cat";
/// The laptop leaves its network, and gets another address in the next.
const LEAVE: &str = "ip address flush dev eth0";
const ARRIVE: &str = "ip address add 11.78.0.99/24 dev eth0";

/// Somebody in the sandbox who says back what is said.
struct Echo {
    to: Box<dyn Write>,
    said: Vec<u8>,
    heard: mpsc::Receiver<(Instant, Vec<u8>)>,
}

/// What one absence did to the command, the terminal, the connection and the folder.
struct Seen {
    /// When they were heard again; `None`: never.
    after: [Option<Duration>; 4],
    wrong_bytes: usize,
}

/// The laptop has another address afterwards: this must be the last part.
pub(super) fn measure(bench: &Bench<'_>) -> anyhow::Result<Vec<Row>> {
    let laptop = &bench.fleet.laptop;
    let port = PORT.to_string();
    create(laptop, NAME, &["--publish", &port]).map_err(anyhow::Error::msg)?;
    let serve = ["exec", "--no-sync", "-d", NAME, "--", "nc", "-ll", "-p", &port, "-e", "cat"];
    laptop.tow(serve).finish(SHORT).ok();
    let folder = laptop.root().join("work").join(NAME);
    folders::small(&folder, 100)?;
    let attached = Attached::new(bench, &folder, "away-files", ["1", "128m", "1g"])?;
    bench.become_like(ROUND_TRIPS[0], 0);
    let same = look(bench, &attached, false)?;
    let other = look(bench, &attached, true)?;
    attached.end();
    laptop.tow(["rm", "--force", NAME]).finish(SHORT).ok();
    let what = "all packets are lost, and then none: a command / a terminal / a forwarded connection / the folder go on";
    let moved = "the same where the laptop has no address, and then another one";
    Ok(vec![row(bench, what, GOAL, &same), row(bench, moved, GOAL_TOLD, &other)])
}

fn look(bench: &Bench<'_>, attached: &Attached<'_>, moves: bool) -> anyhow::Result<Seen> {
    let (first, command) = exec(bench, &[NAME, "--", "sh", "-c", "echo -n . && exec cat"])?;
    let (second, terminal) = exec(bench, &["-t", NAME, "--", "sh", "-c", RAW])?;
    let connection = wait_for("the server", SHORT, || connect(bench).ok());
    let mut all = [command, terminal, Echo::new(connection.try_clone()?, connection)];
    talk(&mut all, AROUND);
    match moves {
        true => on_laptop(bench, LEAVE)?,
        false => bench.lan().become_like(Link { lost_permille: 1000, ..Link::default() }),
    }
    let edited = format!("edited-{moves}");
    fs::write(attached.here.join(&edited), &edited)?;
    talk(&mut all, bench.away);
    match moves {
        true => on_laptop(bench, ARRIVE)?,
        false => bench.become_like(ROUND_TRIPS[0], 0),
    }
    let (back, there) = (Instant::now(), attached.there.join(&edited));
    let folder = std::thread::spawn(move || {
        while fs::read_to_string(&there).ok().as_ref() != Some(&edited) {
            SHORT.checked_sub(back.elapsed())?;
            std::thread::sleep(Duration::from_millis(2));
        }
        Some(back.elapsed())
    });
    talk(&mut all, AROUND);
    let ended = all.map(|echo| echo.end(back));
    for mut tow in [first, second] {
        tow.kill()?;
        tow.wait()?;
    }
    let [command, terminal, connection] = ended.map(|(after, _)| after);
    let after = [command, terminal, connection, folder.join().ok().flatten()];
    Ok(Seen { after, wrong_bytes: ended.iter().map(|(_, wrong)| wrong).sum() })
}

/// A command in the sandbox, once it has said its first byte.
fn exec(bench: &Bench<'_>, arguments: &[&str]) -> anyhow::Result<(Child, Echo)> {
    let laptop = &bench.fleet.laptop;
    let exec = ["exec", "--no-sync"].iter().chain(arguments);
    let mut command = laptop.tow_command(&laptop.root().join("work"), exec);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut tow = command.spawn()?;
    let (keys, mut screen) = tow.stdin.take().zip(tow.stdout.take()).context("two pipes")?;
    screen.read_exact(&mut [0]).context("the command's first byte")?;
    Ok((tow, Echo::new(keys, screen)))
}

fn on_laptop(bench: &Bench<'_>, script: &str) -> anyhow::Result<()> {
    let ended = bench.lan().command(LAPTOP, "sh").args(["-c", script]).status()?;
    anyhow::ensure!(ended.success(), "`{script}`: {ended}");
    Ok(())
}

/// A connection to the server, once that answers.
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

/// Says something to each every now and then, for so long.
fn talk(all: &mut [Echo], lasts: Duration) {
    let start = Instant::now();
    while start.elapsed() < lasts {
        all.iter_mut().for_each(Echo::say);
        std::thread::sleep(PAUSE);
    }
}

impl Echo {
    fn new(to: impl Write + 'static, mut from: impl Read + Send + 'static) -> Self {
        let (tell, heard) = mpsc::channel();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                if tell.send((Instant::now(), buffer[..length].to_vec())).is_err() {
                    break;
                }
            }
        });
        Self { to: Box::new(to), said: Vec::new(), heard }
    }

    /// Says how much was said before, so that no word comes twice.
    fn say(&mut self) {
        let word = format!("{}\n", self.said.len());
        // Whoever does not take it is not heard again either, which is told.
        if self.to.write_all(word.as_bytes()).is_ok() {
            self.said.extend_from_slice(word.as_bytes());
        }
    }

    /// How long after this moment it was heard again, and how many bytes are not as they were said.
    fn end(self, back: Instant) -> (Option<Duration>, usize) {
        let (mut heard, mut after) = (Vec::new(), None);
        while heard.len() < self.said.len() {
            let Ok((at, bytes)) = self.heard.recv_timeout(SHORT) else { break };
            after = after.or_else(|| at.checked_duration_since(back));
            heard.extend(bytes);
        }
        let alike = self.said.iter().zip(&heard).take_while(|(said, heard)| said == heard).count();
        (after, self.said.len().max(heard.len()) - alike)
    }
}

fn row(bench: &Bench<'_>, what: &'static str, goal: (Duration, &'static str), seen: &Seen) -> Row {
    let seconds = |after: Duration| format!("{:.2} s", after.as_secs_f64());
    let after = seen.after.map(|after| after.map_or_else(|| "never".to_owned(), seconds));
    let in_time = |after: &Option<Duration>| after.is_some_and(|after| after <= goal.0);
    Row {
        what,
        goal: goal.1,
        measured: format!(
            "after {} ({} min away), {} bytes lost or doubled",
            after.join(" / "),
            bench.away.as_secs() / 60,
            seen.wrong_bytes
        ),
        met: seen.after.iter().all(in_time) && seen.wrong_bytes == 0,
    }
}
