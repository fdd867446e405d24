//! Explains the ClusterIP ports that the BPF programs leave to kube-proxy.
//!
//! The client's egress rules must allow all backends, because kube-proxy may choose any of them. The
//! backend sees a connection that the client's node has forwarded from its own address.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use overlay_dataplane::cluster_ips::DelegatedPort;
use overlay_policy::{
    PolicyDirection, PolicyMode, PolicySet,
    evaluate::{Connection, End},
};

use super::{NetworkParties, Party, PartyAddress, PartyKind, explain_side, protocol_number};
use crate::api::{
    policy::{ExplainProtocol, ExplainedPairs, ExplainedSide},
    service::Service,
};

/// Returns the port of `service` that the BPF programs pass to the host, if there is one. `address`
/// limits the search to one ClusterIP.
pub fn delegated_port(
    service: &Service,
    address: Option<IpAddr>,
    protocol: ExplainProtocol,
    port: u16,
) -> Option<DelegatedPort> {
    let ports = service.kubernetes.as_ref()?.delegated_ports.iter();
    ports.copied().find(|it| {
        (it.protocol.number(), it.port.get()) == (protocol_number(protocol), port)
            && address.is_none_or(|address| address == it.address)
    })
}

/// The source addresses of the connections that kube-proxy forwards, by the name of their node.
#[derive(Debug, Clone, Default)]
pub struct KubeProxy(pub BTreeMap<String, Vec<IpAddr>>);

impl KubeProxy {
    /// Returns the address that the backends see. It is unspecified if the node's gateway is unknown.
    /// Returns `None` for a client that is not an endpoint.
    pub(super) fn source_address(&self, (client, own): PartyAddress<'_>) -> Option<IpAddr> {
        if matches!(client.kind, PartyKind::Node | PartyKind::Address) {
            return None;
        }
        let known = client.node.as_ref().and_then(|node| self.0.get(node));
        let mut known = known.into_iter().flatten().copied();
        let unspecified = match own {
            IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        let found = known.find(|it| it.is_ipv4() == own.is_ipv4());
        Some(found.unwrap_or(unspecified))
    }
}

/// Returns the egress and the ingress decision for a connection that is forwarded from `address`.
pub(super) fn explain_sides(
    set: &PolicySet,
    parties: &NetworkParties,
    mut connection: Connection<'_>,
    address: IpAddr,
    client: &Party,
    backend: &Party,
) -> (ExplainedSide, ExplainedSide) {
    // The new address also rules out the exception for an endpoint's connection to itself.
    connection.source.address = address;
    let egress = explain_side(
        set,
        parties,
        &connection,
        PolicyDirection::Egress,
        client,
        backend,
    );
    // The exception for the backend's own node does not cover forwarded packets.
    let forwarder = Party {
        name: None,
        node: client.node.clone(),
        addresses: vec![address],
        kind: PartyKind::Address,
    };
    let identity = None;
    connection.source = End { address, identity };
    let ingress = explain_side(
        set,
        parties,
        &connection,
        PolicyDirection::Ingress,
        backend,
        &forwarder,
    );
    (egress, ingress)
}

/// Denies one client's egress to all backends if it is denied to any of them.
pub(super) fn require_all_backends(backends: &mut [ExplainedPairs]) {
    let denied = backends.iter().filter(|it| !it.egress.allowed);
    // An enforced denial takes precedence over an audited one.
    let denied = denied.min_by_key(|it| it.egress.mode == PolicyMode::Audit);
    if let Some(denied) = denied.map(|it| it.egress.clone()) {
        for pairs in backends {
            pairs.egress = denied.clone();
        }
    }
}
