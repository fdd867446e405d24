//! Reports the connections that network policies deny, or would deny in audit mode.
//!
//! The BPF programs count denials in the map `policy_denials`. Each reading of the map passes
//! through these modules:
//!
//! 1. [`counts`] computes the increments, and selects the entries to remove.
//! 2. [`batch`] combines the ports of a scan, and bounds the work for one reading.
//! 3. [`resolver`] finds the names of both ends and of the policies, and [`names`] adds DNS names.
//! 4. [`totals`] sums the denials for the metrics, and [`throttle`] limits the rate of events.

pub mod batch;
pub mod counts;
pub mod names;
pub mod resolver;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod throttle;
pub mod totals;

use std::{fmt, net::IpAddr};

use overlay_ebpf::{
    abi::{DropReason, Vni},
    packet::ip_protocol::{ICMP, ICMPV6, SCTP, TCP, UDP},
};
use overlay_policy::{PolicyDirection, PolicyMode, Tier};

/// Maximum number of policy names in a message.
const MAX_LISTED_POLICIES: usize = 3;
/// Maximum number of policy names in a field of an event or a flow.
const MAX_REPORTED_POLICIES: usize = 16;

/// A kind of connection that the policies of a local endpoint deny.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denial {
    pub vni: Vni,
    pub network: String,
    pub source: DeniedEnd,
    pub destination: DeniedEnd,
    pub target: DeniedTarget,
    pub direction: PolicyDirection,
    pub mode: PolicyMode,
    pub cause: DenialCause,
}

/// One end of a denied connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeniedEnd {
    /// `::` for a frame that is not IP.
    pub address: IpAddr,
    /// The name of the endpoint, node or service, or else a DNS name. The name of a pod, or of an
    /// endpoint outside the default namespace, has the form `NAMESPACE/NAME`.
    pub name: Option<String>,
    /// The endpoint's name within its network, if the end is a container.
    pub endpoint: Option<String>,
    /// A name that the replicas of an application share. It is never an address.
    pub workload: String,
    /// Whether `name` comes from a DNS answer.
    has_dns_name: bool,
}

/// The protocol and destination port of a denied connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeniedTarget {
    /// `port` is 0 for a protocol without ports.
    Port { protocol: u8, port: u16 },
    /// More ports than are reported individually, as in a port scan.
    ManyPorts,
    /// A frame that is not IP.
    NotIp,
    /// Replies on allowed connections that a full connection table has evicted.
    EvictedReply,
}

/// The reason why the local endpoint is isolated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DenialCause {
    /// These policies isolate the endpoint. Each name has the form `NAMESPACE/NAME`.
    Policies(Vec<String>),
    /// A rule of a ClusterNetworkPolicy denies the connection.
    Rule(TieredRule),
    /// The endpoint's labels are not known yet, so no rule applies to it.
    UnknownIdentity,
    /// The endpoint or its policies were removed before the denial was read.
    Outdated,
}

/// Identifies a rule of a ClusterNetworkPolicy in reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TieredRule {
    /// `cluster:NAME`.
    pub policy: String,
    pub tier: Tier,
    /// The rule's number, which starts at 1.
    pub number: usize,
    /// The rule's name, which may be empty.
    pub name: String,
}

/// Returns the direction whose policies cause drops with this reason. Returns `None` for all other
/// reasons, including a full connection table.
pub const fn denying_direction(reason: DropReason) -> Option<PolicyDirection> {
    match reason {
        DropReason::PolicyIngress => Some(PolicyDirection::Ingress),
        DropReason::PolicyEgress => Some(PolicyDirection::Egress),
        _ => None,
    }
}

/// Returns the reason with which the policies of this direction drop packets.
pub const fn drop_reason(direction: PolicyDirection) -> DropReason {
    match direction {
        PolicyDirection::Ingress => DropReason::PolicyIngress,
        PolicyDirection::Egress => DropReason::PolicyEgress,
    }
}

impl Denial {
    /// Returns the end on this node, whose policies denied the connection.
    pub const fn local(&self) -> &DeniedEnd {
        match self.direction {
            PolicyDirection::Ingress => &self.destination,
            PolicyDirection::Egress => &self.source,
        }
    }

    fn policies(&self) -> &[String] {
        match &self.cause {
            DenialCause::Policies(names) => names,
            DenialCause::Rule(rule) => std::slice::from_ref(&rule.policy),
            DenialCause::UnknownIdentity | DenialCause::Outdated => &[],
        }
    }

