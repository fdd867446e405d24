//! Detects other software's XFRM policies and SAs that can affect overlay traffic.

use std::{fmt, net::IpAddr};

use ipnet::IpNet;
use netlink_packet_xfrm::{UserPolicyDefault, constants as nl};
use overlay_dataplane::desired::datagrams_if_id;

use super::{
    Ownership, policies,
    states::{self, to_ip_addr},
};

/// An XFRM policy or SA of other software that can affect overlay traffic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForeignXfrmObject {
    pub severity: ConflictSeverity,
    /// A description of the object, for example `policy out 10.0.0.0/8 → 0.0.0.0/0 priority 100`.
    pub object: String,
    /// A description of the object's effect on the overlay.
    pub effect: &'static str,
    /// The only destinations whose packets the object affects, or `None` for all.
    pub destination: Option<IpNet>,
}

impl ForeignXfrmObject {
    /// Whether the object can affect the traffic to a peer with one of these VTEPs.
    pub fn concerns(&self, mut peers: impl Iterator<Item = IpAddr>) -> bool {
        (self.destination).is_none_or(|subnet| peers.any(|it| subnet.contains(&it)))
    }
}

/// The severity of an XFRM conflict, in increasing order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConflictSeverity {
    /// The object does not disturb overlay traffic, but the operator should review it.
    Notice,
    /// The object causes overlay traffic to be dropped.
    DropsTraffic,
    /// The object could disable one of the three checks that keep overlay traffic from leaving the
    /// host unencrypted.
    LeaksCleartext,
}

impl fmt::Display for ForeignXfrmObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.object, self.effect)
    }
}

pub(super) fn check_policy(
    ownership: &Ownership,
    vteps: &[IpAddr],
    found: &policies::KernelPolicy,
) -> Option<ForeignXfrmObject> {
    if found.to_own_policy(ownership).is_some() {
        return None;
    }
    let selector = &found.info.selector;
    let destination = to_ip_addr(&selector.daddr, selector.family)
        .filter(|_| selector.prefixlen_d > 0)
        .and_then(|address| IpNet::new(address, selector.prefixlen_d).ok());
    let conflict = |severity, effect| {
        Some(ForeignXfrmObject {
            severity,
            destination,
            object: describe_policy(found),
            effect,
        })
    };
    let unencrypted_passes = found.info.action == nl::XFRM_POLICY_ALLOW
        && found
            .templates
            .iter()
            .all(|template| template.optional != 0);
    // Forward policies apply to packets that re-enter through `ovl-in` (`ip_forward`,
    // net/ipv4/ip_forward.c). Those packets have not been decrypted and carry the overlay's mark.
    let forwards = found.info.direction == nl::XFRM_POLICY_FWD
        && found.if_id == 0
        && found.mark.mask == 0
        && matches_overlay_traffic(ownership, vteps, found);
    if forwards && !unencrypted_passes {
        return conflict(
            ConflictSeverity::DropsTraffic,
            "this policy applies to forwarded packets, so it drops overlay packets before they \
             reach IPsec",
        );
    }
    let applies = found.info.direction == nl::XFRM_POLICY_OUT
        && found.if_id == 0
        && found.info.priority <= ownership.block_priority
        && matches_overlay_traffic(ownership, vteps, found);
    if applies && unencrypted_passes {
        conflict(
            ConflictSeverity::LeaksCleartext,
            "this policy takes precedence over the overlay's block policy and lets overlay \
             packets leave unencrypted",
        )
    } else if found.has_reqid(ownership.reqid) {
        conflict(
            ConflictSeverity::Notice,
            "it uses the same reqid as the overlay: change the reqid of the overlay or of the \
             other software",
        )
    } else if !applies {
        None
    } else if found.info.priority <= ownership.policy_priority {
        conflict(
            ConflictSeverity::DropsTraffic,
            "this policy matches overlay packets and takes precedence over the overlay's own \
             policies",
        )
    } else {
        conflict(
            ConflictSeverity::Notice,
            "this policy matches overlay packets that have no SA",
        )
    }
}

/// Reports the default policies that block traffic. A default policy applies to packets that no
/// other policy matches (`ip xfrm policy setdefault`).
pub(super) fn check_defaults(found: UserPolicyDefault) -> impl Iterator<Item = ForeignXfrmObject> {
    let all = [
        (
            found.forward,
            "fwd",
            "this policy applies to forwarded packets, so it drops overlay packets before they \
             reach IPsec",
        ),
        (
            found.input,
            "in",
            "this policy drops traffic from other nodes to the agent, unless another policy \
             allows that traffic",
        ),
        (
            found.output,
            "out",
            "this policy drops traffic from the agent to other nodes, unless another policy \
             allows that traffic",
        ),
    ];
    let blocking = all
        .into_iter()
        .filter(|(action, ..)| *action == nl::XFRM_USERPOLICY_BLOCK);
    blocking.map(|(_, direction, effect)| ForeignXfrmObject {
        severity: ConflictSeverity::DropsTraffic,
        destination: None,
        object: format!("default policy {direction} block"),
        effect,
    })
}

