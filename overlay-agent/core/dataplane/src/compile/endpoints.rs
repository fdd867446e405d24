//! Keeps the BPF maps `endpoints`, `addresses` and `memberships` up to date.
//!
//! Several sources can claim one address, for example after a backup is restored. A remote endpoint
//! takes precedence over the [local](super::local) entries, and those over a service.

use std::collections::{BTreeMap, BTreeSet};

use overlay_ebpf::abi::{self, MacAddr, PeerIndex, SERVICE_MAC, Vni};
use overlay_primitives::shared_map::SharedSet;

use super::maps::{address_entry, address_key, endpoint_key};
use crate::{
    desired::{DataPlane, RemoteEndpoint},
    objects::{EndpointEntry, MapEntries},
    path::PathKind,
    routing::service_table::NetworkAddress,
    step::from_mapped_bytes,
    validate::Claim,
};

/// The compiler's state for the remote endpoints, in addition to their map entries.
#[derive(Debug, Default)]
pub struct Endpoints {
    /// The peers whose endpoints in unencrypted networks are unreachable and have no entries.
    blocked: SharedSet<PeerIndex>,
    /// The addresses of those endpoints.
    pub unreachable: BTreeSet<Claim>,
    /// The peers that have entries in each probe network.
    probed: BTreeMap<PathKind, SharedSet<PeerIndex>>,
}

impl Endpoints {
    /// Replaces the entries of the remote endpoints that differ between `old` and `new`, or whose
    /// reachability changes. Returns the addresses that need [`resolve_address`].
    pub fn update(
        &mut self,
        old: &DataPlane,
        new: &DataPlane,
        blocked: &SharedSet<PeerIndex>,
        maps: &mut MapEntries,
    ) -> Vec<NetworkAddress> {
        let flipped: BTreeSet<_> = self.blocked.diff(blocked).map(|(peer, _)| *peer).collect();
        // All removals come first, because an endpoint can take over the addresses of another.
        let mut released = Vec::new();
        for endpoint in only_in(old, new, &flipped) {
            self.set_entries(old, endpoint, false, maps);
            released.extend(endpoint.addresses.iter().map(|ip| (endpoint.vni, *ip)));
        }
        self.blocked = blocked.clone();
        for endpoint in only_in(new, old, &flipped) {
            self.set_entries(new, endpoint, true, maps);
        }
        released
    }

    /// Adds the entries of an endpoint. If `is_added` is `false`, removes them, except for those in
    /// `addresses`.
    fn set_entries(
        &mut self,
        desired: &DataPlane,
        endpoint: &RemoteEndpoint,
        is_added: bool,
        maps: &mut MapEntries,
    ) {
        let (vni, mac, peer) = (endpoint.vni, endpoint.mac, endpoint.peer.get());
        if self.blocked.contains(&endpoint.peer) && !desired.networks[&vni].encrypted {
            for claim in Claim::of_remote(endpoint) {
                match is_added {
                    true => self.unreachable.insert(claim),
                    false => self.unreachable.remove(&claim),
                };
            }
            return;
        }
        let entry = is_added.then_some(EndpointEntry::Remote { peer });
        maps.endpoints.set(endpoint_key(vni, mac), entry);
        let key = abi::MembershipKey {
            vni: vni.get(),
            peer,
        };
        let before = maps.memberships.get(&key).map_or(0, |it| it.endpoints);
        let endpoints = if is_added { before + 1 } else { before - 1 };
        let membership = (endpoints > 0).then_some(abi::Membership { endpoints });
        maps.memberships.set(key, membership);
        let addresses = endpoint.addresses.iter().filter(|_| is_added);
        (maps.addresses).extend(addresses.map(|ip| address_entry(&desired.routing, vni, *ip, mac)));
    }

