//! Confines a scanner: Landlock for its files, seccomp against sockets, and resource limits.
#![expect(unsafe_code, reason = "a child confines itself between fork and exec")]

use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use landlock::{
    ABI, Access, AccessFs, PathBeneath, PathFd, Ruleset, RulesetAttr, RulesetCreated,
    RulesetCreatedAttr, RulesetError, Scope,
};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};
use towline_node_helper::confine::{self, Limits};

use crate::ScanError;

/// The newest Landlock ABI requested. Older kernels enforce the subset that they support.
const NEWEST: ABI = ABI::V6;
/// The limits on memory, and on one file such as an unpacked layer.
const LIMITS: Limits = Limits { data_bytes: 4 << 30, file_bytes: 16 << 30 };
/// The system's programs and libraries, for a scanner that is not linked statically.
const SYSTEM: [&str; 5] = ["/usr", "/bin", "/lib", "/lib64", "/etc/ld.so.cache"];
const DEVICES: [&str; 3] = ["/dev/null", "/dev/zero", "/dev/urandom"];

/// The calls that fail with EPERM.
const REFUSED: &[i64] = &[
    // Every kind of network, including Unix sockets. The operations of io_uring bypass the filter.
    libc::SYS_socket,
    libc::SYS_socketpair,
    libc::SYS_io_uring_setup,
    // Leaving the process group, by which the scanner is killed.
    libc::SYS_setsid,
    libc::SYS_setpgid,
    // Access to other processes and to the kernel, which older Landlock ABIs allow.
    libc::SYS_kill,
    libc::SYS_pidfd_send_signal,
    libc::SYS_unshare,
    libc::SYS_bpf,
    libc::SYS_keyctl,
    libc::SYS_perf_event_open,
    libc::SYS_userfaultfd,
    // Changes to files that Landlock does not cover, or only since ABI 3.
    libc::SYS_truncate,
    libc::SYS_chown,
    libc::SYS_fchown,
    libc::SYS_lchown,
    libc::SYS_fchownat,
];
/// The calls that succeed without effect. Landlock does not cover them, and Grype makes one on its
/// own files.
const IGNORED: &[i64] =
    &[libc::SYS_chmod, libc::SYS_fchmod, libc::SYS_fchmodat, libc::SYS_fchmodat2];
/// The bit that selects the x32 variant of a system call.
const X32: i64 = 0x4000_0000;

/// Makes the command run in its own process group, with access only to `program`, the system's
/// programs, the paths in `read` and the directory `own`. It dies with the calling thread.
pub(crate) fn apply(
    command: &mut Command,
    program: &Path,
    read: &[&Path],
    own: &Path,
) -> Result<(), ScanError> {
    if !confine::is_available() {
        return Err(ScanError::NoLandlock);
    }

    let failed = ScanError::io("confine the scanner");
    let rules = rules(program, read, own).map_err(|error| failed(io::Error::other(error)))?;
    let refused = filter(REFUSED, libc::EPERM).map_err(|error| failed(io::Error::other(error)))?;
    let ignored = filter(IGNORED, 0).map_err(|error| failed(io::Error::other(error)))?;

    confine::apply(command, Some(rules), LIMITS);
    confine::kill_with_parent(command);
    // SAFETY: after fork the closure only makes system calls on prepared data.
    unsafe {
        command.pre_exec(move || {
            for filter in [&refused, &ignored] {
                seccompiler::apply_filter(filter).map_err(|_| io::ErrorKind::PermissionDenied)?;
            }
            Ok(())
        });
    }
    Ok(())
}

fn rules(program: &Path, read: &[&Path], own: &Path) -> Result<RulesetCreated, RulesetError> {
    let reading = AccessFs::ReadFile | AccessFs::ReadDir;
    let writing = reading | AccessFs::WriteFile | AccessFs::Truncate;
    // Without links or special files, the node can safely open the outputs.
    let making = AccessFs::MakeReg | AccessFs::MakeDir | AccessFs::RemoveFile | AccessFs::RemoveDir;
    let programs = SYSTEM.iter().map(Path::new).chain([program]);
    let grants = programs
        .map(|path| (path, reading | AccessFs::Execute))
        .chain(read.iter().map(|path| (*path, reading)))
        .chain(DEVICES.iter().map(|path| (Path::new(path), writing)))
        .chain([(own, writing | making | AccessFs::Refer)]);

    let mut rules = Ruleset::default()
        .handle_access(AccessFs::from_all(NEWEST))?
        .scope(Scope::from_all(NEWEST))?
        .create()?;
    for (path, access) in grants {
        let Ok(fd) = PathFd::new(path) else { continue };
        // The library rejects directory rights on a file.
        let access = if path.is_dir() { access } else { access & AccessFs::from_file(NEWEST) };
        rules = rules.add_rule(PathBeneath::new(fd, access))?;
    }
    Ok(rules)
}

/// Returns a filter under which the calls do nothing, and fail with `errno` unless it is 0.
fn filter(calls: &[i64], errno: i32) -> Result<BpfProgram, seccompiler::BackendError> {
    let calls = calls.iter().flat_map(|&call| [call, call | X32]);
    let rules = calls.map(|call| (call, Vec::new())).collect();
    let refuse = SeccompAction::Errno(errno.cast_unsigned());
    let architecture = std::env::consts::ARCH.try_into()?;
    SeccompFilter::new(rules, SeccompAction::Allow, refuse, architecture)?.try_into()
}