/// Returns whether the policy's selector could match an outbound overlay packet. The mark is
/// ignored, because other software may have changed it.
fn matches_overlay_traffic(
    ownership: &Ownership,
    vteps: &[IpAddr],
    found: &policies::KernelPolicy,
) -> bool {
    let selector = &found.info.selector;
    let source = vteps.iter().any(|&vtep| {
        to_ip_addr(&selector.saddr, selector.family)
            .is_some_and(|network| network.is_ipv4() == vtep.is_ipv4())
            && policies::prefix_contains(&selector.saddr, selector.prefixlen_s, vtep)
    });
    let protocol = selector.proto == 0 || i32::from(selector.proto) == libc::IPPROTO_UDP;
    let port = selector.dport & selector.dport_mask == ownership.port & selector.dport_mask;
    source && protocol && port
}

fn describe_policy(found: &policies::KernelPolicy) -> String {
    let info = &found.info;
    let selector = &info.selector;
    let direction = match info.direction {
        nl::XFRM_POLICY_IN => "in",
        nl::XFRM_POLICY_OUT => "out",
        nl::XFRM_POLICY_FWD => "fwd",
        // Directions 3 to 5 denote per-socket policies (`XFRM_POLICY_MAX` in net/xfrm.h).
        _ => "socket",
    };
    let prefix = |found, length| match to_ip_addr(found, selector.family) {
        Some(found) => format!("{found}/{length}"),
        None => "any".to_owned(),
    };
    let action = if info.action == nl::XFRM_POLICY_BLOCK {
        " block"
    } else {
        ""
    };
    format!(
        "policy {direction}{action} {} → {} priority {} mark {:#x}/{:#x}",
        prefix(&selector.saddr, selector.prefixlen_s),
        prefix(&selector.daddr, selector.prefixlen_d),
        info.priority,
        found.mark.value,
        found.mark.mask,
    )
}

pub(super) fn check_state(
    ownership: &Ownership,
    found: &states::KernelSa,
) -> Option<ForeignXfrmObject> {
    if found.larval || found.to_own_state(ownership).is_some() {
        return None;
    }
    let effect = if found.reqid == ownership.reqid {
        (
            ConflictSeverity::Notice,
            "it uses the same reqid as the overlay: change the reqid of the overlay or of the \
             other software",
        )
    } else if [ownership.if_id, datagrams_if_id(ownership.if_id)].contains(&found.if_id)
        && ownership.if_id != 0
    {
        (
            ConflictSeverity::DropsTraffic,
            "this SA delivers packets to the overlay's XFRM interface, which drops them: use a \
             different if_id",
        )
    } else {
        return None;
    };
    Some(ForeignXfrmObject {
        severity: effect.0,
        destination: None,
        object: format!(
            "state {} → {} protocol {} SPI {:#010x} reqid {} if_id {:#x}",
            found.source, found.destination, found.protocol, found.spi, found.reqid, found.if_id
        ),
        effect: effect.1,
    })
}

#[cfg(test)]
mod tests {
    use netlink_packet_xfrm::{Mark, UserPolicyInfo, UserTemplate};

    use super::*;

    const OWNERSHIP: Ownership = Ownership {
        reqid: 7,
        block_priority: 9000,
        policy_priority: 1000,
        port: 4789,
        if_id: 3,
    };
    const VTEP: &str = "10.0.0.1";

    fn allow_policy(network: &str, length: u8, priority: u32) -> policies::KernelPolicy {
        let mut info = UserPolicyInfo {
            direction: nl::XFRM_POLICY_OUT,
            action: nl::XFRM_POLICY_ALLOW,
            priority,
            ..UserPolicyInfo::default()
        };
        info.selector
            .source_prefix(&network.parse().unwrap(), length);
        info.selector.prefixlen_s = length;
        policies::KernelPolicy {
            info,
            mark: Mark::default(),
            if_id: 0,
            templates: Vec::new(),
        }
    }

    fn severity_of(found: policies::KernelPolicy) -> Option<ConflictSeverity> {
        let vteps = [VTEP.parse().unwrap()];
        check_policy(&OWNERSHIP, &vteps, &found)
            .into_iter()
            .collect::<Vec<_>>()
            .first()
            .map(|foreign| foreign.severity)
    }

