//! The allocator of the agent. Reading the kernel, planning and recording make large copies for a moment; what is
//! free again shall not stay with the process.

/// Sets it up. Before there are threads, each of which would get an arena of its own.
#[cfg(target_env = "gnu")]
pub fn configure_allocator() {
    /// Bytes from which an allocation is mapped by itself, and unmapped when it is freed. Without it glibc raises the
    /// limit up to 32 MiB as such allocations are freed.
    const MMAP_THRESHOLD: libc::c_int = 128 << 10;
    /// Bytes free at the end of the heap that are given back.
    const TRIM_THRESHOLD: libc::c_int = 128 << 10;
    for (parameter, value) in [
        (libc::M_ARENA_MAX, 1),
        (libc::M_MMAP_THRESHOLD, MMAP_THRESHOLD),
        (libc::M_TRIM_THRESHOLD, TRIM_THRESHOLD),
    ] {
        // SAFETY: it takes two numbers, and locks what it changes.
        let _status = unsafe { libc::mallopt(parameter, value) };
    }
}

/// Gives the pages between what is in use back to the kernel. Some milliseconds.
#[cfg(target_env = "gnu")]
pub fn trim_heap() {
    // SAFETY: it takes a number, and locks the heap.
    let _released = unsafe { libc::malloc_trim(0) };
}

#[cfg(not(target_env = "gnu"))]
pub fn configure_allocator() {}

#[cfg(not(target_env = "gnu"))]
pub fn trim_heap() {}
