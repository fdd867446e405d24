//! Compares the packets, `overlay policy explain` and a naive model, for random policies.

use std::net::IpAddr;

use anyhow::{Context as _, Result, ensure};
use ipnet::IpNet;
use overlay_tests::lab::{Netns, traffic::Session};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use serde_json::{Value, json};

use super::{
    fixture::{DB, PolicyFixture, apply},
    probes,
};

const ROUNDS: usize = 5;
const CREATE_SERVICE: &str =
    "service create random --network=blue --ip=10.0.9.101 --selector=app=db --port=80:8080";
const DB_LINK_LOCAL: &str = "fe80::42:aff:fe00:914";

#[derive(Debug, Clone, Copy)]
enum Peer {
    App(&'static str),
    /// A CIDR and its exceptions.
    Block(&'static str, &'static [&'static str]),
}

/// The IPv6 blocks contain all endpoints or none, so a link-local address has the result of its
/// endpoint's IPv6 address.
const PEERS: [Peer; 9] = [
    Peer::App("db"),
    Peer::App("web"),
    Peer::App("guest"),
    Peer::Block("10.0.9.0/24", &[]),
    Peer::Block("10.0.9.0/24", &["10.0.9.20/30"]),
    Peer::Block("0.0.0.0/0", &["10.0.0.0/8"]),
    Peer::Block("198.18.1.1/32", &[]),
    Peer::Block("fd00:9::/64", &[]),
    Peer::Block("::/0", &["fc00::/7"]),
];
/// The backend's port, the service's port, and the port at which hosts are probed.
const PORTS: [Option<u16>; 5] = [None, None, Some(8080), Some(80), Some(9)];

/// The rules of one direction, or `None` if it is not isolated.
type Rules = Option<Vec<(Peer, Option<u16>)>>;

/// One end of a connection, as the rules see it.
#[derive(Debug, Clone)]
struct End {
    /// `None` for a host.
    app: Option<&'static str>,
    addresses: Vec<IpAddr>,
}

impl End {
    fn new(app: Option<&'static str>, address: &str) -> Result<Self> {
        let addresses = vec![address.parse()?];
        Ok(Self { app, addresses })
    }

    fn is(&self, peer: Peer) -> bool {
        let contains = |net: &str, it: &IpAddr| net.parse::<IpNet>().is_ok_and(|n| n.contains(it));
        match peer {
            Peer::App(app) => self.app == Some(app),
            Peer::Block(cidr, except) => (self.addresses.iter())
                .any(|it| contains(cidr, it) && !except.iter().any(|net| contains(net, it))),
        }
    }
}

/// A way from a client to a server.
struct Path<'a> {
    netns: &'a Netns,
    /// The arguments of `overlay policy explain`.
    query: String,
    /// The socket address to which the client connects.
    target: String,
    client: End,
    /// The server and its port after service translation.
    server: (End, u16),
}

impl Path<'_> {
    fn is_allowed(&self, egress: &Rules, ingress: &Rules) -> bool {
        let (server, port) = &self.server;
        let allows = |rules: &Rules, own: &End, other: &End| {
            let rules = rules.as_ref().filter(|_| own.app.is_some());
            rules.is_none_or(|rules| {
                (rules.iter()).any(|it| other.is(it.0) && it.1.is_none_or(|it| it == *port))
            })
        };
        allows(egress, &self.client, server) && allows(ingress, server, &self.client)
    }
}

fn paths(fixture: &PolicyFixture) -> Result<Vec<Path<'_>>> {
    let mut paths = Vec::new();
    for (name, app, number) in [("guest", "guest", 22), ("far-web", "web", 11)] {
        let netns = fixture.netns(name)?;
        let link = netns.ip("-o link show eth0")?;
        let scope = link.split(':').next().context("eth0 has no index")?;
        let link_local = format!("[{DB_LINK_LOCAL}%{scope}]:8080");
        let link_local_query = format!("{DB_LINK_LOCAL} 8080");
        let (db4, db6) = ((Some("db"), "10.0.9.20"), (Some("db"), "fd00:9::20"));
        for (target, query, (server_app, server), port) in [
            (DB, "10.0.9.20 8080", db4, 8080),
            ("[fd00:9::20]:8080", "fd00:9::20 8080", db6, 8080),
            (link_local.as_str(), link_local_query.as_str(), db6, 8080),
            ("10.0.9.101:80", "10.0.9.101 80", db4, 8080),
            ("10.0.9.1:9", "10.0.9.1 9", (None, "10.0.9.1"), 9),
            ("198.18.1.1:9", "198.18.1.1 9", (None, "198.18.1.1"), 9),
        ] {
            let source = match target.starts_with('[') {
                true => format!("fd00:9::{number}"),
                false => format!("10.0.9.{number}"),
            };
            paths.push(Path {
                netns,
                query: format!("{name} {query}"),
                target: target.to_owned(),
                client: End::new(Some(app), &source)?,
                server: (End::new(server_app, server)?, port),
            });
        }
    }
    let netns = fixture.host(1)?;
    probes::wait_for(&[(netns, DB, true)])?;
    let session = netns.enter(|| -> Result<Session> { Session::open(DB.parse()?) })??;
    let mut client = End::new(None, "198.18.1.1")?;
    client.addresses.push(session.greeting.client);
    paths.push(Path {
        netns,
        query: "node-1 10.0.9.20 8080".to_owned(),
        target: DB.to_owned(),
        client,
        server: (End::new(Some("db"), "10.0.9.20")?, 8080),
    });
    Ok(paths)
}

