//! The [`Compiler`], which recompiles only the objects whose inputs have changed.
//!
//! A full compilation is an update that starts without any peers and endpoints, so each kernel
//! object has one definition.
//!
//! Three kinds of work in an incremental pass still depend on the number of peers:
//!
//! - Before it removes a batch of XFRM policies, the guard reads each peer's cached map entry once.
//! - If a foreign firewall chain filters ESP, a new or removed peer changes the set of peers in
//!   `inet overlay_esp`. The agent reads that table back to verify it.
//! - If the network has unmasqueraded ranges, each pass looks for the peers in them.

use std::{collections::BTreeSet, mem};

use overlay_ebpf::abi::{PeerIndex, VtepRole};
use overlay_primitives::shared_map::SharedMap;

use super::{
    Compiled, KernelState, bridge,
    endpoints::{self, Endpoints},
    inputs::Inputs,
    ipsec,
    local::Local,
    maps,
    peers::Peers,
    policy::{self, PolicyCompiler},
    relay_links, routed,
    services::{self, ServiceState},
    wire_routes,
};
use crate::{
    admit::choose_map_sizes,
    desired::{DataPlane, Peer},
    objects::{AcceptedTraffic, MapEntries, Objects, StateKey, XfrmState},
    path::PathKind,
    step::Step,
    underlay::UnderlayState,
    validate::{self, Claim, ValidationError},
};

/// Compiles successive versions of a data plane. It remembers the previous inputs to save work, but
/// the result depends only on the arguments.
#[derive(Debug, Default)]
pub struct Compiler(Option<Box<State>>);

impl Compiler {
    /// Derives the desired kernel objects. Returns errors and no objects if the input is
    /// inconsistent or does not fit in the BPF maps.
    pub fn compile(
        &mut self,
        desired: &DataPlane,
        underlay: &UnderlayState,
        kernel: KernelState<'_>,
    ) -> Result<Compiled, Vec<ValidationError>> {
        let new = Inputs { desired, underlay };
        let reused = self.0.take().and_then(|state| {
            let affected = state.check_change(new, kernel.observed)?;
            Some((state, affected))
        });
        let (mut state, affected) = match reused {
            Some(reused) => reused,
            None => {
                validate::validate(desired)?;
                let all = desired.peers.keys().copied().collect();
                (Box::new(State::new(new)), all)
            }
        };
        let compiled = state.update(new, &affected, kernel)?;
        self.0 = Some(state);
        Ok(compiled)
    }

    /// Erases the keys of the SAs that `steps` install from the compiled objects. Returns the
    /// compiled SAs, which then have no keys.
    pub fn erase_planned_keys(&mut self, steps: &[Step]) -> SharedMap<StateKey, XfrmState> {
        let Some(state) = &mut self.0 else {
            return SharedMap::new();
        };
        steps.iter().for_each(|it| state.objects.erase_key(it));
        state.objects.states.clone()
    }

    /// Erases all SA keys from `peers`, and from the compiler's copy of the previous peers.
    pub fn erase_keys(&mut self, peers: &mut SharedMap<PeerIndex, Peer>) {
        let Some(state) = &mut self.0 else {
            return erase_all_keys(peers);
        };
        let own = &mut state.desired.peers;
        let is_same = own.ptr_eq(peers);
        match is_same {
            // Without this reference, the keys can be erased in place.
            true => peers.clear(),
            false => erase_all_keys(peers),
        }
        for index in &state.peers.keyed {
            if own.get(index).is_some_and(Peer::has_keys) {
                own.get_mut(index).into_iter().for_each(Peer::erase_keys);
            }
        }
        if is_same {
            *peers = own.clone();
        }
    }
}

fn erase_all_keys(peers: &mut SharedMap<PeerIndex, Peer>) {
    let keyed = peers.iter().filter(|(_, peer)| peer.has_keys());
    for index in keyed.map(|(index, _)| *index).collect::<Vec<_>>() {
        peers.get_mut(&index).into_iter().for_each(Peer::erase_keys);
    }
}

