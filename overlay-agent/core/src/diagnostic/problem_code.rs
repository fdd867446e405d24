//! The codes of problems.
//!
//! To add a code, add a row with its [`Scope`](super::Scope). Then update `docs/reference/codes.md` with
//! `cargo test -p overlay-agent --lib -- --ignored write_reference`. A released code keeps its name and its meaning.

super::code::codes! {
    /// The stable identifier of the kind of a problem.
    pub struct ProblemCode {
        // The agent
        AGENT_START_FAILED = "agent_start_failed", Any, "The agent cannot start the node from its stored state.";
        STATE_WRITE_FAILED = "state_write_failed", Node, "The agent cannot write the node's state to disk.";
        COUNTERS_UNREADABLE = "counters_unreadable", Any, "The agent cannot read drop counters from the kernel.";
        METRICS_UNAVAILABLE = "metrics_unavailable", Node, "The agent cannot listen on the address in `metrics.listen`.";

        // Membership and managers
        NODE_REMOVED = "node_removed", Node, "The managers have removed or evicted this node.";
        NODE_ADDRESS_STALE = "node_address_stale", Any, "The host has a new address, and the managers have not accepted it.";
        GOSSIP_BLOCKED = "gossip_blocked", Node, "Nodes respond on the TCP control port, but not on the UDP port.";
        MANAGERS_UNREACHABLE = "managers_unreachable", Node, "This node cannot get the cluster state from any manager.";
        NO_QUORUM = "no_quorum", Node, "Too few managers are reachable for a quorum, so the cluster state cannot change.";
        MANAGER_ROLE_FAILED = "manager_role_failed", Node, "This node cannot start or stop its manager as its role requires.";
        MANAGER_STOPPED = "manager_stopped", Node, "Raft has stopped on this manager, usually because of a disk error.";
        MANAGER_VOTE_PENDING = "manager_vote_pending", Node, "A manager cannot gain or lose its Raft vote while too few managers respond.";
        MANAGER_CLOCK_SKEW = "manager_clock_skew", Node, "The clock of a manager differs from the clocks of the majority.";
        TWO_MANAGERS = "two_managers", Node, "The cluster has two voting managers, so it loses its quorum if either one fails.";

        // Keys
        EPOCH_SECRETS_UNAVAILABLE = "epoch_secrets_unavailable", Node, "This node cannot get the secrets of a key epoch from the managers.";
        NODE_CLONED = "node_cloned", Node, "Another agent runs with the identity of this node.";
        NODE_STATE_OUTDATED = "node_state_outdated", Node, "This node was started from an old copy of its state.";
        PEER_CLONED = "peer_cloned", Node, "Two agents run with the identity of a peer.";
        PEER_KEY_INVALID = "peer_key_invalid", Node, "A peer published an invalid ephemeral key.";
        MANAGER_STATE_OUTDATED = "manager_state_outdated", Node, "The managers were started from an old copy of their state.";
        EPOCH_SECRETS_CONFLICT = "epoch_secrets_conflict", Node, "The managers offer two different secrets for one epoch.";
        TOO_MANY_EPOCHS = "too_many_epochs", Node, "The cluster state lists more epochs than this release supports.";
        SA_INSTALL_FAILED = "sa_install_failed", Node, "The kernel repeatedly rejected the SAs of a peer.";
        SA_MISSING = "sa_missing", Node, "A peer shares an encrypted network with this node, but has no SA.";
        SA_UNSAFE = "sa_unsafe", Node, "The agent does not install or keep an SA, because its key or settings conflict with an earlier SA.";
        SA_FOREIGN = "sa_foreign", Node, "The kernel has an SA with one of the overlay's SPIs and an unknown key.";
        TRANSMIT_SLOT_MISSING = "transmit_slot_missing", Node, "No outbound SA is selected for a peer.";

        // The host
        VTEP_UNASSIGNED = "vtep_unassigned", Node, "No device has the VTEP address of this node.";
        XFRM_CONFLICT = "xfrm_conflict", Node, "An XFRM policy or SA of other software affects the overlay.";
        ESP_PORT_SHARED = "esp_port_shared", Node, "Other software uses the UDP port in `esp_in_udp_port`.";
        MARK_SHARED = "mark_shared", Node, "The configured packet mark shares bits with the marks of other software.";
        NFT_MISSING = "nft_missing", Node, "The `nft` command is not installed.";
        FIREWALL_TABLE_OWNED = "firewall_table_owned", Node, "An nftables table that other software owns can drop the overlay's packets.";
        MODULE_FORBIDDEN = "module_forbidden", Node, "The host forbids a kernel module that every network needs.";
        IPV6_UNAVAILABLE = "ipv6_unavailable", Node, "A peer has an IPv6 VTEP, and IPv6 is disabled in this kernel.";
        XDP_UNAVAILABLE = "xdp_unavailable", Node, "The driver of an underlay device rejected the XDP program.";
        MAP_SIZES_DIFFER = "map_sizes_differ", Node, "The configured map sizes differ from those of the loaded BPF maps.";
        DATA_PLANE_FAILED = "data_plane_failed", Any, "The agent cannot read or update the kernel's state.";
        KERNEL_CHANGE_FAILED = "kernel_change_failed", Any, "One change to the kernel failed, or depends on a change that failed.";
        KERNEL_CHANGE_REVERTED = "kernel_change_reverted", Any, "Other software keeps reverting a change to the kernel.";

        // Paths to peers
        PEER_ROUTE_MISSING = "peer_route_missing", Node, "The host has no route to the VTEP of a peer.";
        PEER_DEVICE_UNSUPPORTED = "peer_device_unsupported", Node, "The route to a peer uses a device that cannot carry the overlay's packets.";
        RP_FILTER_STRICT = "rp_filter_strict", Node, "Strict reverse-path filtering drops encrypted traffic.";
        XFRM_DISABLED = "xfrm_disabled", Node, "`disable_xfrm` is set on the device that the route to a peer uses.";
        PATH_BLOCKED = "path_blocked", Node, "A peer does not respond to probes over VXLAN or ESP.";
        PATH_CLOSED = "path_closed", Node, "This node sends no traffic to a peer, for example because the two nodes have no \
             shared keys.";
        PATH_MTU_TOO_SMALL = "path_mtu_too_small", Node, "The path to a peer drops packets that containers must be able to send.";

        // Networks, endpoints and services
        NETWORK_ROUTE_OVERLAP = "network_route_overlap", Subjects, "The subnet of a network overlaps a route of the host.";
        NETWORK_VNI_SHARED = "network_vni_shared", Subjects, "A VXLAN device of other software has the VNI and UDP port of a network.";
        NETWORK_IPSEC_UNAVAILABLE = "network_ipsec_unavailable", Subjects, "An encrypted network is closed because the kernel lacks IPsec.";
        NETWORK_MODULE_FORBIDDEN = "network_module_forbidden", Subjects, "The network is encrypted, and the host forbids a kernel module that IPsec needs.";
        NETWORK_EGRESS_BLOCKED = "network_egress_blocked", Subjects, "The host's firewall blocks egress for the whole network.";
        NETWORK_NFT_MISSING = "network_nft_missing", Subjects, "An encrypted network is closed because the `nft` command is not installed.";
        NETWORK_XFRM_CONFLICT = "network_xfrm_conflict", Subjects, "An encrypted network is closed because XFRM policies of other software would bypass encryption.";
        NETWORK_FLOOD_LIMIT = "network_flood_limit", Subjects, "A network is closed because it replicates broadcasts to too many targets.";
        NETWORK_MTU_INVALID = "network_mtu_invalid", Subjects, "A network is closed because its MTU is unknown or does not fit the underlay.";
        GATEWAY_FAILED = "gateway_failed", Any, "The agent cannot create or remove a gateway.";
        OWNED_SUBNETS_STALE = "owned_subnets_stale", Any, "The agent cannot report to the managers which subnets the local endpoints own.";
        ENDPOINT_NETNS_MISSING = "endpoint_netns_missing", Subjects, "The network namespace of an endpoint does not exist.";
        ENDPOINT_IPV6_DISABLED = "endpoint_ipv6_disabled", Subjects, "The MTU of an endpoint is too small for IPv6.";
        ENDPOINT_REJECTED = "endpoint_rejected", Subjects, "Another node announced an endpoint with an address that it may not use.";
        SERVICE_BACKENDS_FULL = "service_backends_full", Any, "The BPF map of backends is full, so some services lack backends.";
        SERVICE_PORTS_FULL = "service_ports_full", Any, "The BPF maps of services are full, so the host's rules handle some services.";
        SERVICE_CONNECTIONS_FULL = "service_connections_full", Node, "The BPF map of connections was full, and new connections to services were rejected.";

        // Docker
        DOCKER_IPV6_ONLY_UNSUPPORTED = "docker_ipv6_only_unsupported", Subjects, "This version of Docker cannot create an IPv6-only network.";
        DOCKER_NETWORK_MISSING = "docker_network_missing", Any, "Docker failed to create a network of the cluster.";
        DOCKER_NETWORK_UNUSABLE = "docker_network_unusable", Any, "A Docker network uses the overlay's driver, but is not a network of the cluster.";
        DOCKER_NETWORK_NAME_TAKEN = "docker_network_name_taken", Subjects, "Docker has a different network with the name of a network of the cluster.";
        DOCKER_NETWORK_SUBNET_TAKEN = "docker_network_subnet_taken", Subjects, "A Docker network has the subnet of another network of the cluster.";
        DOCKER_INTERFACE_MISSING = "docker_interface_missing", Subjects, "A running container has lost its interface.";
        DOCKER_RESTART_FAILED = "docker_restart_failed", Any, "A container with a restart policy does not start.";

        // Kubernetes
        KUBERNETES_CONFIG_INVALID = "kubernetes_config_invalid", Node, "The agent cannot find its Node name or the API server.";
        KUBERNETES_API_UNREACHABLE = "kubernetes_api_unreachable", Node, "A request to the API server failed.";
        KUBERNETES_OBJECT_MISSING = "kubernetes_object_missing", Node, "An object from `overlay.yaml` does not exist.";
        KUBERNETES_CLUSTER_PENDING = "kubernetes_cluster_pending", Node, "No node has initialised the overlay's cluster yet.";
        KUBERNETES_CLUSTER_MISMATCH = "kubernetes_cluster_mismatch", Node, "The join Secret belongs to a different cluster.";
        KUBERNETES_MANAGER_TOKEN_MISSING = "kubernetes_manager_token_missing", Node, "The node needs the managers' token to write to the API server, and does not have it.";
        KUBERNETES_NO_LEADER = "kubernetes_no_leader", Node, "The managers of the overlay's cluster have no leader.";
        KUBERNETES_NODE_ADDRESS_MISSING = "kubernetes_node_address_missing", Node, "The Node object has no address.";
        KUBERNETES_NETWORK_FAILED = "kubernetes_network_failed", Any, "The agent cannot create the pod network.";
        KUBERNETES_NETWORK_MISMATCH = "kubernetes_network_mismatch", Any, "The pod network differs from the settings in `overlay.yaml`.";
        KUBERNETES_SERVICE_CIDR_UNKNOWN = "kubernetes_service_cidr_unknown", Node, "The Service CIDR is unknown.";
        KUBERNETES_POLICIES_IGNORED = "kubernetes_policies_ignored", Any, "NetworkPolicies exist, and the overlay does not enforce them.";
        KUBERNETES_SYNC_FAILED = "kubernetes_sync_failed", Any, "Another step of the Kubernetes integration failed.";

        // Views of the whole cluster
        HOST_OUTDATED = "host_outdated", Node, "A host runs a release that does not support cluster-wide queries.";
        HOST_REFUSED = "host_refused", Node, "A host refuses connections to its control port.";
        HOST_SLOW = "host_slow", Node, "A host responds too slowly.";
        HOST_UNREACHABLE = "host_unreachable", Node, "A host does not respond.";
        HOST_QUERY_FAILED = "host_query_failed", Node, "A host responded to a query with an error.";
        LINK_SATURATED = "link_saturated", Node, "An underlay device is close to its link speed.";
        QUEUE_DROPS = "queue_drops", Node, "The queues of an underlay device drop packets.";
        CPU_SATURATED = "cpu_saturated", Node, "One CPU spends most of its time in soft interrupts.";
        FLOWS_TRUNCATED = "flows_truncated", Node, "A host has more matching flows than it reports, so the list is incomplete.";
        FLOWS_UNCOUNTED = "flows_uncounted", Node, "The flow table of a host is full, so the rates that it reports are too low.";
        NETWORKS_HIDDEN = "networks_hidden", Subjects, "Other hosts hide some networks from this worker.";
        PROBLEM_HIDDEN = "problem_hidden", Node, "A host has a problem whose details this worker may not see.";
    }
}
