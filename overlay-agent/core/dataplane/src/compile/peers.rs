//! Keeps the objects of the peers up to date: their map entries, SAs, policies and next hops.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_ebpf::abi::{self, PeerIndex, Spi, VtepRole};
use overlay_primitives::{
    counts::Counts,
    shared_map::{SharedMap, SharedSet},
};

use super::{
    Compiled, KernelState, inputs::Inputs, ipsec, maps, peer_plan::PeerPlan,
    peer_summary::SummaryCounts,
};
use crate::{
    admit::admit,
    desired::DataPlane,
    objects::{Neighbour, Objects, StateKey, policies_between},
    path::PathKind,
    problem::Problem,
};

/// The compiler's state for the peers, in addition to their objects.
#[derive(Debug, Default)]
pub struct Peers {
    pub summary: SummaryCounts,
    /// The peers to which this node sends each kind of traffic.
    pub by_path: BTreeMap<PathKind, SharedSet<PeerIndex>>,
    /// The VTEPs of the peers that share an encrypted network with this node.
    pub encrypted_vteps: SharedSet<IpAddr>,
    /// The next hop of each VTEP that needs one of the [`wire_routes`](super::wire_routes).
    pub wire_next_hops: SharedMap<IpAddr, Neighbour>,
    /// The peers with [`PeerPlan::is_plain_blocked`].
    pub plain_blocked: SharedSet<PeerIndex>,
    /// The peers whose SAs had keys when they were last compiled.
    pub keyed: BTreeSet<PeerIndex>,
    /// The number of SAs, including those that were not admitted.
    pub sa_count: usize,
    pub problems: BTreeMap<PeerIndex, PeerProblems>,
    next_hops: Counts<Neighbour>,
}

#[derive(Debug)]
pub struct PeerProblems {
    pub compiled: Vec<Problem>,
    pub rejected_sas: Vec<Problem>,
}

impl Peers {
    /// Returns the peers whose objects may change. `objects` were compiled from `old`.
    pub fn affected(
        &self,
        old: Inputs<'_>,
        new: Inputs<'_>,
        objects: &Objects,
        observed: &Objects,
    ) -> BTreeSet<PeerIndex> {
        // The admission of an SA with a key depends on the ledger, and ends with its installation.
        let mut peers = self.keyed.clone();
        let (before, after) = (old.desired, new.desired);
        peers.extend(before.peers.diff(&after.peers).map(|it| *it.key));
        for (endpoint, is_added) in before.remote_endpoints.diff(&after.remote_endpoints) {
            let other = if is_added { before } else { after };
            let mut others = other.endpoints_on(endpoint.vni, endpoint.peer);
            peers.extend(others.next().is_none().then_some(endpoint.peer));
        }
        let measured = before.path_mtus.keys().chain(after.path_mtus.keys());
        peers.extend(measured.filter(|it| before.path_mtus.get(*it) != after.path_mtus.get(*it)));
        let peer_at = |address: IpAddr| {
            let vtep = objects.maps.vteps.get(&maps::vtep_key(address))?;
            PeerIndex::new(vtep.peer).ok()
        };
        let marked = (old.underlay.marked_routes.iter()).zip(&new.underlay.marked_routes);
        for (known, now) in marked.chain([(&old.underlay.routes, &new.underlay.routes)]) {
            peers.extend(known.diff(now).filter_map(|it| peer_at(*it.key)));
        }
        // Admission also depends on the installed SAs. It has the same result as before if they are
        // the SAs that it has admitted.
        for state in objects.states.diff(&observed.states) {
            let ends = [state.key.source, state.key.destination];
            peers.extend(ends.into_iter().filter_map(peer_at));
        }
        for sa in objects.maps.sas.diff(&observed.maps.sas) {
            peers.extend(Spi::new(sa.key.spi).and_then(Spi::sender).ok());
            peers.extend(PeerIndex::new(sa.key.receiver).ok());
        }
        peers
    }

    /// Replaces the objects of the `affected` peers.
    pub fn update(
        &mut self,
        old: Inputs<'_>,
        new: Inputs<'_>,
        affected: &BTreeSet<PeerIndex>,
        kernel: KernelState<'_>,
        objects: &mut Objects,
    ) {
        // All removals come first, because a peer can take over the VTEP address of another.
        let mut old_next_hops = Vec::new();
        for &index in affected {
            let Some(plan) = old.plan_peer(index, &mut Vec::new()) else {
                continue;
            };
            self.count(old, &plan, false);
            old_next_hops.extend(plan.plain_next_hops());
            let vtep = plan.peer.vtep;
            let peer = new.desired.peers.get(&index);
            let ends = peer.map(|it| (new.desired.node.vtep_for(it), it.vtep));
            if ends != Some((Some(plan.local_vtep), vtep)) {
                self.encrypted_vteps.remove(&vtep);
                self.wire_next_hops.remove(&vtep);
                replace_objects(old.desired, &plan, &Objects::default(), objects);
            }
        }
        for &index in affected {
            self.compile(new, index, kernel, objects);
        }
        for hop in old_next_hops {
            if !self.next_hops.contains(hop) {
                objects.neighbours.remove(hop);
            }
        }
    }