    #[test]
    fn allow_policy_before_block_policy_leaks_cleartext() {
        assert_eq!(
            severity_of(allow_policy("10.0.0.0", 8, 8999)),
            Some(ConflictSeverity::LeaksCleartext)
        );
        assert_eq!(
            severity_of(allow_policy("0.0.0.0", 0, 8999)),
            Some(ConflictSeverity::LeaksCleartext)
        );
        assert_eq!(severity_of(allow_policy("10.0.0.0", 8, 9001)), None);
        assert_eq!(severity_of(allow_policy("192.168.0.0", 16, 1)), None);
    }

    #[test]
    fn policy_concerns_only_the_peers_in_its_destination() {
        let concerns = |found: &policies::KernelPolicy, peer: &str| {
            let foreign = check_policy(&OWNERSHIP, &[VTEP.parse().unwrap()], found).unwrap();
            foreign.concerns([peer.parse().unwrap()].into_iter())
        };
        let mut found = allow_policy("10.0.0.0", 8, 1);
        assert!(concerns(&found, "10.0.0.2"));
        let selector = &mut found.info.selector;
        selector.destination_prefix(&"172.16.0.0".parse().unwrap(), 12);
        assert!(!concerns(&found, "10.0.0.2"));
        assert!(concerns(&found, "172.20.0.2"));
    }

    #[test]
    fn allow_policy_leaks_cleartext_regardless_of_reqid() {
        let mut found = allow_policy("10.0.0.0", 8, 8999);
        found.templates.push(UserTemplate {
            reqid: OWNERSHIP.reqid,
            optional: 1,
            ..UserTemplate::default()
        });
        assert_eq!(
            severity_of(found.clone()),
            Some(ConflictSeverity::LeaksCleartext)
        );
        found.templates[0].optional = 0;
        assert_eq!(severity_of(found), Some(ConflictSeverity::Notice));
    }

    #[test]
    fn foreign_xfrm_forward_policy_conflicts_unless_it_allows_cleartext() {
        let mut found = allow_policy("10.0.0.0", 8, 9001);
        found.info.direction = nl::XFRM_POLICY_FWD;
        assert_eq!(severity_of(found.clone()), None);
        found.templates.push(UserTemplate::default());
        assert_eq!(
            severity_of(found.clone()),
            Some(ConflictSeverity::DropsTraffic)
        );
        found.mark = Mark { value: 5, mask: 7 };
        assert_eq!(
            severity_of(found),
            None,
            "overlay packets have another mark"
        );
        let mut block = allow_policy("10.0.0.0", 8, 1);
        block.info.direction = nl::XFRM_POLICY_FWD;
        block.info.action = nl::XFRM_POLICY_BLOCK;
        assert_eq!(
            severity_of(block.clone()),
            Some(ConflictSeverity::DropsTraffic)
        );
        block.info.selector.proto = libc::IPPROTO_TCP as u8;
        assert_eq!(severity_of(block), None);
    }

    #[test]
    fn blocking_default_policies_are_reported_by_direction() {
        let (accept, block) = (2, nl::XFRM_USERPOLICY_BLOCK);
        let objects = |[input, forward, output]: [u8; 3]| {
            let found = UserPolicyDefault {
                input,
                forward,
                output,
            };
            let foreign = check_defaults(found).map(|foreign| foreign.object);
            foreign.collect::<Vec<_>>()
        };
        assert_eq!(objects([accept; 3]), [""; 0]);
        assert_eq!(
            objects([accept, block, accept]),
            ["default policy fwd block"]
        );
        assert_eq!(objects([block; 3]).len(), 3);
    }

    #[test]
    fn foreign_xfrm_policy_for_other_protocol_or_port_does_not_conflict() {
        let mut tcp = allow_policy("10.0.0.0", 8, 1);
        tcp.info.selector.proto = libc::IPPROTO_TCP as u8;
        assert_eq!(severity_of(tcp), None);
        let mut dns = allow_policy("10.0.0.0", 8, 1);
        dns.info.selector.proto = libc::IPPROTO_UDP as u8;
        dns.info.selector.dport = 53;
        dns.info.selector.dport_mask = u16::MAX;
        assert_eq!(severity_of(dns), None);
    }

    #[test]
    fn conflict_severity_of_foreign_xfrm_policy_requiring_ipsec_depends_on_priority() {
        let with_template = |priority| {
            let mut found = allow_policy("10.0.0.0", 8, priority);
            found.templates.push(UserTemplate::default());
            found
        };
        assert_eq!(
            severity_of(with_template(500)),
            Some(ConflictSeverity::DropsTraffic)
        );
        assert_eq!(
            severity_of(with_template(5000)),
            Some(ConflictSeverity::Notice)
        );
    }
}
