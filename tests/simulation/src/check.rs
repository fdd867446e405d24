//! Checks on a simulated cluster: invariants that must always hold, and convergence after faults
//! have stopped.

use std::{collections::BTreeMap, net::IpAddr};

use overlay_cluster::{id::NodeId, network::blocks::block_size};
use overlay_dataplane::desired::DataPlane;
use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_gossip::record::{RecordBody, RecordKey};
use overlay_primitives::address::family::Family;

use crate::{
    conditions::{ms, seconds},
    simulation::Simulation,
};

/// The outcome of tracing a frame that a container sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameVerdict {
    /// A container with the destination address receives the frame.
    Delivered,
    /// The sending or the receiving host drops the frame, for the given reason.
    Dropped(&'static str),
}

impl Simulation {
    /// Traces a frame from a container on host `from` to the address `to`, using the current state
    /// of the simulated kernels.
    ///
    /// # Panics
    ///
    /// Panics if the host would send traffic of an encrypted network unencrypted.
    pub fn trace_frame(&self, from: usize, vni: Vni, to: IpAddr) -> FrameVerdict {
        let Some(plan) = &self.hosts[from].kernel.plan else {
            return FrameVerdict::Dropped("the host has no data plane");
        };
        let local = |host: usize| {
            self.hosts[host]
                .kernel
                .local_addresses()
                .any(|has| has == (vni, to))
        };
        if local(from) {
            return FrameVerdict::Delivered;
        }
        let mut remote = plan.remote_endpoints.iter();
        let Some(known) = remote.find(|it| it.vni == vni && it.addresses.contains(&to)) else {
            return FrameVerdict::Dropped("the host knows no such address");
        };
        let Some(other) = self.host_by_index(known.peer) else {
            return FrameVerdict::Dropped("the peer does not exist");
        };
        let encrypted = self
            .cluster()
            .networks()
            .get(vni)
            .is_ok_and(|it| it.encrypted);
        if plan
            .networks
            .get(&vni)
            .is_none_or(|it| it.encrypted != encrypted)
        {
            assert!(
                !encrypted,
                "host {from} treats encrypted network {vni} as unencrypted"
            );
            return FrameVerdict::Dropped("the host knows no such network");
        }
        let index = self.hosts[from].index.expect("the host has joined");
        if encrypted {
            let peer = self.hosts[from].kernel.peers.get(&known.peer);
            let Some(keys) = peer.and_then(|peer| peer.tx_keys()) else {
                return FrameVerdict::Dropped("there is no SA");
            };
            if !self.hosts[other].kernel.can_decrypt(index, &keys) {
                return FrameVerdict::Dropped("the peer has no such SA");
            }
        } else {
            let knows = |plan: &DataPlane| plan.peers.contains_key(&index);
            let plan = self.hosts[other].kernel.plan.as_deref();
            if !plan.is_some_and(knows) {
                return FrameVerdict::Dropped("the peer does not know the sender");
            }
        }
        match local(other) {
            true => FrameVerdict::Delivered,
            false => FrameVerdict::Dropped("the container has exited"),
        }
    }

    pub(crate) fn host_by_index(&self, index: PeerIndex) -> Option<usize> {
        self.hosts.iter().position(|host| host.index == Some(index))
    }

    /// Returns each sender and receiver that share an encrypted network, but whose traffic is
    /// dropped or uses the keys of an epoch other than the current one. Each pair of host numbers
    /// comes with the reason.
    pub fn broken_pairs(&self) -> Vec<(usize, usize, &'static str)> {
        let current = self.cluster().epochs().current().number;
        let member_list = self.cluster().member_list();
        let members: Vec<usize> = self
            .running_hosts()
            .filter(|number| member_list.present_member(&self.hosts[*number].id).is_ok())
            .collect();
        let mut broken = Vec::new();
        for &from in &members {
            for &to in members.iter().filter(|to| **to != from) {
                if !self.share_encrypted_network(from, to) {
                    continue;
                }
                let (Some(own), Some(peer)) = (self.hosts[from].index, self.hosts[to].index) else {
                    continue;
                };
                let state = self.hosts[from].kernel.peers.get(&peer);
                let reason = match state.and_then(|state| state.transmit.zip(state.tx_keys())) {
                    None => "closed",
                    Some((_, keys)) if !self.hosts[to].kernel.can_decrypt(own, &keys) => {
                        "not received"
                    }
                    Some((transmit, _)) if transmit.epoch.get() != current => "in another epoch",
                    Some(_) => continue,
                };
                broken.push((from, to, reason));
            }
        }
        broken
    }

