//! Accepts the source addresses of a standby router or an exit node. `prefixes` names one owner for a
//! subnet, so each router has [entries of its own](PrefixKey::router_table) in that map.

use overlay_ebpf::abi::{Address, GATEWAY_MAC, PrefixKey};

use super::{
    frame::{Frame, words},
    mac::{gateway_node, is_local_gateway, mac_words},
    maps,
    subprog::{Bool, argument},
};

/// Whether the sender `mac` of `frame` is a router that may use the address in `key` as its source.
#[inline(always)]
pub fn is_permitted(frame: &impl Frame, mac: &[u16; 3], key: &PrefixKey) -> bool {
    let is_for_gateway = words(frame, 0) == Some(&[u16::from_ne_bytes(GATEWAY_MAC)]);
    gateway_node(*mac)
        .is_some_and(|node| is_router_source(key, node, is_for_gateway.into()).is_true())
}

/// Global function behind [`is_permitted`].
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn is_router_source(key: *const PrefixKey, node: u32, is_for_gateway: Bool) -> Bool {
    let Some(mut key) = argument(key).copied() else {
        return Bool::False;
    };
    if maps::address(&key.first).is_some() {
        return Bool::False;
    }
    // This host's gateway owns `::/0`. Any other owner takes precedence over an exit node.
    let is_unowned = maps::prefix(&key).is_none_or(|owner| {
        owner.reserved[1] != Address::HOST_LAN[1] && is_local_gateway(mac_words(owner))
    });
    key.first.vni = PrefixKey::router_table(node);
    Bool::from(maps::prefix(&key).is_some_and(|entry| {
        // A router's entries apply to all networks, but a LAN has an owner only in its own.
        (entry.reserved == Address::TO_ENDPOINTS && !is_unowned)
            || (entry.reserved == Address::TO_GATEWAYS && is_for_gateway.is_true() && is_unowned)
    }))
}
