//! Waits for a file descriptor. Each wake-up of a polling loop is expensive in a guest.

use std::{
    io,
    os::fd::{AsFd, AsRawFd as _},
    time::Duration,
};

/// Blocks until `fd` is readable or has an error, a signal arrives, or `timeout` has passed.
/// Returns whether `fd` ended the wait.
pub(super) fn wait_readable(fd: impl AsFd, timeout: Duration) -> io::Result<bool> {
    let mut request = libc::pollfd {
        fd: fd.as_fd().as_raw_fd(),
        events: libc::POLLIN,
        revents: 0,
    };
    let milliseconds = timeout.as_micros().div_ceil(1000);
    let milliseconds = libc::c_int::try_from(milliseconds).unwrap_or(libc::c_int::MAX);
    // SAFETY: the pointer refers to one `pollfd` that is valid for writes.
    if unsafe { libc::poll(&raw mut request, 1, milliseconds) } < 0 {
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
    Ok(request.revents != 0)
}
