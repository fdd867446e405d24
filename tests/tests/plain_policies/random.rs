//! Lists every way to the container `db`, for the checks of [`super::agreement`].

use std::{
    fs,
    net::{IpAddr, SocketAddr},
};

use anyhow::{Context as _, Result};
use serde_json::json;

use super::{
    agreement::{CLOSED_PORT, Client, Paths, gateway_address},
    fixture::{PolicyFixture, apply},
    model::Seen,
};

const CREATE_SERVICE: &str = "service create random --network=blue --ip=10.0.9.101 \
    --selector=app=db --port=80:8080 --publish=8001:80";
const CREATE_FLOATING: &str = "floating create vip --network=blue --ip=10.0.9.102 --endpoint=db";
const DB_LINK_LOCAL: &str = "fe80::42:aff:fe00:914";
const PORT: u16 = 8080;
const PUBLISHED_PORT: u16 = 8081;
const MESH_PORT: u16 = 8001;
/// The node of `db`.
const DB_NODE: u8 = 2;

fn in_blue(host: u8) -> IpAddr {
    [10, 0, 9, host].into()
}

fn underlay(node: u8) -> IpAddr {
    [198, 18, node, 1].into()
}

/// Calls `check` with the paths. The service and the floating address stay for the next test.
fn with_paths(fixture: &PolicyFixture, check: impl FnOnce(&Paths<'_>) -> Result<()>) -> Result<()> {
    if fixture.run("service inspect random").is_err() {
        fixture.run(CREATE_SERVICE)?;
        fixture.run(CREATE_FLOATING)?;
        fixture
            .netns("db")?
            .ip("address add 10.0.9.102/32 dev eth0")?;
    }
    let (db, db6): (IpAddr, IpAddr) = (in_blue(20), "fd00:9::20".parse()?);
    let gateways = [
        gateway_address(fixture.host(1)?, db)?,
        gateway_address(fixture.host(2)?, db)?,
    ];
    let gateway = |node: u8| gateways[usize::from(node) - 1];
    // A block with the underlay address of another node admits that node's gateway too.
    let from_gateway = |node: u8| match node == DB_NODE {
        true => Seen::host(&[gateway(node)], PORT),
        false => Seen::host(&[gateway(node), underlay(node)], PORT),
    };
    let container = |name: &str| Client::new(name, fixture.netns(name)?);
    let (guest, web) = (container("guest")?, container("far-web")?);
    let (node_1, node_2) = (
        Client::new("node-1", fixture.host(1)?)?,
        Client::new("node-2", fixture.host(2)?)?,
    );
    let outside = Client::new("198.18.2.254", &fixture.cluster.lab.underlay.netns)?;

    let mut all = Vec::new();
    for (client, app, number, node) in [(&guest, "guest", 22, 2_u8), (&web, "web", 11, 1)] {
        let link = fixture.netns(&client.name)?.ip("-o link show eth0")?;
        let scope = link.split(':').next().context("eth0 has no index")?;
        let link_local: SocketAddr = format!("[{DB_LINK_LOCAL}%{scope}]:{PORT}").parse()?;
        let (own, own6): (IpAddr, IpAddr) = (in_blue(number), format!("fd00:9::{number}").parse()?);
        let (service, floating, shared) = (in_blue(101), in_blue(102), in_blue(1));
        for (name, target, server, source) in [
            ("direct", SocketAddr::new(db, PORT), db, own),
            ("direct", SocketAddr::new(db6, PORT), db6, own6),
            ("link-local", link_local, db6, own6),
            ("service", SocketAddr::new(service, 80), db, own),
            ("floating", SocketAddr::new(floating, PORT), floating, own),
        ] {
            let path = (client.path(name, target)).egress_sees(Seen::endpoint("db", server, PORT));
            all.push(path.ingress_sees(Seen::endpoint(app, source, PORT)));
        }
        let other = 3 - node;
        for host in [shared, gateway(other), underlay(node), underlay(other)] {
            all.push(
                client
                    .path("host", (host, CLOSED_PORT))
                    .egress_sees_target(),
            );
        }
        // A connection that leaves through the underlay has the address of the client's node.
        let through = |host: u8| match host == node {
            true => from_gateway(node),
            false => Seen::host(&[underlay(node)], PORT),
        };
        for (name, target, source) in [
            (
                "published",
                (underlay(DB_NODE), PUBLISHED_PORT),
                through(DB_NODE),
            ),
            (
                "published",
                (gateway(DB_NODE), PUBLISHED_PORT),
                from_gateway(DB_NODE),
            ),
            ("mesh", (underlay(node), MESH_PORT), through(node)),
            ("mesh", (underlay(other), MESH_PORT), through(other)),
            ("mesh", (shared, MESH_PORT), from_gateway(node)),
        ] {
            all.push(
                client
                    .path(name, target)
                    .egress_sees_target()
                    .ingress_sees(source),
            );
        }
    }
    let from = |address: IpAddr| Seen::host(&[address], PORT);
    let external: IpAddr = outside.name.parse()?;
    all.extend([
        (node_1.path("direct", (db, PORT))).ingress_sees(from_gateway(1)),
        (node_1.path("mesh", (underlay(1), MESH_PORT))).ingress_sees(from(underlay(1))),
        node_2.path("direct", (db, PORT)),
        node_2.path("published", (underlay(2), PUBLISHED_PORT)),
        (outside.path("published", (underlay(2), PUBLISHED_PORT))).ingress_sees(from(external)),
        (outside.path("mesh", (underlay(2), MESH_PORT))).ingress_sees(from(external)),
    ]);
    check(&Paths {
        all,
        network: "blue",
        agent: fixture.cluster.agent(1)?.socket(),
        client_apps: &["web", "guest"],
        server_apps: &["db"],
    })
}

pub fn check_random_policies(fixture: &PolicyFixture) -> Result<()> {
    with_paths(fixture, |paths| {
        paths.check_random_policies(|policies| {
            let file = json!({"apiVersion": "v1", "kind": "List", "items": policies});
            apply(&fixture.cluster, 1, &file.to_string(), &[]).map(drop)
        })?;
        fixture.run("policy rm egress ingress")?;
        paths.wait_until_open()
    })
}

pub fn check_suggested_policies(fixture: &PolicyFixture) -> Result<()> {
    let file = fixture.cluster.lab.directory().join("suggested.yaml");
    let policy = |verb: &str| {
        fixture
            .run(&format!("policy {verb} -f {}", file.display()))
            .map(drop)
    };
    with_paths(fixture, |paths| {
        paths.check_suggested_policies(
            in_blue(20),
            || fixture.run("policy suggest --network blue --duration 2s"),
            |yaml| {
                fs::write(&file, yaml)?;
                policy("apply")
            },
        )?;
        policy("rm")?;
        paths.wait_until_open()
    })
}
