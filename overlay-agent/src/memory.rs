//! Tunes glibc's allocator to return freed memory to the kernel.
//!
//! Scanning the kernel's state, planning changes and persisting state cause large, short-lived
//! allocations that would otherwise stay resident.

/// Configures glibc's `malloc`. Call this before spawning threads, because each thread would
/// otherwise get its own arena.
#[cfg(target_env = "gnu")]
pub fn configure_allocator() {
    /// Allocations of at least this many bytes get their own `mmap` and are unmapped when freed.
    /// Without a fixed value, glibc raises the threshold up to 32 MiB as such allocations are
    /// freed.
    const MMAP_THRESHOLD: libc::c_int = 128 << 10;
    /// Free space at the top of the heap is returned to the kernel once it exceeds this many bytes.
    const TRIM_THRESHOLD: libc::c_int = 128 << 10;
    for (parameter, value) in [
        (libc::M_ARENA_MAX, 1),
        (libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD),
        (libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD),
    ] {
        // SAFETY: `mallopt` takes only integers and locks the allocator state that it changes.
        let _status = unsafe { libc::mallopt(parameter, value) };
    }
}

/// Returns free pages from anywhere in the heap to the kernel. Takes a few milliseconds.
#[cfg(target_env = "gnu")]
pub fn trim_heap() {
    // SAFETY: `malloc_trim` takes only an integer and locks the heap.
    let _released = unsafe { libc::malloc_trim(0) };
}

#[cfg(not(target_env = "gnu"))]
pub fn configure_allocator() {}

#[cfg(not(target_env = "gnu"))]
pub fn trim_heap() {}
