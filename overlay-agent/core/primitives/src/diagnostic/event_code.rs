//! The stable codes that identify kinds of events.
//!
//! To add a code, add an entry to the table below, with its [`Scope`](super::Scope). Then update
//! `docs/reference/codes.md` with `cargo test --workspace --lib -- --ignored write_reference`.
//! Never change the name or the meaning of a released code.

super::code::codes! {
    /// The stable identifier of the kind of an event.
    pub struct EventCode {
        NODE_JOINED = "node_joined", Node, "A node joined the cluster.";
        NODE_REMOVED = "node_removed", Node, "A node left the cluster, or was removed or evicted.";
        SELF_REMOVED = "self_removed", Node, "The managers removed or evicted this node from the cluster.";
        NETWORK_CREATED = "network_created", Subjects, "A network was created.";
        NETWORK_UPDATED = "network_updated", Subjects, "The settings of a network were changed.";
        NETWORK_REMOVED = "network_removed", Subjects, "A network was removed.";
        ENDPOINT_ATTACHED = "endpoint_attached", Subjects, "A container interface (endpoint) on this node was attached to a network.";
        ENDPOINT_DETACHED = "endpoint_detached", Subjects, "A container interface (endpoint) on this node was detached from a network.";
        ENDPOINT_REJECTED = "endpoint_rejected", Subjects, "This node ignored a container interface (endpoint) that another node announced, for example because that node may not use the address.";
        SERVICE_CREATED = "service_created", Subjects, "A service was created.";
        SERVICE_UPDATED = "service_updated", Subjects, "A service was changed.";
        SERVICE_REMOVED = "service_removed", Subjects, "A service was removed.";
        BACKEND_CHANGED = "backend_changed", Subjects, "The state of a service's backend changed. The state determines whether the backend receives new connections.";
        ROUTER_CHANGED = "router_changed", Subjects, "This node sends the traffic for a LAN or a route through another router, or no longer has a working router. The event's attributes name the destination and both routers.";
        EPOCH_STAGED = "epoch_staged", Node, "A key rotation started. Nodes install the new encryption keys, but still send with the old ones.";
        EPOCH_ACTIVATED = "epoch_activated", Node, "Traffic switched to the new encryption keys of a key rotation.";
        EPOCH_RETIRED = "epoch_retired", Node, "The old encryption keys were destroyed, which completes a key rotation.";
        PROBLEM_RAISED = "problem_raised", Any, "A new problem was detected. The event's `problem` field contains the problem code.";
        PROBLEM_SOLVED = "problem_solved", Any, "A problem was resolved. The event's `problem` field contains the problem code.";
        ALARM_RAISED = "alarm_raised", Any, "A problem was detected that requires action from an operator. The event's `problem` field contains the problem code.";
        UNDERLAY_CHANGED = "underlay_changed", Node, "The way this host reaches other nodes changed: a route, a network interface, or whether that interface uses XDP (the kernel's fast receive path).";
        KERNEL_STATE_CHANGED = "kernel_state_changed", Any, "Other software changed the overlay's network configuration in the kernel, such as interfaces, routes or IPsec policies, or added conflicting configuration.";
        KERNEL_STATE_REPAIRED = "kernel_state_repaired", Any, "The agent restored a part of the overlay's network configuration in the kernel that had been changed or deleted.";
        PACKETS_DROPPED = "packets_dropped", Any, "The overlay dropped packets on this node. The event's `name` field contains the drop reason.";
        POLICY_DENIED = "policy_denied", Subjects, "The network policies of a container on this node denied a connection, or would have denied it in audit mode. The event's attributes name both ends, the policies and the mode.";
        POLICY_DENIALS_OMITTED = "policy_denials_omitted", Node, "Network policies denied too many different connections to report each of them, for example during a port scan.";
    }
}
