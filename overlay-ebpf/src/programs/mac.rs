//! MAC addresses as three 16-bit words, which are cheaper to compare than six bytes.

use overlay_ebpf::abi::{Address, GATEWAY_MAC, SERVICE_MAC};

use super::maps;

/// [`SERVICE_MAC`] as 16-bit words in memory order.
pub const SERVICE_MAC_WORDS: [u16; 3] = {
    let [a, b, c, d, e, f] = SERVICE_MAC;
    [
        u16::from_ne_bytes([a, b]),
        u16::from_ne_bytes([c, d]),
        u16::from_ne_bytes([e, f]),
    ]
};

#[inline(always)]
pub fn mac_eq(&[a, b, c]: &[u16; 3], &[d, e, f]: &[u16; 3]) -> bool {
    (a ^ d) | (b ^ e) | (c ^ f) == 0
}

/// Returns the MAC of an entry in `addresses` or `prefixes`.
#[inline(always)]
pub fn mac_words(entry: &'static Address) -> [u16; 3] {
    // SAFETY: the MAC has 6 bytes and starts a map value, which is aligned to at least 4 bytes.
    unsafe { *(&raw const entry.mac).cast() }
}

/// Whether a MAC belongs to this host's gateway. No other endpoint may use that MAC.
#[inline(always)]
pub fn is_local_gateway(mac: [u16; 3]) -> bool {
    maps::config().is_some_and(|config| gateway_node(mac) == Some(config.node))
}

/// Returns the index of the node whose gateway would have this MAC.
#[inline(always)]
pub fn gateway_node([prefix, high, low]: [u16; 3]) -> Option<u32> {
    let node = u32::from(u16::from_be(high)) << 16 | u32::from(u16::from_be(low));
    (prefix == u16::from_ne_bytes(GATEWAY_MAC)).then_some(node)
}
