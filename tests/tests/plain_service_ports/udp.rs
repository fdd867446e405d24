//! Checks of UDP protocols that depend on ports, and of the lifetime of UDP flows.

use std::net::{SocketAddr, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::abi::DropReason;

use super::fixture::{Fixture, Path, Readiness, Service, bind_udp, receive, receive_at_any};

/// Sends a datagram to `to`, and returns the source address with which `receiver` gets it.
pub fn deliver(sender: &UdpSocket, to: SocketAddr, receiver: &UdpSocket) -> Result<SocketAddr> {
    let text = format!("from {} to {to}", sender.local_addr()?);
    sender.send_to(text.as_bytes(), to)?;
    let (payload, from) = receive(receiver).with_context(|| text.clone())?;
    ensure!(
        payload == text.as_bytes(),
        "another datagram arrived instead of the one {text}"
    );
    Ok(from)
}

/// Sends a reply to `to`, and checks that the client sees it come from `expected`.
fn reply(
    server: &UdpSocket,
    to: SocketAddr,
    client: &UdpSocket,
    expected: SocketAddr,
) -> Result<()> {
    let from = deliver(server, to, client)?;
    ensure!(
        from == expected,
        "the reply to {to} comes from {from} instead of {expected}"
    );
    Ok(())
}

pub fn source_port_is_kept(path: &Path<'_>) -> Result<()> {
    for (offset, to) in (0..).zip(path.services) {
        for port in [123, 5060, 32_768, 65_000].map(|port| port + offset) {
            let client = path.udp_client(port)?;
            let seen = deliver(&client, to, &path.server)?;
            ensure!(
                seen == client.local_addr()?,
                "the backend sees port {port} to {to} as {seen}"
            );
            reply(&path.server, seen, &client, to)?;
        }
    }
    Ok(())
}

pub fn replies_to_a_fixed_port_come_from_the_requested_address(path: &Path<'_>) -> Result<()> {
    for (offset, [first, second]) in (0..).zip(path.address_pairs()) {
        for port in [7946 + offset, 55_000 + offset] {
            let client = path.udp_client(port)?;
            for to in [first, second, first, second] {
                let seen = deliver(&client, to, &path.server)?;
                reply(&path.server, seen, &client, to)
                    .with_context(|| format!("port {port} to {first} and {second}"))?;
            }
            // Both requests are pending when the server replies.
            let seen_first = deliver(&client, first, &path.server)?;
            let seen_second = deliver(&client, second, &path.server)?;
            reply(&path.server, seen_first, &client, first)?;
            reply(&path.server, seen_second, &client, second)?;
        }
    }
    Ok(())
}

/// Follows TFTP (RFC 1350 section 4), whose server opens a new socket for each transfer.
pub fn server_may_reply_from_a_new_port(path: &Path<'_>) -> Result<()> {
    for (port, service) in (56_000..).zip(path.services) {
        let client = path.udp_client(port)?;
        for _ in 0..2 {
            let seen = deliver(&client, service, &path.server)?;
            let transfer = bind_udp(&path.backend.netns, (path.own.ip(), 0).into())?;
            transfer.connect(seen)?;
            let expected = SocketAddr::new(service.ip(), transfer.local_addr()?.port());
            for block in 0..3 {
                reply(&transfer, seen, &client, expected)
                    .and_then(|()| deliver(&client, expected, &transfer))
                    .with_context(|| format!("block {block} through {service}"))?;
            }
        }
    }
    Ok(())
}

pub fn flows_stay_with_a_draining_backend(fixture: &Fixture, paths: &[Path<'_>]) -> Result<()> {
    let backend_of = |client: &UdpSocket, service: SocketAddr| {
        client.send_to(b"which", service)?;
        let (path, _, seen) = receive_at_any(paths)?;
        reply(&path.server, seen, client, service)?;
        anyhow::Ok(path.name)
    };
    let mut flows = Vec::new();
    for path in paths.iter().filter(|path| path.name == "far") {
        let service = Service::Rolling.at(path.family, 80);
        for port in 57_000..57_030 {
            let client = path.udp_client(port)?;
            flows.push((backend_of(&client, service)?, client, service, path));
        }
    }
    ensure!(
        flows.iter().any(|(backend, ..)| *backend == "far"),
        "no flow reached far"
    );
    fixture.apply(1, Readiness::Draining)?;
    for (port, (backend, client, service, path)) in (57_100..).zip(&flows) {
        ensure!(
            backend_of(client, *service)? == *backend,
            "a flow left {backend}"
        );
        let new = backend_of(&path.udp_client(port)?, *service)?;
        ensure!(new == "near", "a new flow reached the draining backend");
    }
    fixture.apply(1, Readiness::NotReady)?;
    for (_, client, service, _) in &flows {
        ensure!(
            backend_of(client, *service)? == "near",
            "a flow stayed with a backend that is not ready"
        );
    }
    Ok(())
}

/// Opens more flows to one backend port than there are source ports.
pub fn source_port_exhaustion_has_its_own_drop_reason(
    fixture: &Fixture,
    paths: &[Path<'_>],
) -> Result<()> {
    let path = &paths[0];
    let (client_ip, services) = (path.client_ip, path.services);
    path.client.netns.enter(|| {
        (20_000..53_000).try_for_each(|port| {
            let client = UdpSocket::bind((client_ip, port))?;
            services
                .iter()
                .try_for_each(|to| client.send_to(b"flow", to).map(drop))
        })
    })??;
    let node = fixture.lab.node(1)?;
    let exhausted = node.drops(DropReason::ServicePortsExhausted.name())?;
    let full = node.drops(DropReason::ServiceTableFull.name())?;
    ensure!(exhausted > 10 * full, "{}", node.drop_summary());
    // The client can still reach other backends.
    let other = &paths[1];
    deliver(&other.udp_client(58_000)?, other.services[0], &other.server).map(drop)
}
