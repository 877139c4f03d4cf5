//! Random bytes, and the identity of this boot.
#![cfg_attr(target_os = "macos", expect(unsafe_code, reason = "rustix wraps neither call"))]

use std::io;
use std::sync::LazyLock;

/// Returns bytes from the kernel's random generator.
pub fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    // Neither system returns fewer bytes than it was asked for, up to this many.
    for part in bytes.chunks_mut(256) {
        #[cfg(target_os = "linux")]
        rustix::rand::getrandom(part, rustix::rand::GetRandomFlags::empty())?;
        // SAFETY: the buffer has this size.
        #[cfg(target_os = "macos")]
        if unsafe { libc::getentropy(part.as_mut_ptr().cast(), part.len()) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(bytes)
}

/// Returns a value that differs after a reboot. If the kernel has none, it differs in each process.
pub fn boot_id() -> &'static [u8] {
    static ID: LazyLock<Vec<u8>> = LazyLock::new(|| {
        kernel_boot_id().or_else(|_| random::<16>().map(Vec::from)).unwrap_or_default()
    });
    &ID
}

/// Returns the kernel's identifier of this boot.
pub fn kernel_boot_id() -> io::Result<Vec<u8>> {
    #[cfg(target_os = "linux")]
    {
        std::fs::read("/proc/sys/kernel/random/boot_id")
    }
    #[cfg(target_os = "macos")]
    {
        let mut id = vec![0; 64];
        let mut length = id.len();
        // SAFETY: the name ends with a NUL, the buffer has this length, and no value is set.
        let result = unsafe {
            let name = c"kern.bootsessionuuid".as_ptr();
            libc::sysctlbyname(name, id.as_mut_ptr().cast(), &mut length, std::ptr::null_mut(), 0)
        };
        id.truncate(length);
        if result == 0 { Ok(id) } else { Err(io::Error::last_os_error()) }
    }
}
