//! Lets the kernel remember the way of what this node sends encrypted, as long as connection tracking is
//! known to have an entry for each slot and lane.
//!
//! The lease ends by itself: should no agent renew it, packets take the way without connection tracking.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use overlay_core::dataplane::{
    objects::{FlowTable, Objects, PeerEntry},
    step::from_mapped_bytes,
};
use overlay_ebpf::packet::flow::lane_port;

use super::{
    bpf,
    conntrack::{self, Flow},
    firewall,
    host::{Host, HostError, Programs},
};

/// Shorter than the time for which an entry stays when its traffic ends (`flow_offload_fixup_ct`,
/// net/netfilter/nf_flow_table_core.c: 90 s with the kernel's settings).
const LEASE: Duration = Duration::from_secs(60);

/// The flows in which a node sends to a peer.
fn flows(peer: &PeerEntry, port: u16) -> impl Iterator<Item = Flow> {
    let [source, destination]: [IpAddr; 2] = [&peer.local_vtep, &peer.vtep].map(from_mapped_bytes);
    let slot = u16::from(peer.tx.slot) << 4;
    (0..u16::from(peer.tx.lanes)).map(move |lane| Flow {
        source: (source, lane_port(slot | lane)),
        destination: (destination, port),
    })
}

impl Host {
    pub(super) async fn set_flow_table(&mut self) -> Result<(), HostError> {
        let set = firewall::set_flow_table().await;
        self.flows.refused = set.is_err().then(Instant::now);
        Ok(set?)
    }

    /// Renews the lease for the peers of `objects`, which are in the kernel. Without the table there is none.
    pub async fn renew_flow_lease(&mut self, objects: &Objects) {
        let (Some(FlowTable::Installed), Some(config)) =
            (&objects.flow_table, &objects.maps.config)
        else {
            return self.end_flow_lease();
        };
        let peers = objects.maps.peers.values();
        let end = bpf::since_boot() + LEASE;
        match conntrack::know(peers.flat_map(|peer| flows(peer, config.port))).await {
            Ok(()) => self.set_flow_lease(end),
            Err(error) => {
                tracing::debug!(%error, "failed to create conntrack entries; encrypted traffic bypasses the flowtable");
                self.end_flow_lease();
            }
        }
    }

    /// Has connection tracking know the flows to `peers`, who are about to open. Else the lease ends.
    pub(super) async fn know_flows(&mut self, peers: impl Iterator<Item = &PeerEntry>) {
        if !self.flows.leased {
            return;
        }
        let port = self.port;
        if let Err(error) = conntrack::know(peers.flat_map(|peer| flows(peer, port))).await {
            tracing::debug!(%error, "failed to create conntrack entries; encrypted traffic bypasses the flowtable");
            self.end_flow_lease();
        }
    }

    fn end_flow_lease(&mut self) {
        if self.flows.leased {
            self.set_flow_lease(Duration::ZERO);
        }
    }

    fn set_flow_lease(&mut self, end: Duration) {
        let Programs::Owned(bpf) = &mut self.programs else {
            return;
        };
        let until = u64::try_from(end.as_nanos()).unwrap_or(0);
        match bpf.change_maps(|maps| maps.flow_lease.set(until)) {
            Ok(()) => self.flows.leased = until > 0,
            Err(error) => {
                tracing::warn!(%error, "failed to update the flowtable lease; the previous lease expires within a minute")
            }
        }
    }
}
