//! A fake Cloud Hypervisor with an injected fault, for `tests/it/vmm_faults.rs`. Its file name
//! selects the fault and the request that triggers it (`fake-vmm.500.vm.create`). It runs no VM,
//! and appends each request's name to the file `log` in its working directory.
//!
//! Like v53.0, it serves one request at a time, writes all of a guest's memory to a snapshot, and
//! refuses a snapshot while an `OnDemand` restore is in progress (the fault `restoring`).
#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::exit, reason = "a test fixture")]

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use serde_json::{Value, json};

/// Number of snapshots refused before an on-demand restore finishes.
const RESTORING_REFUSALS: u32 = 3;

#[derive(Default)]
struct Vm {
    paused: bool,
    refusals_left: u32,
}

fn main() {
    let arguments: Vec<_> = std::env::args().collect();
    let name = arguments[0].rsplit('/').next().unwrap();
    let (fault, trigger) = name.strip_prefix("fake-vmm.").unwrap().split_once('.').unwrap();
    if arguments[1] == "--version" {
        println!("{}", if fault == "version" { trigger } else { "cloud-hypervisor v53.0" });
        return;
    }
    if (fault, trigger) == ("exit", "start") {
        std::process::exit(3);
    }
    let socket = arguments[2].strip_prefix("path=").unwrap();
    let listener = UnixListener::bind(socket).unwrap();
    let refusals_left = if fault == "restoring" { RESTORING_REFUSALS } else { 0 };
    let mut vm = Vm { refusals_left, ..Vm::default() };
    for stream in listener.incoming() {
        serve(stream.unwrap(), fault, trigger, &mut vm);
    }
}

fn serve(mut stream: UnixStream, fault: &str, trigger: &str, vm: &mut Vm) {
    let (endpoint, body) = read_request(&stream);
    let mut log = std::fs::File::options().create(true).append(true).open("told").unwrap();
    writeln!(log, "{endpoint}").unwrap();
    let answer = match fault {
        _ if endpoint != trigger => vm.handle(&endpoint, &body),
        "restoring" => vm.handle(&endpoint, &body),
        // Block until the test creates the file `go`.
        "slow" => {
            while !Path::new("go").exists() {
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
            vm.handle(&endpoint, &body)
        }
        "exit" => std::process::exit(3),
        "hang" => loop {
            std::thread::park();
        },
        "junk" => "\u{1}\u{2}\u{3}\r\n\r\n".to_owned(),
        "endless" => {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n");
            while stream.write_all(&[b'x'; 4096]).is_ok() {}
            return;
        }
        status => format!("HTTP/1.1 {status} \r\nContent-Length: 9\r\n\r\nno reason"),
    };
    // The client may have disconnected.
    let _ = stream.write_all(answer.as_bytes());
}

impl Vm {
    fn handle(&mut self, endpoint: &str, body: &Value) -> String {
        let mut status = 200;
        let mut answer = json!({});
        match endpoint {
            "vm.pause" => self.paused = true,
            "vm.resume" => self.paused = false,
            "vm.info" => answer = json!({"state": if self.paused { "Paused" } else { "Running" }}),
            "vm.restore" if body["memory_restore_mode"] == "OnDemand" => {
                self.refusals_left = RESTORING_REFUSALS;
            }
            "vm.snapshot" if self.refusals_left > 0 => {
                self.refusals_left -= 1;
                status = 500;
                answer =
                    json!(["Error from API", "VM on-demand memory restore is still in progress"]);
            }
            "vm.snapshot" => {
                let url = body["destination_url"].as_str().unwrap();
                if write_snapshot(Path::new(url.strip_prefix("file://").unwrap())).is_err() {
                    status = 500;
                }
            }
            _ => {}
        }
        let answer = answer.to_string();
        format!("HTTP/1.1 {status} \r\nContent-Length: {}\r\n\r\n{answer}", answer.len())
    }
}

/// Writes a snapshot with 4 MiB of memory, of which one byte is non-zero.
fn write_snapshot(to: &Path) -> std::io::Result<()> {
    let mut memory = vec![0; 4 << 20];
    memory[1 << 20] = 7;
    std::fs::write(to.join("memory-ranges"), memory)?;
    std::fs::write(to.join("config.json"), r#"{"disks": [], "memory": {"size": 4194304}}"#)
}

/// Reads a complete request and returns its endpoint name and body.
fn read_request(stream: &UnixStream) -> (String, Value) {
    let mut lines = BufReader::new(stream);
    let mut line = String::new();
    lines.read_line(&mut line).unwrap();
    let endpoint = line.split(' ').nth(1).unwrap_or_default().replace("/api/v1/", "");
    let mut body = 0;
    while lines.read_line(&mut line).unwrap() > 0 && !line.ends_with("\r\n\r\n") {
        let lower = line.to_ascii_lowercase();
        let length = lower.rsplit_once("content-length:").map(|(_, rest)| rest);
        let digits = length.and_then(|rest| rest.lines().next()).unwrap_or("0").trim();
        body = digits.parse().unwrap_or(0);
    }
    let mut bytes = Vec::new();
    lines.take(body).read_to_end(&mut bytes).unwrap();
    (endpoint, serde_json::from_slice(&bytes).unwrap_or_default())
}
