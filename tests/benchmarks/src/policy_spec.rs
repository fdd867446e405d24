//! Constructors for the parts of the network policies that the benchmarks install.

use std::sync::Arc;

use overlay_policy::{
    LabelSelector, NetworkPolicy, PolicyId, PolicyPeer, PolicyPort, PolicyProtocol, PolicySet,
    PolicySource, PortMatch,
};

pub(super) fn add_policy(set: &mut PolicySet, namespace: &str, name: &str, policy: NetworkPolicy) {
    let id = PolicyId {
        namespace: namespace.into(),
        name: name.into(),
        network: None,
        source: PolicySource::Cluster,
    };
    set.policies.insert(id, Arc::new(policy));
}

pub(super) fn label(key: &str, value: &str) -> LabelSelector {
    LabelSelector::from_labels([(key, value)])
}

/// Returns a peer that matches endpoints. If `namespaces` is `None`, only the policy's own namespace
/// matches.
pub(super) fn peer(namespaces: Option<LabelSelector>, endpoints: LabelSelector) -> PolicyPeer {
    PolicyPeer::Endpoints {
        namespaces,
        endpoints,
    }
}

pub(super) fn port(protocol: PolicyProtocol, number: u16) -> PolicyPort {
    PolicyPort {
        protocol,
        port: PortMatch::Range(number, number),
    }
}
