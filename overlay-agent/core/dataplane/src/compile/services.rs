//! Compiles services into entries of the `services`, `service_ranges` and `backends` BPF maps.
//!
//! A named `targetPort` can have a different number in each pod. kube-proxy would masquerade the
//! connections to such a port, and the backend's network policy would see the Node instead of the
//! client. The BPF programs therefore translate the port themselves.
//!
//! The ports are a second list in `backends`, in the order of the addresses. This needs no new map,
//! and other services keep their entries. The list's ID is a hash of both addresses and ports, so
//! one write to `services` switches both. Target port 0 marks such a service, because release 0.4
//! fills every unused bit of a list's ID with the hash.

mod inputs;
mod part;
mod tables;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, net::IpAddr};

use overlay_ebpf::abi::{self, NetworkFlags, SERVICE_MAC, Vni};
use overlay_primitives::{diagnostic::ProblemCode, shared_map::SharedMap};

use self::{
    inputs::Inputs,
    tables::{Limits, MAX_LIST_LEN, Tables},
};
use crate::{
    objects::MapEntries,
    problem::{Problem, ProblemSubject},
    routing::{Routing, service_table::addresses_of},
};

/// The maps grow as needed. These limits bound the memory that services can take.
const LIMITS: Limits = Limits {
    ports: 1 << 18,
    backends: 1 << 20,
};

/// The inputs and reference counts that [`ServiceState::update`] keeps between compilations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceState {
    /// `None` if some entries were omitted, because any change can then make room for them.
    inputs: Option<Inputs>,
    /// See [`Tables::list_users`].
    list_users: SharedMap<u64, u32>,
}

impl ServiceState {
    /// Sets the service and backend entries in `maps`, which must already contain the networks and
    /// endpoint addresses. Entries that `maps` already has stay shared with their earlier clones.
    ///
    /// Only the services that are affected by a change in the arguments are recompiled. The maps
    /// `services`, `service_ranges` and `backends` must be as the previous call left them.
    pub fn update(
        &mut self,
        routing: &Routing,
        local_addresses: &BTreeSet<IpAddr>,
        maps: &mut MapEntries,
        problems: &mut Vec<Problem>,
    ) {
        self.update_within(LIMITS, routing, local_addresses, maps, problems);
    }

    /// Whether all entries fit in the maps at the last update.
    pub(super) const fn is_complete(&self) -> bool {
        self.inputs.is_some()
    }

    fn update_within(
        &mut self,
        limits: Limits,
        routing: &Routing,
        local_addresses: &BTreeSet<IpAddr>,
        maps: &mut MapEntries,
        problems: &mut Vec<Problem>,
    ) {
        flag_networks(routing, maps);
        let inputs = Inputs::new(routing, local_addresses, maps);
        let mut tables = Tables {
            maps,
            list_users: &mut self.list_users,
            limits,
        };
        let previous = self.inputs.take();
        let updated = previous.and_then(|old| recompile_affected(&old, &inputs, &mut tables));
        if updated.is_some() || recompile_all(&inputs, &mut tables, problems) {
            self.inputs = Some(inputs);
        }
    }
}

/// Enables the service lookup in exactly those networks that have services.
fn flag_networks(routing: &Routing, maps: &mut MapEntries) {
    for (key, network) in &mut maps.networks {
        let has_services = |vni| routing.service_tables().any(|it| it.has_network(vni));
        match Vni::new(key.vni).is_ok_and(has_services) {
            true => network.flags |= NetworkFlags::SERVICES,
            false => network.flags &= !NetworkFlags::SERVICES,
        }
    }
}

/// Returns `None` if the caller must recompile all services.
fn recompile_affected(old: &Inputs, new: &Inputs, tables: &mut Tables<'_>) -> Option<()> {
    let toggled = old.toggled_addresses(new);
    let affected = old.affected(new, &toggled)?;
    // All removals come first, because they can make room for the additions.
    let mut still_reachable = Vec::with_capacity(affected.len());
    for address in &affected {
        let parts: Vec<_> = old.parts_at(*address).collect();
        // The installed lists contain only backends that were reachable in `old`.
        let mut reachable = tables.active_backends(&parts);
        for part in parts {
            tables.remove(part, &old.backends(part, &reachable));
        }
        reachable.retain(|it| toggled.binary_search(it).is_err());
        still_reachable.push(reachable);
    }
    for (address, reachable) in affected.into_iter().zip(still_reachable) {
        for part in new.parts_at(address) {
            let value = tables.add(part, &new.backends(part, &reachable))?;
            let hint = part.fragment_hint();
            hint.map_or(Some(()), |key| tables.add_hint(key, value).then_some(()))?;
        }
    }
    // The overlay's own services displace ClusterIP services.
    (tables.maps.services.len() <= tables.limits.ports).then_some(())
}

