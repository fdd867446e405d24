//! Decides which Service gets each port of an external address.
//!
//! Kubernetes does not check that such addresses are unique, and any author of a Service can choose
//! its `externalIPs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    num::NonZeroU16,
};

use overlay_dataplane::cluster_ips::PortProtocol;

use super::{
    NamespacedName,
    services::{AddressKind, ServiceInfo},
};

/// An IP protocol number and a port.
pub(super) type Port = (u8, NonZeroU16);

/// The claim of a ClusterIP, which covers every port of its address.
const ALL_PORTS: Option<Port> = None;

type Key = (IpAddr, Option<Port>);

/// The Services that claim each address and port, in the order of their precedence.
#[derive(Debug, Default)]
pub(super) struct AddressClaims(BTreeMap<Key, BTreeSet<(AddressKind, NamespacedName)>>);

impl AddressClaims {
    /// Replaces the claims of the Service `name`. Returns the other Services that may have gained
    /// or lost a port.
    pub fn update(
        &mut self,
        name: &NamespacedName,
        old: Option<&ServiceInfo>,
        new: Option<&ServiceInfo>,
    ) -> Vec<NamespacedName> {
        let [old, new] = [old, new].map(|it| it.map(claims_of).unwrap_or_default());
        let mut rivals = Vec::new();
        for claim in old.symmetric_difference(&new) {
            let (key, kind) = *claim;
            let claimants = self.0.entry(key).or_default();
            let before = claimants.first().map(|it| it.1.clone());
            match new.contains(claim) {
                true => claimants.insert((kind, name.clone())),
                false => claimants.remove(&(kind, name.clone())),
            };
            let after = claimants.first().map(|it| it.1.clone());
            if after.is_none() {
                self.0.remove(&key);
            }
            // Only the first claimant of a port can have it.
            if key.1 != ALL_PORTS && before != after {
                rivals.extend(before.into_iter().chain(after));
            } else if key.1 == ALL_PORTS && before.is_some() != after.is_some() {
                let ports = self.0.range(key..).take_while(|it| it.0.0 == key.0);
                rivals.extend(ports.filter_map(|it| it.1.first()).map(|it| it.1.clone()));
            }
        }
        rivals.retain(|it| it != name);
        rivals
    }

    /// Whether the Service `name` gets `port` of the external address `address`.
    pub fn is_granted(&self, name: &NamespacedName, address: IpAddr, port: Port) -> bool {
        let claimants = self.0.get(&(address, Some(port)));
        let first = claimants.and_then(|it| it.first());
        !self.0.contains_key(&(address, ALL_PORTS)) && first.is_some_and(|it| it.1 == *name)
    }
}

fn claims_of(service: &ServiceInfo) -> BTreeSet<(Key, AddressKind)> {
    let mut claims = BTreeSet::new();
    for &address in &service.addresses {
        claims.insert(((address, ALL_PORTS), AddressKind::ClusterIp));
    }
    for (address, kind) in service.usable_external_addresses() {
        let ports = service.ports.iter().map(|it| (it.1.number(), it.2));
        let sctp = service.sctp_ports.iter();
        for port in ports.chain(sctp.map(|it| (PortProtocol::Sctp.number(), it.1))) {
            claims.insert(((address, Some(port)), kind));
        }
    }
    claims
}
