//! Detects changes to legacy iptables rules by polling the table sizes, because the kernel sends no
//! notifications for them.

use std::os::fd::AsRawFd as _;

use overlay_dataplane::objects::ChainFamily;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

/// The file that lists each family's active tables. It is checked first, because listing an inactive
/// table with iptables would activate it.
pub(super) const FAMILIES: [(ChainFamily, &str); 2] = [
    (
        ChainFamily::LegacyIp,
        "/proc/thread-self/net/ip_tables_names",
    ),
    (
        ChainFamily::LegacyIp6,
        "/proc/thread-self/net/ip6_tables_names",
    ),
];

/// `IPT_SO_GET_INFO` and `IP6T_SO_GET_INFO` (include/uapi/linux/netfilter_ipv4/ip_tables.h).
const GET_INFO: libc::c_int = 64;

/// A raw `struct ipt_getinfo`: a table's name, the offsets of its built-in chains, its number of
/// rules and its size. The value changes when a rule is added or deleted, but does not depend on
/// packet counters.
pub(super) type TableSize = [u32; 21];

/// Returns whether an active `nat` or `mangle` table in the calling thread's network namespace has
/// rules in its `PREROUTING` chain.
pub fn has_prerouting_rules() -> bool {
    // The indices of the offsets of the chain's first rule and of its policy.
    const FIRST_RULE: usize = 9;
    const POLICY: usize = 14;
    FAMILIES.into_iter().any(|(family, path)| {
        let active = std::fs::read_to_string(path).unwrap_or_default();
        let tables = active.lines().filter(|it| ["nat", "mangle"].contains(it));
        let mut sizes = tables.filter_map(|table| table_size(family, table));
        sizes.any(|size| size[FIRST_RULE] != size[POLICY])
    })
}

pub(super) fn table_size(family: ChainFamily, table: &str) -> Option<TableSize> {
    let (family, level) = match family {
        ChainFamily::LegacyIp6 => (AddressFamily::INET6, libc::IPPROTO_IPV6),
        _ => (AddressFamily::INET, libc::IPPROTO_IP),
    };
    let socket = socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None).ok()?;
    let mut info = TableSize::default();
    bytemuck::bytes_of_mut(&mut info)[..table.len()].copy_from_slice(table.as_bytes());
    let mut length = size_of::<TableSize>() as libc::socklen_t;
    // SAFETY: the kernel reads and writes at most `length` bytes at `info`, which has that size.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            GET_INFO,
            info.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    (result == 0).then_some(info)
}
