//! Random policies, and a naive model of their verdicts that shares no code with the product.

use std::net::IpAddr;

use ipnet::IpNet;
use rand::{RngExt as _, rngs::StdRng};
use serde_json::{Value, json};

/// Blocks and their exceptions. The IPv6 blocks contain all endpoints or none, so a link-local
/// address has the result of its endpoint's IPv6 address.
const BLOCKS: [(&str, &[&str]); 6] = [
    ("10.0.0.0/8", &[]),
    ("10.0.0.0/8", &["10.0.9.20/30"]),
    ("0.0.0.0/0", &[]),
    ("0.0.0.0/0", &["10.0.0.0/8"]),
    ("fd00::/8", &[]),
    ("::/0", &["fc00::/7"]),
];

/// The peer and the destination port of a connection, as an endpoint's rules see them.
#[derive(Debug, Clone)]
pub struct Seen {
    /// The label `app`, if the other end appears as an endpoint.
    pub app: Option<&'static str>,
    /// A block with any of these addresses matches.
    pub addresses: Vec<IpAddr>,
    pub port: u16,
}

impl Seen {
    pub fn endpoint(app: &'static str, address: IpAddr, port: u16) -> Self {
        Self {
            app: Some(app),
            ..Self::host(&[address], port)
        }
    }

    pub fn host(addresses: &[IpAddr], port: u16) -> Self {
        Self {
            app: None,
            addresses: addresses.to_vec(),
            port,
        }
    }
}

enum Peer {
    App(&'static str),
    Block(String, &'static [&'static str]),
}

impl Peer {
    fn matches(&self, seen: &Seen) -> bool {
        let contains = |net: &str, it: &IpAddr| net.parse::<IpNet>().is_ok_and(|n| n.contains(it));
        match self {
            Self::App(app) => seen.app == Some(*app),
            Self::Block(cidr, except) => (seen.addresses.iter())
                .any(|it| contains(cidr, it) && !except.iter().any(|net| contains(net, it))),
        }
    }
}

/// The rules of one direction, each with a peer and a port. Without any, everything is allowed.
#[derive(Default)]
pub struct Rules(Vec<(Peer, Option<u16>)>);

fn pick<'a, T>(rng: &mut StdRng, all: &'a [T]) -> &'a T {
    &all[rng.random_range(0..all.len())]
}

impl Rules {
    /// Draws rules for the peers and ports in `pool`, and for [`BLOCKS`].
    pub fn draw(rng: &mut StdRng, pool: &[&Seen]) -> Self {
        let mut rules = Vec::new();
        for _ in 0..rng.random_range(2..7_u8) {
            let (seen, other) = (*pick(rng, pool), *pick(rng, pool));
            let address = pick(rng, &seen.addresses);
            let peer = match (rng.random_range(0..5_u8), seen.app) {
                (0 | 1, Some(app)) => Peer::App(app),
                (0..4, _) if address.is_ipv4() => Peer::Block(format!("{address}/32"), &[]),
                _ => {
                    let (cidr, except) = *pick(rng, &BLOCKS);
                    Peer::Block(cidr.to_owned(), except)
                }
            };
            let ports = [None, None, Some(seen.port), Some(other.port)];
            rules.push((peer, *pick(rng, &ports)));
        }
        Self(rules)
    }

    /// `seen` is `None` if no rules apply at this end.
    pub fn allow(&self, seen: Option<&Seen>) -> bool {
        seen.is_none_or(|seen| {
            let matches = |(peer, port): &(Peer, Option<u16>)| {
                peer.matches(seen) && port.is_none_or(|it| it == seen.port)
            };
            self.0.is_empty() || self.0.iter().any(matches)
        })
    }

    /// Returns the policy for the endpoints with these values of `app`. It is named after
    /// `direction`, which is `Ingress` or `Egress`.
    pub fn to_policy(&self, direction: &str, apps: &[&str]) -> Value {
        let key = if direction == "Ingress" { "from" } else { "to" };
        let rule = |(peer, port): &(Peer, Option<u16>)| {
            let peer = match peer {
                Peer::App(app) => json!({"podSelector": {"matchLabels": {"app": app}}}),
                Peer::Block(cidr, except) => json!({"ipBlock": {"cidr": cidr, "except": except}}),
            };
            json!({key: [peer], "ports": Vec::from_iter(port.map(|it| json!({"port": it})))})
        };
        let rules: Value = match self.0.is_empty() {
            true => json!([{}]),
            false => self.0.iter().map(rule).collect(),
        };
        let name = direction.to_lowercase();
        json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name},
            "spec": {
                "podSelector": {"matchExpressions": [{"key": "app", "operator": "In", "values": apps}]},
                "policyTypes": [direction],
                direction.to_lowercase(): rules,
            },
        })
    }
}