    /// Returns the names of the first isolating policies.
    pub fn reported_policies(&self) -> &[String] {
        let all = self.policies();
        &all[..all.len().min(MAX_REPORTED_POLICIES)]
    }

    /// Lists the first isolating policies, and the number of the others.
    pub fn policy_list(&self) -> String {
        let all = self.policies();
        let (listed, others) = all.split_at(all.len().min(MAX_LISTED_POLICIES));
        match others.len() {
            0 => listed.join(", "),
            others => format!("{} and {others} more", listed.join(", ")),
        }
    }

    /// Describes the result and its cause, such as `denied by ingress policy shop/db`.
    pub fn verdict(&self) -> String {
        let direction = self.direction;
        let result = match self.mode {
            PolicyMode::Enforce => "denied",
            PolicyMode::Audit => "would be denied",
        };
        match &self.cause {
            DenialCause::Policies(names) => {
                let noun = if names.len() == 1 {
                    "policy"
                } else {
                    "policies"
                };
                format!("{result} by {direction} {noun} {}", self.policy_list())
            }
            DenialCause::Rule(TieredRule {
                policy,
                tier,
                number,
                name,
            }) => {
                let name = Some(name).filter(|it| !it.is_empty());
                let name = name.map(|it| format!(" {it:?}")).unwrap_or_default();
                format!("{result} by {direction} rule {number}{name} of {tier} policy {policy}")
            }
            DenialCause::UnknownIdentity => format!(
                "{result} on {direction}, because the labels of {} are not known yet",
                self.local()
            ),
            DenialCause::Outdated => format!("{result} by an {direction} policy"),
        }
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (source, destination) = (&self.source, &self.destination);
        let (target, verdict) = (self.target, self.verdict());
        write!(f, "{source} to {destination} ({target}) {verdict}")?;
        if target == DeniedTarget::EvictedReply {
            f.write_str(
                ", because the connection table was full: increase \
                 `data_plane.map_sizes.policy_connections`",
            )?;
        }
        Ok(())
    }
}

impl DeniedEnd {
    /// Returns the name if it comes from a DNS answer.
    pub fn dns_name(&self) -> Option<&str> {
        self.name.as_deref().filter(|_| self.has_dns_name)
    }
}

impl fmt::Display for DeniedEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => f.write_str(name),
            None => write!(f, "{}", self.address),
        }
    }
}

impl DeniedTarget {
    /// Returns the target for an IP protocol number. `port` is ignored if the protocol has no ports.
    pub const fn new(protocol: u8, port: u16) -> Self {
        let port = match protocol {
            TCP | UDP | SCTP => port,
            _ => 0,
        };
        Self::Port { protocol, port }
    }
}

impl fmt::Display for DeniedTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Port { protocol, port } => match protocol {
                TCP => write!(f, "tcp {port}"),
                UDP => write!(f, "udp {port}"),
                SCTP => write!(f, "sctp {port}"),
                ICMP => f.write_str("icmp"),
                ICMPV6 => f.write_str("icmpv6"),
                other => write!(f, "ip {other}"),
            },
            Self::ManyPorts => f.write_str("many ports"),
            Self::EvictedReply => f.write_str("reply on an evicted connection"),
            Self::NotIp => f.write_str("not IP"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denial_text_names_both_ends_the_port_the_mode_and_the_cause() {
        let mut denial = testing::denial();
        let text = "web to db (tcp 5432) denied by ingress policy default/db";
        assert_eq!(denial.to_string(), text);
        denial.target = DeniedTarget::EvictedReply;
        assert!(denial.to_string().contains("the connection table was full"));
        denial.mode = PolicyMode::Audit;
        denial.cause = DenialCause::Policies((1..=5).map(|n| format!("a/{n}")).collect());
        assert_eq!(
            denial.verdict(),
            "would be denied by ingress policies a/1, a/2, a/3 and 2 more"
        );
        denial.cause = DenialCause::UnknownIdentity;
        denial.source.name = None;
        denial.target = DeniedTarget::new(ICMP, 77);
        assert_eq!(
            denial.to_string(),
            "10.0.2.2 to db (icmp) would be denied on ingress, because the labels of db are not \
             known yet"
        );
    }
}
