//! Tunes glibc's allocator to return freed memory. A scan of the host's system briefly takes a
//! hundred megabytes, and an idle node agent should be small.
#![expect(unsafe_code, reason = "glibc's allocator is configured through C functions")]

#[doc(hidden)]
pub use crate::compat::renamed::{be_frugal, give_back};

/// Size from which allocations use mmap and are unmapped when freed. Setting it stops glibc from
/// raising it after the first large free.
const MAPPED_FROM: libc::c_int = 1 << 20;
/// Free memory that an arena may keep at its end. With lower thresholds, each frame of a transfer
/// would fault its pages in again.
const TRIMMED_FROM: libc::c_int = 2 << 20;
/// Maximum number of arenas. Each retains its own free memory.
const ARENAS_MAX: libc::c_int = 4;

/// Configures the allocator. Call it before the first thread starts.
pub fn tune_malloc() {
    // SAFETY: these options take any number and only change how glibc allocates from here on.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, MAPPED_FROM);
        libc::mallopt(libc::M_TRIM_THRESHOLD, TRIMMED_FROM);
        libc::mallopt(libc::M_ARENA_MAX, ARENAS_MAX);
    }
}

/// Returns free memory to the system. Call it after a large temporary allocation.
pub fn trim() {
    // SAFETY: it may be called at any time by any thread.
    unsafe {
        libc::malloc_trim(0);
    }
}
