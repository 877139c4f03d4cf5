//! Runs a command under ptrace, and reports the path arguments of its system calls.
#![expect(unsafe_code, reason = "ptrace and seccomp have no safe bindings")]

use std::collections::HashSet;
use std::ffi::{OsStr, OsString, c_long};
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

/// A system call and the positions of its path arguments. A path at position 0 is relative to the
/// working directory, and any other follows a directory descriptor.
type Call = (c_long, &'static [usize]);

const CALLS: &[Call] = &[
    (libc::SYS_execve, &[0]),
    (libc::SYS_execveat, &[1]),
    (libc::SYS_openat, &[1]),
    (libc::SYS_openat2, &[1]),
    (libc::SYS_newfstatat, &[1]),
    (libc::SYS_statx, &[1]),
    (libc::SYS_faccessat, &[1]),
    (libc::SYS_faccessat2, &[1]),
    (libc::SYS_readlinkat, &[1]),
    (libc::SYS_chdir, &[0]),
    (libc::SYS_statfs, &[0]),
    (libc::SYS_truncate, &[0]),
    (libc::SYS_getxattr, &[0]),
    (libc::SYS_lgetxattr, &[0]),
    (libc::SYS_mkdirat, &[1]),
    (libc::SYS_mknodat, &[1]),
    (libc::SYS_unlinkat, &[1]),
    (libc::SYS_fchmodat, &[1]),
    (libc::SYS_fchownat, &[1]),
    (libc::SYS_utimensat, &[1]),
    (libc::SYS_linkat, &[1, 3]),
    (libc::SYS_renameat2, &[1, 3]),
];

/// The calls that newer architectures do not have.
#[cfg(target_arch = "x86_64")]
const OLD_CALLS: &[Call] = &[
    (libc::SYS_open, &[0]),
    (libc::SYS_creat, &[0]),
    (libc::SYS_stat, &[0]),
    (libc::SYS_lstat, &[0]),
    (libc::SYS_access, &[0]),
    (libc::SYS_readlink, &[0]),
    (libc::SYS_mkdir, &[0]),
    (libc::SYS_rmdir, &[0]),
    (libc::SYS_unlink, &[0]),
    (libc::SYS_chmod, &[0]),
    (libc::SYS_chown, &[0]),
    (libc::SYS_link, &[0]),
    (libc::SYS_rename, &[0]),
    (libc::SYS_renameat, &[1, 3]),
];
#[cfg(not(target_arch = "x86_64"))]
const OLD_CALLS: &[Call] = &[];

const PATH_MAX: usize = 4096;
const PTRACE_GET_SYSCALL_INFO: c_long = 0x420e;
/// The exit codes of a shell for a command that it cannot execute or find.
const CANNOT_EXECUTE: i32 = 126;
const NOT_FOUND: i32 = 127;

/// `struct ptrace_syscall_info` at a seccomp stop.
#[repr(C)]
#[derive(Default)]
struct SyscallInfo {
    _head: [u64; 3],
    number: c_long,
    arguments: [usize; 6],
    _data: u64,
}

fn ptrace(request: impl Into<c_long>, pid: i32, data: i32) -> io::Result<()> {
    let request = request.into();
    let pid = c_long::from(pid);
    let data = c_long::from(data);
    // SAFETY: callers make only requests that take no pointer.
    match unsafe { libc::syscall(libc::SYS_ptrace, request, pid, 0_usize, data) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Runs a command to its end and returns its exit code. `report` gets the process, an absolute
/// path, and whether the path is executed.
pub(super) fn run(
    program: &OsStr,
    arguments: &[OsString],
    mut report: impl FnMut(i32, &Path, bool) -> io::Result<()>,
) -> io::Result<i32> {
    // SAFETY: this program has one thread, so the child may run any code. As a subreaper, it stays
    // an ancestor of daemons, which Yama requires for reading their memory.
    let child = unsafe {
        libc::prctl(libc::PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0);
        libc::fork()
    };
    match child {
        -1 => return Err(io::Error::last_os_error()),
        0 => return execute(program, arguments),
        _ => {}
    }

    let mut tracees = HashSet::new();
    loop {
        let mut status = 0;
        // SAFETY: `status` is valid during the call.
        let pid = unsafe { libc::waitpid(-1, &raw mut status, libc::__WALL) };
        if pid < 0 {
            return Err(io::Error::last_os_error());
        }

        // A process has ended. Only the end of the command itself ends the trace.
        if !libc::WIFSTOPPED(status) {
            tracees.remove(&pid);
            if pid != child {
                continue;
            }
            return Ok(if libc::WIFEXITED(status) {
                libc::WEXITSTATUS(status)
            } else {
                128 + libc::WTERMSIG(status)
            });
        }

        let signal = libc::WSTOPSIG(status);
        let event = status >> 16;
        // Each new tracee starts with a SIGSTOP, which must not be delivered.
        let is_new = signal == libc::SIGSTOP && tracees.insert(pid);
        if is_new && pid == child {
            let options = libc::PTRACE_O_TRACESECCOMP
                | libc::PTRACE_O_TRACEFORK
                | libc::PTRACE_O_TRACEVFORK
                | libc::PTRACE_O_TRACECLONE
                | libc::PTRACE_O_TRACEEXEC
                | libc::PTRACE_O_EXITKILL;
            ptrace(libc::PTRACE_SETOPTIONS, pid, options)?;
        }

        if event == libc::PTRACE_EVENT_SECCOMP {
            report_call(pid, &mut report)?;
        }

        // The tracee may have been killed meanwhile.
        let _ = ptrace(libc::PTRACE_CONT, pid, if is_new || event != 0 { 0 } else { signal });
    }
}

/// Becomes a tracee and executes the command. Returns the exit code for a command that cannot start.
fn execute(program: &OsStr, arguments: &[OsString]) -> io::Result<i32> {
    use std::os::unix::process::CommandExt as _;
    ptrace(libc::PTRACE_TRACEME, 0, 0)?;
    // SAFETY: raise has no memory effects.
    unsafe { libc::raise(libc::SIGSTOP) };
    install_filter()?;
    let error = std::process::Command::new(program).args(arguments).exec();
    writeln!(io::stderr(), "cannot execute `{}`: {error}", program.display())?;
    Ok(if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { CANNOT_EXECUTE })
}

/// Makes each system call that takes a path stop for the tracer.
fn install_filter() -> io::Result<()> {
    const LOAD: u16 = 0x20;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;

    // The call's number is at offset 0.
    let mut filter = vec![instruction(LOAD, 0, 0)];
    for (number, _) in CALLS.iter().chain(OLD_CALLS) {
        filter.push(instruction(JUMP_IF_EQUAL, u32::try_from(*number).unwrap_or(u32::MAX), 1));
        filter.push(instruction(RETURN, libc::SECCOMP_RET_TRACE, 0));
    }
    filter.push(instruction(RETURN, libc::SECCOMP_RET_ALLOW, 0));

    let len = u16::try_from(filter.len()).map_err(io::Error::other)?;
    let program = libc::sock_fprog { len, filter: filter.as_mut_ptr() };
    rustix::thread::set_no_new_privs(true)?;
    // SAFETY: `program` points to `len` instructions, which the kernel copies.
    match unsafe {
        libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program)
    } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Returns a filter instruction that skips `skip_if_false` instructions if its test fails.
fn instruction(code: u16, operand: u32, skip_if_false: u8) -> libc::sock_filter {
    libc::sock_filter { code, jt: 0, jf: skip_if_false, k: operand }
}

fn report_call(
    pid: i32,
    report: &mut impl FnMut(i32, &Path, bool) -> io::Result<()>,
) -> io::Result<()> {
    let mut info = SyscallInfo::default();
    let request = PTRACE_GET_SYSCALL_INFO;
    let size = size_of::<SyscallInfo>();
    // SAFETY: the kernel writes at most `size` bytes, and any bytes are a valid `SyscallInfo`.
    if unsafe { libc::syscall(libc::SYS_ptrace, request, c_long::from(pid), size, &raw mut info) }
        < 0
    {
        return Ok(());
    }

    let call = CALLS.iter().chain(OLD_CALLS).find(|(number, _)| *number == info.number);
    let is_exec = [libc::SYS_execve, libc::SYS_execveat].contains(&info.number);
    for &position in call.map_or(&[][..], |call| call.1) {
        let directory = position.checked_sub(1).map(|before| info.arguments[before]);
        let Some(path) = read_path(pid, directory, info.arguments[position]) else { continue };
        // A file is created in a directory that must exist.
        if let Some(parent) = path.parent() {
            report(pid, parent, false)?;
        }
        report(pid, &path, is_exec)?;
    }
    Ok(())
}

/// Reads a path from the tracee, and makes it absolute.
fn read_path(pid: i32, directory: Option<usize>, address: usize) -> Option<PathBuf> {
    let mut bytes = [0_u8; PATH_MAX];
    let local = libc::iovec { iov_base: bytes.as_mut_ptr().cast(), iov_len: PATH_MAX };
    let remote = libc::iovec { iov_base: address as *mut libc::c_void, iov_len: PATH_MAX };
    // SAFETY: `local` is valid for its length, and the kernel checks `remote`. The read ends early
    // at an unmapped page.
    let read = unsafe { libc::process_vm_readv(pid, &raw const local, 1, &raw const remote, 1, 0) };
    let name = bytes[..usize::try_from(read).ok()?].split(|byte| *byte == 0).next()?;
    if name.is_empty() {
        return None;
    }

    let path = Path::new(OsStr::from_bytes(name));
    if path.is_absolute() {
        return Some(path.to_owned());
    }

    // A descriptor is the low half of its argument.
    let descriptor = directory.and_then(|word| u32::try_from(word & 0xffff_ffff).ok());
    let link = match descriptor.map(u32::cast_signed) {
        None | Some(libc::AT_FDCWD) => format!("/proc/{pid}/cwd"),
        Some(descriptor) => format!("/proc/{pid}/fd/{descriptor}"),
    };
    Some(fs::read_link(link).ok()?.join(path))
}
