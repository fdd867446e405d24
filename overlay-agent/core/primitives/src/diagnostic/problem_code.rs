//! The table of problems. Each kind is declared once, with its stable code, its severity, its remedy,
//! and the causes that hide it.
//!
//! An entry has a constant, a name, a [`Scope`](super::Scope), one or more [`Level`]s and a meaning. It
//! sets `remedy`, and can set other fields of [`ProblemKind`]. After a change, update
//! `docs/reference/codes.md` with `cargo test --workspace --lib -- --ignored write_reference`. Never
//! change the name or the meaning of a released code.

use std::{borrow::Cow, time::Duration};

use self::ProblemCode as C;
use super::problem_kind::{Level, ProblemKind, problems};

const RUN_DOCTOR: &str =
    "run `overlay doctor`, and see the agent's log; the agent retries by itself";
const ROTATE_KEYS: &str = "run `overlay keys status` to see what is missing, and `overlay keys rotate` to generate new keys";
const AWAIT_TAKEOVER: &str =
    "if the cluster state is saved in Kubernetes, wait two minutes for a takeover";

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

impl ProblemCode {
    /// A cause without an entry of its own: the managers and this node reject each other's
    /// certificates. It is reported as [`Self::MANAGERS_UNREACHABLE`].
    pub const LOCKOUT: Self = Self(Cow::Borrowed("lockout"));
}

