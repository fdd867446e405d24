//! The kernel's count of the datagrams that it dropped at one socket.

use std::{
    io,
    os::fd::{AsFd, AsRawFd as _},
};

/// Returns how many datagrams the kernel has dropped instead of queueing them for the socket,
/// mostly because its receive buffer was full. This is `sk_drops` (`sk_get_meminfo`,
/// net/core/sock.c), which wraps at 2³².
pub fn read(socket: impl AsFd) -> io::Result<u32> {
    const DROPS: usize = libc::SK_MEMINFO_DROPS as usize;
    let mut values = [0_u32; DROPS + 1];
    let mut length = size_of_val(&values) as libc::socklen_t;
    // SAFETY: `values` is valid for writes of `length` bytes, and the kernel writes no more than
    // that.
    let status = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_MEMINFO,
            values.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    match status {
        0 => Ok(values[DROPS]),
        _ => Err(io::Error::last_os_error()),
    }
}
