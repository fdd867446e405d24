//! The backends of one service address, in the form in which the `backends` BPF map stores them.

use std::{collections::BTreeMap, net::IpAddr};

use overlay_ebpf::abi::{AddressKey, BackendKey, Ip, Service};
use sha2::{Digest as _, Sha256};

use crate::{routing::DesiredService, step::mapped_ip};

/// The backends of one service address. Both lists are sorted in the order that the BPF programs'
/// search requires.
pub struct BackendList {
    /// The backends that receive new connections.
    pub active: Vec<Ip>,
    /// The backends that only keep their UDP flows.
    pub draining: Vec<Ip>,
    none_ready: bool,
    /// The port of every backend, or empty if the backends do not have their own ports.
    target_ports: BTreeMap<Ip, u16>,
}

impl BackendList {
    /// Selects the service's backends that are in the IP family of `address` and that this node
    /// can reach.
    pub fn new(
        service: &DesiredService,
        address: IpAddr,
        is_reachable: impl Fn(&AddressKey) -> bool,
    ) -> Self {
        let ports = service.readiness.target_ports.iter();
        let target_ports: BTreeMap<_, _> = ports
            .map(|(backend, port)| (mapped_ip(*backend), port.get()))
            .collect();
        let reachable = |backends: &[IpAddr]| {
            let backends = backends.iter().copied();
            let of_family = backends.filter(|backend| backend.is_ipv4() == address.is_ipv4());
            let mut backends: Vec<_> = of_family.map(mapped_ip).collect();
            backends.retain(|backend| {
                let (vni, address) = (service.vni.get(), backend.bytes);
                is_reachable(&AddressKey { vni, address })
                    && (target_ports.is_empty() || target_ports.contains_key(backend))
            });
            backends.sort_unstable_by_key(|backend| *backend.words());
            backends.dedup();
            backends
        };
        Self {
            active: reachable(&service.backends),
            draining: reachable(&service.readiness.draining),
            none_ready: service.readiness.none_ready,
            target_ports,
        }
    }

    pub fn backend_count(&self) -> usize {
        self.active.len() + self.draining.len()
    }

    /// Returns the number of map entries that the list needs.
    pub fn entry_count(&self) -> usize {
        match self.target_ports.is_empty() {
            true => self.backend_count(),
            false => 2 * self.backend_count(),
        }
    }

    /// Hashes the list into the ID under which it is stored. See [`BackendKey`].
    pub fn id(&self) -> u64 {
        let flags = u8::from(self.none_ready) | (u8::from(!self.target_ports.is_empty()) << 1);
        // The length marks the boundary between the two lists.
        let mut hash = Sha256::new()
            .chain_update((self.active.len() as u64).to_be_bytes())
            .chain_update([flags]);
        for backend in self.active.iter().chain(&self.draining) {
            hash.update(backend.bytes);
            if let Some(port) = self.target_ports.get(backend) {
                hash.update(port.to_be_bytes());
            }
        }
        let mut first = [0; 8];
        first.copy_from_slice(&hash.finalize()[..8]);
        let id = u64::from_be_bytes(first) & !(Service::DRAINING | Service::NONE_READY);
        match self.none_ready {
            true => id | Service::NONE_READY,
            false => id,
        }
    }

    /// Returns the list's entries in the `backends` map. `id` must be [`Self::id`].
    pub fn entries(&self, id: u64) -> impl Iterator<Item = (BackendKey, Ip)> {
        let keys = |list: u64| (0..).map(move |position| BackendKey { list, position });
        let draining = keys(id | Service::DRAINING).zip(self.draining.iter().copied());
        let addresses = keys(id).zip(self.active.iter().copied()).chain(draining);
        addresses.flat_map(move |(key, backend)| {
            let port = self.target_ports.get(&backend);
            let port = port.map(|port| (key.target_port_key(), Ip::of([u64::from(*port), 0])));
            std::iter::once((key, backend)).chain(port)
        })
    }
}