/// The valid inputs of the previous compilation, and its results.
#[derive(Debug)]
struct State {
    desired: DataPlane,
    underlay: UnderlayState,
    objects: Objects,
    /// `None` until the first update.
    local: Option<Local>,
    peers: Peers,
    endpoints: Endpoints,
    services: ServiceState,
    policies: PolicyCompiler,
}

impl State {
    /// Returns the state for `inputs` without any peers and endpoints.
    fn new(inputs: Inputs<'_>) -> Self {
        let Inputs { desired, underlay } = inputs;
        let vteps = desired.node.vteps.iter();
        let addresses = services::address_entries(&desired.routing);
        let maps = MapEntries {
            vteps: vteps
                .map(|vtep| maps::vtep_entry(*vtep, VtepRole::Local, desired.node.index))
                .collect(),
            addresses: addresses
                .map(|(vni, mac, ip)| maps::address_entry(&desired.routing, vni, ip, mac))
                .collect(),
            ..MapEntries::default()
        };
        Self {
            desired: DataPlane {
                peers: Default::default(),
                relay_links: Default::default(),
                remote_endpoints: Default::default(),
                ..desired.clone()
            },
            underlay: underlay.clone(),
            objects: Objects {
                policies: ipsec::block_policies(inputs).collect(),
                maps,
                ..Objects::default()
            },
            local: None,
            peers: Peers::default(),
            endpoints: Endpoints::default(),
            services: ServiceState::default(),
            policies: PolicyCompiler::default(),
        }
    }

    /// Returns the peers to recompile. Returns `None` if `new` needs a full compilation, because it
    /// changes something on which all objects depend, or because it is invalid.
    fn check_change(&self, new: Inputs<'_>, observed: &Objects) -> Option<BTreeSet<PeerIndex>> {
        let (desired, underlay) = (&self.desired, &self.underlay);
        let has_same_base = desired.node == new.desired.node
            && desired.settings == new.desired.settings
            && desired.networks == new.desired.networks
            && has_same_host(underlay, new.underlay);
        let local = self.local.as_ref().filter(|_| has_same_base)?;
        let old = Inputs { desired, underlay };
        let affected = self.peers.affected(old, new, &self.objects, observed);
        let maps = &self.objects.maps;
        let was_claimed = |claim: Claim| {
            let has_entry = match claim {
                Claim::Vtep(address) => maps.vteps.contains_key(&maps::vtep_key(address)),
                Claim::Mac(vni, mac) => maps.endpoints.contains_key(&maps::endpoint_key(vni, mac)),
                Claim::Address(vni, ip) => {
                    endpoints::remote_owner(desired, (vni, ip), maps).is_some()
                }
            };
            has_entry
                || local.claims.contains(&claim)
                || self.endpoints.unreachable.contains(&claim)
        };
        validate::is_valid_change(desired, new.desired, &affected, was_claimed).then_some(affected)
    }

