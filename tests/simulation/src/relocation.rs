//! Follows a host's private address as the daemon's supervisor does. The node proposes the new
//! address to the managers, and restarts on that address.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use overlay_cluster::{member::Contact, replicated::command::Command};
use overlay_dataplane::underlay::AddressAssignment;
use overlay_node::{
    RouteInput,
    relocation::{HostAddresses, NodeLocation, RelocationDetector},
    route_changes::RouteChangeDetector,
};

use crate::{
    conditions::seconds,
    managers::ProposalError,
    simulation::{Continuation, Event, Proposal, Simulation},
};

pub(crate) const ADDRESS_POLL_INTERVAL: Duration = seconds(1);
/// Every host has one network device.
const ASSIGNMENT: AddressAssignment = AddressAssignment {
    device: 2,
    prefix_length: 16,
};

/// An agent's memory of its host's addresses and routes.
#[derive(Default)]
pub(crate) struct HostHistory {
    relocation: RelocationDetector,
    routes: RouteChangeDetector,
}

impl Simulation {
    /// Returns the address that is assigned to a host, if the cluster has sites.
    fn assigned_address(&self, number: usize) -> Option<IpAddr> {
        Some(self.internet.as_ref()?.hosts[&number].1)
    }

    /// Whether a node's sockets are bound to an address that its host still has.
    pub(crate) fn has_bound_address(&self, number: usize) -> bool {
        let host = &self.hosts[number];
        let bound = host.private_address().unwrap_or(host.address).ip();
        self.assigned_address(number).is_none_or(|it| it == bound)
    }

    pub(crate) fn poll_address(&mut self, number: usize, generation: u64) {
        let host = &self.hosts[number];
        if host.generation == generation && host.machine.is_some() {
            let next = Event::PollAddress(number, generation);
            self.schedule(ADDRESS_POLL_INTERVAL, next);
            self.follow_address(number);
            self.process_actions(number);
        }
    }

    fn follow_address(&mut self, number: usize) {
        let assigned = self.assigned_address(number);
        let host = &mut self.hosts[number];
        let (Some(assigned), Some(machine)) = (assigned, &mut host.machine) else {
            return;
        };
        let (node, private) = (host.id, machine.reachability().private_address());
        let peers = machine.view().peers.clone();
        let Some(listed) = peers.get(&node).map(|it| it.contact.clone()) else {
            return;
        };
        if listed.control != host.address {
            let private = private.filter(|_| listed.is_placeholder(&node));
            return self.restart_node(number, listed.control, private);
        }
        let location = NodeLocation {
            node,
            listed: &listed,
            private,
            listens_on_all: false,
            crosses_nat: host.disk.routes.crosses_nat(),
        };
        let addresses = HostAddresses {
            all: [(assigned, ASSIGNMENT)].into(),
            source_addresses: [assigned].into_iter().collect(),
        };
        if host.history.routes.poll(&addresses, None) {
            machine.update_routes(RouteInput::HostRoutesChanged, self.now, &mut self.rng);
        }
        let is_shared = |address: IpAddr| {
            let others = peers.iter().filter(|(other, _)| **other != node);
            let mut addresses = others.flat_map(|(_, peer)| peer.contact.addresses());
            machine.reachability().spans_sites() && addresses.any(|it| it == address)
        };
        let relocation = (host.history.relocation).poll(&location, &addresses, is_shared, self.now);
        if let Some(contact) = relocation.proposal
            && self.propose_contact(number, contact)
        {
            return;
        }
        if relocation.private != private {
            self.restart_node(number, listed.control, relocation.private);
        }
    }

    /// Returns whether the managers have decided on the proposal.
    fn propose_contact(&mut self, number: usize, contact: Contact) -> bool {
        let node = self.hosts[number].id;
        let outcome = self.handle_proposal(&Proposal {
            from: number,
            command: Command::SetContact { node, contact },
            continuation: Continuation::Lease,
        });
        !matches!(outcome, Err(ProposalError::Undecided))
    }

    /// Restarts the node within its agent, which keeps the host's history and the epoch secrets.
    fn restart_node(&mut self, number: usize, listed: SocketAddr, private: Option<SocketAddr>) {
        let mut handover = Vec::new();
        if let Some(machine) = &mut self.hosts[number].machine {
            machine.leave(self.now);
            let all = machine.keys().rotation().secrets();
            handover.extend(all.filter_map(|(name, secrets)| Some((name, secrets?.clone()))));
        }
        self.process_actions(number);
        self.kill(number);
        self.hosts[number].disk.private_address = private.map(|it| (listed, it));
        let history = std::mem::take(&mut self.hosts[number].history);
        self.start(number);
        self.hosts[number].history = history;
        if let Some(machine) = &mut self.hosts[number].machine {
            for (name, secrets) in handover {
                let result = machine.handle_secrets(name, secrets, self.now, &mut self.rng);
                result.expect("the secrets match the epoch's name");
            }
        }
    }
}
