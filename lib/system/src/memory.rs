//! Keeps glibc's allocator from retaining freed memory. The initial sync of a large folder needs
//! far more memory than the steady state, and the daemon is long-lived. Other allocators are left
//! as they are.
#![cfg_attr(target_env = "gnu", expect(unsafe_code, reason = "glibc is a C library"))]

/// Configures the allocator. Call it before the first thread starts.
pub fn tune_malloc() {
    // SAFETY: these options take any number and only change how glibc allocates from here on.
    #[cfg(target_env = "gnu")]
    unsafe {
        // Allocations of at least this size get their own mapping, which is unmapped when freed.
        // Setting it stops glibc from raising it dynamically.
        libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20);
        // With lower thresholds, each frame of a transfer would fault its pages in again.
        libc::mallopt(libc::M_TRIM_THRESHOLD, 2 << 20);
        // Each arena retains its own free memory.
        libc::mallopt(libc::M_ARENA_MAX, 4);
    }
}

/// Returns free memory to the system after a large operation.
pub fn trim_malloc() {
    // SAFETY: it may be called at any time by any thread.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::malloc_trim(0);
    }
}