    fn update(
        &mut self,
        new: Inputs<'_>,
        affected: &BTreeSet<PeerIndex>,
        kernel: KernelState<'_>,
    ) -> Result<Compiled, Vec<ValidationError>> {
        let (desired, underlay) = (&self.desired, &self.underlay);
        let (old, objects) = (Inputs { desired, underlay }, &mut self.objects);
        self.peers.update(old, new, affected, kernel, objects);
        relay_links::update(old, new, &mut objects.maps.relay_links);
        let is_full = self.local.is_none();
        if is_full {
            // Free the second copy of the SAs before the entries of the endpoints are built.
            objects.share_equal_tables(kernel.observed);
        }
        let (blocked, maps) = (&self.peers.plain_blocked, &mut objects.maps);
        let mut addresses = self.endpoints.update(desired, new.desired, blocked, maps);
        addresses.extend((desired.routing).changed_service_addresses(&new.desired.routing));

        let summary = || self.peers.summary.summary(new.desired, &objects.maps);
        let is_current = self.local.as_ref().is_some_and(|local| {
            local.is_current(old, new, kernel.observed)
                && (affected.is_empty() || local.peers == summary())
        });
        let mut local = self.local.take().unwrap_or_default();
        if !is_current {
            let compiled = Local::compile(new, summary(), kernel.observed);
            let (before, after) = (&local.objects, &compiled.objects);
            let maps = &mut objects.maps;
            addresses.extend(endpoints::replace_local(&before.maps, &after.maps, maps));
            replace_local_objects(before, after, objects);
            local = compiled;
        }
        let maps = &mut objects.maps;
        for address in addresses {
            endpoints::resolve_address(new.desired, address, &local.objects.maps, maps);
        }
        for kind in PathKind::ALL {
            let peers = self.peers.by_path.get(&kind);
            let peers = peers.filter(|_| local.probes.contains(&kind));
            let peers = peers.cloned().unwrap_or_default();
            self.endpoints.set_probed(new.desired, kind, peers, maps);
        }
        if is_full {
            // Likewise, free the entries of the endpoints before those of the services are built.
            objects.share_equal_tables(kernel.observed);
        }
        self.remember(new, is_current);
        let compiled = self.finish(&local, kernel.observed);
        self.local = Some(local);
        compiled
    }

    /// Stores the inputs. The parts that belong to the local objects are copied only if they differ.
    fn remember(&mut self, new: Inputs<'_>, has_same_local_inputs: bool) {
        let Inputs { desired, underlay } = new;
        if has_same_local_inputs {
            self.desired.peers = desired.peers.clone();
            self.desired.relay_links = desired.relay_links.clone();
            self.underlay.relay_routes = underlay.relay_routes.clone();
            self.desired.remote_endpoints = desired.remote_endpoints.clone();
            self.desired.policies = desired.policies.clone();
            self.desired.path_mtus = desired.path_mtus.clone();
            self.desired.routing.services = desired.routing.services.clone();
            self.desired.routing.orchestrated = desired.routing.orchestrated.clone();
            self.underlay.routes = underlay.routes.clone();
            self.underlay.marked_routes = underlay.marked_routes.clone();
        } else {
            (self.desired, self.underlay) = (desired.clone(), underlay.clone());
        }
    }

    /// Adds the objects that depend on all earlier stages, and collects the problems.
    fn finish(
        &mut self,
        local: &Local,
        observed: &Objects,
    ) -> Result<Compiled, Vec<ValidationError>> {
        if let Some(firewall) = &mut self.objects.firewall
            && (firewall.accepts.iter()).any(|it| it.traffic == AcceptedTraffic::Esp)
        {
            firewall.esp_from = self.peers.encrypted_vteps.clone();
        }
        let peers = self.peers.problems.values();
        let mut problems = local.node_problems.clone();
        problems.extend(peers.clone().flat_map(|it| &it.compiled).cloned());
        problems.extend_from_slice(&local.problems);
        let (routing, maps) = (&self.desired.routing, &mut self.objects.maps);
        (self.services).update(routing, &self.underlay.local_addresses, maps, &mut problems);
        let inputs = policy::Inputs {
            desired: &self.desired,
            local_addresses: &self.underlay.local_addresses,
            installed_services: (!self.services.is_complete()).then_some(&maps.services),
        };
        maps.policy = self.policies.compile(inputs, &mut problems);
        policy::flag_networks(maps);
        let sizes = &self.desired.settings.map_sizes.limits();
        let errors = maps::capacity_errors(maps, self.peers.sa_count, sizes);
        if !errors.is_empty() {
            return Err(errors);
        }
        let mut objects = self.objects.clone();
        routed::compile(&self.desired, &mut objects);
        let (desired, underlay) = (&self.desired, &self.underlay);
        let next_hops = &self.peers.wire_next_hops;
        wire_routes::compile(Inputs { desired, underlay }, next_hops, &mut objects);
        if let Some(found) = &self.underlay.engine_bridge {
            bridge::compile(&self.desired, found, &mut objects, &mut problems);
        }
        let mut compiled = Compiled { objects, problems };
        choose_map_sizes(&mut compiled, &self.desired.settings.map_sizes, observed);
        let rejected = peers.flat_map(|it| &it.rejected_sas);
        compiled.problems.extend(rejected.cloned());
        Ok(compiled)
    }
}

