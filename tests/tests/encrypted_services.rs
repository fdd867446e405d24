//! Tests that traffic to services on an encrypted network is encrypted, including the routing
//! mesh's hop between two nodes.

use std::{io::Write as _, net::TcpStream, time::Duration};

use anyhow::{Result, ensure};
use overlay_api::{flow::FlowEncryption, overview::Overview, status::NetworkKind};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{
        ExternalClient, eventually,
        traffic::{PacedFlow, Session, UdpClient},
        wire::{Frame, FrameKind},
    },
};

use crate::{
    encrypted_gateways::assert_capture_encrypted,
    plain_services::{ServiceFixture, check_service_traffic, container_addresses},
};

const PAYLOAD: &[u8] = b"for the service alone";
/// The port that the routing mesh publishes, for TCP and UDP.
const PUBLISHED_PORT: u16 = 8000;
/// The TCP and UDP port of the agents' control plane.
const CONTROL_PORT: u16 = 7790;

#[test]
fn service_traffic_is_always_encrypted() -> Result<()> {
    let mut fixture = ServiceFixture::start(&[&["client"], &["far"]], &["--opt=encrypted"])?;
    let (cluster, service) = (&fixture.cluster, fixture.addresses);
    let capture = cluster.lab.capture()?;
    check_service_traffic(
        fixture.client()?,
        service,
        "far",
        container_addresses(cluster, "client")?,
        PAYLOAD,
    )?;
    check_service_traffic(cluster.lab.netns("far")?, service, "far", service, PAYLOAD)?;

    // While flow monitoring is on, frames take the slow path. They must still be encrypted.
    let traffic = PacedFlow::start(fixture.client()?, fixture.service_address(80), 10_000)?;
    eventually(SETTLE_TIMEOUT, || {
        let body = cluster.agent(2)?.get("/v1/overview?traffic=true")?;
        let overview: Overview = serde_json::from_str(&body)?;
        let traffic = overview.hosts[0]
            .report
            .as_ref()
            .and_then(|it| it.traffic.as_ref());
        let is_expected = traffic.is_some_and(|traffic| {
            let has_link = traffic.links.iter().any(|link| {
                link.network == NetworkKind::Encrypted
                    && link.per_second.received_bytes > 0
                    && link.latency_microseconds.is_some()
                    && link.blocked.is_none()
            });
            let mut partners = traffic.containers.iter().flat_map(|it| &it.partners);
            has_link
                && traffic.encrypted_bytes_per_second > 0
                && traffic.plain_bytes_per_second == 0
                && partners.any(|it| {
                    (it.service.as_deref(), it.encryption)
                        == (Some("web"), FlowEncryption::Encrypted)
                })
        });
        ensure!(is_expected, "{body}");
        Ok(())
    })?;
    drop(traffic);
    assert_capture_encrypted(capture, PAYLOAD)?;
    check_mesh_hop(&mut fixture.cluster)
}

/// Publishes the backend on node 2, and checks the frames between the nodes while an external
/// client uses node 1.
fn check_mesh_hop(cluster: &mut Cluster) -> Result<()> {
    let client = ExternalClient::connect(&cluster.lab.node(1)?.netns)?;
    let create = format!(
        "service create edge --network=blue --selector=app=web --port=80:8080 --port=53:8080/udp \
         --publish={PUBLISHED_PORT}:80 --publish={PUBLISHED_PORT}:53/udp"
    );
    let capture = cluster.lab.capture()?;
    cluster.overlay(1, &Vec::from_iter(create.split_whitespace()))?;
    check_mesh_traffic(&client)?;
    check_mesh_fails_closed(cluster, &client)?;

    let wire = capture.stop()?;
    wire.check_complete()?;
    ensure_invariant!(
        wire.count_containing(PAYLOAD) == 0,
        "the mesh sent the payload unencrypted"
    );
    ensure_invariant!(
        wire.frames().all(is_esp_or_control),
        "the mesh sent frames outside ESP: {}",
        wire.summary()
    );
    ensure_invariant!(wire.repeated_nonces().is_empty(), "nonces repeat");
    for node in [1, 2] {
        let address = cluster.address(node)?;
        let sent = wire.esp_headers().filter(|esp| esp.source == address);
        ensure!(sent.count() > 300, "node {node}: {}", wire.summary());
    }
    Ok(())
}

/// Checks TCP and UDP in both IP families, and that the backend sees the client's own address.
fn check_mesh_traffic(client: &ExternalClient) -> Result<()> {
    let addresses = ExternalClient::HOST_ADDRESSES.into_iter();
    for (host, source) in addresses.zip(ExternalClient::ADDRESSES) {
        let to = (host, PUBLISHED_PORT).into();
        let udp = eventually(SETTLE_TIMEOUT, || {
            UdpClient::new(&client.netns, 0, to)?.request(PAYLOAD)
        })?;
        let session = client.netns.enter(|| Session::open(to))??;
        session.echo(&PAYLOAD.repeat((256 << 10) / PAYLOAD.len()))?;
        for greeting in [udp, session.greeting] {
            ensure!(
                (&*greeting.backend, greeting.client) == ("far", source),
                "{greeting:?}"
            );
        }
    }
    Ok(())
}

/// Removes first the SAs for the replies and then those for the requests. Established and new
/// connections must stop working.
fn check_mesh_fails_closed(cluster: &mut Cluster, client: &ExternalClient) -> Result<()> {
    // A running agent would replace the SAs.
    for agent in &mut cluster.agents {
        agent.kill()?;
    }
    let mut flows = Vec::new();
    for host in ExternalClient::HOST_ADDRESSES {
        let to = (host, PUBLISHED_PORT).into();
        let udp = UdpClient::new(&client.netns, 0, to)?;
        eventually(SETTLE_TIMEOUT, || udp.request(PAYLOAD))?;
        flows.push((to, udp, client.netns.enter(|| TcpStream::connect(to))??));
    }
    for node in [2, 1] {
        let delete = format!("xfrm state deleteall src {}", cluster.address(node)?);
        cluster.lab.node(node)?.netns.ip(&delete)?;
        // The node's number distinguishes the request from earlier ones, whose replies may be late.
        let request = [PAYLOAD, &node.to_be_bytes()].concat();
        for (to, udp, tcp) in &mut flows {
            // The connection may already have been reset.
            let _reset = tcp.write_all(PAYLOAD);
            let connect = || TcpStream::connect_timeout(to, Duration::from_millis(200));
            ensure_invariant!(
                client.netns.enter(connect)?.is_err() && udp.request(&request).is_err(),
                "{to} responds although node {node} has no outbound SA"
            );
        }
    }
    Ok(())
}

/// Whether `frame` is ESP, belongs to the control plane, or maintains the underlay link.
fn is_esp_or_control(frame: Frame<'_>) -> bool {
    match frame.kind() {
        FrameKind::Esp(_) | FrameKind::Arp | FrameKind::Icmp | FrameKind::Icmpv6 => true,
        FrameKind::Vxlan(_) | FrameKind::Fragment { .. } => false,
        // Multicast listener reports start with a hop-by-hop header.
        FrameKind::Other(name) if name == "IPv6 hop-by-hop" => true,
        // The underlay uses IPv4 without options, so the ports follow 34 bytes of headers.
        FrameKind::Other(_) => [34..36, 36..38]
            .into_iter()
            .any(|port| frame.bytes.get(port) == Some(&CONTROL_PORT.to_be_bytes()[..])),
    }
}
