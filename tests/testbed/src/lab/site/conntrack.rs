//! Lists and flushes a namespace's connection tracking table, without the `conntrack` program.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
};

use anyhow::{Context as _, Result};
use rustix::net::{AddressFamily, SocketType, netlink};

use crate::lab::Netns;

/// `IPCTNL_MSG_CT_DELETE` in `NFNL_SUBSYS_CTNETLINK`, from
/// include/uapi/linux/netfilter/nfnetlink_conntrack.h.
const DELETE_MESSAGE: u16 = (1 << 8) | 2;
/// Length of `struct nlmsghdr`, in bytes.
const HEADER_LEN: usize = 16;
/// Length of a message that consists of the header and `struct nfgenmsg`, in bytes.
const REQUEST_LEN: usize = HEADER_LEN + 4;

/// Returns the table as text, with one flow per line.
pub(super) fn list(netns: &Netns) -> Result<String> {
    netns
        .enter(|| fs::read_to_string("/proc/thread-self/net/nf_conntrack"))?
        .with_context(|| format!("read the conntrack table of {}", netns.name()))
}

/// Deletes all entries, as `conntrack -F` does.
pub(super) fn flush(netns: &Netns) -> Result<()> {
    netns
        .enter(flush_current_netns)?
        .with_context(|| format!("flush the conntrack table of {}", netns.name()))
}

fn flush_current_netns() -> io::Result<()> {
    let protocol = Some(netlink::NETFILTER);
    let socket = rustix::net::socket(AddressFamily::NETLINK, SocketType::RAW, protocol)?;
    let mut socket = File::from(socket);
    // A delete request without attributes applies to the whole table.
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_ACK) as u16;
    let mut request = [0; REQUEST_LEN];
    request[..4].copy_from_slice(&(REQUEST_LEN as u32).to_ne_bytes());
    request[4..6].copy_from_slice(&DELETE_MESSAGE.to_ne_bytes());
    request[6..8].copy_from_slice(&flags.to_ne_bytes());
    socket.write_all(&request)?;
    // The acknowledgement has a negated error number after its header.
    let mut response = [0; HEADER_LEN + 4];
    socket.read_exact(&mut response)?;
    let [.., a, b, c, d] = response;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(-error)),
    }
}
