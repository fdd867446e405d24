//! Reads the sizes and the entries of legacy iptables tables. Polling the sizes detects changes, for
//! which the kernel sends no notifications.

use std::{io, os::fd::AsRawFd as _};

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
/// `IPT_SO_GET_ENTRIES` and `IP6T_SO_GET_ENTRIES`.
const GET_ENTRIES: libc::c_int = 65;
/// The length of a table's name, and the size of `struct ipt_get_entries`, in bytes.
const NAME_LEN: usize = 32;
const ENTRIES_HEADER_LEN: usize = 40;
/// Maximum number of attempts at reading a table that another program keeps replacing.
const MAX_ATTEMPTS: usize = 3;

/// A raw `struct ipt_getinfo`: a table's name, the offsets of its built-in chains, its number of
/// rules and its size. The value changes when a rule is added or deleted, but does not depend on
/// packet counters.
pub(super) type TableSize = [u32; 21];

/// Indices in a [`TableSize`]: the bit set of the table's hooks, and the offsets of each hook's first
/// rule and of its policy. `PREROUTING` is the first hook.
const VALID_HOOKS: usize = 8;
const FIRST_RULES: usize = 9;
const POLICIES: usize = 14;
const HOOKS: usize = 5;
/// The largest table whose policies are polled. The kernel can only copy a whole table.
const SMALL_TABLE_BYTES: u32 = 16 << 10;

/// Returns whether an active `nat` or `mangle` table in the calling thread's network namespace has
/// rules in its `PREROUTING` chain.
pub fn has_prerouting_rules() -> bool {
    FAMILIES.into_iter().any(|(family, path)| {
        let active = std::fs::read_to_string(path).unwrap_or_default();
        let tables = active.lines().filter(|it| ["nat", "mangle"].contains(it));
        let mut sizes = tables.filter_map(|table| table_size(family, table));
        sizes.any(|size| size[FIRST_RULES] != size[POLICIES])
    })
}

/// A value that changes with a table's size. In a small table, it also changes with a chain's policy.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TableVersion {
    size: TableSize,
    policies: Vec<Option<[u8; 4]>>,
}

pub(super) fn table_version(family: ChainFamily, table: &str) -> Option<TableVersion> {
    let size = table_size(family, table)?;
    let [.., bytes] = size;
    let entries = match bytes <= SMALL_TABLE_BYTES {
        true => table_entries(family, table).ok()?,
        false => Vec::new(),
    };
    // The size of `struct ipt_entry` or `struct ip6t_entry`, and of the target's header.
    let verdict = match family {
        ChainFamily::LegacyIp6 => 168 + 32,
        _ => 112 + 32,
    };
    let hooks = (0..HOOKS).filter(|hook| size[VALID_HOOKS] & 1 << hook != 0);
    let policies = hooks.map(|hook| {
        let policy = entries.get(size[POLICIES + hook] as usize..)?;
        policy.get(verdict..)?.first_chunk().copied()
    });
    let policies = policies.collect();
    Some(TableVersion { size, policies })
}

pub(super) fn table_size(family: ChainFamily, table: &str) -> Option<TableSize> {
    try_table_size(family, table).ok()
}

pub(super) fn try_table_size(family: ChainFamily, table: &str) -> io::Result<TableSize> {
    let mut info = TableSize::default();
    query(family, table, GET_INFO, bytemuck::bytes_of_mut(&mut info))?;
    Ok(info)
}

/// Returns a table's rules in the kernel's format.
pub(super) fn table_entries(family: ChainFamily, table: &str) -> io::Result<Vec<u8>> {
    for _ in 0..MAX_ATTEMPTS {
        let [.., bytes] = try_table_size(family, table)?;
        let mut buffer = vec![0; ENTRIES_HEADER_LEN + bytes as usize];
        buffer[NAME_LEN..][..4].copy_from_slice(&bytes.to_ne_bytes());
        match query(family, table, GET_ENTRIES, &mut buffer) {
            // The table's size has changed.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            result => result?,
        }
        buffer.drain(..ENTRIES_HEADER_LEN);
        return Ok(buffer);
    }
    Err(io::ErrorKind::WouldBlock.into())
}

/// Reads a socket option whose value starts with the name of a table.
fn query(
    family: ChainFamily,
    table: &str,
    option: libc::c_int,
    value: &mut [u8],
) -> io::Result<()> {
    let (family, level) = match family {
        ChainFamily::LegacyIp6 => (AddressFamily::INET6, libc::IPPROTO_IPV6),
        _ => (AddressFamily::INET, libc::IPPROTO_IP),
    };
    let socket = socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    value[..table.len()].copy_from_slice(table.as_bytes());
    let mut length = value.len() as libc::socklen_t;
    // SAFETY: the kernel reads and writes at most `length` bytes at `value`, which has that size.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            option,
            value.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
