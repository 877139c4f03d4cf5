//! Plays a Cloud Hypervisor with a fault, for `tests/it/vmm_faults.rs`: the fault and the order that it
//! meets are in its own file name (`fake-vmm.500.vm.create`). It runs no VM. What it is told it
//! appends to `told` in its folder.
//!
//! As v53.0 does, it serves one request at a time, writes all of a guest's memory to a snapshot, and
//! refuses a snapshot while an `OnDemand` restore is under way (the fault `restoring`).
#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::exit, reason = "a program of tests")]

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use serde_json::{Value, json};

/// Snapshots that are refused before an on-demand restore is done.
const RESTORING_REFUSALS: u32 = 3;

#[derive(Default)]
struct Vm {
    paused: bool,
    refusals_left: u32,
}

fn main() {
    let arguments: Vec<_> = std::env::args().collect();
    let name = arguments[0].rsplit('/').next().unwrap();
    let (fault, meets) = name.strip_prefix("fake-vmm.").unwrap().split_once('.').unwrap();
    if arguments[1] == "--version" {
        println!("{}", if fault == "version" { meets } else { "cloud-hypervisor v53.0" });
        return;
    }
    if (fault, meets) == ("exit", "start") {
        std::process::exit(3);
    }
    let socket = arguments[2].strip_prefix("path=").unwrap();
    let listener = UnixListener::bind(socket).unwrap();
    let refusals_left = if fault == "restoring" { RESTORING_REFUSALS } else { 0 };
    let mut vm = Vm { refusals_left, ..Vm::default() };
    for stream in listener.incoming() {
        serve(stream.unwrap(), fault, meets, &mut vm);
    }
}

fn serve(mut stream: UnixStream, fault: &str, meets: &str, vm: &mut Vm) {
    let (order, body) = read_order(&stream);
    let mut told = std::fs::File::options().create(true).append(true).open("told").unwrap();
    writeln!(told, "{order}").unwrap();
    let answer = match fault {
        _ if order != meets => vm.obey(&order, &body),
        "restoring" => vm.obey(&order, &body),
        // Takes until the test creates the file `go`.
        "slow" => {
            while !Path::new("go").exists() {
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
            vm.obey(&order, &body)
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
    // Whoever asked may have gone.
    let _ = stream.write_all(answer.as_bytes());
}

impl Vm {
    fn obey(&mut self, order: &str, body: &Value) -> String {
        let (mut status, mut answer) = (200, json!({}));
        match order {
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

/// 4 MiB of memory, of which the guest has used one byte.
fn write_snapshot(to: &Path) -> std::io::Result<()> {
    let mut memory = vec![0; 4 << 20];
    memory[1 << 20] = 7;
    std::fs::write(to.join("memory-ranges"), memory)?;
    std::fs::write(to.join("config.json"), r#"{"disks": []}"#)
}

/// Reads a request whole; gives its order and body.
fn read_order(stream: &UnixStream) -> (String, Value) {
    let mut lines = BufReader::new(stream);
    let mut line = String::new();
    lines.read_line(&mut line).unwrap();
    let order = line.split(' ').nth(1).unwrap_or_default().replace("/api/v1/", "");
    let mut body = 0;
    while lines.read_line(&mut line).unwrap() > 0 && !line.ends_with("\r\n\r\n") {
        let lower = line.to_ascii_lowercase();
        let length = lower.rsplit_once("content-length:").map(|(_, rest)| rest);
        let digits = length.and_then(|rest| rest.lines().next()).unwrap_or("0").trim();
        body = digits.parse().unwrap_or(0);
    }
    let mut bytes = Vec::new();
    lines.take(body).read_to_end(&mut bytes).unwrap();
    (order, serde_json::from_slice(&bytes).unwrap_or_default())
}
