//! Decides whether this host may have a name in a network.
//!
//! Containers may share a name, but a host's name must resolve to that host alone. The decision uses
//! the gossip records, which outlast a node's downtime and end with its membership.

use std::fmt;

use overlay_cluster::id::NodeId;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{gateway::is_gateway_of, host::HostAssignment, owner_table::LookupKey};

use crate::NodeMachine;

/// Another user of a name. Each node is given by its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NameHolder {
    Host {
        node: String,
        is_up: bool,
        /// Whether that host keeps the name if both hosts request it at the same time.
        has_priority: bool,
    },
    /// A host that has the name as its default, or from a cluster file. It may not be attached yet.
    Reserved(String),
    Container(String),
    Service,
}

impl NameHolder {
    pub fn remedy(&self) -> String {
        match self {
            Self::Host {
                node, is_up: false, ..
            } => format!(
                "choose another name, or run `overlay node rm {node}` if that node will not return"
            ),
            Self::Host { node, .. } => {
                format!("choose another name, or rename or detach the host on {node}")
            }
            Self::Reserved(_) => "choose another name".to_owned(),
            Self::Container(_) => "choose another name, or rename the container".to_owned(),
            Self::Service => "choose another name, or remove the service".to_owned(),
        }
    }
}

impl fmt::Display for NameHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host { node, is_up, .. } => {
                let state = if *is_up { "" } else { ", which is down" };
                write!(f, "in use by the host {node}{state}")
            }
            Self::Reserved(node) => write!(f, "reserved for the host {node}"),
            Self::Container(node) => write!(f, "in use by a container on {node}"),
            Self::Service => f.write_str("in use by a service"),
        }
    }
}

impl NodeMachine {
    /// Returns another endpoint or a service to which `name` resolves in network `vni`.
    pub fn name_user(&self, vni: Vni, name: &str) -> Option<NameHolder> {
        self.find_name_user(vni, name, |_| true)
    }

    /// Returns the reason why this host cannot take `name`. `is_assigned` means that a cluster file
    /// requests the name.
    pub fn name_holder(&self, vni: Vni, name: &str, is_assigned: bool) -> Option<NameHolder> {
        let view = self.view();
        let network = view.networks.get(&vni)?.name.as_str();
        // `None` if the node has no assignment, and otherwise whether its assignment has the name.
        let assigns_name = |node: &NodeId| {
            let found = HostAssignment::of_node(&view.rows, *node).find(|it| it.network == network);
            found.map(|it| (it.options.name).is_some_and(|own| own.eq_ignore_ascii_case(name)))
        };
        // Two hosts that swap their names in a cluster file must not wait for each other.
        let keeps_name = |node: &NodeId| !is_assigned || assigns_name(node) != Some(false);
        self.find_name_user(vni, name, keeps_name).or_else(|| {
            let mut others = view.peers.iter().filter(|(id, _)| **id != view.node);
            let (_, peer) = others.find(|(id, peer)| {
                format!("host-{}", peer.name).eq_ignore_ascii_case(name)
                    || (!is_assigned && assigns_name(id) == Some(true))
            })?;
            Some(NameHolder::Reserved(peer.name.to_string()))
        })
    }

    /// Ignores the hosts for which `keeps_name` returns `false`.
    fn find_name_user(
        &self,
        vni: Vni,
        name: &str,
        keeps_name: impl Fn(&NodeId) -> bool,
    ) -> Option<NameHolder> {
        let (view, key) = (self.view(), LookupKey::Name(vni, name));
        let own_index = view.peers.get(&view.node)?.index;
        let is_named = |network: Vni, own: &str| network == vni && own.eq_ignore_ascii_case(name);
        for (node, endpoints) in self.remote().accepted().candidates(key) {
            let Some(peer) = view.peers.get(node) else {
                continue;
            };
            for endpoint in endpoints.iter().filter(|it| is_named(it.vni, &it.name)) {
                if !is_gateway_of(view, node, endpoint.mac) {
                    return Some(NameHolder::Container(peer.name.to_string()));
                }
                if keeps_name(node) {
                    return Some(NameHolder::Host {
                        node: peer.name.to_string(),
                        is_up: self.reachability().up_nodes().contains(node),
                        has_priority: peer.index < own_index,
                    });
                }
            }
        }
        for (node, aliases) in self.remote.aliases.candidates(key) {
            if let Some(peer) = view.peers.get(node)
                && aliases.iter().any(|it| is_named(it.vni, &it.name))
            {
                return Some(NameHolder::Container(peer.name.to_string()));
            }
        }
        let mut containers = self.endpoints().iter().filter(|it| !it.is_gateway());
        if containers.any(|it| is_named(it.vni, &it.name))
            || (self.local.aliases.iter()).any(|it| is_named(it.vni, &it.name))
        {
            return Some(NameHolder::Container(view.own_name()));
        }
        let service = self.services().backends().service(vni, name);
        service.map(|_| NameHolder::Service)
    }
}
