//! The round trips for which a distant user waits.
//!
//! A count is the difference between the times with and without a long delay, in units of that delay.
#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "helpers of tests")]

use std::io::Read as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::{Fleet, or_skip};

const ROUND_TRIP: Duration = Duration::from_millis(500);
/// A pause after which the file rules of the last sync have expired.
const PAUSE: Duration = Duration::from_secs(12);
const RUN: [&str; 6] =
    ["run", "--isolation=process", "--image=base:1", "--cpus=1", "--memory=256m", "--disk=256m"];

/// A user whose folder has a running sandbox.
struct User {
    fleet: Fleet,
    folder: PathBuf,
}

impl User {
    fn new() -> Result<Self, String> {
        let busybox = Busybox::find()?;
        let fleet = Fleet::on_lan(&["m1"], &["n1"])?;
        busybox.import_with(&fleet.laptop, "base:1", &[])?;
        let folder = fleet.laptop.folder("project");
        std::fs::write(folder.join("source"), "text").unwrap();
        let user = Self { fleet, folder };
        user.time_command(&[]);
        Ok(user)
    }

    fn start(&self, flags: &[&str], script: &str) -> Child {
        let words = [&RUN[..], flags, &["--", "sh", "-c", script]].concat();
        let mut command = self.fleet.laptop.tow_command(&self.folder, words);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap()
    }

    /// Returns the time to the first byte of a command.
    fn time_command(&self, flags: &[&str]) -> Duration {
        time_to_byte(Instant::now(), self.start(flags, "echo"))
    }

    /// Returns the time from an edit after a pause to the answer of a command that waits for it.
    fn time_edit(&self, pause: Duration) -> Duration {
        let script = "echo; until rm edited 2>/dev/null; do busybox usleep 10000; done; echo";
        let mut command = self.start(&[], script);
        read_byte(&mut command);
        std::thread::sleep(pause);
        std::fs::write(self.folder.join("edited"), "text").unwrap();
        time_to_byte(Instant::now(), command)
    }

    /// Checks the count of an action, which gets the length of its pause. A busy machine, or a
    /// connection that adapts to the delay, only adds time, so the lowest of six counts is the true one.
    fn assert_count(&self, what: &str, max: f64, time: impl Fn(Duration) -> Duration) {
        self.fleet.lan().set_distance("laptop", Duration::ZERO);
        let near = time(Duration::ZERO).min(time(Duration::ZERO));
        self.fleet.lan().set_distance("laptop", ROUND_TRIP);
        let counts = (0..6).map(|_| time(PAUSE).saturating_sub(near).div_duration_f64(ROUND_TRIP));
        let mut counts = counts.inspect(|count| eprintln!("{what}: {count:.1} round trips"));
        assert!(counts.any(|count| count.round() <= max), "{what} takes more than {max}");
    }
}

fn read_byte(command: &mut Child) {
    command.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
}

fn time_to_byte(began: Instant, mut command: Child) -> Duration {
    read_byte(&mut command);
    let took = began.elapsed();
    assert!(command.wait().unwrap().success());
    took
}

#[test]
fn counts_stay_within_their_limits() {
    let user = or_skip!(User::new());
    user.assert_count("a new sandbox", 4.0, |_| user.time_command(&["--rm"]));
    for words in [["init", "--quiet"], ["add", "."]] {
        assert!(
            Command::new("git").args(words).current_dir(&user.folder).status().unwrap().success()
        );
    }
    std::fs::copy(user.folder.join(".git/index"), user.folder.join("uploaded")).unwrap();
    user.assert_count("a new sandbox of a repository", 4.0, |_| {
        let is_index_adapted = "busybox cmp -s .git/index uploaded; [ $? = 1 ] && echo";
        time_to_byte(Instant::now(), user.start(&["--rm"], is_index_adapted))
    });
    user.assert_count("a command after a pause", 2.0, |pause| {
        std::thread::sleep(pause);
        user.time_command(&[])
    });
    user.assert_count("an edit after a pause, with its answer", 1.0, |pause| user.time_edit(pause));
}

#[test]
fn a_command_dials_by_itself_if_the_daemons_connection_is_dead() {
    let user = or_skip!(User::new());
    // Drop the packets of each open connection, as a NAT does that has forgotten them.
    let script = "ports=$(ss -Htn state established | awk '{ sub(/.*:/, \"\", $3); print $3 }'); \
                  [ -n \"$ports\" ]; \
                  for port in $ports; do ip rule add ipproto tcp sport $port blackhole; done";
    let mut forget = user.fleet.lan().command("laptop", "sh");
    assert!(forget.args(["-ec", script]).status().unwrap().success());
    user.time_command(&[]);
}