fn draw(rng: &mut StdRng) -> Rules {
    let count = rng.random_range(0..5);
    let rule = |_| {
        let peer = PEERS[rng.random_range(0..PEERS.len())];
        (peer, PORTS[rng.random_range(0..PORTS.len())])
    };
    (count > 0).then(|| (0..count).map(rule).collect())
}

/// Returns a policy for the endpoints with these values of `app`. `key` is `from` or `to`.
fn policy(name: &str, apps: &[&str], (direction, key): (&str, &str), rules: &Rules) -> Value {
    let rule = |&(peer, port): &(Peer, Option<u16>)| {
        let peer = match peer {
            Peer::App(app) => json!({"podSelector": {"matchLabels": {"app": app}}}),
            Peer::Block(cidr, except) => json!({"ipBlock": {"cidr": cidr, "except": except}}),
        };
        json!({key: [peer], "ports": Vec::from_iter(port.map(|it| json!({"port": it})))})
    };
    let rules: Option<Value> = rules.as_ref().map(|it| it.iter().map(rule).collect());
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name},
        "spec": {
            "podSelector": {"matchExpressions": [{"key": "app", "operator": "In", "values": apps}]},
            "policyTypes": [direction],
            direction.to_lowercase(): rules.unwrap_or_else(|| json!([{}])),
        },
    })
}

pub fn check_random_policies(fixture: &PolicyFixture) -> Result<()> {
    // `cargo xtask test` sets the seed of all property tests.
    let seed = std::env::var("PROPTEST_RNG_SEED").map_or(Ok(1), |it| it.parse())?;
    let mut rng = StdRng::seed_from_u64(seed);
    fixture.run(CREATE_SERVICE)?;
    let paths = paths(fixture)?;
    probes::wait_for(&Vec::from_iter(
        paths.iter().map(|it| (it.netns, it.target.as_str(), true)),
    ))?;
    for _ in 0..ROUNDS {
        let (egress, ingress) = (draw(&mut rng), draw(&mut rng));
        let items = [
            policy("clients", &["web", "guest"], ("Egress", "to"), &egress),
            policy("db", &["db"], ("Ingress", "from"), &ingress),
        ];
        let file = json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string();
        apply(&fixture.cluster, 1, &file, &[])?;
        let mut expected = Vec::new();
        for path in &paths {
            let (query, is_allowed) = (&path.query, path.is_allowed(&egress, &ingress));
            let text = fixture.run(&format!("policy explain --network=blue {query}"))?;
            ensure!(
                text.starts_with(if is_allowed { "allowed" } else { "denied" }),
                "seed {seed}: the model disagrees: {text}\n{file}"
            );
            expected.push((path.netns, path.target.as_str(), is_allowed));
        }
        probes::wait_for(&expected).with_context(|| format!("seed {seed}: {file}"))?;
    }
    fixture.run("service rm --yes random")?;
    fixture.run("policy rm clients db").map(drop)
}
