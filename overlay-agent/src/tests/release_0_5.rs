//! A client that was written against the Rust API of release 0.5. If this file stops compiling,
//! a change has broken users' programs. Do not adapt the file.
//!
//! To report more data, add a new type, as `DetailedStatus` does. Mark new structs as
//! `#[non_exhaustive]`.

use overlay_ebpf::abi;

use crate::api::{
    self,
    client::{ApiClient, ClientError},
};

/// Names every field of each struct. Like a struct literal, the pattern fails to compile if the
/// struct gains or loses a field.
macro_rules! exact_fields {
    ($([$module:path] { $($name:ident { $($field:ident),+ })+ })+) => {$(
        const _: () = {
            use $module as module;
            $(let _ = |module::$name { $($field: _),+ }: module::$name| ();)+
        };
    )+};
}

exact_fields! {
    [api::address] {
        ReserveRequest { network, address, family, owner }
        Reservation { network, vni, address, prefix_length, owner, endpoint }
    }
    [api::cluster] {
        InitRequest { advertise, listen, name, labels, autolock, key_rotation_interval_seconds,
            subnet_pools, vxlan_port, store }
        SubnetPool { net, prefix }
        Initialised { membership, managers, worker_token, unlock_key, cluster_key }
        Membership { cluster, node, name, index, role }
        JoinRequest { token, managers, advertise, listen, name, labels }
        LeaveRequest { force }
        UnlockRequest { key }
        UnlockKey { autolock, key }
        AutolockRequest { enabled }
        JoinToken { role, token, expires, managers }
        RotateToken { expires_in_seconds }
        CaRotation { root, old_until }
        ConfirmedTime { time, before }
        Backup { backup, key }
        RestoreRequest { backup, key, advertise, listen, name, force, store }
        Restored { membership, nodes_join_again }
        EtcdStore { endpoints, prefix, ca_file, cert_file, key_file }
        Store { kind, etcd }
        StoreMoveRequest { etcd }
        StoreMoved { store, changed, cluster_key }
        ClusterKey { cluster_key }
    }
    [api::connectivity] {
        ConnectivityRequest { encrypted, nodes, subnet, egress, retry_seconds }
        EgressServer { host, port }
        ConnectivityTest { network, encrypted, phase, nodes, nodes_done, elapsed_milliseconds,
            cancelled, checks, failures, notes }
        CheckSummary { check, passed, failed, skipped }
        CheckFailure { check, nodes, message, remedy }
    }
    [api::diagnostics] {
        Diagnostics { files, errors }
    }
    [api::endpoint] {
        EndpointAttach { network, name, netns, interface, mac, addresses, routes, labels, publish,
            owns, managed }
        RouteSpec { to, via }
        Endpoint { network, vni, name, node, local, mac, addresses, netns, interface, labels,
            gateway, published, kept_by_host, owns, problem }
        EndpointQuery { network, all }
    }
    [api::error] {
        ApiError { code, message, remedy }
    }
    [api::event] {
        Event { sequence, time, kind, action, name, attributes, code, problem, subjects }
        EventQuery { follow, after }
    }
    [api::floating] {
        FloatingCreate { name, network, addresses, endpoints, selector }
        FloatingAddress { name, network, vni, addresses, endpoints, selector, multicast, claims }
        FloatingAddressClaim { address, endpoint, node, holder }
    }
    [api::flow] {
        FlowFilters { name, source, destination, service, node, network, protocol, port, verdict,
            encryption }
        Flows { flows, problems }
        Flow { network, protocol, client, server, guessed, service, encryption, verdict, drop,
            denial, closed, handshake_failure }
        FlowParty { name, node, address, port, packets, bytes, dropped, bytes_per_second,
            dropped_per_second, retransmits, retransmits_per_second, round_trip_microseconds }
        FlowService { name, address, port, client_port }
        FlowDrop { reason, text, node }
        FlowDenial { mode, direction, source, destination, policies, text, node }
    }
    [api::history] {
        HistoryQuery { seconds, node, endpoint }
        History { time, step_seconds, points, hosts, containers, failures, problems }
        HistoryPoint { sent_bytes_per_second, received_bytes_per_second, dropped, denied, failed }
        HostHistory { name, covered_seconds, total, bytes_per_second }
        ContainerHistory { name, network, node, sent_bytes, received_bytes, denied, failed }
        FailureKey { kind, network, source, destination, protocol, text }
        Failure { key, node, count, last_seen }
    }
    [api::keys] {
        Epoch { number, incarnation, hash }
        KeysStatus { cluster, peers }
        ClusterKeys { epoch, phase, next, since, age_seconds, interval_seconds, next_rotation, live,
            staged, laggards, keepers }
        Laggard { index, name, reason, blamed_by }
        PeerKeys { index, name, sends, lag }
        Sends { epoch, slot, lanes, age_seconds, bytes, sequence_share }
        RotationBegun { epoch }
        PolicyRequest { interval_seconds, deadline_seconds, grace_seconds }
        Policy { interval_seconds, deadline_seconds, grace_seconds }
    }
    [api::network] {
        NetworkCreate { name, vni, encrypted, attachable, replicate, mtu, subnets, rules, labels }
        SubnetSpec { subnet, gateway, ip_range, block_prefix }
        Network { name, vni, encrypted, attachable, replicate, mtu, subnets, rules, labels, created
            }
        Subnet { subnet, gateway, ip_range, block_prefix }
        NetworkDetail { network, description, endpoints, blocks }
        NetworkUpdate { description }
        Blocks { node, blocks }
        PruneRequest { older_than_seconds, labels }
        Pruned { networks }
    }
    [api::network_options] {
        NetworkOptions { encrypted, replicate, mtu, vni, egress, gateway, without_dns, services,
            published }
    }
    [api::node] {
        Node { id, is_self, name, index, role, status, reason, availability, manager_status, vteps,
            control, software, labels, joined }
        NodeUpdate { name, role, availability, labels_add, labels_remove, advertise }
        RemoveQuery { force }
        Removed { name, evicted, no_joins_until }
        Ping { node, paths, route }
        PingedPath { network, latency_microseconds, mtu, problem }
    }
    [api::overview] {
        OverviewQuery { traffic, live, focus }
        Overview { node, time, epoch, networks, hosts, bottleneck }
        NetworkNames { plain, egress, hidden }
        Host { name, role, availability, status, software, address, labels, last_seen, report,
            silence }
        HostReport { state, epoch, endpoints, peers, open, plain_networks, problems, events, load,
            traffic }
        Load { device, soft_interrupts_percent, limit }
        DeviceLoad { name, speed_megabits, sent_bytes_per_second, received_bytes_per_second,
            used_percent, packets_per_second, dropped_per_second }
        Traffic { encrypted_bytes_per_second, plain_bytes_per_second, links, other_links,
            containers, other_containers, drops, dropped, audited, missed_per_second }
        Rates { sent_bytes, received_bytes, retransmits, dropped }
        Link { peer, network, per_second, latency_microseconds, loss_percent, mtu, closed, blocked,
            route }
        ContainerTraffic { name, network, per_second, encryption, partners, other_partners }
        Partner { name, node, service, encryption, per_second, round_trip_microseconds }
    }
    [api::policy] {
        PolicyQuery { network }
        PolicyDetail { namespace, name, source, network, mode, audit_networks, endpoints, selector,
            ingress, egress, undecodable, manifest }
        PolicyApply { files, network, dry_run }
        PolicyFile { name, text }
        PolicyRemove { policies, network }
        PolicyChanges { changes, warnings }
        PolicyChange { policy, action }
        PolicyModeUpdate { mode, network, namespace }
        PolicyModeScope { network, namespace }
        PolicyModeEntry { network, namespace, mode, default }
        ExplainQuery { source, destination, protocol, port, network }
        Explanation { allowed, results, notes }
        ExplainedPairs { network, sources, destinations, port, egress, ingress }
        ExplainedEnd { name, address }
        ExplainedSide { allowed, reason, policies, rule, summary, mode }
        IdentityQuery { network, addresses }
        AddressIdentity { node, is_node, identity }
    }
    [api::route] {
        Route { address, transport, reason, explanation, spreads_lanes }
    }
    [api::service] {
        ServiceCreate { name, network, addresses, ports, selector, affinity, prefer, published,
            publish_on, health }
        ServiceUpdate { ports, selector, affinity, prefer, published, publish_remove, publish_add,
            publish_on, health, drain, activate }
        Service { name, network, vni, addresses, ports, selector, affinity, prefer, published,
            publish_on, health, backends, kubernetes }
        KubernetesService { namespace, name, delegated_ports }
        PublishedService { name, network, published }
        ServiceBackend { endpoint, node, addresses, state, reason, message, connections }
        Connections { open, total }
    }
    [api::status] {
        Version { version, api, pid }
        Status { version, state, cluster, node, encryption, epoch, managers, nodes, endpoints,
            published, published_services, vxlan, drops, problems }
        SelfNode { id, name, index, role, availability }
        Encryption { encrypted_networks, plain_networks, egress, peers, open, closed,
            cleartext_stopped }
        ClosedPeer { name, why }
        EpochStatus { number, phase, age_seconds, next_rotation }
        Managers { total, reachable, voters, quorum, leader }
        Nodes { total, ready, down, drained, outdated }
        VxlanPort { port, shared_with }
        Endpoints { local, remote }
        Drop { layer, reason, direction, packets, lately, bytes, text }
        Problem { severity, code, subjects, message, remedy }
        Peer { index, name, status, reason, vtep, route, device, path_mtu, epoch, slot, lanes,
            closed, tx_packets, tx_bytes, rx_packets, rx_bytes, paths }
        PeerPath { network, answers, loss_percent, latency_microseconds, mtu }
    }
    [api::trace] {
        TraceRequest { source, destination, port, network }
        TracePort { protocol, number }
        Trace { reached, hops }
        Hop { kind, result, message, remedy }
    }
    [abi::client] {
        TotalUsage { held, cursor }
    }
    [abi::config] {
        Config { abi_version, flags, hop_ifindex, reentry_ifindex, xfrm_ifindex, node, event_sample,
            mark, port, reentry_mac, esp_in_udp_port, processors }
        MarkLayout { value, mask, shift }
    }
    [abi::connection] {
        Connection { client, service, backend, seen, device, client_port, service_port, source_port,
            backend_port, generation, keys, backend_mac, states, protocol, hairpin, affinity }
        ConnectionKeys { pairs }
        Translation { packet, wanted, service, backend, now, vni, generation, client_mac,
            backend_mac, hairpin }
    }
    [abi::counted_flow] {
        Counting { until, missed }
        CountedFlowKey { addresses, ports, vni, protocol }
        CountedFlow { ends, service, seen, peer, reason, service_port, client_port, reserved }
        FlowEnd { packets, bytes, dropped, retransmits, timed_at, timed, next, round_trip_micros,
            flags }
        CountedPacket { headers, segment, key, empty }
    }
    [abi::endpoint] {
        LocalPortKey { ifindex }
        LocalPort { vni, mac, reserved }
        EndpointKey { vni, mac, reserved }
        Endpoint { location, ifindex, peer }
        AddressKey { vni, address }
        Address { mac, reserved }
        PrefixKey { length, first }
    }
    [abi::event] {
        DropEvent { time, reason, direction, ifindex, length, vni, peer, ethernet, reserved }
        DroppedPacket { time, reason, direction, ifindex, length, vni, peer, shown, bare, bytes }
        Watch { until, vni, reserved }
    }
    [abi::flow_cache] {
        SentFlow { generation, key, vni, network, ifindex, peer_index, reserved, peer }
        ReceivedFlow { generation, key, vteps, spi, peer, ifindex, reserved }
        NextHop { moment, vteps, ifindex, mtu, destination_mac, source_mac, reserved }
    }
    [abi::flow_lease] {
        FlowLease { until }
    }
    [abi::network] {
        NetworkKey { vni }
        Network { flags, mtu }
        MembershipKey { vni, peer }
        Membership { endpoints }
        FloodKey { vni, position }
        FloodTarget { location, ifindex, peer }
    }
    [abi::peer] {
        PeerKey { peer }
        TxState { epoch, slot, lanes, reserved }
        Peer { tx, vtep, local_vtep, underlay_ifindex, underlay_mtu }
        VtepKey { address }
        Vtep { role, peer }
    }
    [abi::policy] {
        PolicyTarget { ingress, egress, flags }
        PolicyPeer { class, flags }
        PolicyClassKey { class, position }
        PolicyRuleKey { length, rule_set, selector, reserved, protocol, port }
        PolicyRule { order, action }
        PolicyState { revision, multipliers }
    }
    [abi::policy_tracking] {
        PolicyBucket { connections }
        PolicyConnection { fingerprint, expires, revision, next_hop, flags, state }
        PolicyPorts { records }
        PolicyDenialKey { local, remote, endpoint, port, protocol, flags }
        PolicyPacket { tuple, target, denial, fingerprint, best_rule, rule_key, peer_key, device,
            bucket, way, reserved, now, revision, next_hop, flags, is_own_node }
    }
    [abi::port_range] {
        PortRangeKey { length, address, protocol, port }
    }
    [abi::recent] {
        RecentTuples { records }
    }
    [abi::security_association] {
        SecurityAssociationKey { spi, receiver }
        SecurityAssociation { direction, peer, epoch, slot, lane, reserved, sender_generation,
            receiver_generation, key_id }
    }
    [abi::service] {
        Ip { bytes }
        ServiceKey { address, vni, port, protocol }
        Service { list, backends, target_port, affinity }
        BackendKey { list, position }
        BackendStatsKey { service, backend, vni }
    }
    [abi::stats] {
        CounterKey { reason, direction }
        PacketCount { packets, bytes }
        PeerStats { tx_packets, tx_bytes, rx_packets, rx_bytes }
    }
    [abi] {
        UdpPath { address, port, source_port, lane_mask, nat_mark }
    }
}

#[tokio::test]
async fn client_of_release_0_5_reports_a_missing_agent() {
    let client = ApiClient::new(std::path::Path::new("/nonexistent").join(api::SOCKET_NAME));
    let status: Result<api::status::Status, ClientError> = client.status().await;
    let encryption = status.map(|it| -> api::status::Encryption { it.encryption });
    let error = encryption.unwrap_err().to_string();
    assert!(error.contains("/nonexistent/agent.sock"), "{error}");
}