    /// Returns the endpoint records that running members publish, by owner and record key.
    fn live_endpoints(&self) -> BTreeMap<(NodeId, RecordKey), RecordBody> {
        let member_list = self.cluster().member_list();
        let members = self
            .hosts
            .iter()
            .filter(|host| member_list.present_member(&host.id).is_ok());
        let own = members.filter_map(|host| Some((host.id, host.machine.as_ref()?)));
        let records = own.flat_map(|(id, machine)| {
            let signed = machine.gossip().store().records_of(id);
            let bodies = signed.filter_map(|signed| signed.record().content.body().cloned());
            let endpoints = bodies.filter(|body| matches!(body, RecordBody::Endpoint(_)));
            endpoints.map(move |body| ((id, body.key()), body))
        });
        records.collect()
    }

    /// Describes the first host whose view of the endpoints differs from the endpoints that really
    /// exist. Returns `None` if all hosts are correct.
    pub fn find_endpoint_mismatch(&self) -> Option<String> {
        let live = self.live_endpoints();
        for number in self.running_hosts() {
            let host = &self.hosts[number];
            let machine = host.machine.as_ref()?;
            if self
                .cluster()
                .member_list()
                .present_member(&host.id)
                .is_err()
            {
                continue;
            }
            let accepted = machine.remote().accepted();
            let mut known = 0;
            for (owner, endpoint) in accepted.endpoints() {
                let body = RecordBody::Endpoint(endpoint.clone());
                let up = self
                    .host_by_id(owner)
                    .is_some_and(|of| self.hosts[of].machine.is_some());
                if !up {
                    continue;
                }
                known += 1;
                if live.get(&(*owner, body.key())) != Some(&body) {
                    let of = self.host_by_id(owner);
                    return Some(format!(
                        "host {number} knows {body:?} of host {of:?}, which was removed"
                    ));
                }
            }
            let others = live.keys().filter(|(owner, _)| *owner != host.id).count();
            if known != others {
                return Some(format!("host {number} knows {known} of {others} endpoints"));
            }
            if machine.endpoints().iter().count() != host.containers.len() {
                return Some(format!("host {number} has endpoints of exited containers"));
            }
        }
        None
    }

    /// Runs the simulation until all pairs of hosts can exchange encrypted traffic and every host
    /// knows exactly the existing endpoints.
    ///
    /// # Panics
    ///
    /// Panics if the cluster has not converged after `within`.
    pub fn wait_for_convergence(&mut self, within: std::time::Duration) {
        let is_converged = |sim: &mut Self| {
            sim.broken_pairs().is_empty() && sim.find_endpoint_mismatch().is_none()
        };
        let converged = self.run_until(within, ms(250), is_converged);
        assert!(
            converged,
            "{}: {:?}, {:?}",
            self.now,
            self.broken_pairs(),
            self.find_endpoint_mismatch()
        );
    }

    /// Returns the number of IPv4 addresses in the blocks that nodes hold in network `vni`, and the
    /// number of the network's remaining blocks.
    pub fn count_leased(&self, vni: Vni) -> (u128, usize) {
        let blocks = self.cluster().blocks();
        let held = blocks.held().filter(|(of, _, block)| {
            *of == vni && Family::from_address(block.addr()) == Family::V4
        });
        let (number, addresses) = held.fold((0, 0), |(n, sum), (_, _, block)| {
            (n + 1, sum + block_size(&block))
        });
        (addresses, blocks.count(vni) - number)
    }

    /// Stops all containers and checks that every address of network `vni` becomes free again.
    ///
    /// # Panics
    ///
    /// Panics if an address stays leased or in use.
    pub fn assert_no_address_leaks(&mut self, vni: Vni) {
        for number in 0..self.hosts.len() {
            for (of, name) in self.hosts[number].containers.clone() {
                self.stop_container(number, of, &name);
            }
        }
        let none = |sim: &mut Self| sim.count_leased(vni) == (0, 0);
        let free = self.run_until(seconds(600), seconds(1), none);
        assert!(free, "addresses have leaked: {:?}", self.count_leased(vni));
        let member_list = self.cluster().member_list();
        let of_member = |host: &usize| member_list.present_member(&self.hosts[*host].id).is_ok();
        assert!(
            !self.address_holders.values().any(of_member),
            "{:?}",
            self.address_holders
        );
    }
}
