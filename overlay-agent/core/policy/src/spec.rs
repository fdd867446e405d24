//! A validated network policy, with Kubernetes' defaults applied.
//!
//! `desired.json` stores these types as JSON. The Raft log stores the shorter form of
//! `row/compact.rs`, which contains some of them. Their serialized form must therefore not change.

use std::{fmt, net::IpAddr};

use compact_str::CompactString;
use ipnet::IpNet;
use overlay_ebpf::packet::ip_protocol;
use serde::{Deserialize, Serialize};

use super::LabelSelector;

/// The `spec` of a NetworkPolicy. Its namespace and name are in its [`PolicyId`](super::PolicyId).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkPolicy {
    /// Selects the endpoints in the policy's namespace to which the rules apply.
    pub endpoints: LabelSelector,
    /// The allowed incoming connections. `None` if the policy does not isolate for ingress.
    pub ingress: Option<Vec<PolicyRule>>,
    /// The allowed outgoing connections. `None` if the policy does not isolate for egress.
    pub egress: Option<Vec<PolicyRule>>,
}

impl NetworkPolicy {
    pub fn rules(&self, direction: PolicyDirection) -> Option<&[PolicyRule]> {
        match direction {
            PolicyDirection::Ingress => self.ingress.as_deref(),
            PolicyDirection::Egress => self.egress.as_deref(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PolicyDirection {
    Ingress,
    Egress,
}

impl fmt::Display for PolicyDirection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        })
    }
}

/// Allows the connections that match one of the peers and one of the ports.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyRule {
    /// If empty, the rule matches every address.
    pub peers: Vec<PolicyPeer>,
    /// If empty, the rule matches every protocol and port.
    pub ports: Vec<PolicyPort>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PolicyPeer {
    Endpoints {
        /// If `None`, only the policy's own namespace matches.
        namespaces: Option<LabelSelector>,
        endpoints: LabelSelector,
    },
    Block(IpBlock),
}

/// A range of addresses, which matches endpoints, nodes and external hosts alike. The host bits of
/// all prefixes are zero.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IpBlock {
    pub cidr: IpNet,
    pub except: Vec<IpNet>,
}

impl IpBlock {
    pub fn contains(&self, address: IpAddr) -> bool {
        self.cidr.contains(&address) && !self.except.iter().any(|it| it.contains(&address))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PolicyPort {
    pub protocol: PolicyProtocol,
    pub port: PortMatch,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PortMatch {
    All,
    /// The first and the last port, inclusive.
    Range(u16, u16),
    /// The ports with this name on the connection's destination.
    Named(CompactString),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PolicyProtocol {
    Tcp,
    Udp,
    Sctp,
}

impl PolicyProtocol {
    /// Returns the IP protocol number.
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => ip_protocol::TCP,
            Self::Udp => ip_protocol::UDP,
            Self::Sctp => ip_protocol::SCTP,
        }
    }
}

impl fmt::Display for PolicyProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        })
    }
}
