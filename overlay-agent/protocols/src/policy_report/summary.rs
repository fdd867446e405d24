//! Describes selectors and rules in one line. Selectors have the syntax of `kubectl --selector`.

use overlay_policy::{
    LabelSelector, Operator, PolicyDirection, PolicyPeer, PolicyPort, PolicyRule, PortMatch,
    Requirement,
};

/// Describes the endpoints that `selector` matches.
pub fn describe_endpoints(selector: &LabelSelector) -> String {
    describe_selected("endpoints", selector)
}

pub fn describe_rule(rule: &PolicyRule, direction: PolicyDirection) -> String {
    let preposition = match direction {
        PolicyDirection::Ingress => "from",
        PolicyDirection::Egress => "to",
    };
    let peers = match rule.peers.is_empty() {
        true => "any address".to_owned(),
        false => Vec::from_iter(rule.peers.iter().map(describe_peer)).join(" or "),
    };
    let ports = match rule.ports.is_empty() {
        true => "any port".to_owned(),
        false => Vec::from_iter(rule.ports.iter().map(describe_port)).join(", "),
    };
    format!("{preposition} {peers} on {ports}")
}

fn describe_selected(objects: &str, selector: &LabelSelector) -> String {
    let requirements = Vec::from_iter(selector.0.iter().map(describe_requirement));
    match requirements.is_empty() {
        true => format!("all {objects}"),
        false => format!("{objects} with {}", requirements.join(",")),
    }
}

fn describe_requirement(requirement: &Requirement) -> String {
    let key = &requirement.key;
    let values = Vec::from_iter(requirement.values.iter().map(|it| it.as_str())).join(",");
    match (requirement.operator, requirement.values.len()) {
        (Operator::In, 1) => format!("{key}={values}"),
        (Operator::NotIn, 1) => format!("{key}!={values}"),
        (Operator::In, _) => format!("{key} in ({values})"),
        (Operator::NotIn, _) => format!("{key} notin ({values})"),
        (Operator::Exists, _) => key.to_string(),
        (Operator::DoesNotExist, _) => format!("!{key}"),
    }
}

fn describe_peer(peer: &PolicyPeer) -> String {
    match peer {
        PolicyPeer::Endpoints {
            namespaces,
            endpoints,
        } => {
            let namespaces = match namespaces {
                Some(selector) => describe_selected("namespaces", selector),
                None => "the same namespace".to_owned(),
            };
            format!("{} in {namespaces}", describe_endpoints(endpoints))
        }
        PolicyPeer::Block(block) if block.except.is_empty() => block.cidr.to_string(),
        PolicyPeer::Block(block) => {
            let except = Vec::from_iter(block.except.iter().map(ToString::to_string));
            format!("{} except {}", block.cidr, except.join(","))
        }
    }
}

fn describe_port(port: &PolicyPort) -> String {
    let protocol = port.protocol;
    match &port.port {
        PortMatch::All => format!("any {protocol} port"),
        PortMatch::Range(first, last) if first == last => format!("{first}/{protocol}"),
        PortMatch::Range(first, last) => format!("{first}-{last}/{protocol}"),
        PortMatch::Named(name) => format!("{name}/{protocol}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rule_summary_lists_every_peer_and_port() {
        let open = describe_rule(&PolicyRule::default(), PolicyDirection::Ingress);
        assert_eq!(open, "from any address on any port");
        let rule = json!({
            "peers": [
                {"endpoints": {"namespaces": [], "endpoints": [
                    {"key": "app", "operator": "NotIn", "values": ["a", "b"]},
                    {"key": "beta", "operator": "DoesNotExist"},
                ]}},
                {"block": {"cidr": "10.0.0.0/8", "except": ["10.1.0.0/16"]}},
            ],
            "ports": [
                {"protocol": "udp", "port": "all"},
                {"protocol": "tcp", "port": {"range": [80, 89]}},
                {"protocol": "sctp", "port": {"named": "sig"}},
            ],
        });
        let rule: PolicyRule = serde_json::from_value(rule).unwrap();
        assert_eq!(
            describe_rule(&rule, PolicyDirection::Egress),
            "to endpoints with app notin (a,b),!beta in all namespaces or 10.0.0.0/8 except \
             10.1.0.0/16 on any udp port, 80-89/tcp, sig/sctp"
        );
    }
}
