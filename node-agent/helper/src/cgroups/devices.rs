//! The device controller of cgroup v2, which is a BPF program that decides on each `open` and
//! `mknod`.
#![expect(unsafe_code, reason = "bpf(2) has no safe wrapper")]

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

const BPF_PROG_LOAD: u32 = 5;
const BPF_PROG_ATTACH: u32 = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u64 = 15;
const BPF_CGROUP_DEVICE: u64 = 6;
/// A descendant can add its own program, but not replace this one.
const BPF_F_ALLOW_MULTI: u64 = 2;

/// Opcodes: load a word, 32-bit and, jump if not equal, move, exit.
const LOAD: u8 = 0x61;
const AND: u8 = 0x54;
const JUMP_UNLESS: u8 = 0x55;
const MOVE: u8 = 0xb7;
const EXIT: u8 = 0x95;

/// Devices that a cgroup may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeviceRule {
    /// Whether the rule is for block devices rather than character devices.
    pub is_block: bool,
    /// The major number.
    pub major: u32,
    /// The minor number, or any.
    pub minor: Option<u32>,
}

/// Denies the processes of the cgroup at `path` all devices but these.
pub(super) fn allow_only(path: &Path, rules: &[DeviceRule]) -> io::Result<()> {
    let program = program(rules);
    let cgroup = File::open(path)?;

    let load = [
        BPF_PROG_TYPE_CGROUP_DEVICE | (program.len() as u64) << 32,
        program.as_ptr() as u64,
        c"Apache-2.0".as_ptr() as u64,
    ];
    // SAFETY: the kernel returns a new descriptor, which has no other owner.
    let loaded = unsafe { OwnedFd::from_raw_fd(bpf(BPF_PROG_LOAD, &load)?) };

    let [cgroup_fd, loaded_fd] =
        [cgroup.as_raw_fd(), loaded.as_raw_fd()].map(|fd| u64::from(fd.cast_unsigned()));
    let attach = [cgroup_fd | loaded_fd << 32, BPF_CGROUP_DEVICE | BPF_F_ALLOW_MULTI << 32];
    bpf(BPF_PROG_ATTACH, &attach).map(drop)
}

/// Returns the instructions. Register 1 points to the access type, the major and the minor number.
fn program(rules: &[DeviceRule]) -> Vec<u64> {
    // Load the kind of device into register 2, the major number into 3 and the minor into 4.
    let mut program = vec![
        instruction(LOAD, 0x12, 0, 0),
        instruction(AND, 2, 0, 0xffff),
        instruction(LOAD, 0x13, 4, 0),
        instruction(LOAD, 0x14, 8, 0),
    ];

    for rule in rules {
        // A failed comparison skips the rest of its rule.
        let rest = 2 + u16::from(rule.minor.is_some());
        program.push(instruction(JUMP_UNLESS, 2, rest + 1, if rule.is_block { 1 } else { 2 }));
        program.push(instruction(JUMP_UNLESS, 3, rest, rule.major));
        program.extend(rule.minor.map(|minor| instruction(JUMP_UNLESS, 4, 2, minor)));
        program.extend(verdict(1));
    }
    program.extend(verdict(0));
    program
}

fn instruction(code: u8, registers: u8, offset: u16, value: u32) -> u64 {
    u64::from(code) | u64::from(registers) << 8 | u64::from(offset) << 16 | u64::from(value) << 32
}

/// Returns the instructions that end the program: 1 allows the access, and 0 denies it.
fn verdict(value: u32) -> [u64; 2] {
    [instruction(MOVE, 0, 0, value), instruction(EXIT, 0, 0, 0)]
}

/// Calls bpf(2) with the start of a little-endian `union bpf_attr`.
fn bpf(command: u32, attributes: &[u64]) -> io::Result<i32> {
    // SAFETY: the size matches the buffer, and the kernel only reads it and what it points to.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, command, attributes.as_ptr(), size_of_val(attributes))
    };
    i32::try_from(result).ok().filter(|result| *result >= 0).ok_or_else(io::Error::last_os_error)
}
