//! `make cluster`: starts a playground cluster of three members and two nodes, each in its own
//! network namespace. Runs until Ctrl-C and then cleans up.
#![expect(clippy::print_stdout, reason = "prints usage instructions")]

use std::os::unix::fs::PermissionsExt as _;
use std::process::ExitCode;

use towline_end_to_end::Fleet;

const MEMBERS: [&str; 3] = ["m1", "m2", "m3"];
const NODES: [&str; 2] = ["n1", "n2"];

fn main() -> ExitCode {
    let (interrupted, wait) = std::sync::mpsc::channel();
    ctrlc::set_handler(move || {
        let _ = interrupted.send(());
    })
    .expect("no other Ctrl-C handler is set");

    println!("starting {MEMBERS:?} and {NODES:?}…");
    let fleet = match Fleet::on_lan(&MEMBERS, &NODES) {
        Ok(fleet) => fleet,
        Err(why) => {
            println!("error: {why}");
            return ExitCode::FAILURE;
        }
    };
    fleet.log_in("ops", "operator");

    // The cluster's `tow` needs its environment and its network namespace, so wrap it in a script.
    let tow = fleet.laptop.root().join("tow");
    let command = fleet.laptop.tow_command(fleet.laptop.root(), [""; 0]);
    let words = command.get_args().map(|word| format!("{:?} ", word.to_string_lossy()));
    let variables = command.get_envs().filter_map(|(name, value)| {
        Some(format!("{}={:?} ", name.to_string_lossy(), value?.to_string_lossy()))
    });
    let program = command.get_program().to_string_lossy().into_owned();
    let script = format!(
        "#!/bin/sh\nexec env {}{program} {}\"$@\"\n",
        variables.collect::<String>(),
        words.collect::<String>()
    );
    std::fs::write(&tow, script).expect("a script");
    std::fs::set_permissions(&tow, std::fs::Permissions::from_mode(0o755)).expect("a script");

    let tow = tow.display();
    let lan = fleet.lan();
    println!("\nThe cluster is running. Use this tow, logged in as an operator:\n");
    println!("  {tow} member ls\n  {tow} node ls");
    println!("  {tow} run --new --no-sync --image debian:12 -- uname -a\n");
    println!("To test failover, kill -9 or kill -STOP any of its processes, or drop a route:\n");
    println!("  pgrep -af {}", fleet.laptop.root().display());
    println!("  ip -n {} route add blackhole {}/32\n", lan.netns("m1"), lan.address("m2"));
    println!("Press Ctrl-C to stop the cluster.");

    let _ = wait.recv();
    ExitCode::SUCCESS
}