    fn count(&mut self, inputs: Inputs<'_>, plan: &PeerPlan<'_>, is_added: bool) {
        self.summary.count(inputs.desired, plan, is_added);
        for hop in plan.plain_next_hops() {
            self.next_hops.count(hop.clone(), is_added);
        }
        let sas = ipsec::desired_sas(inputs, plan).len();
        match is_added {
            true => self.sa_count += sas,
            false => self.sa_count -= sas,
        }
    }

    fn compile(
        &mut self,
        inputs: Inputs<'_>,
        index: PeerIndex,
        kernel: KernelState<'_>,
        objects: &mut Objects,
    ) {
        let mut problems = Vec::new();
        let plan = inputs.plan_peer(index, &mut problems);
        for kind in PathKind::ALL {
            let is_used = plan.as_ref().is_some_and(|it| it.uses(kind));
            self.by_path.entry(kind).or_default().set(index, is_used);
        }
        let is_blocked = plan.as_ref().is_some_and(|it| it.is_plain_blocked);
        self.plain_blocked.set(index, is_blocked);
        self.keyed.remove(&index);
        self.problems.remove(&index);
        let Some(plan) = plan else {
            return;
        };
        self.count(inputs, &plan, true);
        self.keyed.extend(plan.peer.has_keys().then_some(index));
        self.encrypted_vteps.set(plan.peer.vtep, plan.encrypted);
        let route = (plan.encrypted_route).filter(|it| plan.encrypted && it.needs_own_route);
        let next_hop = route.and_then(|it| it.next_hops.first().cloned());
        self.wire_next_hops.set(plan.peer.vtep, next_hop);
        let next_hops = plan.plain_next_hops().iter();
        let next_hops = next_hops.filter(|it| !inputs.underlay.static_next_hops.contains(*it));
        objects.neighbours.extend(next_hops.cloned());

        let mut own = Compiled::default();
        maps::compile_peer(inputs.desired, &plan, &mut own.objects.maps);
        ipsec::compile(
            inputs,
            &plan,
            kernel.observed,
            &mut own.objects,
            &mut problems,
        );
        if let Some(used) = kernel.used_keys {
            // Admission finds the receiver of an inbound SA by its VTEP.
            let local =
                maps::vtep_entry(plan.local_vtep, VtepRole::Local, inputs.desired.node.index);
            own.objects.maps.vteps.extend([local]);
            admit(&mut own, inputs.desired, kernel.observed, used);
        }
        replace_objects(inputs.desired, &plan, &own.objects, objects);
        if !problems.is_empty() || !own.problems.is_empty() {
            let problems = PeerProblems {
                compiled: problems,
                rejected_sas: own.problems,
            };
            self.problems.insert(index, problems);
        }
    }
}

/// Replaces the objects of one peer in `all` with those in `own`. Equal entries stay shared.
fn replace_objects(desired: &DataPlane, plan: &PeerPlan<'_>, own: &Objects, all: &mut Objects) {
    let (local, remote) = (plan.local_vtep, plan.peer.vtep);
    let (mut states, mut sas) = (Vec::new(), Vec::new());
    for (ends, receiver) in [
        ((local, remote), plan.peer.index.get()),
        ((remote, local), desired.node.index.get()),
    ] {
        for (&key, _) in (all.states).group(ends, |it: &StateKey| (it.source, it.destination)) {
            states.push(key);
            let spi = key.spi.get();
            sas.push(abi::SecurityAssociationKey { spi, receiver });
        }
    }
    let policies = policies_between(&all.policies, local, remote);
    let policies: Vec<_> = policies.map(|(key, _)| *key).collect();
    let peer = plan.peer.index.get();
    replace(&mut all.policies, policies, &own.policies);
    replace(&mut all.states, states, &own.states);
    let (all, own) = (&mut all.maps, &own.maps);
    replace(&mut all.sas, sas, &own.sas);
    replace(&mut all.peers, [abi::PeerKey { peer }], &own.peers);
    replace(&mut all.vteps, [maps::vtep_key(remote)], &own.vteps);
    replace(&mut all.udp_paths, [maps::vtep_key(remote)], &own.udp_paths);
    replace(
        &mut all.lane_ports,
        [maps::vtep_key(remote)],
        &own.lane_ports,
    );
}

fn replace<K: Ord + Clone, V: Clone + PartialEq>(
    table: &mut SharedMap<K, V>,
    old_keys: impl IntoIterator<Item = K>,
    new: &SharedMap<K, V>,
) {
    for key in old_keys.into_iter().filter(|key| !new.contains_key(key)) {
        table.remove(&key);
    }
    for (key, value) in new {
        table.set(key.clone(), Some(value.clone()));
    }
}
