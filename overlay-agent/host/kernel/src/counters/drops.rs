//! Reads the counters of packets that the kernel drops outside the BPF programs: in XFRM, including
//! its block policies, and in the firewall.

use std::{collections::BTreeMap, io};

pub use overlay_firewall::drops::lost_packets;
use overlay_firewall::{self as firewall, FirewallCounters};
use serde::Serialize;

use crate::xfrm;

/// Name of the kernel's counter of packets dropped by an XFRM block policy
/// (Documentation/networking/xfrm_proc.rst).
pub const BLOCK_POLICY: &str = "XfrmOutPolBlock";
pub const LOCAL_INJECTION: &str = "local_injection";
pub const STRAY: &str = "stray";
pub const CLEARTEXT: &str = "cleartext";

/// An XFRM or firewall drop counter of the current network namespace.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct KernelDropCounter {
    /// The name of the XFRM statistic, or of the counter in one of the overlay's nftables tables.
    pub counter: String,
    /// `None` if the kernel lacks this counter, or if the overlay's firewall table is not
    /// installed.
    pub packets: Option<u64>,
    pub bytes: Option<u64>,
    pub text: &'static str,
}

/// An error from reading the kernel's drop counters.
#[derive(Debug, thiserror::Error)]
pub enum DropCountersError {
    #[error(transparent)]
    Xfrm(#[from] xfrm::XfrmError),
    #[error(transparent)]
    Firewall(#[from] firewall::FirewallError),
}

/// Reads the drop counters of the current network namespace.
pub async fn read() -> Result<Vec<KernelDropCounter>, DropCountersError> {
    let errors = match xfrm::error_counters() {
        Ok(errors) => errors,
        Err(xfrm::XfrmError::Statistics { error, .. })
            if error.kind() == io::ErrorKind::NotFound =>
        {
            BTreeMap::new()
        }
        Err(error) => return Err(error.into()),
    };
    let firewall = match firewall::counters().await {
        Err(_) if !firewall::is_nft_available().await => None,
        result => result?,
    };
    Ok(collect_counters(errors, firewall))
}

/// Returns the drop counters of the XFRM block policies and of the overlay's firewall rules, even
/// if they are zero, followed by the other counters that are not zero.
fn collect_counters(
    mut errors: BTreeMap<String, u64>,
    firewall: Option<FirewallCounters>,
) -> Vec<KernelDropCounter> {
    let injected = firewall.as_ref().map(|counters| counters.local_injection);
    let stray = firewall.as_ref().map(|counters| counters.stray);
    let mut drops = vec![
        KernelDropCounter {
            counter: BLOCK_POLICY.to_owned(),
            packets: errors.remove(BLOCK_POLICY),
            bytes: None,
            text: "The kernel's IPsec policy dropped a packet of an encrypted network, because the \
                 packet would have left the host unencrypted.",
        },
        KernelDropCounter {
            counter: LOCAL_INJECTION.to_owned(),
            packets: injected.map(|count| count.packets),
            bytes: injected.map(|count| count.bytes),
            text: "The firewall dropped a datagram that a local process sent to the overlay's \
                 VXLAN port.",
        },
        KernelDropCounter {
            counter: STRAY.to_owned(),
            packets: stray.map(|count| count.packets),
            bytes: stray.map(|count| count.bytes),
            text: "The firewall dropped a packet from an overlay device whose BPF program was not \
                 attached.",
        },
    ];
    let cleartext = firewall.as_ref().and_then(|counters| counters.cleartext);
    drops.extend(cleartext.map(|count| KernelDropCounter {
        counter: CLEARTEXT.to_owned(),
        packets: Some(count.packets),
        bytes: Some(count.bytes),
        text: "The firewall dropped a packet of an encrypted network, because the packet would \
             have left the host unencrypted. This check is used when other software shares the \
             VXLAN port.",
    }));
    let by_rule = firewall.into_iter().flat_map(|counters| counters.by_rule);
    drops.extend(by_rule.map(|(reason, count)| KernelDropCounter {
        counter: reason.name().to_owned(),
        packets: Some(count.packets),
        bytes: Some(count.bytes),
        text: reason.text(),
    }));
    let occurred = errors.into_iter().filter(|(_, packets)| *packets > 0);
    drops.extend(occurred.map(|(counter, packets)| KernelDropCounter {
        counter,
        packets: Some(packets),
        bytes: None,
        text: "XFRM error (Documentation/networking/xfrm_proc.rst)",
    }));
    drops
}

#[cfg(test)]
mod tests {
    use overlay_dataplane::firewall::rule_drop::RuleDrop;

    use super::*;

    fn packets(drops: &[KernelDropCounter]) -> Vec<(&str, Option<u64>)> {
        drops
            .iter()
            .map(|drop| (drop.counter.as_str(), drop.packets))
            .collect()
    }

    #[test]
    fn drop_counters_include_firewall_block_policy_and_nonzero_xfrm_errors() {
        let errors = [
            ("XfrmInError", 0),
            (BLOCK_POLICY, 0),
            ("XfrmInStateProtoError", 3),
        ];
        let errors = errors.map(|(name, packets)| (name.to_owned(), packets));
        let count = |packets, bytes| firewall::PacketCounter { packets, bytes };
        let counters = FirewallCounters {
            local_injection: count(2, 120),
            stray: count(1, 60),
            cleartext: None,
            by_rule: vec![(RuleDrop::NoEgress, count(4, 240))],
        };
        let drops = collect_counters(errors.into(), Some(counters));
        assert_eq!(
            packets(&drops),
            [
                (BLOCK_POLICY, Some(0)),
                (LOCAL_INJECTION, Some(2)),
                (STRAY, Some(1)),
                ("no_egress", Some(4)),
                ("XfrmInStateProtoError", Some(3)),
            ]
        );
        assert_eq!(drops[1].bytes, Some(120));
    }

    #[test]
    fn missing_drop_counter_is_none_rather_than_zero() {
        let drops = collect_counters(BTreeMap::new(), None);
        assert_eq!(
            packets(&drops),
            [(BLOCK_POLICY, None), (LOCAL_INJECTION, None), (STRAY, None)]
        );
    }
}