/// The entries that did not fit in the maps.
#[derive(Default, PartialEq)]
struct Omitted<'a> {
    /// The overlay's own services whose backend lists were truncated.
    truncated: BTreeSet<&'a str>,
    /// The ClusterIP services whose traffic is left to the host's own NAT rules.
    skipped: BTreeSet<&'a str>,
    hints: usize,
}

/// Returns whether all entries fit.
fn recompile_all(inputs: &Inputs, tables: &mut Tables<'_>, problems: &mut Vec<Problem>) -> bool {
    let (mut services, mut backends) = (tables.maps.services.clone(), tables.maps.backends.clone());
    let mut omitted = fill(inputs, tables, true);
    let is_complete = omitted == Omitted::default();
    if !omitted.truncated.is_empty() || !omitted.skipped.is_empty() {
        // Draining backends must not take the room of backends that receive new connections.
        omitted = fill(inputs, tables, false);
    }
    if !services.is_empty() {
        services.update_to(&tables.maps.services);
        backends.update_to(&tables.maps.backends);
        (tables.maps.services, tables.maps.backends) = (services, backends);
    }
    report(&omitted, tables.limits, problems);
    is_complete
}

/// Replaces the contents of `tables` with as many parts as fit.
fn fill<'a>(inputs: &'a Inputs, tables: &mut Tables<'_>, keeps_draining: bool) -> Omitted<'a> {
    tables.maps.services.clear();
    tables.maps.service_ranges.clear();
    tables.maps.backends.clear();
    tables.list_users.clear();
    let (mut omitted, mut hints) = (Omitted::default(), Vec::new());
    for part in inputs.parts() {
        let mut list = inputs.backends(part, &[]);
        if !keeps_draining {
            list.draining.clear();
        }
        if let Some(value) = tables.add(part, &list) {
            hints.extend(part.fragment_hint().map(|key| (key, value)));
        } else if part.orchestrated.is_some() {
            omitted.skipped.insert(&part.service.name);
        } else {
            list.draining.clear();
            list.active.truncate(tables.room());
            tables.add(part, &list);
            omitted.truncated.insert(&part.service.name);
        }
    }
    // Ports take precedence over hints, because reordered fragments are rare.
    for (key, value) in hints {
        omitted.hints += usize::from(!tables.add_hint(key, value));
    }
    omitted
}

fn report(omitted: &Omitted<'_>, Limits { ports, backends }: Limits, problems: &mut Vec<Problem>) {
    if let Some(first) = omitted.truncated.first() {
        problems.push(Problem::warning(
            ProblemCode::SERVICE_BACKENDS_FULL,
            ProblemSubject::Node,
            format!(
                "the BPF map `backends` is full ({backends} addresses, and {MAX_LIST_LEN} per \
                 service), so {} services are missing backends on this node, including {first}",
                omitted.truncated.len()
            ),
        ));
    }
    if let Some(first) = omitted.skipped.first() {
        problems.push(Problem::warning(
            ProblemCode::SERVICE_PORTS_FULL,
            ProblemSubject::Node,
            format!(
                "the eBPF data plane is limited to {ports} service ports and {backends} backends \
                 ({MAX_LIST_LEN} per service), so the host's own rules handle {} more services, \
                 including {first}, and their backends do not see the client addresses",
                omitted.skipped.len()
            ),
        ));
    }
}

/// Returns the entries of the `addresses` BPF map that resolve each service address to
/// [`SERVICE_MAC`].
pub fn address_entries(routing: &Routing) -> impl Iterator<Item = (Vni, abi::MacAddr, IpAddr)> {
    let services = routing.service_tables().flat_map(|it| it.by_service());
    // An address can occur several times, because ports with different backends are separate parts.
    let distinct: BTreeSet<_> = services.flat_map(addresses_of).collect();
    let entry = |(vni, address)| (vni, abi::MacAddr(SERVICE_MAC), address);
    distinct.into_iter().map(entry)
}
