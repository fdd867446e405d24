//! Returns memory that the agent no longer uses to the kernel.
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

/// Unmaps the pages of the executable's read-only data. Only the start reads most of them, such as
/// the relocations and the BPF object. The kernel maps a page again when it is next read.
pub fn release_startup_data() {
    // SAFETY: the callback has the required signature, and ignores the null pointer.
    unsafe { libc::dl_iterate_phdr(Some(release_read_only_segments), std::ptr::null_mut()) };
}

/// Handles the first loaded object, which is the executable, and then ends the iteration.
unsafe extern "C" fn release_read_only_segments(
    info: *mut libc::dl_phdr_info,
    _size: libc::size_t,
    _data: *mut libc::c_void,
) -> libc::c_int {
    // SAFETY: `dl_iterate_phdr` passes a valid structure, which points to `dlpi_phnum` headers.
    let (base, headers) = unsafe {
        let info = &*info;
        let headers = std::slice::from_raw_parts(info.dlpi_phdr, info.dlpi_phnum.into());
        (info.dlpi_addr, headers)
    };
    let page = rustix::param::page_size();
    for header in headers {
        let first = (base + header.p_vaddr) as usize;
        let start = first.next_multiple_of(page);
        let end = (first + header.p_filesz as usize) / page * page;
        if (header.p_type, header.p_flags) == (libc::PT_LOAD, libc::PF_R) && start < end {
            // SAFETY: these pages map the file and were never writable, so their contents stay the
            // same.
            unsafe { libc::madvise(start as *mut _, end - start, libc::MADV_DONTNEED) };
        }
    }
    1
}

#[cfg(not(target_env = "gnu"))]
pub fn configure_allocator() {}

#[cfg(not(target_env = "gnu"))]
pub fn trim_heap() {}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    /// Returns whether the page at `address` is mapped (bit 63 in `pagemap`, see proc(5)).
    fn is_present(address: *const u8) -> bool {
        let pagemap = std::fs::File::open("/proc/self/pagemap").unwrap();
        let offset = address.addr() / rustix::param::page_size() * 8;
        let mut entry = [0; 8];
        std::os::unix::fs::FileExt::read_exact_at(&pagemap, &mut entry, offset as u64).unwrap();
        u64::from_ne_bytes(entry) >> 63 == 1
    }

    #[test]
    #[cfg_attr(
        not(target_arch = "x86_64"),
        ignore = "the linker maps constants with the code"
    )]
    fn released_constants_are_unmapped_and_still_readable() {
        static DATA: [u8; 1 << 23] = [7; 1 << 23];
        let middle = black_box(&DATA[1 << 22]);
        assert_eq!(*middle, 7);
        assert!(is_present(middle));
        release_startup_data();
        assert!(!is_present(middle));
        assert_eq!(*black_box(middle), 7);
    }
}
