//! Lists the listening TCP ports in the sandbox and their processes, from the kernel's socket
//! tables and each process's descriptors. All scans are read-only and bounded.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use towline_proto::frame::{Frame, FrameKind};
use towline_proto::v1::{ListeningPort, PortList};
use towline_streams::{FrameReader, FrameWriter};

use crate::sock_diag;

/// Maximum listeners in a list.
const PORTS_MAX: usize = 1024;
/// Maximum bytes read from a /proc table: some thousands of sockets.
const TABLE_MAX: u64 = 4 << 20;
/// Maximum processes and descriptors scanned.
const PROCESSES_MAX: usize = 8192;
const DESCRIPTORS_MAX: usize = 65_536;
/// Polling interval while a client follows the list, short enough to beat a user who opens a
/// printed URL. The kernel has notifications for closed sockets but not for new ones.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The state of a listening socket in the tables.
const LISTEN: &str = "0A";
const PROC: &str = "/proc";

/// Sends the list of ports initially and on every change, until the stream ends.
pub async fn follow<R, W>(mut reader: FrameReader<R>, mut writer: FrameWriter<W>)
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let mut reported = None;
    loop {
        // Finding the processes is expensive, so do that only when the set of sockets changes.
        let listeners = tokio::task::spawn_blocking(|| sockets(Path::new(PROC))).await.ok();
        if listeners != reported {
            let Ok(list) = tokio::task::spawn_blocking(of_workload).await else { return };
            if writer.send(&Frame::message(FrameKind::PortList, &list)).await.is_err() {
                return;
            }
            reported = listeners;
        }

        tokio::select! {
            // The client sends nothing but the end of the stream.
            _ = reader.next() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Lists the workload's listening ports, excluding the guest agent's own (`--reverse`).
pub fn of_workload() -> PortList {
    list(Path::new(PROC), Some(std::process::id()))
}

/// Returns the workload's listening processes, with their ids in the guest agent's pid namespace.
pub(crate) fn processes() -> BTreeSet<u32> {
    let listeners = sockets(Path::new(PROC));
    let owners = if listeners.is_empty() { BTreeMap::new() } else { owners(Path::new(PROC)) };
    let pids = listeners.values().filter_map(|inode| Some(owners.get(inode)?.0));
    pids.filter(|pid| *pid != std::process::id()).collect()
}

/// Returns the ids of the processes that listen on a Unix socket. Blocks.
pub(crate) fn unix_processes() -> BTreeSet<u32> {
    /// The flag `__SO_ACCEPTCON`, as the table shows it.
    const LISTENS: &str = "00010000";
    let table = fs::read(Path::new(PROC).join("net/unix")).unwrap_or_default();
    let owners = owners(Path::new(PROC));

    let table = String::from_utf8_lossy(&table);
    let mut pids = BTreeSet::new();
    for line in table.lines() {
        let columns: Vec<&str> = line.split_whitespace().collect();
        if let [_, _, _, LISTENS, _, _, inode, ..] = columns[..]
            && let Ok(inode) = inode.parse()
            && let Some((pid, _)) = owners.get(&inode)
        {
            pids.insert(*pid);
        }
    }
    pids
}

/// Lists listeners in port order, except those of one process. `proc` is the procfs mount point.
fn list(proc: &Path, except: Option<u32>) -> PortList {
    let listeners = sockets(proc);
    let owners = if listeners.is_empty() { BTreeMap::new() } else { owners(proc) };

    let mut ports = Vec::new();
    for ((port, address), inode) in listeners {
        let (pid, process) = owners.get(&inode).cloned().unwrap_or_default();
        if except == Some(pid) {
            continue;
        }
        let pid = if pid == 0 { 0 } else { ns_pid(&proc.join(pid.to_string()), pid) };
        ports.push(ListeningPort { port: port.into(), address, pid, process });
    }
    PortList { ports }
}

/// Returns the inodes of listening sockets, by port and address.
fn sockets(proc: &Path) -> BTreeMap<(u16, Vec<u8>), u64> {
    let Ok(listeners) = sock_diag::listeners(PORTS_MAX) else { return in_tables(proc) };
    listeners.into_iter().map(|(address, inode)| (port_and_octets(address), inode)).collect()
}

fn port_and_octets(address: SocketAddr) -> (u16, Vec<u8>) {
    match address.ip() {
        IpAddr::V4(ip) => (address.port(), ip.octets().to_vec()),
        IpAddr::V6(ip) => (address.port(), ip.octets().to_vec()),
    }
}

/// The fallback for kernels without sock_diag. Reading these tables iterates over all connections.
fn in_tables(proc: &Path) -> BTreeMap<(u16, Vec<u8>), u64> {
    let mut listeners = BTreeMap::new();
    for (table, len) in [("net/tcp", 4), ("net/tcp6", 16)] {
        // A kernel without IPv6 has no second table.
        if let Ok(text) = read_bounded(&proc.join(table)) {
            for (address, port, inode) in text.lines().skip(1).filter_map(|l| listener(l, len)) {
                if listeners.len() < PORTS_MAX {
                    listeners.insert((port, address), inode);
                }
            }
        }
    }
    listeners
}

fn read_bounded(path: &Path) -> io::Result<String> {
    let mut text = Vec::new();
    fs::File::open(path)?.take(TABLE_MAX).read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Parses a table line: `sl local_address rem_address st … inode`.
fn listener(line: &str, len: usize) -> Option<(Vec<u8>, u16, u64)> {
    let mut fields = line.split_ascii_whitespace();
    let local = fields.nth(1)?;
    if fields.nth(1)? != LISTEN {
        return None;
    }

    let inode = fields.nth(5)?.parse().ok()?;
    let (address, port) = local.split_once(':')?;
    Some((address_bytes(address, len)?, u16::from_str_radix(port, 16).ok()?, inode))
}

/// Parses an address written as hexadecimal 32-bit words in native byte order.
fn address_bytes(text: &str, len: usize) -> Option<Vec<u8>> {
    if text.len() != 2 * len || !text.is_ascii() {
        return None;
    }

    let words = (0..len / 4).map(|word| u32::from_str_radix(&text[word * 8..word * 8 + 8], 16));
    let bytes: Vec<[u8; 4]> =
        words.map(|word| word.map(u32::to_ne_bytes)).collect::<Result<_, _>>().ok()?;
    let bytes = bytes.concat();

    // Show IPv4-mapped addresses as IPv4, and dual-stack listeners as the kernel does.
    match <[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from).map(|ip| ip.to_canonical()) {
        Ok(IpAddr::V4(ip)) => Some(ip.octets().to_vec()),
        Ok(IpAddr::V6(_)) | Err(_) => Some(bytes),
    }
}

/// Maps socket inodes to their processes.
fn owners(proc: &Path) -> BTreeMap<u64, (u32, String)> {
    let mut owners = BTreeMap::new();
    let mut descriptors = 0;
    let processes = fs::read_dir(proc).into_iter().flatten().flatten();
    for process in processes.take(PROCESSES_MAX) {
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };

        let mut name = None;
        for fd in fs::read_dir(process.path().join("fd")).into_iter().flatten().flatten() {
            descriptors += 1;
            if descriptors > DESCRIPTORS_MAX {
                return owners;
            }
            let Some(inode) = socket_inode(&fd.path()) else { continue };
            let name = name.get_or_insert_with(|| comm(&process.path()));
            // Prefer the lowest pid, which is usually the opener rather than its children.
            let owner = owners.entry(inode).or_insert_with(|| (pid, name.clone()));
            if pid < owner.0 {
                *owner = (pid, name.clone());
            }
        }
    }
    owners
}

fn socket_inode(fd: &Path) -> Option<u64> {
    let target = fs::read_link(fd).ok()?;
    target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
}

/// Returns the pid in the innermost pid namespace, as the workload sees it.
fn ns_pid(process: &Path, pid: u32) -> u32 {
    let status = fs::read_to_string(process.join("status")).unwrap_or_default();
    let numbers = status.lines().find_map(|line| line.strip_prefix("NSpid:"));
    numbers.and_then(|n| n.split_ascii_whitespace().next_back()?.parse().ok()).unwrap_or(pid)
}

fn comm(process: &Path) -> String {
    fs::read_to_string(process.join("comm")).unwrap_or_default().trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv6Addr, TcpListener};

    #[test]
    fn listener_is_found_with_its_process() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let list = list(Path::new(PROC), None);
        let found = list.ports.iter().find(|found| found.port == u32::from(port)).unwrap();
        assert_eq!(found.address, [127, 0, 0, 1]);
        assert_eq!(found.pid, std::process::id());
        assert!(!found.process.is_empty());
        let key = (port, found.address.clone());
        assert_eq!(in_tables(Path::new(PROC))[&key], sockets(Path::new(PROC))[&key]);
        drop(listener);
        let gone = super::list(Path::new(PROC), None);
        assert!(!gone.ports.iter().any(|found| found.port == u32::from(port)));
    }

    #[test]
    fn table_lines_are_parsed_or_skipped() {
        let v4 = "   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1000        0 4242 1 0 100 0 0 10 0";
        let bytes = if cfg!(target_endian = "little") { [127, 0, 0, 1] } else { [1, 0, 0, 127] };
        assert_eq!(listener(v4, 4), Some((bytes.to_vec(), 8080, 4242)));
        assert_eq!(listener(&v4.replace(" 0A ", " 01 "), 4), None);
        let any =
            format!("0: {}:0050 {}:0000 0A 0:0 0:0 0 0 0 7 1", "0".repeat(32), "0".repeat(32));
        assert_eq!(listener(&any, 16), Some((Ipv6Addr::UNSPECIFIED.octets().to_vec(), 80, 7)));
        for bad in ["", "0: zz:50 x 0A", "0: 0100007F:99999 0:0 0A 0:0 0:0 0 0 0 7 1"] {
            assert_eq!(listener(bad, 4), None, "{bad}");
        }
    }
}
