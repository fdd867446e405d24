//! Decides one connection directly from the policies, to explain the result to an operator. The BPF
//! programs reach the same result from the compiled rules.

use std::net::IpAddr;

use overlay_ebpf::abi::Vni;

use super::{
    Identity, PolicyDirection, PolicyId, PolicyPeer, PolicyPort, PolicyRule, PolicySet, PortMatch,
};

/// One end of a connection.
#[derive(Debug, Clone, Copy)]
pub struct End<'a> {
    pub address: IpAddr,
    /// `None` for a node, an external host, or an endpoint whose identity is unknown.
    pub identity: Option<&'a Identity>,
}

/// A new connection, after service translation.
#[derive(Debug, Clone, Copy)]
pub struct Connection<'a> {
    pub vni: Vni,
    pub source: End<'a>,
    pub destination: End<'a>,
    /// IP protocol number.
    pub protocol: u8,
    /// The destination port, or 0 if the protocol has none.
    pub port: u16,
}

/// The result of one end's policies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// No policy isolates the end in this direction.
    NotIsolated,
    /// The first rule that allows the connection. `rule` is its index in the policy.
    Allowed { policy: PolicyId, rule: usize },
    /// These policies isolate the end, and none of their rules matches.
    Denied { isolating: Vec<PolicyId> },
}

impl Decision {
    pub const fn is_allowed(&self) -> bool {
        !matches!(self, Self::Denied { .. })
    }
}

impl PolicySet {
    /// Applies the source's egress rules, or the destination's ingress rules. An end without an
    /// identity is not isolated. The exception for an endpoint's own node is left to the caller.
    pub fn decide(&self, connection: &Connection<'_>, direction: PolicyDirection) -> Decision {
        let (target, peer) = match direction {
            PolicyDirection::Ingress => (connection.destination, connection.source),
            PolicyDirection::Egress => (connection.source, connection.destination),
        };
        let Some(identity) = target.identity else {
            return Decision::NotIsolated;
        };
        let mut isolating = Vec::new();
        for (id, policy) in self.selecting(connection.vni, identity) {
            let Some(rules) = policy.rules(direction) else {
                continue;
            };
            let allows = |rule: &PolicyRule| {
                let (peers, ports) = (&rule.peers, &rule.ports);
                (peers.is_empty() || peers.iter().any(|it| self.is_peer(id, it, peer)))
                    && (ports.is_empty() || ports.iter().any(|it| is_port(it, connection)))
            };
            if let Some(rule) = rules.iter().position(allows) {
                let policy = id.clone();
                return Decision::Allowed { policy, rule };
            }
            isolating.push(id.clone());
        }
        match isolating.is_empty() {
            true => Decision::NotIsolated,
            false => Decision::Denied { isolating },
        }
    }

    fn is_peer(&self, policy: &PolicyId, peer: &PolicyPeer, end: End<'_>) -> bool {
        match peer {
            PolicyPeer::Block(block) => block.contains(end.address),
            PolicyPeer::Endpoints {
                namespaces,
                endpoints,
            } => end.identity.is_some_and(|identity| {
                let is_in_namespace = match namespaces {
                    Some(it) => it.matches(&self.namespace_labels(&identity.namespace)),
                    None => identity.namespace == policy.namespace,
                };
                is_in_namespace && endpoints.matches(&identity.labels)
            }),
        }
    }
}

fn is_port(port: &PolicyPort, connection: &Connection<'_>) -> bool {
    port.protocol.number() == connection.protocol
        && match &port.port {
            PortMatch::All => true,
            PortMatch::Range(first, last) => (*first..=*last).contains(&connection.port),
            PortMatch::Named(name) => connection.destination.identity.is_some_and(|identity| {
                (identity.port_numbers(name, port.protocol)).any(|it| it == connection.port)
            }),
        }
}
