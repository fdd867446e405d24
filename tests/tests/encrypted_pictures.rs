//! Records the API responses of an encrypted cluster with traffic. `plain_web::pictures` renders
//! them for the documentation.

use std::{fs, net::SocketAddr, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_api::flow::{FlowEncryption, Flows};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT},
    http,
    lab::{
        NodeSpec, Spec, eventually,
        traffic::{Backend, PacedFlow},
    },
};

use crate::plain_web::{mock_server::Responses, pictures::recording_path};

const NETWORK: &str = "shop";
/// The containers of each host. The part of a name before the hyphen is the container's service.
const HOSTS: [&[&str]; 3] = [
    &["proxy-1", "web-1", "api-1"],
    &["web-2", "api-2", "redis-1", "worker-1"],
    &["postgres-1", "search-1", "worker-2"],
];
const SERVICES: [(&str, u16); 7] = [
    ("proxy", 443),
    ("web", 80),
    ("api", 8080),
    ("worker", 9100),
    ("redis", 6379),
    ("postgres", 5432),
    ("search", 9200),
];
/// The client, the service and the bytes per second of each connection.
const CONNECTIONS: [(&str, &str, u32); 10] = [
    ("proxy-1", "web", 160_000),
    ("proxy-1", "web", 110_000),
    ("web-1", "api", 70_000),
    ("web-2", "api", 90_000),
    ("api-1", "postgres", 210_000),
    ("api-2", "postgres", 60_000),
    ("api-1", "redis", 30_000),
    ("api-2", "search", 15_000),
    ("worker-1", "postgres", 25_000),
    ("worker-2", "redis", 8_000),
];
/// The time between the starts of two connections. The history then shows a rising rate.
const RAMP_STEP: Duration = Duration::from_secs(15);

#[test]
#[ignore = "writes a recording for the pictures: `cargo xtask test encrypted_pictures --long`"]
fn record_an_encrypted_cluster_for_the_documentation() -> Result<()> {
    let nodes = HOSTS.map(|names| {
        names
            .iter()
            .fold(NodeSpec::new(), |node, name| node.container(name, &[]))
    });
    let mut cluster = Cluster::up(nodes.into_iter().fold(Spec::new(), Spec::node))?;
    cluster.create_network(NETWORK, &["--subnet=10.7.0.0/24", "--opt=encrypted"])?;
    let mut backends = Vec::new();
    for name in HOSTS.concat() {
        let (service, _) = name.split_once('-').context("the name has no hyphen")?;
        backends.push(Backend::start(cluster.lab.netns(name)?, name)?);
        cluster.attach(name, NETWORK, &[&format!("--label=app={service}")])?;
    }
    let mut services = Vec::new();
    for (name, port) in SERVICES {
        let create = format!(
            "service create {name} --network={NETWORK} --selector=app={name} --port={port}:8080"
        );
        let address = cluster.overlay(1, &Vec::from_iter(create.split(' ')))?;
        services.push((name, SocketAddr::new(address.trim().parse()?, port)));
    }
    let mut traffic = Vec::new();
    for (client, service, rate) in CONNECTIONS {
        let found = services.iter().find(|(name, _)| *name == service);
        let (_, address) = found.context("no such service")?;
        let netns = cluster.lab.netns(client)?;
        traffic.push(eventually(SETTLE_TIMEOUT, || {
            PacedFlow::start(netns, *address, rate)
        })?);
        thread::sleep(RAMP_STEP);
    }
    cluster.wait_until_healthy()?;
    let responses = eventually(SETTLE_TIMEOUT, || record(&cluster))?;
    Ok(fs::write(
        recording_path()?,
        serde_json::to_vec(&responses)?,
    )?)
}

/// Fails unless every connection has a rate, and every connection between hosts is encrypted.
fn record(cluster: &Cluster) -> Result<Responses> {
    let agent = cluster.agent(1)?;
    let body = http::request(
        &agent.socket(),
        "POST",
        "/v1/flows",
        Some("{}"),
        COMMAND_TIMEOUT,
    )?
    .body;
    let Flows { flows, .. } = serde_json::from_str(&body)?;
    let active = flows.iter().filter(|it| it.bytes_per_second() > 0);
    ensure!(active.count() >= CONNECTIONS.len(), "{body}");
    let has = |encryption: FlowEncryption| flows.iter().any(|it| it.encryption == encryption);
    ensure!(
        has(FlowEncryption::Encrypted) && !has(FlowEncryption::Plain),
        "{body}"
    );
    let mut responses = Responses::default();
    responses.bodies.insert("/v1/flows".to_owned(), body);
    for (path, query) in [
        ("/v1/overview", "?traffic=true"),
        ("/v1/history", "?seconds=600"),
        ("/v1/endpoints", "?all=true"),
        ("/v1/networks", ""),
        ("/v1/services", ""),
        ("/v1/nodes/self", ""),
    ] {
        let body = agent.get_ok(&format!("{path}{query}"))?;
        responses.bodies.insert(path.to_owned(), body);
    }
    Ok(responses)
}
