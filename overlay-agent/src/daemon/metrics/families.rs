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
        "Release of the agent.";
    NODE: Info "overlay_node" "" ["node", "role"]
        "Name and role of this node; absent while the host is in no cluster.";
    STATE: Gauge "overlay_state" "" ["state"]
        "1 for the part that this host has in a cluster, 0 for the others.";
    START_TIME: Gauge "overlay_start_time" "seconds" []
        "Start of the agent, since the Unix epoch.";
    TIME: Gauge "overlay_time" "seconds" []
        "Clock of the host, since the Unix epoch.";
    PROBLEMS: Gauge "overlay_problems" "" ["severity"]
        "Problems that `overlay status` shows now.";

    PEER_SENT_PACKETS: Counter "overlay_peer_sent" "packets" ["peer"]
        "Frames of containers that were sent to a peer; a GSO packet counts as one.";
    PEER_SENT_BYTES: Counter "overlay_peer_sent" "bytes" ["peer"]
        "Bytes of these frames, without the outer headers.";
    PEER_RECEIVED_PACKETS: Counter "overlay_peer_received" "packets" ["peer"]
        "Frames for containers that a peer sent; a GRO packet counts as one.";
    PEER_RECEIVED_BYTES: Counter "overlay_peer_received" "bytes" ["peer"]
        "Bytes of these frames, without the outer headers.";

    NETWORK_SENT_PACKETS: Counter "overlay_network_sent" "packets" ["network"]
        "Packets that containers of this node sent into a network, since the first scrape.";
    NETWORK_SENT_BYTES: Counter "overlay_network_sent" "bytes" ["network"]
        "Bytes of these packets.";
    NETWORK_RECEIVED_PACKETS: Counter "overlay_network_received" "packets" ["network"]
        "Packets that containers of this node got from a network, since the first scrape.";
    NETWORK_RECEIVED_BYTES: Counter "overlay_network_received" "bytes" ["network"]
        "Bytes of these packets.";
    NETWORK_ENDPOINTS: Gauge "overlay_network_endpoints" "" ["network"]
        "Endpoints of this node in a network.";
    NETWORK_ENCRYPTED: Gauge "overlay_network_encrypted" "" ["network"]
        "1 if the network is encrypted, 0 if it is plain.";
    NETWORK_CLOSED: Gauge "overlay_network_closed" "" ["network"]
        "1 if the network carries nothing on this node; `overlay status` says why.";

    SERVICE_BACKENDS: Gauge "overlay_service_backends" "" ["network", "service", "state"]
        "Endpoints behind a service, in networks of this node's endpoints.";
    SERVICE_CONNECTIONS: Counter "overlay_service" "connections" ["network", "service", "endpoint", "host"]
        "Connections that clients of this node have opened to a backend; absent before the first.";
    SERVICE_OPEN: Gauge "overlay_service_open" "connections" ["network", "service", "endpoint", "host"]
        "Those of them that TCP has not ended, or by which UDP has sent lately.";

    DECRYPTED_PACKETS: Counter "overlay_decrypted" "packets" ["cpu"]
        "Packets that a processor got from IPsec; a GRO packet counts as one.";
    DECRYPTED_BYTES: Counter "overlay_decrypted" "bytes" ["cpu"]
        "Bytes of these packets. Where one processor has nearly all, `overlay doctor` says what helps.";

    DROPPED: Counter "overlay_dropped" "packets" ["layer", "reason", "direction"]
        "Dropped packets, by the reasons of `overlay status`.";

    EPOCH: Gauge "overlay_epoch" "" []
        "Number of the key epoch that traffic belongs to.";
    EPOCH_AGE: Gauge "overlay_epoch_age" "seconds" []
        "Time since the last rotation of keys began.";
    ROTATION_INTERVAL: Gauge "overlay_rotation_interval" "seconds" []
        "Time from one rotation of keys to the next, as the cluster's policy says.";
    ROTATION_PHASE: Gauge "overlay_rotation_phase_duration" "seconds" []
        "How long the present phase of a rotation has taken; 0 while none is under way.";
    ROTATION_LAGGING: Gauge "overlay_rotation_lagging" "" ["node"]
        "1 for each node that is not ready in the newest epoch; only the leading manager knows.";
    PEER_CLOSED: Gauge "overlay_peer_closed" "" ["peer"]
        "1 if encrypted networks are closed to the peer, because it has no live SAs with this node.";
    PEER_SA_EPOCH: Gauge "overlay_peer_sa_epoch" "" ["peer"]
        "Epoch of the SAs that carry the traffic to a peer.";
    PEER_SA_AGE: Gauge "overlay_peer_sa_age" "seconds" ["peer"]
        "How long this node has been sending in these SAs.";
    PEER_SA_SEQUENCE: Gauge "overlay_peer_sa_sequence" "ratio" ["peer"]
        "Used part of the sequence numbers, of the SA to the peer that used most.";
    PEER_SA_BYTES: Gauge "overlay_peer_sa_volume" "ratio" ["peer"]
        "Used part of the bytes after which an SA ends, if one SA carried all traffic to the peer.";

    PATH_UP: Gauge "overlay_path_up" "" ["peer", "network"]
        "1 if the peer answers probes on the data path of plain or encrypted networks, 0 if not; absent while the node is down.";
    PATH_LOSS: Gauge "overlay_path_loss" "ratio" ["peer", "network"]
        "Part of the latest probes that got no answer.";
    PATH_ROUND_TRIP: Gauge "overlay_path_round_trip" "seconds" ["peer", "network"]
        "Time of the latest probe, there and back.";

    PASSES: Histogram "overlay_reconciler_pass" "seconds" ["pass"]
        "Time that the reconciler took to follow a change, or to check the whole data path.";
    REPAIRS: Counter "overlay_reconciler_repairs" "" []
        "Repairs of what other software changed.";

    NODES: Gauge "overlay_nodes" "" ["state"]
        "Nodes of the cluster, as gossip sees them.";
    GOSSIP_SENT: Counter "overlay_gossip_sent" "messages" []
        "Messages of gossip that were sent to other nodes.";
    GOSSIP_RECEIVED: Counter "overlay_gossip_received" "messages" []
        "Messages of gossip that other nodes sent and this one accepted.";
    GOSSIP_REFUSED: Counter "overlay_gossip_refused" "messages" ["reason"]
        "Messages of gossip that were refused, by the reasons of `overlay status`.";
    GOSSIP_UNSENT: Counter "overlay_gossip_unsent" "messages" []
        "Messages of gossip that could not be sent.";

    MANAGERS: Gauge "overlay_managers" "" []
        "Managers of the cluster.";
    MANAGERS_REACHABLE: Gauge "overlay_managers_reachable" "" []
        "Managers that this node reaches, itself included.";
    MANAGERS_QUORUM: Gauge "overlay_managers_quorum" "" []
        "1 if the managers can decide, as far as this node knows.";
    MANAGER_LEADS: Gauge "overlay_manager_leads" "" []
        "1 on the manager that leads, 0 on the others.";
    MANAGER_VOTERS: Gauge "overlay_manager_voters" "" []
        "Managers with a vote; only managers know.";
    MANAGER_LOG: Gauge "overlay_manager_log_index" "" []
        "Last entry of this manager's log.";
    MANAGER_APPLIED: Gauge "overlay_manager_applied_index" "" []
        "Last entry of the log that is in force on this manager.";

    MAP_ENTRIES: Gauge "overlay_map_entries" "" ["map"]
        "Entries of a BPF map, as the reconciler left it.";
    MAP_CAPACITY: Gauge "overlay_map_capacity" "" ["map"]
        "Entries that a BPF map can have.";
}
