//! Keeps the allocator from retaining freed memory. The initial sync of a large folder needs far
//! more memory than the steady state, and the daemon is long-lived.
#![expect(unsafe_code, reason = "glibc's allocator is configured through C functions")]

/// Allocations of at least this size get their own mapping, which is unmapped when freed. Setting
/// it stops glibc from raising it dynamically.
const MMAP_THRESHOLD: libc::c_int = 256 << 10;
/// Maximum number of arenas; each retains its own free memory.
const ARENAS_MAX: libc::c_int = 4;

/// Configures the allocator. Call it before the first thread starts.
pub fn tune_malloc() {
    // SAFETY: both options take any number and only change how glibc allocates from here on.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD);
        libc::mallopt(libc::M_ARENA_MAX, ARENAS_MAX);
    }
}

/// Returns free memory to the system after a large operation.
pub fn trim_malloc() {
    // SAFETY: it may be called at any time by any thread.
    unsafe {
        libc::malloc_trim(0);
    }
}
