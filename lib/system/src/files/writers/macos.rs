//! The descriptors of processes, from libproc. Each of its functions returns the number of bytes
//! that it wrote, or 0 on failure.
#![expect(unsafe_code, reason = "libproc is a C library")]

use std::mem::{MaybeUninit, offset_of};

use libc::{c_int, c_void};

use super::FileId;

// From `sys/proc_info.h` and `sys/fcntl.h`. The `libc` crate lacks these.
const PROC_UID_ONLY: u32 = 4;
const PROC_PIDFDVNODEINFO: c_int = 1;
const FWRITE: u32 = 2;

/// `struct vnode_fdinfo`, which starts with the fields of `struct proc_fileinfo`.
#[repr(C)]
struct VnodeFdInfo {
    open_flags: u32,
    status: u32,
    offset: i64,
    kind: i32,
    guard_flags: u32,
    vnode: libc::vnode_info,
}

const _: () = {
    assert!(size_of::<VnodeFdInfo>() == 176);
    assert!(offset_of!(VnodeFdInfo, vnode.vi_stat.vst_dev) == 24);
    assert!(offset_of!(VnodeFdInfo, vnode.vi_stat.vst_ino) == 32);
    assert!(size_of::<libc::proc_fdinfo>() == 8);
};

pub(super) fn user_processes() -> Vec<i32> {
    let user = rustix::process::geteuid().as_raw();
    // SAFETY: `list` passes a buffer of this size.
    list(0, |buffer, size| unsafe { libc::proc_listpids(PROC_UID_ONLY, user, buffer, size) })
}

pub(super) fn descriptors(process: i32) -> Vec<i32> {
    let blank = libc::proc_fdinfo { proc_fd: 0, proc_fdtype: 0 };
    // SAFETY: `list` passes a buffer of this size.
    let all = list(blank, |buffer, size| unsafe {
        libc::proc_pidinfo(process, libc::PROC_PIDLISTFDS, 0, buffer, size)
    });
    let files = all.iter().filter(|fd| fd.proc_fdtype.cast_signed() == libc::PROX_FDTYPE_VNODE);
    files.map(|fd| fd.proc_fd).collect()
}

/// Returns the file of a descriptor that is open for writing.
pub(super) fn written_file(process: i32, fd: i32) -> Option<FileId> {
    let mut info = MaybeUninit::<VnodeFdInfo>::zeroed();
    let size = c_int::try_from(size_of_val(&info)).ok()?;
    // SAFETY: the buffer has this size, and any bytes are valid for its integers.
    let (written, info) = unsafe {
        let buffer = info.as_mut_ptr().cast();
        (libc::proc_pidfdinfo(process, fd, PROC_PIDFDVNODEINFO, buffer, size), info.assume_init())
    };
    let file = info.vnode.vi_stat;
    (written == size && info.open_flags & FWRITE != 0)
        .then_some((file.vst_dev.cast_signed(), file.vst_ino))
}

/// Calls `fill` with ever larger buffers until one has room to spare. `T` must consist of integers.
fn list<T: Copy>(blank: T, fill: impl Fn(*mut c_void, c_int) -> c_int) -> Vec<T> {
    let mut items = vec![blank; 256];
    while let Ok(size) = c_int::try_from(size_of_val(&items[..])) {
        let written = fill(items.as_mut_ptr().cast(), size);
        if written < size {
            items.truncate(usize::try_from(written).unwrap_or(0) / size_of::<T>());
            break;
        }
        items.resize(items.len() * 4, blank);
    }
    items
}
