//! Keeps the entries of the map `relay_links` up to date.

use std::collections::BTreeSet;

use overlay_ebpf::abi::{self, PeerIndex};
use overlay_primitives::shared_map::SharedMap;

use super::inputs::Inputs;
use crate::{
    objects::{ESP_MARK, RelayLinkEntry},
    step::to_mapped_bytes,
};

/// Changes `entries` from the links of `old` to those of `new`.
pub(super) fn update(
    old: Inputs<'_>,
    new: Inputs<'_>,
    entries: &mut SharedMap<abi::PeerKey, RelayLinkEntry>,
) {
    let links = old.desired.relay_links.diff(&new.desired.relay_links);
    let routes = old.underlay.relay_routes.diff(&new.underlay.relay_routes);
    for index in BTreeSet::from_iter(links.map(|it| *it.key).chain(routes.map(|it| *it.key))) {
        entries.set(abi::PeerKey { peer: index.get() }, entry(new, index));
    }
}

/// Returns `None` if the host has no route for the link.
fn entry(Inputs { desired, underlay }: Inputs<'_>, index: PeerIndex) -> Option<RelayLinkEntry> {
    let link = desired.relay_links.get(&index)?;
    let route = underlay.relay_routes.get(&index)?;
    let wire = desired.link_addresses(link)?;
    let ip = |address| abi::Ip {
        bytes: to_mapped_bytes(address),
    };
    Some(RelayLinkEntry {
        device: route.devices().next()?.to_owned(),
        link: abi::RelayLink {
            address: ip(wire.destination),
            source: ip(wire.source),
            ifindex: 0,
            mtu: route.mtu,
            mark: ESP_MARK,
            port: link.address.port(),
            flags: (u16::from(link.to_relay) * abi::RelayLink::TO_RELAY)
                | (u16::from(link.forwards) * abi::RelayLink::FORWARDS),
        },
    })
}