/// Whether the underlay states agree in everything that the peers' objects depend on, except for the
/// routes. The fields that are listed here affect only single peers or the [`Local`] objects.
fn has_same_host(old: &UnderlayState, new: &UnderlayState) -> bool {
    let without_local_changes = || UnderlayState {
        devices: old.devices.clone(),
        accept_ra: old.accept_ra.clone(),
        not_forwarding: old.not_forwarding.clone(),
        foreign_chains: old.foreign_chains.clone(),
        gateway_accepts: old.gateway_accepts.clone(),
        local_addresses: old.local_addresses.clone(),
        host_routes: old.host_routes.clone(),
        announced_routes: old.announced_routes.clone(),
        local_links: old.local_links.clone(),
        route_conflicts: old.route_conflicts.clone(),
        overlapping_routes: old.overlapping_routes.clone(),
        unrelated_xfrm_destinations: old.unrelated_xfrm_destinations.clone(),
        missing_endpoints: old.missing_endpoints.clone(),
        deleted_endpoints: old.deleted_endpoints.clone(),
        shaping: old.shaping.clone(),
        engine_bridge: old.engine_bridge.clone(),
        first_rule_priority: old.first_rule_priority.clone(),
        steering: old.steering,
        loopback: old.loopback,
        has_foreign_nat: old.has_foreign_nat,
        loopback_accepts: old.loopback_accepts.clone(),
        queued_devices: old.queued_devices,
        has_tunnel: old.has_tunnel,
        ..new.with_routes_of(old)
    };
    old == new
        || (old.marked_routes.is_some() == new.marked_routes.is_some()
            && *old == without_local_changes())
}

/// Replaces the [`Local`] objects `old` in `objects` with `new`, except for the entries of the maps
/// `endpoints` and `addresses`.
fn replace_local_objects(old: &Objects, new: &Objects, objects: &mut Objects) {
    let mut kept = mem::take(objects);
    for (neighbour, is_added) in old.neighbours.diff(&new.neighbours) {
        kept.neighbours.set(neighbour.clone(), is_added);
    }
    let maps = kept.maps;
    *objects = Objects {
        policies: kept.policies,
        states: kept.states,
        neighbours: kept.neighbours,
        maps: MapEntries {
            endpoints: maps.endpoints,
            addresses: maps.addresses,
            services: maps.services,
            backends: maps.backends,
            service_ranges: maps.service_ranges,
            peers: maps.peers,
            vteps: maps.vteps,
            udp_paths: maps.udp_paths,
            lane_ports: maps.lane_ports,
            relay_links: maps.relay_links,
            memberships: maps.memberships,
            sas: maps.sas,
            ..new.maps.clone()
        },
        ..new.clone()
    };
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        compile::compile,
        testing::{example, underlay_state},
    };

    #[test]
    fn full_compilation_keeps_no_second_copy_of_unchanged_endpoint_entries() {
        let (desired, underlay) = (example(), underlay_state(&example()));
        let observed = compile(&desired, &underlay).unwrap().objects;
        let kernel = KernelState {
            observed: &observed,
            used_keys: None,
        };
        let compiled = Compiler::default().compile(&desired, &underlay, kernel);
        let maps = compiled.unwrap().objects.maps;
        assert!(maps.endpoints.ptr_eq(&observed.maps.endpoints));
        assert!(maps.addresses.ptr_eq(&observed.maps.addresses));
    }
}