problems! {
    // Problems of the agent itself
    hidden_by [] {
        AGENT_START_FAILED = "agent_start_failed", Any, Error, "The agent cannot start this node from the state that is stored on its disk." {
            remedy: "the agent starts the node automatically once the cause is fixed; if the cause is permanent, discard the node with `overlay leave --force`",
        };
        STATE_WRITE_FAILED = "state_write_failed", Node, Error, "The agent cannot write the node's state to disk." {
            remedy: "check the free space and the permissions of the state directory",
        };
        COUNTERS_UNREADABLE = "counters_unreadable", Any, Error, "The agent cannot read the counters of dropped packets from the kernel, so the reported drops are incomplete." {
            remedy: RUN_DOCTOR,
        };
        METRICS_UNAVAILABLE = "metrics_unavailable", Node, Warning, "The agent cannot listen on the address in the `metrics.listen` setting, so Prometheus cannot scrape this node." {
            remedy: "set another address in `metrics.listen` and restart the agent",
        };
    }

    // Problems with cluster membership and managers
    hidden_by [C::NODE_REMOVED] {
        NODE_REMOVED = "node_removed", Node, Error | Alarm, "The managers have removed or evicted this node from the cluster. The host must join again to use the cluster's networks." {
            remedy: "run `overlay leave --force`; to use the cluster again, then run `overlay join` with a token from `overlay token show worker`",
            in_swarm: "run `docker swarm join` to use the cluster again, or `overlay leave --force` to stay outside",
        };
        NODE_ADDRESS_STALE = "node_address_stale", Any, Error, "The host's IP address has changed, and the managers have not accepted the new address. The member list still has the old one." {
            hidden_by: &[C::LOCKOUT],
            remedy: "check that this host reaches a manager; the agent retries by itself, or run `overlay node update --advertise ADDRESS NODE` on a manager",
        };
        NODE_UNREACHABLE = "node_unreachable", Node, Error, "Other nodes do not respond to this node. Their hosts or agents are stopped, their addresses have changed, or the network between the nodes is down." {
            hidden_by: &[C::LOCKOUT],
            remedy: "check that each host and its agent are running, that its address is current, and that both sites are connected; if a host is permanently lost, run `overlay node rm NODE` on a manager that has a quorum, with `--force` if the host may be compromised",
        };
        UPLINK_NO_CARRIER = "uplink_no_carrier", Node, Error, "The host's default route uses a device that has no carrier, so this node cannot reach the nodes behind that route." {
            remedy: "restore the link of the device that `ip route show default` names",
        };
        NODE_REJECTED = "node_rejected", Node, Error, "Other nodes respond, but reject this node's certificate. Either this node was removed or evicted, or those nodes have an outdated member list, for example after a restore on a new host." {
            hidden_by: &[C::MANAGERS_UNREACHABLE],
            remedy: "run `overlay status` on those nodes, and follow its remedies; if they report no problem and `overlay node ls` there does not list this node, run `overlay leave --force` on this host, and join again",
        };
        GOSSIP_BLOCKED = "gossip_blocked", Node, Error, "Other nodes respond on the cluster's control port over TCP, but not over UDP. A firewall or an unreachable source address can cause this. Nodes use UDP to announce endpoints and to detect failed nodes (gossip)." {
            hidden_by: &[C::MANAGER_STATE_OUTDATED, C::MANAGERS_UNREACHABLE, C::EPOCH_SECRETS_UNAVAILABLE],
            remedy: "run `overlay status` on both nodes; if neither names a cause, check that this UDP port passes in both directions",
        };
        MANAGERS_UNREACHABLE = "managers_unreachable", Node, Error, "This node cannot get the cluster state from any manager, so it does not learn of changes such as new networks or nodes." {
            remedy: "run `overlay status` on the managers, and check that this host reaches them over TCP",
        };
        NO_QUORUM = "no_quorum", Node, Error, "This node cannot confirm that a majority of the managers is reachable (no quorum). Changes to the cluster, such as creating a network, fail until a majority is reachable." {
            hidden_by: &[C::LOCKOUT],
            remedy: "start the unreachable managers, or fix this host's connection to them; if they are permanently lost, run `overlay restore` on this manager",
            in_swarm: "check the other managers, and start any that are down; if they are permanently lost, run `docker swarm init --force-new-cluster` on a remaining manager",
            in_kubernetes: AWAIT_TAKEOVER,
        };
        MANAGER_ROLE_FAILED = "manager_role_failed", Node, Error, "This node was given the manager role but cannot start acting as a manager, or lost the role but cannot stop." {
            remedy: "check this host's disk and the agent's log, and restart the agent",
        };
        MANAGER_STOPPED = "manager_stopped", Node, Error, "This manager has stopped replicating the cluster state (Raft), usually because of a disk error." {
            remedy: "check this host's disk and restart the agent",
        };
        MANAGER_VOTE_PENDING = "manager_vote_pending", Node, Error, "The promotion or demotion of a manager is incomplete, because too few managers respond to change the set of voting managers." {
            remedy: "start the managers that `overlay node ls` shows as unreachable",
        };
        MANAGER_NOT_REPLICATING = "manager_not_replicating", Node, Error, "A node has the manager role, but does not vote or does not accept the leader's Raft log. The cluster tolerates fewer failures than its number of managers suggests." {
            hidden_by: &[C::LOCKOUT],
            remedy: "run `overlay status` on that manager and follow its remedy, or demote it and promote another node (in a swarm, with `docker node`)",
        };
        MANAGER_CLOCK_SKEW = "manager_clock_skew", Node, Error, "The system clock of one manager differs too much from the clocks of the majority of managers." {
            remedy: "correct that manager's clock",
        };
        TWO_MANAGERS = "two_managers", Node, Error | Warning, "The cluster has two voting managers, so it loses its quorum if either one fails." {
            remedy: "use one or three managers: run `overlay node promote NODE` or `overlay node demote NODE`",
            in_swarm: "use one or three managers: run `docker node promote NODE` or `docker node demote NODE`",
            level_in_swarm: Some(Level::Warning),
        };
        STORE_UNAVAILABLE = "store_unavailable", Node, Error, "This manager cannot use the etcd that holds the cluster state. Traffic continues, but changes to the cluster fail." {
            remedy: "check etcd with `etcdctl endpoint health`, and that this host reaches the endpoints that `overlay store show` lists",
        };
        STORE_FULL = "store_full", Node, Error, "The etcd that holds the cluster state has reached its size quota. Traffic continues, but changes to the cluster fail." {
            remedy: "free space with `etcdctl compaction REVISION` and `etcdctl defrag`, or raise etcd's `--quota-backend-bytes`, and then run `etcdctl alarm disarm`",
        };
        STORE_ROLLED_BACK = "store_rolled_back", Node, Error, "The cluster state in etcd is outdated, missing or modified, usually because etcd was restored from a snapshot. This manager does not use that state." {
            remedy: "run `overlay store repair` on a manager that has been running since before etcd changed; if there is none, run `overlay restore --store` with the cluster key",
        };
        STORE_KEY_MISSING = "store_key_missing", Node, Error, "This manager lacks the key that encrypts the cluster state in etcd, and no other manager supplies it." {
            remedy: "start another manager; if all are lost, run `overlay restore --store` with the cluster key",
        };
    }

    // Problems with encryption keys and SAs
    hidden_by [C::NODE_REMOVED] {
        EPOCH_SECRETS_UNAVAILABLE = "epoch_secrets_unavailable", Node, Error, "No reachable manager or member has the secrets from which this node derives its encryption keys. The node needs them after each start of its agent and at each key rotation." {
            delay: secs(6),
            hidden_by: &[C::LOCKOUT],
            remedy: "start or unlock a manager, start another worker, or restore the connection to such a node",
        };
        NODE_CLONED = "node_cloned", Node, Error | Alarm, "Another agent runs with the identity of this node, for example because this host's disk was cloned." {
            remedy: "stop one of the agents and join its host as a new node",
        };
        NODE_STATE_OUTDATED = "node_state_outdated", Node, Alarm, "This node was started from an old copy of its state directory, such as a disk snapshot. Other nodes have already seen a later start of its agent." {
            remedy: "restart the agent, which then continues from the higher number; if this alarm returns, run `overlay leave --force` and join the cluster again",
        };
        NODE_RESUMED = "node_resumed", Node, Warning, "This host resumed from a memory snapshot within the last hour. The agent has discarded the old keys, but the packets until then may have reused AES-GCM nonces." {
            remedy: "take snapshots of this host without its memory",
        };
        PEER_CLONED = "peer_cloned", Node, Alarm, "Two agents claim to be the same remote node, which means that the disk of that node was cloned." {
            remedy: "stop one of the two copies",
        };
        PEER_KEY_INVALID = "peer_key_invalid", Node, Alarm, "Another node published an invalid public key, from which no encryption keys can be derived. Treat that node as compromised and evict it." {
            remedy: "treat the node as compromised and evict it",
        };
        MANAGER_STATE_OUTDATED = "manager_state_outdated", Node, Error | Alarm, "The managers were started from an old copy of their state, such as a disk snapshot. They lack changes that a node has already seen." {
            remedy: "run `overlay status` on a manager, and follow its steps for `overlay restore`",
            in_kubernetes: AWAIT_TAKEOVER,
        };
        EVICTION_LOST = "eviction_lost", Node, Error, "The managers list a node as a member although this node has seen its eviction, usually after an older backup was restored. This node does not accept that node." {
            remedy: "evict that node again with `overlay node rm --force NODE` on a manager",
        };
        REJOIN_PENDING = "rejoin_pending", Node, Warning, "The cluster was restored on a new host, and some nodes have not rejoined. The managers keep the old keys for these nodes, and lease no address blocks." {
            remedy: "run `overlay join` on each surviving node, and remove each lost node with `overlay node rm NODE`",
        };
        EPOCH_SECRETS_CONFLICT = "epoch_secrets_conflict", Node, Alarm, "This node received two different secrets for the same key rotation. This means that two groups of managers are running independently of each other." {
            remedy: "stop one of the groups",
        };
        TOO_MANY_EPOCHS = "too_many_epochs", Node, Alarm, "The cluster state lists more sets of encryption keys in use at the same time than this release supports. The managers run a different release." {
            remedy: "upgrade this node to the managers' release",
        };
        SA_INSTALL_FAILED = "sa_install_failed", Node, Alarm, "The kernel repeatedly refused to install the IPsec keys (security associations) for another node. Encrypted traffic with that node needs those keys." {
            remedy: "check the agent's log for data plane errors",
        };
        SA_NEAR_LIMIT = "sa_near_limit", Node, Warning, "The IPsec key (security association) for another node has used half of its packet limit, and the two agents have not replaced it. Encrypted traffic to that node stops at the limit." {
            remedy: "check that the agent on that node is running, and that both agents have reached a manager since they started",
        };
        SA_OVERDUE = "sa_overdue", Node, Reminder, "This node and another node still use the IPsec keys (security associations) of a retired epoch, because they have not agreed on new ones. Their traffic continues until a key reaches its packet limit or its maximum age. This warning does not make `overlay status` fail." {
            hidden_by: &[C::LOCKOUT],
            remedy: "check that the agent runs and reaches a manager on both hosts; `overlay keys status` shows the progress",
        };
        SA_MISSING = "sa_missing", Node, Warning, "This node has no IPsec key (security association) for a node with which it shares an encrypted network, so it cannot receive encrypted traffic from that node." {
            hidden_by: &[C::LOCKOUT],
            remedy: "add keys for this pair of nodes to the keys file (`overlay dataplane keygen`)",
            in_cluster: ROTATE_KEYS,
        };
        SA_UNSAFE = "sa_unsafe", Node, Error | Warning, "The agent refuses to use an IPsec key (security association), because the key was used before, has disappeared from the kernel, or conflicts with one in the kernel. Encrypted traffic that needs the key is dropped until the keys are rotated." {
            remedy: "generate keys for a new slot with `overlay dataplane keygen --slot …` on both nodes of the pair, and set that slot in `transmit`",
            in_cluster: ROTATE_KEYS,
        };
        SA_FOREIGN = "sa_foreign", Node, Error | Warning, "The kernel has an IPsec key (security association) that the agent has no record of, under an identifier that the overlay needs. Encrypted traffic that needs this identifier is dropped until the keys are rotated." {
            remedy: "generate keys for a new slot with `overlay dataplane keygen --slot …` on both nodes of the pair, and set that slot in `transmit`, or remove everything with `overlay dataplane clear`, which stops this host's overlay traffic",
            in_cluster: "run `overlay keys status` to see what is missing, and `overlay keys rotate` to generate new keys, or remove everything with `overlay dataplane clear`, which stops this host's overlay traffic",
        };
        TRANSMIT_SLOT_MISSING = "transmit_slot_missing", Node, Error, "No encryption key is selected for sending to another node, so traffic to that node on encrypted networks is dropped." {
            hidden_by: &[C::LOCKOUT],
            remedy: "set the peer's `transmit` to a slot that has outbound SAs",
            in_cluster: ROTATE_KEYS,
        };
    }

    // Problems with the host's configuration
    hidden_by [] {
        VTEP_UNASSIGNED = "vtep_unassigned", Node, Error, "The IP address that this node uses for tunnel traffic to other nodes (its VTEP address) is not assigned to any of the host's network interfaces." {
            remedy: "assign the address to an underlay device; with a data-plane file, you can also correct node.vteps",
        };
        HOST_ROUTE_BLOCKED = "host_route_blocked", Node, Warning, "This node is not a member of the cluster, and the host has chosen a route with `--route`. The host rejects its own connections to the route's destinations, so that they do not leave by another way." {
            remedy: "run `overlay leave --force`, which returns the host to its default route",
        };
        XFRM_CONFLICT = "xfrm_conflict", Node, Error | Warning, "Other software on this host, such as a VPN, has IPsec (XFRM) policies or keys that interfere with the overlay's traffic." {
            remedy: "remove the conflicting policy or SA, or change its priority and selector (see `ip xfrm policy` and `ip xfrm state`)",
        };
        ESP_PORT_SHARED = "esp_port_shared", Node, Warning, "Other software on this host uses the UDP port that the `esp_in_udp_port` setting selects for the overlay's encrypted traffic." {
            remedy: "set a different esp_in_udp_port on every node, unless the other software is an IKE daemon that uses different SPIs",
        };
        MARK_SHARED = "mark_shared", Node, Warning, "The overlay and other software use the same bits of the firewall mark (fwmark) on packets, so that software may overwrite the overlay's marks." {
            remedy: "use the default mark, or make sure that the other software does not run here",
        };
        NFT_MISSING = "nft_missing", Node, Warning, "The kernel has no nftables (module nf_tables), so processes on this host can inject packets into unencrypted networks." {
            remedy: "load the kernel module nf_tables, and restart the agent",
        };
        FIREWALL_TABLE_OWNED = "firewall_table_owned", Node, Warning, "Other software has an nftables firewall table that can drop the overlay's packets. Only that software can change the table, so the agent cannot add an exception." {
            remedy: "configure the program that owns the table to accept the overlay's traffic; `nft list ruleset` shows the table",
        };
        INTERFACE_PREFIX_RESERVED = "interface_prefix_reserved", Node, Reminder, "An interface of other software has a name that starts with `ovlg` or `ovle`. The overlay's firewall rules match these prefixes, and drop some of the interface's traffic." {
            remedy: "rename the interface if it needs that traffic",
        };
        MODULE_FORBIDDEN = "module_forbidden", Node, Warning, "The host's configuration forbids loading a kernel module that every overlay network needs." {
            remedy: "remove that rule if this host is allowed to load the module",
        };
        IPV6_UNAVAILABLE = "ipv6_unavailable", Node, Error, "Another node receives tunnel traffic at an IPv6 address, but IPv6 is disabled in this host's kernel, so this node cannot send encrypted traffic to it." {
            remedy: "boot without ipv6.disable=1, or use IPv4 VTEPs",
        };
        XDP_UNAVAILABLE = "xdp_unavailable", Node, Warning, "The driver of a host network interface rejected XDP, the kernel's fast path for received packets. Traffic still flows, with lower performance." {
            remedy: "remove `xdp` from the settings, or fix the cause that the driver reports and restart the agent",
        };
        MAP_SIZES_DIFFER = "map_sizes_differ", Node, Warning, "The `map_sizes` setting differs from the sizes of the tables (BPF maps) that are already in the kernel. The old sizes stay in effect until the data plane is cleared and set up again." {
            remedy: "run `overlay dataplane clear`, then apply again; traffic is interrupted in between",
            in_cluster: "stop the agent, run `overlay dataplane clear`, and start the agent; traffic is interrupted in between",
        };
        DATA_PLANE_FAILED = "data_plane_failed", Any, Error, "The agent cannot read or update the overlay's network configuration in the kernel, so changes may not take effect on this node." {
            remedy: RUN_DOCTOR,
        };
        KERNEL_CHANGE_FAILED = "kernel_change_failed", Any, Error, "The agent could not make one change to the kernel's network configuration, such as adding an interface or a route, or skipped the change because an earlier one failed." {
            remedy: RUN_DOCTOR,
        };
        KERNEL_CHANGE_REVERTED = "kernel_change_reverted", Any, Error, "Other software on this host keeps undoing a change that the agent makes to the kernel's network configuration." {
            remedy: "find the other software that reverts it",
        };
    }

    // Problems on the underlay paths to peers
    hidden_by [C::NODE_REMOVED] {
        PEER_ROUTE_MISSING = "peer_route_missing", Node, Error, "This host has no route to the IP address of another node, so it cannot send container traffic to that node." {
            remedy: "add a route to that node's address, and check the result with `ip route get ADDRESS`",
        };
        PEER_DEVICE_UNSUPPORTED = "peer_device_unsupported", Node, Error, "The host's route to another node uses a network interface that cannot carry the overlay's packets." {
            remedy: "route to the peer through an Ethernet or IP device",
        };
        XFRM_DISABLED = "xfrm_disabled", Node, Error, "The `disable_xfrm` sysctl turns off IPsec on the network interface through which this host reaches another node, so traffic to that node cannot be encrypted." {
            remedy: "set the sysctls `net.ipv4.conf.DEVICE.disable_xfrm` and `net.ipv4.conf.all.disable_xfrm` to 0",
        };
        PATH_BLOCKED = "path_blocked", Node, Error, "Another node does not respond to test packets sent through the tunnel. If it responds over TCP at the same address, a host or a device between the hosts drops VXLAN (unencrypted networks) or IPsec ESP (encrypted networks). Otherwise the address may be outdated, or the network may be down." {
            hidden_by: &[C::LOCKOUT],
            remedy: "check the routes and the firewalls between both hosts; `overlay ping NODE` names the protocol that is lost",
        };
        PATH_CLOSED = "path_closed", Node, Error, "This node drops container traffic for another node instead of sending it, for example because the two nodes have no shared encryption keys." {
            remedy: "run `overlay status` and `overlay peers` to see the reason",
        };
        HOST_DNS_FAILED = "host_dns_failed", Node, Error, "The host has opted in to the names of a network, but cannot resolve all of them." {
            remedy: "check systemd-resolved with `resolvectl status`, and see the agent's log; the agent retries by itself",
        };
        HOST_ATTACH_FAILED = "host_attach_failed", Node, Error, "The agent cannot attach this host to a network as the cluster file specifies." {
            remedy: "check this host's entry in the cluster file, and run `overlay doctor`; the agent retries by itself",
        };
        HOST_NAME_DUPLICATED = "host_name_duplicated", Node, Reminder, "The name of this attached host also belongs to another host, a container or a service in its network. This warning does not make `overlay status` fail." {
            remedy: "give this host another name with `overlay endpoint attach NETWORK --host --name NAME`",
        };
        PEER_RELAYED = "peer_relayed", Node, Reminder, "This node has no direct path to another node, so a relay forwards their encrypted traffic. This warning does not change the exit status of `overlay status`." {
            remedy: "no action is needed if the nodes are behind NAT or have no IP family in common; otherwise, check the routes and the firewalls between them",
        };
        PEER_BEHIND_NAT = "peer_behind_nat", Node, Error, "Another node responds to UDP at none of its addresses. This happens if both nodes are behind NAT routers in different sites, and neither router forwards the UDP port." {
            hidden_by: &[C::LOCKOUT],
            remedy: "if both nodes are behind NAT, forward the UDP control port to one of them, or allow a relay with `overlay node allow-relay NODE`",
        };
        PEER_FAMILY_MISMATCH = "peer_family_mismatch", Node, Error, "Another node has only IPv4 addresses and this node only IPv6 addresses, or the reverse. The two nodes cannot exchange traffic." {
            remedy: "give one side an address in both IP families, and run `overlay node update --advertise IPV4,IPV6 NODE` on a manager",
        };
        SOURCE_ADDRESS_MISMATCH = "source_address_mismatch", Node, Error, "Another node does not respond, and this host's route to it has a source address other than the one from which this node sends. The advertised address may be unreachable from that node." {
            remedy: "advertise an address that the other node reaches, with `overlay node update --advertise ADDRESS NODE` on a manager",
        };
        PLAIN_NETWORK_ACROSS_NAT = "plain_network_across_nat", Node, Error, "This node shares an unencrypted network with a node that it reaches through NAT. Only encrypted networks cross NAT." {
            remedy: "encrypt those networks with `overlay network update --encrypted NAME`",
        };
        PATH_MTU_TOO_SMALL = "path_mtu_too_small", Node, Error, "The MTU of the path to another node is too small for the overlay network's MTU, so large packets from containers are lost." {
            remedy: "raise the MTU of the devices on the path, or lower the network's with `overlay network update --opt mtu=BYTES NETWORK`",
        };
    }

    // Problems of networks, endpoints and services
    hidden_by [C::NODE_REMOVED] {
        NETWORK_ROUTE_OVERLAP = "network_route_overlap", Subjects, Warning, "The subnet of an overlay network overlaps a route of this host, so the network's containers on this host cannot reach the addresses behind that route." {
            remedy: "recreate the network with a different subnet, or change that route",
        };
        NETWORK_VNI_SHARED = "network_vni_shared", Subjects, Warning, "A VXLAN interface of other software uses the same VXLAN ID (VNI) and UDP port as an overlay network. That interface receives no traffic from the cluster's other nodes." {
            remedy: "recreate the network with a different VNI (`--opt vni=NUMBER`), or configure the other software to use a different port",
        };
        NETWORK_IPSEC_UNAVAILABLE = "network_ipsec_unavailable", Subjects, Error, "This node drops the traffic of an encrypted network, because its kernel lacks IPsec support." {
            remedy: "run `overlay doctor` to see what is missing; load the modules esp4, esp6 and xfrm_interface, or use a kernel that has them",
        };
        NETWORK_MODULE_FORBIDDEN = "network_module_forbidden", Subjects, Error | Warning, "An encrypted network cannot work on this node, because the host's configuration forbids loading a kernel module that IPsec needs." {
            remedy: "find out why the module is forbidden, update the kernel if it has a vulnerability, and then remove the rule",
        };
        NETWORK_EGRESS_BLOCKED = "network_egress_blocked", Subjects, Warning, "The host's firewall blocks outbound traffic (egress) from all containers of a network to destinations outside the overlay." {
            remedy: "to allow egress, remove the firewall rule that blocks it, or accept the traffic of the network's gateway before that rule",
        };
        NETWORK_NFT_MISSING = "network_nft_missing", Subjects, Error, "This node drops the traffic of an encrypted network, because the kernel has no nftables (module nf_tables)." {
            remedy: "load the kernel module nf_tables, and restart the agent",
        };
        NETWORK_XFRM_CONFLICT = "network_xfrm_conflict", Subjects, Error, "This node drops the traffic of an encrypted network, because IPsec (XFRM) policies of other software would let that traffic bypass the overlay's encryption." {
            remedy: "remove those policies (each is listed as a separate problem)",
        };
        NETWORK_FLOOD_LIMIT = "network_flood_limit", Subjects, Error, "This node drops the traffic of a network, because each broadcast would have to be copied to more destinations than the data plane supports." {
            remedy: "set replicate = false, or split the network",
            in_cluster: "run `overlay network update --opt replicate=false NETWORK` on a manager, or split the network",
        };
        NETWORK_MTU_INVALID = "network_mtu_invalid", Subjects, Error, "This node drops the traffic of a network, because the network's MTU cannot be determined, is too small, or is too large for the network between the hosts." {
            remedy: "raise the MTU of the underlay",
        };
        NETWORK_CHANGE_BLOCKED = "network_change_blocked", Subjects, Warning, "A pending change of a network would stop the network's traffic on this node, so the managers will not make the change." {
            remedy: "remove the obstacle on this host, and run `overlay network update` again",
        };
        NETWORK_ENCRYPTING = "network_encrypting", Subjects, Warning, "The managers are turning a network's encryption on. The network's traffic is not protected until every node has confirmed the change." {
            remedy: "run `overlay network update --encrypted NETWORK` on a manager to see the nodes that delay it",
        };
        NETWORK_ENCRYPTION_LOST = "network_encryption_lost", Subjects, Error, "The managers list a network as unencrypted although this node has seen its encryption, usually after an older backup was restored. This node keeps encrypting the network, and has no traffic with nodes that do not." {
            remedy: "run `overlay network update --encrypted NETWORK` on a manager",
        };
        NETWORK_NODE_CUT_OFF = "network_node_cut_off", Subjects, Warning, "Some nodes were unreachable when a network was encrypted, and have not confirmed the change. These nodes may still send the network's traffic as cleartext, and the other nodes drop that traffic. Only managers report this." {
            remedy: "start the agent there and let it reach a manager, or remove the node with `overlay node rm --force`",
        };
        NETWORK_NODES_OUTDATED = "network_nodes_outdated", Subjects, Error, "A network has grown, but some nodes run a release before 0.8. Those nodes treat the added subnets as outside destinations, and can send cleartext to them." {
            remedy: "upgrade those nodes, or remove them with `overlay node rm`",
        };
        NETWORK_UNENCRYPTED = "network_unencrypted", Subjects, Warning, "The cluster refuses new unencrypted networks, but a network from before that setting is not encrypted yet." {
            remedy: "run `overlay network update --encrypted NETWORK` on a manager",
        };
        NETWORK_ROUTE_DIVERTED = "network_route_diverted", Subjects, Warning, "A routing rule of other software keeps the host's packets for a network's containers from the gateway. The agent drops these packets, so the host cannot reach the containers, and egress and published ports do not work." {
            remedy: "find the rule with `ip rule`, and change it, or exempt the network's subnet from its table",
        };
        HOST_ROUTE_OVERRIDDEN = "host_route_overridden", Node, Warning, "A routing rule or a route of other software takes precedence over a route that the host has chosen with `--route`, or a DHCP server or a router has taken a public subnet out of an exit route. Connections to these destinations do not pass the route's router." {
            delay: secs(5),
            remedy: "find the rule with `ip rule` or the route with `ip route`, and change it, or run `overlay endpoint attach NETWORK --host --route none`",
        };
        SENDER_BLOCKED = "sender_blocked", Any, Warning, "One of the overlay's rules keeps dropping the connections of this host, of a container or virtual machine on one of its bridges, or to a port that the host's own firewall forwards. The problem names the sender and the rule." {
            delay: secs(10),
            remedy: "if the sender needs the overlay network, attach it with `overlay endpoint attach`; otherwise, correct the sender's routes",
        };
        SENDER_ISOLATED = "sender_isolated", Any, Reminder, "One of the overlay's rules keeps dropping the connections of an endpoint on this host, as the network's settings intend. The problem names the endpoint, the rule and the setting. This is a reminder, and does not change the exit status of `overlay status`." {
            delay: secs(10),
            remedy: "no action is needed if the isolation is intended; otherwise, compare the settings in `overlay network inspect NETWORK` with the endpoint's needs",
        };
        DNS_FORWARDING_FAILED = "dns_forwarding_failed", Node, Warning, "The DNS queries that the agent forwards for containers keep failing, so containers cannot resolve names outside the overlay." {
            delay: secs(10),
            hidden_by: &[C::UPLINK_NO_CARRIER],
            remedy: "check that the host reaches the servers in /etc/resolv.conf, or set `dns.upstream` in the agent's configuration",
        };
        NETWORK_ADDRESSES_EXHAUSTED = "network_addresses_exhausted", Subjects, Error, "Requests to attach a container or to reserve an address keep failing, because this node has no free address in the network and cannot lease more." {
            delay: secs(10),
            retention: secs(120),
            remedy: "see `overlay endpoint ls --all` and `overlay address ls` for addresses to free, or add a subnet with `overlay network update --subnet` (in Kubernetes, with the value `subnets`)",
        };
        NETWORK_NEARLY_FULL = "network_nearly_full", Subjects, Reminder, "A network uses at least 80% of the addresses that it can allocate. This is a reminder, and does not change the exit status of `overlay status`." {
            remedy: "add a subnet with `overlay network update --subnet`",
        };
        GATEWAY_FAILED = "gateway_failed", Any, Error, "The agent cannot create or remove a gateway, the interface that connects the host itself to an overlay network." {
            remedy: RUN_DOCTOR,
        };
        FLOATING_ADDRESS_CONFLICT = "floating_address_conflict", Subjects, Warning, "A container on this host has a floating address on its interface, but another container holds that address. The containers may not be receiving each other's VRRP advertisements (split brain)." {
            remedy: "check that keepalived runs in both containers with the same `virtual_router_id`, or delete the address from this container's interface",
        };
        OWNED_SUBNET_ROUTE_OVERLAP = "owned_subnet_route_overlap", Subjects, Warning, "A subnet that a container on this host routes overlaps one of the host's own routes, so the machines in that subnet have no outbound access (egress)." {
            remedy: "use another subnet, or add a route for it through the container that owns it",
        };
        ROUTE_ADDRESS_MISSING = "route_address_missing", Node, Error, "This host is a router with a fixed egress address, but none of its interfaces has that address. The host drops the route's traffic." {
            remedy: "add the address to an interface, or name another address with `overlay route update`",
        };
        ROUTE_LIMIT = "route_limit", Node, Warning, "This host uses more routes and fixed egress addresses than it has packet marks for, and drops the traffic of the remaining routes." {
            remedy: "merge routes, or spread their endpoints and routers over more hosts",
        };
        OWNED_SUBNET_REFUSED = "owned_subnet_refused", Any, Error, "This node does not route a subnet that a container on a worker owns, because the managers do not allow the subnet or this host reaches it directly." {
            remedy: "detach the endpoint, evict its node, or check `overlay node allow-owns`",
        };
        LAN_WITHOUT_ROUTER = "lan_without_router", Any, Reminder, "A LAN has lost its last router. The members drop its traffic until another host owns it or the block expires. This warning does not make `overlay status` fail." {
            remedy: "attach another host with `--owns`, or run `overlay network release-lan NETWORK SUBNET` on a manager to send the traffic along the default route, unencrypted",
        };
        OWNED_SUBNETS_STALE = "owned_subnets_stale", Any, Error, "The agent cannot update the managers' record of the subnets that containers on this node route. A subnet that is no longer in use may stay reserved for this node." {
            hidden_by: &[C::LOCKOUT],
            remedy: "run `overlay status` on a manager to check its quorum; the agent retries by itself",
        };
        ROUTER_UNAVAILABLE = "router_unavailable", Subjects, Error, "This host or its containers use a LAN or a route that has no working router, so that traffic is dropped." {
            remedy: "start one of the routers, and run `overlay status` there; `overlay route ls` lists the routers",
        };
        ROUTER_DEGRADED = "router_degraded", Subjects, Reminder, "This node uses a standby router for a LAN or a route, or a standby router does not work. This warning does not make `overlay status` fail." {
            remedy: "run `overlay status` on each router that does not work; a node stays with a working standby, because a change of the router breaks connections",
        };
        ROUTER_WITHDRAWN = "router_withdrawn", Subjects, Error, "This host is a router, but has lost its link to the LAN, the link of its fixed egress address, or its default route as an exit node. Senders prefer a standby router." {
            remedy: "restore the link or the default route; otherwise attach the host without `--owns` for that subnet, or replace the router with `overlay route update --via`",
        };
        ROUTE_UNKNOWN = "route_unknown", Subjects, Error, "This host or a container names a route that does not exist or does not select it, so all its traffic to the outside is dropped." {
            remedy: "create the route with `overlay route create`, or correct the container's `overlay.route` label or the host's `--route` option",
        };
        ROUTE_NODES_OUTDATED = "route_nodes_outdated", Node, Error, "The cluster has routes, but some nodes run a release before 0.8. Those nodes ignore the routes, and send the selected traffic by their default route." {
            remedy: "upgrade those nodes, or remove them with `overlay node rm`",
        };
        ROUTE_LABELS_PENDING = "route_labels_pending", Subjects, Warning, "The agent has not yet read the labels of a container, a pod or a namespace. It drops the endpoint's traffic to the destinations of routes until then." {
            remedy: "if this persists, check that the agent can reach the Docker API (the `docker.engine` setting) or, for a pod, the Kubernetes API server",
        };
        ENDPOINT_NETNS_MISSING = "endpoint_netns_missing", Subjects, Error, "The network namespace of an endpoint (a container's network interface) does not exist, for example because the container has exited." {
            remedy: "create the namespace and apply again, or remove the endpoint",
        };
        ENDPOINT_INTERFACE_CHANGED = "endpoint_interface_changed", Subjects, Reminder, "Containers have changed their overlay interfaces, for example by deleting a route or by adding the interface to a bridge. VPN clients and virtual machines do this on purpose, so the agent does not undo the changes. This warning does not make `overlay status` fail." {
            remedy: "if a change is unintended, restart the container, or detach its endpoint and attach it again",
        };
        ENDPOINT_INTERFACE_DELETED = "endpoint_interface_deleted", Subjects, Reminder, "The overlay interface of a running container was deleted, from inside the container or on the host. The agent does not recreate it. This warning does not make `overlay status` fail." {
            remedy: "to reconnect the container, restart it, or detach the endpoint and attach it again",
        };
        ENDPOINT_NETWORK_MISSING = "endpoint_network_missing", Subjects, Error, "An endpoint is disconnected, because this node no longer has the endpoint's network. A restore from a backup that lacks the network causes this, for example." {
            remedy: "run `overlay endpoint detach NETWORK NAME`, and attach the container to an existing network",
        };
        ENDPOINT_ADDRESS_UNLEASED = "endpoint_address_unleased", Subjects, Error, "Other nodes ignore an endpoint of this node, because the managers have not leased the endpoint's address to this node. A restore can cause this, and so can a join after `overlay node rm`." {
            remedy: "run `overlay endpoint detach NETWORK NAME`, and attach the container again",
        };
        ENDPOINT_IPV6_DISABLED = "endpoint_ipv6_disabled", Subjects, Warning, "A container's interface has no IPv6, because its MTU is below the 1280 bytes that IPv6 requires." {
            remedy: "raise the MTU of the underlay, or remove the IPv6 addresses and routes",
        };
        ENDPOINT_PORT_UNPUBLISHED = "endpoint_port_unpublished", Subjects, Warning, "A Podman or containerd container requests a published port, but none of its networks can publish it." {
            remedy: "run `overlay network update --opt gateway NETWORK` on a manager, or connect the container to a network that has a gateway",
        };
        ENDPOINT_SHAPING_UNAVAILABLE = "endpoint_shaping_unavailable", Subjects, Warning, "A limit on the rate at which a container sends cannot take effect, because the host lacks the kernel module macvlan or nf_tables." {
            remedy: "allow both modules, and restart the agent",
        };
        ENDPOINT_REJECTED = "endpoint_rejected", Subjects, Warning, "Another node announced a container interface (endpoint) with an IP or MAC address that is invalid, that is already in use, or that the announcing node is not allowed to use. This node ignores that endpoint." {
            remedy: "run `overlay status` on the endpoint's node; if it reports no problem, detach the endpoint there, and attach it again",
        };
        POLICY_IDENTITY_PENDING = "policy_identity_pending", Subjects, Warning, "The agent has not yet read the labels of a container or pod from Docker or Kubernetes. Network policies isolate the endpoint until then, and none of their rules applies to it." {
            remedy: "if this persists, check that the agent can reach the Docker API (the `docker.engine` setting) or, for a pod, the Kubernetes API server",
        };
        POLICY_IDENTITY_UNPUBLISHED = "policy_identity_unpublished", Subjects, Warning, "This node cannot announce the labels of an endpoint to the other nodes, usually because the labels are too large. Selectors of network policies on other nodes do not match that endpoint." {
            remedy: "give the endpoint fewer or shorter labels",
        };
        POLICY_RULES_FULL = "policy_rules_full", Subjects, Error | Warning, "The network policies of a container need more rules than the kernel table (BPF map) on its host can hold, so all of its connections in one direction are denied." {
            remedy: "reduce the number of peers and ports in the endpoint's policies",
        };
        POLICY_BLOCKS_FULL = "policy_blocks_full", Subjects, Warning, "The network policies on this host have more address ranges (`ipBlock`) than the kernel table (BPF map) can hold. The ranges of the largest policies allow no connections." {
            remedy: "merge `cidr` and `except` entries into fewer, larger prefixes",
        };
        POLICY_SELECTORS_FULL = "policy_selectors_full", Subjects, Warning, "An address matches more peers of this host's network policies than the data plane supports, so some allowed connections with that address are denied." {
            remedy: "use fewer different selectors and `ipBlock`s, for example by selecting one common label",
        };
        SERVICE_NO_BACKEND = "service_no_backend", Subjects, Error, "A service or ClusterIP has refused a client of this node within the last hour, and has no ready backend." {
            remedy: "run `overlay service inspect` for that service to see why its backends are not ready",
        };
        SERVICE_BACKENDS_FULL = "service_backends_full", Any, Warning, "The kernel table (BPF map) of service backends is full, so on this node some services send connections to only some of their backends, or to none." {
            remedy: "remove services, or attach this node to fewer networks",
        };
        PUBLISHED_PORT_IN_USE = "published_port_in_use", Subjects, Warning, "A process or an endpoint on this node uses a port that a service publishes. The process or endpoint keeps the port, so clients cannot reach the service there." {
            remedy: "free the port (see `ss -tulnp` and `overlay endpoint ls`), or publish the service on another port",
        };
        PUBLISHED_PORTS_UNCHECKED = "published_ports_unchecked", Node, Error, "The agent cannot list the host's sockets, so it does not open newly published ports of services." {
            remedy: "allow the agent to read /proc/net",
        };
        PUBLISHED_SERVICE_NODE_OUTDATED = "published_service_node_outdated", Node, Warning, "Only release 0.5 reports this code. A service publishes ports, but some nodes run a release without the routing mesh.";
        SERVICE_PORTS_FULL = "service_ports_full", Any, Warning, "There are more service ports or backends than the eBPF load balancer supports. The host's own rules (such as those of kube-proxy) handle the remaining services, whose backends do not see the client addresses." {
            remedy: "remove services if the backends need to see the client addresses",
        };
        PUBLISHED_PORTS_FULL = "published_ports_full", Any, Warning, "The kernel table (BPF map) of the ports at which this host's backends accept clients from outside the cluster is full. Some backends on this host reject those clients." {
            remedy: "publish fewer ports, or move backends of published services to other nodes",
        };
        SERVICE_CONNECTIONS_FULL = "service_connections_full", Node, Error, "The kernel table (BPF map) of connections to services was full or nearly full within the last hour, so new connections were rejected, and more than half of it is still in use. Established connections are not affected." {
            remedy: "increase `data_plane.map_sizes.connections`, or make clients reuse their connections",
        };
        SERVICE_CONNECTIONS_HIGH = "service_connections_high", Subjects, Warning, "One container holds a large share of its host's table of connections to services, and is approaching its quota." {
            remedy: "make the container reuse its connections and UDP sockets, or increase `data_plane.map_sizes.connections`",
        };
        SERVICE_QUOTA_REACHED = "service_quota_reached", Subjects, Error, "A container has reached its quota in its host's table of connections to services, so its new connections to services are rejected." {
            remedy: "make the container reuse its connections and UDP sockets, or increase `data_plane.map_sizes.connections`",
        };
        SERVICE_SOURCE_PORTS_EXHAUSTED = "service_source_ports_exhausted", Subjects, Error, "A container has used up its source ports for one port of a service's backend, so its new connections to that port are rejected." {
            remedy: "make the container reuse its connections and UDP sockets, or add backends to the service",
        };
        POLICY_LOOKUPS_FULL = "policy_lookups_full", Node, Warning, "The kernel table (BPF map) of the addresses that containers have received for DNS names was full within the last ten minutes, so rules with `domainNames` did not allow some addresses." {
            remedy: "lower `dns.policy_grace_seconds`, or run fewer containers that look up thousands of addresses on this node",
        };
        POLICY_CONNECTIONS_FULL = "policy_connections_full", Node, Warning, "The kernel table (BPF map) of the connections that network policies allow was full within the last hour, so new connections were dropped." {
            remedy: "increase `data_plane.map_sizes.policy_connections`, or make clients reuse their connections",
        };
        POLICY_CONNECTIONS_HIGH = "policy_connections_high", Subjects, Warning, "More than half of a host's table of the connections that network policies allow is in use. The problem names the container that holds the most entries, and therefore loses entries first." {
            remedy: "make the container reuse its connections and UDP sockets, or increase `data_plane.map_sizes.policy_connections`",
        };
        REPORT_TABLE_HIGH = "report_table_high", Subjects, Reminder, "A host's table of policy denials or of monitored flows is nearly full. The problem names the sender that caused the most entries, whose traffic is reported in less detail. Forwarding, enforcement and the exit status of `overlay status` are not affected." {
            remedy: "check that sender for a scan, or make it reuse its connections",
        };
        EXTERNAL_CONNECTIONS_FULL = "external_connections_full", Node, Error, "The kernel table (BPF map) of connections from clients outside the cluster to published services is full or nearly full, so new connections are rejected. Connections between containers are not affected." {
            remedy: "increase `data_plane.map_sizes.external_connections`, or spread the external clients over more nodes",
        };
        EXTERNAL_CONNECTIONS_HIGH = "external_connections_high", Subjects, Warning, "A host has rejected connections from clients outside the cluster. The problem names the published service or the backend that holds the most entries in the table of those connections." {
            remedy: "check its clients for a flood or for leaked connections",
        };
    }

    // Problems of the Docker integration
    hidden_by [C::NODE_REMOVED] {
        DOCKER_IPV6_ONLY_UNSUPPORTED = "docker_ipv6_only_unsupported", Subjects, Warning, "The cluster has an IPv6-only network, but the Docker version on this host cannot create such networks, so its containers cannot use that network." {
            remedy: "upgrade Docker, or attach containers with `overlay endpoint attach`",
        };
        DOCKER_NETWORK_MISSING = "docker_network_missing", Any, Warning, "The agent could not create one of the cluster's networks in Docker on this host, so `docker run --network` cannot use it here." {
            remedy: "containers can still be attached with `overlay endpoint attach`",
        };
        DOCKER_NETWORK_UNUSABLE = "docker_network_unusable", Any, Warning, "A Docker network on this host uses the overlay's driver but does not correspond to a network of the cluster, so containers cannot start in it." {
            remedy: "remove the network with `docker network rm`, then create it under another name",
        };
        DOCKER_NETWORK_NAME_TAKEN = "docker_network_name_taken", Subjects, Warning, "One of the cluster's networks cannot be added to Docker on this host, because an unrelated Docker network already has the same name." {
            remedy: "remove the unrelated network with `docker network rm`, so that Docker containers can use the cluster network",
        };
        DOCKER_NETWORK_SUBNET_TAKEN = "docker_network_subnet_taken", Subjects, Warning, "A Docker network on this host cannot be used, because a cluster network with a different name already has the same subnet." {
            remedy: "recreate the Docker network with another `--subnet`",
        };
        DOCKER_INTERFACE_MISSING = "docker_interface_missing", Subjects, Warning, "A running Docker container has lost its interface in an overlay network, so it cannot send or receive traffic on that network." {
            remedy: "restart the container with `docker restart`",
        };
        DOCKER_NETNS_UNREACHABLE = "docker_netns_unreachable", Subjects, Error, "The agent cannot enter the network namespace of a running Docker container. The container cannot resolve names across hosts, and overlay traffic can take the container's default route." {
            remedy: "run the agent as root in the host's PID namespace, with CAP_SYS_ADMIN and CAP_SYS_PTRACE, or start the Docker daemon without `--exec-root`",
        };
        DOCKER_PLUGIN_OUTDATED = "docker_plugin_outdated", Any, Warning, "The agent cannot replace the Docker plugin of release 0.6 or earlier. With that plugin, the Docker daemon cannot start after the overlay has been removed." {
            remedy: "run `overlay docker enable-swarm`",
        };
        DOCKER_EGRESS_OFF = "docker_egress_off", Subjects, Reminder, "A Docker container in an encrypted network has no egress, because the cluster's default is off or was off when the container started. This is a reminder, and does not change the exit status of `overlay status`." {
            remedy: "run `overlay network egress-default on` on a manager, and restart the containers; if they need no egress, create the network with `--internal`",
        };
        DOCKER_BUILTIN_DRIVER = "docker_builtin_driver", Any, Reminder, "Networks of the Docker Swarm use Docker's own overlay driver, so the overlay neither carries nor encrypts their traffic. This is a reminder, and does not change the exit status of `overlay status`." {
            remedy: "`docker stack deploy` does not change an existing network, so add a network with another name and the driver `ovl:latest` to the services, and then remove the old network",
        };
        DOCKER_RESTART_FAILED = "docker_restart_failed", Any, Warning, "A Docker container that uses an overlay network should be running according to its restart policy, but it fails to start." {
            remedy: "the agent retries automatically; remove the container with `docker rm` to stop the retries",
        };
        DOCKER_REQUEST_REFUSED = "docker_request_refused", Any, Warning, "The agent refused a request of the Docker daemon, or cannot apply a network or service of Docker Swarm. Docker does not show such errors to the user." {
            retention: secs(600),
            remedy: "see the agent's log for the request, remove the cause, and repeat the Docker command",
        };
        DOCKER_EVENTS_REFUSED = "docker_events_refused", Node, Warning, "The Docker daemon refuses the agent's subscription to its events, so the agent does not follow the swarm or renamed containers." {
            delay: secs(10),
            remedy: "allow `GET /events` in the authorization plugin or proxy of the Docker daemon",
        };
        DOCKER_SWARM_TASK_UNALLOCATED = "docker_swarm_task_unallocated", Any, Warning, "Docker Swarm cannot allocate the addresses of tasks in an overlay network, so these tasks stay in the state New. Only swarm managers report this." {
            remedy: "the subnet is probably full: scale down or remove services, or move them to a network with a larger `--subnet`; the log of the Docker daemon on the swarm's leader has the cause",
        };
        DOCKER_SWARM_UNMANAGED = "docker_swarm_unmanaged", Any, Warning, "No manager of the Docker Swarm on this host is also a manager of the cluster, so Swarm services cannot use overlay networks." {
            remedy: "make one host a manager of both, with `overlay node promote NODE` or `docker node promote NODE`",
        };
        DOCKER_SWARM_PORT_CLOSED = "docker_swarm_port_closed", Subjects, Warning, "A Swarm service publishes an SCTP port in a network with ingress policies. Policies cannot filter that port, so the agent has closed it." {
            remedy: "publish the ports with `mode: host`, to which policies apply",
        };
        DOCKER_SWARM_INGRESS_DOWN = "docker_swarm_ingress_down", Any, Warning, "Docker could not create its own ingress network on this host, because the host joined a swarm before the agent shared the VXLAN port." {
            remedy: "the port is now shared; run `overlay docker enable-swarm` and wait 20 seconds, or restart Docker",
        };
        DOCKER_SWARM_NODE_MISSING = "docker_swarm_node_missing", Any, Warning, "A node of the Docker Swarm is not a member of the cluster or lacks the plugin, so it runs no task of an overlay network." {
            remedy: "install the overlay package on those nodes, or run `overlay status` there to see why they have not joined",
        };
        DOCKER_SWARM_SYNC_FAILED = "docker_swarm_sync_failed", Any, Warning, "The agent cannot make this host or the cluster follow the Docker Swarm." {
            delay: secs(10),
            remedy: "check `docker node ls`; the agent retries by itself",
        };
        DOCKER_SWARM_DATA_PATH_UNUSED = "docker_swarm_data_path_unused", Any, Reminder, "This node does not use the `--data-path-addr` of its swarm node, or the agent cannot read that option." {
            remedy: "set the address with `overlay node update --advertise ADDRESS NODE` on a manager",
        };
        DOCKER_SWARM_KEYS_UNLOCKED = "docker_swarm_keys_unlocked", Any, Warning, "The Docker Swarm has autolock, but this manager stores the key of the cluster's CA without an unlock key." {
            remedy: "run `overlay autolock on` on each manager",
        };
    }

    // Problems with the configuration of network policies
    hidden_by [C::NODE_REMOVED] {
        POLICY_AUDIT_DEFAULT = "policy_audit_default", Subjects, Warning, "A Kubernetes pod network from an earlier release has network policies, but starts in audit mode. Denied connections pass until you run `overlay policy mode enforce`." {
            remedy: "check the denials with `overlay flows --filter denial=audit --duration 1m`, and then run `overlay policy mode enforce --network NETWORK` on a manager",
        };
        POLICY_HOST_PATHS_AUDITED = "policy_host_paths_audited", Node, Reminder, "Egress rules are only audited for connections to an endpoint's own node and for forwarded DNS queries. All rules are only audited on Docker's bridge `docker_gwbridge`. A cluster from release 0.5 or earlier starts in this mode. Run `overlay policy mode enforce --host-paths` to end it." {
            remedy: "check the denials with `overlay flows --filter denial=audit --duration 1m`, and then run `overlay policy mode enforce --host-paths` on a manager",
        };
        POLICY_AUDIT_MIGRATION = "policy_audit_migration", Subjects, Warning, "A Kubernetes cluster is migrating from another pod network, so its network policies are in audit mode. Denied connections pass until you empty the setting `former_subnets`." {
            remedy: "move all Nodes and empty `formerSubnets` (`former_subnets` in overlay.yaml), which starts the enforcement",
        };
        POLICY_MIGRATION_ENFORCED = "policy_migration_enforced", Subjects, Warning, "A Kubernetes cluster is migrating from another pod network, but the policy mode for all networks is `enforce`. No selector matches the pods of the former network, so connections with these pods can be denied." {
            remedy: "run `overlay policy mode audit --network NETWORK` on a manager, and unset that mode after the migration",
        };
        POLICY_AUDIT_MODE = "policy_audit_mode", Subjects, Reminder, "Audit mode is set for a network or a namespace, so connections that the network policies deny are only reported. This is a reminder, and does not change the exit status of `overlay status`." {
            remedy: "run `overlay policy mode` to list and change the modes",
        };
        POLICY_NODES_OUTDATED = "policy_nodes_outdated", Node, Warning, "There are network policies, but some nodes run a release that ignores them. Releases before 0.8 ignore ClusterNetworkPolicies, and releases before 0.5 ignore all policies." {
            remedy: "upgrade every node",
        };
        POLICY_BYPASSED = "policy_bypassed", Subjects, Warning | Error, "A network policy isolates a Docker container, but does not apply to all of the container's interfaces. Either the container is also in a Docker network of another driver, or the agent could not filter a port of Docker's bridge `docker_gwbridge`." {
            remedy: RUN_DOCTOR,
        };
        POLICY_RETAINED_HIGH = "policy_retained_high", Any, Warning, "The policies and modes of removed networks use more than half of their limit, or the leader has discarded the oldest of them. Only managers report this problem." {
            remedy: "delete the unneeded ones with `overlay policy ls -q --network NAME | xargs overlay policy rm --network NAME` and `overlay policy mode --unset --network NAME`",
        };
        POLICY_UNDECODABLE = "policy_undecodable", Any, Error, "This node cannot decode a network policy or a policy mode in the cluster state. Such a policy isolates its whole namespace or the whole cluster in both directions, and such a mode enforces." {
            remedy: "upgrade this node, or store the policy or mode again",
        };
    }

    // Problems of the Kubernetes integration
    hidden_by [] {
        KUBERNETES_CONFIG_INVALID = "kubernetes_config_invalid", Node, Error | Warning, "The agent cannot determine the name of its Kubernetes Node, or how to connect to the Kubernetes API server. As a warning: an annotation of its Node is invalid." {
            remedy: "check the chart's values or the settings in overlay.yaml",
        };
        KUBERNETES_API_UNREACHABLE = "kubernetes_api_unreachable", Node, Error | Warning, "A request from the agent to the Kubernetes API server failed." {
            remedy: "the Services and NetworkPolicies that are already known stay in effect; if the API server is running, check kube-proxy and the overlay's RBAC roles",
        };
        KUBERNETES_OBJECT_MISSING = "kubernetes_object_missing", Node, Error, "The Kubernetes Secret or Lease named `overlay` does not exist, and the agent cannot create it." {
            remedy: "if this persists, apply this release's chart or overlay.yaml, which grants the permission",
        };
        KUBERNETES_CLUSTER_PENDING = "kubernetes_cluster_pending", Node, Warning, "The agents form their own cluster inside Kubernetes, and no node has published a join token for that cluster yet. This node is waiting to join it." {
            remedy: "if this persists, check the overlay's pods on the control-plane Nodes",
        };
        KUBERNETES_CLUSTER_MISMATCH = "kubernetes_cluster_mismatch", Node, Error, "The Kubernetes Secret with the join token belongs to a different overlay cluster than the one that this node has joined." {
            remedy: "run `overlay leave --force` on each node of the unwanted cluster, then restart the pods on those nodes",
        };
        KUBERNETES_MANAGER_TOKEN_MISSING = "kubernetes_manager_token_missing", Node, Warning, "This node needs to write to the Kubernetes API, but no `ovl-manager` pod on the node has given it the token that permits writing." {
            remedy: "apply this release's chart or overlay.yaml, and check that an ovl-manager pod runs on this node",
        };
        KUBERNETES_NO_LEADER = "kubernetes_no_leader", Node, Error, "The overlay's managers (not the Kubernetes control plane) have not elected a leader, so the overlay's cluster state cannot change." {
            remedy: "start a control-plane Node or a Node labelled `manager`, or delete those Nodes if they are permanently lost; if the cluster state is saved, one then takes over within two minutes",
        };
        KUBERNETES_STATE_UNSAVED = "kubernetes_state_unsaved", Node, Error | Warning, "The leader cannot save the overlay's cluster state in the Kubernetes API. As an error: no Node can join or get more addresses. As a warning: a loss of the managers would lose recent changes, or need a manual recovery." {
            remedy: "check that the API server is running, and apply this release's chart or overlay.yaml, which lets the managers write the Secret `overlay-state`",
        };
        KUBERNETES_NODE_ADDRESS_MISSING = "kubernetes_node_address_missing", Node, Error | Warning, "The Kubernetes Node object of this host lists no IP address that the agent can advertise to other nodes." {
            remedy: "set kubelet's `--node-ip` option",
        };
        KUBERNETES_NETWORK_FAILED = "kubernetes_network_failed", Any, Error, "The agent cannot create the overlay network for pods." {
            remedy: "correct the setting `subnets` or `mtu`, and roll out the agents again",
        };
        KUBERNETES_NETWORK_MISMATCH = "kubernetes_network_mismatch", Any, Error, "A setting cannot take effect, because the pod network or the overlay cluster was created with another value." {
            remedy: "restore the setting's former value in the chart's values or in overlay.yaml, and roll out the agents again",
        };
        KUBERNETES_CNI_INSTALL_FAILED = "kubernetes_cni_install_failed", Node, Error, "The agent cannot install its CNI plugin or the CNI configuration on this Kubernetes Node." {
            remedy: "make the Node's CNI directories writable, or select other directories with the chart's values `cni.binDir` and `cni.confDir`",
        };
        KUBERNETES_SERVICE_CIDR_UNKNOWN = "kubernetes_service_cidr_unknown", Node, Warning, "Kubernetes does not report its Service CIDR, so the agent estimates it. If the estimate is too wide, pods cannot reach other addresses in the estimated range. If it is too narrow, traffic to unassigned ClusterIPs outside it can leave the node unencrypted." {
            remedy: "set the chart's value `serviceSubnets`, or `service_subnets` in overlay.yaml",
        };
        KUBERNETES_POLICY_UNSUPPORTED = "kubernetes_policy_unsupported", Any, Warning, "The agent does not understand a part of a NetworkPolicy or a ClusterNetworkPolicy in Kubernetes. That part allows no traffic, and a faulty `Deny` or `Pass` rule denies all traffic." {
            remedy: "correct the policies, or upgrade the overlay if they use a newer Kubernetes feature",
        };
        KUBERNETES_POD_DISCONNECTED = "kubernetes_pod_disconnected", Any, Warning, "A pod on this Kubernetes Node runs without a working network interface, and the agent has not restored that interface." {
            remedy: "delete the pods, and recreate those that have no controller",
        };
        KUBERNETES_SYNC_FAILED = "kubernetes_sync_failed", Any, Error | Warning, "The agent failed to synchronize with Kubernetes for a reason that has no code of its own. The problem's message has the details." {
            remedy: RUN_DOCTOR,
        };
    }

    // Problems reported by the cluster-wide overview
    hidden_by [] {
        HOST_OUTDATED = "host_outdated", Node, Warning, "Only release 0.5 reports this code. A host runs a release without cluster-wide queries such as `overlay status --cluster`.";
        HOST_REFUSED = "host_refused", Node, Error, "A host refused the connection for a cluster-wide query, so its data is missing from the result. Its agent may not be running." {
            remedy: "run `systemctl start overlay-agent` on that node, whose containers keep working without the agent; if the agent is running, check that the address is current and that the port is open",
        };
        HOST_SLOW = "host_slow", Node, Error, "A host responded too slowly to a cluster-wide query such as `overlay status --cluster`, so its data is missing from the result." {
            remedy: "the node may be overloaded or on a high-latency link; run `overlay status --cluster` on it",
        };
        HOST_UNREACHABLE = "host_unreachable", Node, Error, "A host did not respond to a cluster-wide query such as `overlay status --cluster`, so its data is missing from the result." {
            remedy: "check that the host is running and connected, and that its address in `overlay node ls` is current",
        };
        HOST_QUERY_FAILED = "host_query_failed", Node, Error, "A host responded to a cluster-wide query with an error or an invalid response, so its data is missing from the result." {
            remedy: "run `overlay status` on that node",
        };
        LINK_SATURATED = "link_saturated", Node, Warning, "The traffic on a host's network interface is close to the link speed, which limits throughput." {
            remedy: "give the host a faster link, or run containers that exchange a lot of traffic on the same host",
        };
        QUEUE_DROPS = "queue_drops", Node, Warning, "A host's network interface drops packets because its queues are full." {
            remedy: "find the queue with `tc -s qdisc` and `ethtool -S`, then raise its limit or enlarge the ring buffers with `ethtool -G`",
        };
        CPU_SATURATED = "cpu_saturated", Node, Warning, "One CPU of a host spends most of its time processing packets (soft interrupts), which limits throughput." {
            remedy: "spread packet processing across more CPUs; run `overlay doctor` on that host for instructions",
        };
        FLOWS_TRUNCATED = "flows_truncated", Node, Warning, "A host has more matching connections than it can report in one response, so the list from `overlay flows` is incomplete." {
            remedy: "narrow the list with `--filter`",
        };
        FLOWS_UNCOUNTED = "flows_uncounted", Node, Warning, "The table in which a host counts traffic per connection is full. Some connections are not counted, so the reported traffic rates are too low." {
            remedy: "run `overlay peers` on that host to see the totals",
        };
        NETWORKS_HIDDEN = "networks_hidden", Subjects, Warning, "The result omits some networks, because the query came from a worker that may not see them. Run the command on a manager to see all networks." {
            remedy: "query a manager instead",
        };
        PROBLEM_HIDDEN = "problem_hidden", Node, Error | Warning | Alarm, "A host has a problem whose details could reveal a network that this worker may not see. Run the command on a manager to see the details." {
            remedy: "query a manager instead",
        };
    }
}
