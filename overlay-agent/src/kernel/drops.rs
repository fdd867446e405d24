//! What the kernel drops for us outside the programs: its block policies, XFRM, and the firewall.

use std::{collections::BTreeMap, io};

use serde::Serialize;

use super::{
    firewall::{self, FirewallCounters},
    xfrm,
};

/// The kernel's counter of what a block policy stopped (Documentation/networking/xfrm_proc.rst).
pub const BLOCK_POLICY: &str = "XfrmOutPolBlock";
pub const LOCAL_INJECTION: &str = "local_injection";
pub const STRAY: &str = "stray";
pub const CLEARTEXT: &str = "cleartext";

/// A counter of this network namespace.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct KernelDropCounter {
    /// The kernel's name of it, or that of the counter in table `inet overlay`.
    pub counter: String,
    /// `None` where nothing counts: no such counter in this kernel, or no firewall table of ours.
    pub packets: Option<u64>,
    pub bytes: Option<u64>,
    pub text: &'static str,
}

/// Why the counters cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum DropCountersError {
    #[error(transparent)]
    Xfrm(#[from] xfrm::XfrmError),
    #[error(transparent)]
    Firewall(#[from] firewall::FirewallError),
}

/// What there is to count in this network namespace.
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

/// Those that show a barrier at work, whatever they say, then the XFRM errors that occurred.
fn collect_counters(
    mut errors: BTreeMap<String, u64>,
    firewall: Option<FirewallCounters>,
) -> Vec<KernelDropCounter> {
    let injected = firewall.map(|counters| counters.local_injection);
    let stray = firewall.map(|counters| counters.stray);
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
    let cleartext = firewall.and_then(|counters| counters.cleartext);
    drops.extend(cleartext.map(|count| KernelDropCounter {
        counter: CLEARTEXT.to_owned(),
        packets: Some(count.packets),
        bytes: Some(count.bytes),
        text: "The firewall dropped a packet of an encrypted network, because the packet would \
             have left the host unencrypted. This check is used when other software shares the \
             VXLAN port.",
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
    use super::*;

    fn packets(drops: &[KernelDropCounter]) -> Vec<(&str, Option<u64>)> {
        drops
            .iter()
            .map(|drop| (drop.counter.as_str(), drop.packets))
            .collect()
    }

    #[test]
    fn lists_barrier_counters_and_nonzero_xfrm_errors() {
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
        };
        let drops = collect_counters(errors.into(), Some(counters));
        assert_eq!(
            packets(&drops),
            [
                (BLOCK_POLICY, Some(0)),
                (LOCAL_INJECTION, Some(2)),
                (STRAY, Some(1)),
                ("XfrmInStateProtoError", Some(3)),
            ]
        );
        assert_eq!(drops[1].bytes, Some(120));
    }

    #[test]
    fn missing_counter_is_none_rather_than_zero() {
        let drops = collect_counters(BTreeMap::new(), None);
        assert_eq!(
            packets(&drops),
            [(BLOCK_POLICY, None), (LOCAL_INJECTION, None), (STRAY, None)]
        );
    }
}
