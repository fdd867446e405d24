//! Maintains the flow lease, which allows outbound encrypted traffic to use the nftables flowtable.
//! The lease is granted only while conntrack is known to have an entry for each SA lane (one of the
//! parallel outbound SAs) of each peer's current key slot.
//!
//! If the agent stops renewing the lease, it expires, and packets take the slower path that does
//! not depend on conntrack.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use overlay_dataplane::{
    audit::FLOW_LEASE_RENEWAL_INTERVAL,
    objects::{FlowTable, Objects, PeerEntry},
    step::from_mapped_bytes,
};
use overlay_ebpf::{abi::PeerKey, packet::flow::lane_port};
use overlay_firewall as firewall;
use overlay_primitives::shared_map::SharedMap;

use super::conntrack::{self, Flow};
use crate::{
    bpf,
    host::{BpfAccess, Host, HostError},
};

/// Must be shorter than the lifetime of an idle conntrack entry, which is 90 s with default kernel
/// settings (`flow_offload_fixup_ct`, net/netfilter/nf_flow_table_core.c).
const LEASE_DURATION: Duration = Duration::from_secs(60);
// A renewal may have to wait for other audits.
const _: () = assert!(FLOW_LEASE_RENEWAL_INTERVAL.as_secs() + 15 <= LEASE_DURATION.as_secs());

/// Returns the UDP flows from this node to a peer, one for each SA lane of the current key slot.
fn peer_flows(peer: &PeerEntry, port: u16, is_on_loopback: bool) -> impl Iterator<Item = Flow> {
    let [source, destination]: [IpAddr; 2] = [&peer.local_vtep, &peer.vtep].map(from_mapped_bytes);
    let slot = u16::from(peer.tx.slot) << 4;
    (0..u16::from(peer.tx.lanes)).map(move |lane| Flow {
        source: (source, lane_port(slot | lane)),
        destination: (destination, port),
        is_on_loopback,
    })
}

/// Returns the VXLAN port if the flowtable is installed.
fn offloaded_port(objects: &Objects) -> Option<u16> {
    let config = objects.maps.config.as_ref()?;
    objects.has_usable_flow_table().then_some(config.port)
}

/// Creates or refreshes the conntrack entries for `peers`. Returns whether that succeeded.
async fn create_entries(
    peers: impl Iterator<Item = &PeerEntry>,
    port: u16,
    is_on_loopback: bool,
) -> bool {
    let flows = peers.flat_map(|peer| peer_flows(peer, port, is_on_loopback));
    let created = conntrack::create_entries(flows).await;
    created.inspect_err(|error| tracing::debug!(%error, "failed to create conntrack entries; encrypted traffic bypasses the flowtable"))
        .is_ok()
}

/// Proof that the conntrack entries of some peers were refreshed, and last until `expiry`.
pub struct LeaseRenewal {
    peers: SharedMap<PeerKey, PeerEntry>,
    expiry: Duration,
}

impl LeaseRenewal {
    /// Refreshes the conntrack entries for the peers in `objects`. Returns `None` if the flowtable
    /// is not installed or the refresh fails.
    pub async fn prepare(objects: &Objects) -> Option<Self> {
        let (port, peers) = (offloaded_port(objects)?, objects.maps.peers.clone());
        let expiry = bpf::monotonic_now() + LEASE_DURATION;
        let is_on_loopback = objects.has_flow_table_on_loopback();
        let is_refreshed = create_entries(peers.values(), port, is_on_loopback).await;
        is_refreshed.then_some(Self { peers, expiry })
    }
}

impl Host {
    pub(crate) async fn set_flow_table(&mut self, table: &FlowTable) -> Result<(), HostError> {
        let result = firewall::set_flow_table(table).await;
        self.flow_lease.rejected_at = result.is_err().then(Instant::now);
        Ok(result?)
    }

    /// Refreshes the conntrack entries for the peers in `objects`, the installed kernel state, and
    /// extends the lease. Revokes the lease if the flowtable is not installed or the refresh fails.
    pub async fn renew_flow_lease(&mut self, objects: &Objects) {
        let renewal = LeaseRenewal::prepare(objects).await;
        self.finish_flow_lease_renewal(renewal, objects).await;
    }

    /// Extends the lease, or revokes it if `renewal` is `None`. `objects` is the installed kernel
    /// state, which may have changed since the renewal was prepared.
    pub async fn finish_flow_lease_renewal(
        &mut self,
        renewal: Option<LeaseRenewal>,
        objects: &Objects,
    ) {
        let (Some(renewal), Some(port)) = (renewal, offloaded_port(objects)) else {
            return self.revoke_flow_lease();
        };
        let changed = renewal.peers.diff(&objects.maps.peers);
        let is_on_loopback = objects.has_flow_table_on_loopback();
        match create_entries(changed.filter_map(|it| it.new), port, is_on_loopback).await {
            true => self.set_flow_lease(renewal.expiry),
            false => self.revoke_flow_lease(),
        }
    }

    /// Revokes the lease if the flowtable is not installed.
    pub fn revoke_unusable_flow_lease(&mut self, objects: &Objects) {
        if offloaded_port(objects).is_none() {
            self.revoke_flow_lease();
        }
    }

    /// Creates the conntrack entries for peers to which this node is about to send encrypted
    /// traffic. Revokes the flow lease if that fails.
    pub(crate) async fn create_conntrack_entries(
        &mut self,
        peers: impl Iterator<Item = &PeerEntry>,
    ) {
        let is_on_loopback = self.flow_lease.needs_loopback();
        if self.flow_lease.leased && !create_entries(peers, self.port, is_on_loopback).await {
            self.revoke_flow_lease();
        }
    }

    fn revoke_flow_lease(&mut self) {
        if self.flow_lease.leased {
            self.set_flow_lease(Duration::ZERO);
        }
    }

    fn set_flow_lease(&mut self, expiry: Duration) {
        let BpfAccess::Owned(bpf) = &mut self.programs else {
            return;
        };
        let until = u64::try_from(expiry.as_nanos()).unwrap_or(0);
        match bpf.change_maps(|maps| maps.set_flow_lease(until)) {
            Ok(()) => self.flow_lease.leased = until > 0,
            Err(error) => {
                tracing::warn!(%error, "failed to update the flowtable lease; the previous lease expires within a minute")
            }
        }
    }
}
