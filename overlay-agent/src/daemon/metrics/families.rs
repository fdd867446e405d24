//! Every family of metrics: its name, type, unit, labels, and what it says. The endpoint, the reference in
//! the documentation and the tests of dashboard and rules go by this list.

/// How the values of a family are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FamilyKind {
    /// It only rises, and begins again at 0 when what counts it does.
    Counter,
    Gauge,
    Histogram,
    /// Always 1: the labels say it.
    Info,
}

impl FamilyKind {
    pub const fn name(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
            Self::Info => "info",
        }
    }
}

/// A family of metrics.
#[derive(Debug, PartialEq, Eq)]
pub struct Family {
    pub kind: FamilyKind,
    /// Without the unit and what a type adds.
    pub name: &'static str,
    /// Empty for numbers of nothing in particular.
    pub unit: &'static str,
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

impl Family {
    /// The name in queries; a histogram adds `_bucket`, `_sum` and `_count`.
    pub fn exposed(&self) -> String {
        let mut name = self.name.to_owned();
        if !self.unit.is_empty() {
            name += "_";
            name += self.unit;
        }
        match self.kind {
            FamilyKind::Counter => name + "_total",
            FamilyKind::Info => name + "_info",
            FamilyKind::Gauge | FamilyKind::Histogram => name,
        }
    }
}

macro_rules! families {
    ($($constant:ident: $kind:ident $name:literal $unit:literal [$($label:literal),*] $help:literal;)+) => {
        $(pub const $constant: Family = Family {
            kind: FamilyKind::$kind,
            name: $name,
            unit: $unit,
            labels: &[$($label),*],
            help: $help,
        };)+

        pub const ALL: &[Family] = &[$($constant,)+];
    };
}

families! {
    BUILD: Info "overlay_build" "" ["version"]
        "Version of the agent.";
    NODE: Info "overlay_node" "" ["node", "role"]
        "Name and role of this node. Absent while the host is not in a cluster.";
    STATE: Gauge "overlay_state" "" ["state"]
        "Cluster membership state of this host: 1 for the current state, 0 for all others.";
    START_TIME: Gauge "overlay_start_time" "seconds" []
        "Start time of the agent, in seconds since the Unix epoch.";
    TIME: Gauge "overlay_time" "seconds" []
        "Current time on the host's clock, in seconds since the Unix epoch.";
    PROBLEMS: Gauge "overlay_problems" "" ["severity"]
        "Number of problems that `overlay status` currently reports.";

    PEER_SENT_PACKETS: Counter "overlay_peer_sent" "packets" ["peer"]
        "Container frames sent to the peer. A GSO packet counts as one frame.";
    PEER_SENT_BYTES: Counter "overlay_peer_sent" "bytes" ["peer"]
        "Bytes of container frames sent to the peer, excluding the outer headers.";
    PEER_RECEIVED_PACKETS: Counter "overlay_peer_received" "packets" ["peer"]
        "Container frames received from the peer. A GRO packet counts as one frame.";
    PEER_RECEIVED_BYTES: Counter "overlay_peer_received" "bytes" ["peer"]
        "Bytes of container frames received from the peer, excluding the outer headers.";

    NETWORK_SENT_PACKETS: Counter "overlay_network_sent" "packets" ["network"]
        "Packets that this node's containers sent on the network since the first scrape.";
    NETWORK_SENT_BYTES: Counter "overlay_network_sent" "bytes" ["network"]
        "Bytes that this node's containers sent on the network since the first scrape.";
    NETWORK_RECEIVED_PACKETS: Counter "overlay_network_received" "packets" ["network"]
        "Packets that this node's containers received on the network since the first scrape.";
    NETWORK_RECEIVED_BYTES: Counter "overlay_network_received" "bytes" ["network"]
        "Bytes that this node's containers received on the network since the first scrape.";
    NETWORK_ENDPOINTS: Gauge "overlay_network_endpoints" "" ["network"]
        "Number of endpoints that this node has in the network.";
    NETWORK_ENCRYPTED: Gauge "overlay_network_encrypted" "" ["network"]
        "1 if the network is encrypted, 0 if it is unencrypted.";
    NETWORK_CLOSED: Gauge "overlay_network_closed" "" ["network"]
        "1 if the network is closed on this node, so its traffic is dropped. `overlay status` shows the reason.";

    SERVICE_BACKENDS: Gauge "overlay_service_backends" "" ["network", "service", "state"]
        "Number of backends of the service, by state. Covers only networks in which this node has endpoints.";
    SERVICE_CONNECTIONS: Counter "overlay_service" "connections" ["network", "service", "endpoint", "host"]
        "Connections that clients on this node have opened to the backend. Absent until the first connection.";
    SERVICE_OPEN: Gauge "overlay_service_open" "connections" ["network", "service", "endpoint", "host"]
        "Open connections from clients on this node to the backend: TCP connections that are not closed, and UDP flows with recent traffic.";

    DECRYPTED_PACKETS: Counter "overlay_decrypted" "packets" ["cpu"]
        "Packets that IPsec decrypted, by CPU. A GRO packet counts as one packet.";
    DECRYPTED_BYTES: Counter "overlay_decrypted" "bytes" ["cpu"]
        "Bytes that IPsec decrypted, by CPU. If one CPU handles almost all of them, run `overlay doctor` for advice.";

    DROPPED: Counter "overlay_dropped" "packets" ["layer", "reason", "direction"]
        "Dropped packets, by the drop reasons that `overlay status` shows.";

    EPOCH: Gauge "overlay_epoch" "" []
        "Number of the key epoch that traffic currently uses.";
    EPOCH_AGE: Gauge "overlay_epoch_age" "seconds" []
        "Time since the last key rotation started.";
    ROTATION_INTERVAL: Gauge "overlay_rotation_interval" "seconds" []
        "Interval between key rotations, as set in the cluster's key policy.";
    ROTATION_PHASE: Gauge "overlay_rotation_phase_duration" "seconds" []
        "Time spent in the current phase of a key rotation, or 0 if no rotation is in progress.";
    ROTATION_LAGGING: Gauge "overlay_rotation_lagging" "" ["node"]
        "1 for each node that is not ready for the newest key epoch. Only the leader reports this metric.";
    PEER_CLOSED: Gauge "overlay_peer_closed" "" ["peer"]
        "1 if this node has no live IPsec security associations (SAs) with the peer, so traffic to the peer on encrypted networks is dropped.";
    PEER_SA_EPOCH: Gauge "overlay_peer_sa_epoch" "" ["peer"]
        "Key epoch of the SAs that carry traffic to the peer.";
    PEER_SA_AGE: Gauge "overlay_peer_sa_age" "seconds" ["peer"]
        "Time since this node started sending to the peer with the current SAs.";
    PEER_SA_SEQUENCE: Gauge "overlay_peer_sa_sequence" "ratio" ["peer"]
        "Fraction of the sequence numbers that the most-used SA to the peer has consumed.";
    PEER_SA_BYTES: Gauge "overlay_peer_sa_volume" "ratio" ["peer"]
        "Fraction of an SA's byte limit that has been consumed, assuming that a single SA carried all traffic to the peer.";

    PATH_UP: Gauge "overlay_path_up" "" ["peer", "network"]
        "1 if the peer responds to data-plane probes, 0 if not. The `network` label is `plain` (unencrypted) or `encrypted`. Absent while the peer is down.";
    PATH_LOSS: Gauge "overlay_path_loss" "ratio" ["peer", "network"]
        "Fraction of recent probes to the peer that received no response.";
    PATH_ROUND_TRIP: Gauge "overlay_path_round_trip" "seconds" ["peer", "network"]
        "Round-trip time of the latest probe to the peer.";

    PASSES: Histogram "overlay_reconciler_pass" "seconds" ["pass"]
        "Duration of reconciler passes. A `follow` pass applies a change, and a `check` pass verifies the whole data plane.";
    REPAIRS: Counter "overlay_reconciler_repairs" "" []
        "Number of times the reconciler repaired data-plane state that other software had changed.";

    NODES: Gauge "overlay_nodes" "" ["state"]
        "Number of nodes in the cluster, by their state according to gossip.";
    GOSSIP_SENT: Counter "overlay_gossip_sent" "messages" []
        "Gossip messages sent to other nodes.";
    GOSSIP_RECEIVED: Counter "overlay_gossip_received" "messages" []
        "Gossip messages received from other nodes and accepted.";
    GOSSIP_REFUSED: Counter "overlay_gossip_refused" "messages" ["reason"]
        "Gossip messages rejected, by the reasons that `overlay status` shows.";
    GOSSIP_UNSENT: Counter "overlay_gossip_unsent" "messages" []
        "Gossip messages that could not be sent.";

    MANAGERS: Gauge "overlay_managers" "" []
        "Number of managers in the cluster.";
    MANAGERS_REACHABLE: Gauge "overlay_managers_reachable" "" []
        "Number of managers that this node can reach, including itself if it is a manager.";
    MANAGERS_QUORUM: Gauge "overlay_managers_quorum" "" []
        "1 if the managers have a quorum, as seen from this node.";
    MANAGER_LEADS: Gauge "overlay_manager_leads" "" []
        "1 on the Raft leader, 0 on the other managers.";
    MANAGER_VOTERS: Gauge "overlay_manager_voters" "" []
        "Number of managers that are Raft voters. Only managers report this metric.";
    MANAGER_LOG: Gauge "overlay_manager_log_index" "" []
        "Index of the last entry in this manager's Raft log.";
    MANAGER_APPLIED: Gauge "overlay_manager_applied_index" "" []
        "Index of the last Raft log entry that this manager has applied.";

    MAP_ENTRIES: Gauge "overlay_map_entries" "" ["map"]
        "Number of entries in the BPF map after the last reconciler pass.";
    MAP_CAPACITY: Gauge "overlay_map_capacity" "" ["map"]
        "Maximum number of entries in the BPF map.";
}