    /// Gives exactly `peers` an endpoint in one probe network.
    pub fn set_probed(
        &mut self,
        desired: &DataPlane,
        kind: PathKind,
        peers: SharedSet<PeerIndex>,
        maps: &mut MapEntries,
    ) {
        let probed = self.probed.entry(kind).or_default();
        for (&index, is_added) in probed.diff(&peers) {
            let (vni, mac, ip) = (kind.vni(), kind.mac(index), kind.address(index).into());
            let entry = is_added.then_some(EndpointEntry::Remote { peer: index.get() });
            maps.endpoints.set(endpoint_key(vni, mac), entry);
            let (key, address) = address_entry(&desired.routing, vni, ip, mac);
            maps.addresses.set(key, is_added.then_some(address));
        }
        *probed = peers;
    }
}

/// Iterates over the remote endpoints of `desired` that `other` lacks, or that are on one of `peers`.
fn only_in<'a>(
    desired: &'a DataPlane,
    other: &'a DataPlane,
    peers: &'a BTreeSet<PeerIndex>,
) -> impl Iterator<Item = &'a RemoteEndpoint> {
    let different = other.remote_endpoints.diff(&desired.remote_endpoints);
    let different = different.filter(|(it, is_own)| *is_own && !peers.contains(&it.peer));
    let on_peers = peers.iter().flat_map(move |&peer| {
        let networks = desired.networks.keys();
        networks.flat_map(move |&vni| desired.endpoints_on(vni, peer))
    });
    different.map(|(endpoint, _)| endpoint).chain(on_peers)
}

/// Replaces the local entries `old` with `new`. Returns the addresses that need [`resolve_address`].
pub fn replace_local(
    old: &MapEntries,
    new: &MapEntries,
    maps: &mut MapEntries,
) -> Vec<NetworkAddress> {
    for entry in old.endpoints.diff(&new.endpoints) {
        // A remote endpoint may already have taken over the MAC address of a removed endpoint.
        if entry.new.is_some() || maps.endpoints.get(entry.key) == entry.old {
            maps.endpoints.set(*entry.key, entry.new.cloned());
        }
    }
    let mut changed = Vec::new();
    for entry in old.addresses.diff(&new.addresses) {
        match Vni::new(entry.key.vni) {
            Ok(vni) => changed.push((vni, from_mapped_bytes(&entry.key.address))),
            // Nothing else claims an address of a probe network.
            Err(_) => {
                maps.addresses.set(*entry.key, entry.new.copied());
            }
        }
    }
    changed
}

/// Returns the MAC address of the reachable remote endpoint that has `ip`, if there is one.
pub fn remote_owner(
    desired: &DataPlane,
    (vni, ip): NetworkAddress,
    maps: &MapEntries,
) -> Option<MacAddr> {
    let mac = MacAddr(maps.addresses.get(&address_key(vni, ip))?.mac);
    let &EndpointEntry::Remote { peer } = maps.endpoints.get(&endpoint_key(vni, mac))? else {
        return None;
    };
    // The entry could also be outdated, or belong to a floating address.
    let wanted = (vni, peer, mac);
    let mut owners = (desired.remote_endpoints).group(wanted, |it| (it.vni, it.peer.get(), it.mac));
    owners.any(|it| it.addresses.contains(&ip)).then_some(mac)
}

/// Sets the entry of an address after any of its sources has changed.
pub fn resolve_address(
    desired: &DataPlane,
    (vni, ip): NetworkAddress,
    local: &MapEntries,
    maps: &mut MapEntries,
) {
    let (key, routing) = (address_key(vni, ip), &desired.routing);
    let owner = remote_owner(desired, (vni, ip), maps)
        .or_else(|| local.addresses.get(&key).map(|it| MacAddr(it.mac)))
        .or_else(|| (routing.is_service_address((vni, ip))).then_some(MacAddr(SERVICE_MAC)));
    let entry = owner.map(|mac| address_entry(routing, vni, ip, mac).1);
    maps.addresses.set(key, entry);
}
