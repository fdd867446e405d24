//! The BPF map entries of one address of a [`DesiredService`].

use std::{collections::BTreeMap, net::IpAddr};

use overlay_ebpf::{
    abi::{AddressKey, PortRangeKey, Service, ServiceKey},
    packet::ip_protocol::{ICMP, TCP, UDP},
};
use overlay_primitives::address::port::Protocol;

use crate::{
    cluster_ips::PortProtocol,
    compile::backend_list::BackendList,
    routing::{DesiredService, OrchestratorServices},
    step::{mapped_ip, to_mapped_bytes},
};

/// The ports of a service address that have the same backends.
#[derive(Clone, Copy)]
pub struct Part<'a> {
    pub service: &'a DesiredService,
    pub address: IpAddr,
    /// `None` for one of the overlay's own services.
    pub orchestrated: Option<&'a OrchestratorServices>,
}

impl Part<'_> {
    /// Returns the value that refers to `list`, without a target port.
    pub fn value(&self, list: &BackendList) -> Service {
        Service {
            list: list.id(),
            backends: list.active.len() as u32,
            target_port: 0,
            affinity: seconds_to_tick_pairs(self.service.affinity_seconds),
        }
    }

    fn key(&self, protocol: u8, port: u16) -> ServiceKey {
        ServiceKey {
            address: mapped_ip(self.address),
            vni: self.service.vni.get(),
            port,
            protocol: protocol.into(),
        }
    }

    /// Returns the keys in the `services` map, each with its target port. Port 0 is a wildcard,
    /// which the overlay's own services use for ICMP, and for TCP and UDP if they declare no ports.
    /// The target of a declared port is 0 if each backend has its own port.
    pub fn ports(&self) -> BTreeMap<ServiceKey, u16> {
        let declared = &self.service.ports;
        let wildcards: &[u8] = match self.orchestrated {
            Some(_) => &[],
            None if declared.is_empty() => &[TCP, UDP, ICMP],
            None => &[ICMP],
        };
        let singles = declared.iter().filter(|it| it.ports().is_single());
        let has_one_target = self.service.readiness.target_ports.is_empty();
        singles
            .map(|it| {
                let target = if has_one_target { it.target.get() } else { 0 };
                (self.key(it.protocol.number(), it.port.get()), target)
            })
            .chain(wildcards.iter().map(|it| (self.key(*it, 0), 0)))
            .collect()
    }

    /// Iterates over the keys in the `service_ranges` map, each with the offset of its target ports.
    pub fn ranges(&self) -> impl Iterator<Item = (PortRangeKey, u16)> {
        let address = AddressKey {
            vni: self.service.vni.get(),
            address: to_mapped_bytes(self.address),
        };
        let ports = self.service.ports.iter();
        let ranges = ports.filter(|it| !it.ports().is_single());
        ranges.flat_map(move |range| {
            let offset = range.target.get().wrapping_sub(range.port.get());
            range.range_keys(address).map(move |key| (key, offset))
        })
    }

    /// Returns the key for `ping` if this part receives every UDP datagram for its ClusterIP. The
    /// BPF programs also use that entry for a fragment that overtakes the first fragment, because
    /// such a fragment has no ports. An external address has no such key, because a host may own it.
    pub fn fragment_hint(&self) -> Option<ServiceKey> {
        let state = self.orchestrated.filter(|_| has_udp(self.service))?;
        if state.is_external_address((self.service.vni, self.address)) {
            return None;
        }
        let parts = state.services.at((self.service.vni, self.address));
        let details = state.details.get(&self.service.name).into_iter();
        let mut delegated = details.flat_map(|it| &it.delegated_ports);
        let has_all_udp_ports = parts.filter(|it| has_udp(it)).count() == 1
            && delegated.all(|it| it.protocol != PortProtocol::Udp);
        has_all_udp_ports.then(|| self.key(ICMP, 0))
    }
}

fn has_udp(service: &DesiredService) -> bool {
    service.ports.iter().any(|it| it.protocol == Protocol::Udp)
}

fn seconds_to_tick_pairs(seconds: u32) -> u16 {
    let pairs = (u64::from(seconds) * 1_000_000_000).div_ceil(2 << 30);
    u16::try_from(pairs).unwrap_or(u16::MAX)
}
