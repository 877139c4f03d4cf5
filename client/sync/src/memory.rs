//! Keeps the allocator from holding what was freed: to bring a large folder into a sandbox takes far more memory
//! than to keep it alike from then on, and the daemon stays for long.
#![expect(unsafe_code, reason = "glibc's allocator is told by C functions")]

/// Allocations from this size on are mappings of their own, returned when they are freed. Set, it
/// stays; unset, glibc raises it with the first large allocation that is freed.
const MAPPED_FROM: libc::c_int = 256 << 10;
/// Arenas: each keeps its own leftovers.
const ARENAS_MAX: libc::c_int = 4;

/// Sets the allocator up. Call it before the first thread starts.
pub fn tune_malloc() {
    // SAFETY: both options take any number and only change how glibc allocates from here on.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPED_FROM);
        libc::mallopt(libc::M_ARENA_MAX, ARENAS_MAX);
    }
}

/// Returns free memory to the system, after something large.
pub fn trim_malloc() {
    // SAFETY: it may be called at any time by any thread.
    unsafe {
        libc::malloc_trim(0);
    }
}
