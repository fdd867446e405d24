//! What holds at every moment, and what must come back once it is quiet.

use std::{collections::BTreeMap, net::IpAddr};

use overlay_core::{
    address::family::Family,
    cluster::{
        gossip::record::{RecordBody, RecordKey},
        id::NodeId,
    },
    dataplane::desired::DataPlane,
    network::blocks::block_size,
};
use overlay_ebpf::abi::{PeerIndex, Vni};

use crate::{
    conditions::{ms, seconds},
    simulation::Simulation,
};

/// What becomes of a frame from a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrameVerdict {
    /// A container with the address gets it.
    Delivered,
    /// No host sends or takes it.
    Dropped(&'static str),
}

impl Simulation {
    /// What becomes of a frame from a container on this host to an address, as the kernels are.
    ///
    /// # Panics
    ///
    /// If it would leave an encrypted network in clear, or arrive at another container.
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
            return FrameVerdict::Dropped("the peer is gone");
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
                "host {from} takes encrypted network {vni} for a plain one"
            );
            return FrameVerdict::Dropped("the host knows no such network");
        }
        let index = self.hosts[from].index.expect("it has joined");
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
            false => FrameVerdict::Dropped("the container is gone"),
        }
    }

    pub(crate) fn host_by_index(&self, index: PeerIndex) -> Option<usize> {
        self.hosts.iter().position(|host| host.index == Some(index))
    }

    /// Ordered pairs of hosts that share an encrypted network, whose traffic does not arrive or is not in the current
    /// epoch.
    pub fn broken_pairs(&self) -> Vec<(usize, usize, &'static str)> {
        let current = self.cluster().epochs().current().number;
        let roster = self.cluster().member_list();
        let members: Vec<usize> = self
            .running_hosts()
            .filter(|number| roster.present_member(&self.hosts[*number].id).is_ok())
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

    /// The endpoints that there are: those of members, by network and MAC.
    fn live_endpoints(&self) -> BTreeMap<(NodeId, RecordKey), RecordBody> {
        let roster = self.cluster().member_list();
        let members = self
            .hosts
            .iter()
            .filter(|host| roster.present_member(&host.id).is_ok());
        let own = members.filter_map(|host| Some((host.id, host.machine.as_ref()?)));
        let records = own.flat_map(|(id, machine)| {
            let signed = machine.gossip().store().records_of(id);
            let bodies = signed.filter_map(|signed| signed.record().content.body().cloned());
            let endpoints = bodies.filter(|body| matches!(body, RecordBody::Endpoint(_)));
            endpoints.map(move |body| ((id, body.key()), body))
        });
        records.collect()
    }

    /// Why names or endpoints lead elsewhere on some host than to the living; `None` if they do nowhere.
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
            let accepted = machine.accepted_endpoints();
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
                        "host {number} knows {body:?} of host {of:?}, which is gone"
                    ));
                }
            }
            let others = live.keys().filter(|(owner, _)| *owner != host.id).count();
            if known != others {
                return Some(format!("host {number} knows {known} of {others} endpoints"));
            }
            if machine.endpoints().iter().count() != host.containers.len() {
                return Some(format!("host {number} has endpoints of ended containers"));
            }
        }
        None
    }

    /// Waits until everything is as it should be: traffic, names, and leases that fit what is there.
    ///
    /// # Panics
    ///
    /// If it does not come about.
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

    /// The addresses of a network that are leased, to members and to nodes that are gone.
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

    /// Ends all containers, and shows that every address of the first network can be given again.
    ///
    /// # Panics
    ///
    /// If one is lost.
    pub fn assert_no_address_leaks(&mut self, vni: Vni) {
        for number in 0..self.hosts.len() {
            for (of, name) in self.hosts[number].containers.clone() {
                self.stop_container(number, of, &name);
            }
        }
        let none = |sim: &mut Self| sim.count_leased(vni) == (0, 0);
        let free = self.run_until(seconds(600), seconds(1), none);
        assert!(free, "addresses are lost: {:?}", self.count_leased(vni));
        let roster = self.cluster().member_list();
        let of_member = |host: &usize| roster.present_member(&self.hosts[*host].id).is_ok();
        assert!(
            !self.address_holders.values().any(of_member),
            "{:?}",
            self.address_holders
        );
    }
}
