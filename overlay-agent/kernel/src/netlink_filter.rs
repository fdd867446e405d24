//! Makes the kernel discard netlink notifications before they wake the agent or fill its buffer.

use std::{
    io,
    os::fd::{AsRawFd as _, BorrowedFd},
};

/// A value of a field of `struct nlmsghdr`.
#[derive(Debug, Clone, Copy)]
pub(super) enum HeaderField {
    Type(u16),
    /// The port ID of the socket whose request has caused the notification.
    Port(u32),
}

/// Replaces the socket's filter with one that discards the messages with this header field.
pub(super) fn drop_matching(socket: BorrowedFd<'_>, field: HeaderField) -> io::Result<()> {
    // Classic BPF loads in network byte order, but netlink uses the host's byte order.
    let (size, offset, value) = match field {
        HeaderField::Type(kind) => (libc::BPF_H, 4, kind.to_be().into()),
        HeaderField::Port(port) => (libc::BPF_W, 12, port.to_be()),
    };
    let instruction = |code: u32, jf, k| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf,
        k,
    };
    let mut instructions = [
        instruction(libc::BPF_LD | size | libc::BPF_ABS, 0, offset),
        instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, value),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0),
        instruction(libc::BPF_RET | libc::BPF_K, 0, u32::MAX),
    ];
    let program = libc::sock_fprog {
        len: instructions.len() as u16,
        filter: instructions.as_mut_ptr(),
    };
    // SAFETY: `program` and the instructions to which it points are valid during the call, and the
    // kernel copies both.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            std::ptr::from_ref(&program).cast(),
            size_of_val(&program) as libc::socklen_t,
        )
    };
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
