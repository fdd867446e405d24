//! Makes the kernel discard netlink notifications before they wake the agent or fill its buffer.

use std::{io, os::fd::BorrowedFd};

use socket2::{SockFilter, SockRef};

/// A value of a field of `struct nlmsghdr`.
#[derive(Debug, Clone, Copy)]
pub enum HeaderField {
    Type(u16),
    /// The port ID of the socket whose request has caused the notification.
    Port(u32),
}

/// Replaces the socket's filter with one that discards the messages with this header field.
pub fn drop_matching(socket: BorrowedFd<'_>, field: HeaderField) -> io::Result<()> {
    // Classic BPF loads in network byte order, but netlink uses the host's byte order.
    let (size, offset, value) = match field {
        HeaderField::Type(kind) => (libc::BPF_H, 4, kind.to_be().into()),
        HeaderField::Port(port) => (libc::BPF_W, 12, port.to_be()),
    };
    let instruction = |code: u32, jf, k| SockFilter::new(code as u16, 0, jf, k);
    let instructions = [
        instruction(libc::BPF_LD | size | libc::BPF_ABS, 0, offset),
        instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, value),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0),
        instruction(libc::BPF_RET | libc::BPF_K, 0, u32::MAX),
    ];
    SockRef::from(&socket).attach_filter(&instructions)
}
