//! Checks of a service port whose backends listen on different ports.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, UdpSocket},
    num::NonZeroU16,
};

use anyhow::{Context as _, Result, ensure};
use overlay_dataplane::routing::{BackendReadiness, DesiredService};
use overlay_ebpf::abi::Vni;

use super::{
    fixture::{
        FAMILIES, Fixture, Path, Readiness, SERVER_PORT, Service, VNI, bind_udp, connect, listen,
    },
    udp::deliver,
};

/// The name of a backend's container, and its target port.
type Backend = (&'static str, u16);

/// Installs [`Service::OwnPorts`] on the client's node.
fn install(
    fixture: &Fixture,
    active: &[Backend],
    draining: &[Backend],
    affinity_seconds: u32,
) -> Result<()> {
    let addresses = |backends: &[Backend]| {
        fixture.addresses(&Vec::from_iter(backends.iter().map(|(name, _)| *name)))
    };
    let mut readiness = BackendReadiness {
        draining: addresses(draining)?,
        ..BackendReadiness::default()
    };
    for &(name, port) in active.iter().chain(draining) {
        for address in fixture.addresses(&[name])? {
            let port = NonZeroU16::try_from(port)?;
            readiness.target_ports.insert(address, port);
        }
    }
    let service = DesiredService {
        vni: Vni::new(VNI)?,
        name: "OwnPorts".into(),
        addresses: FAMILIES.map(|it| Service::OwnPorts.at(it, 0).ip()).into(),
        ports: vec!["80:1".parse()?, "80:1/udp".parse()?],
        affinity_seconds,
        backends: addresses(active)?,
        readiness,
        published: Vec::new(),
    };
    fixture.apply_with(1, Readiness::Ready, vec![service])
}

/// Returns the target port of a path's backend, which is `first` or the port after it.
fn target(path: &Path<'_>, first: u16) -> SocketAddr {
    SocketAddr::new(path.own.ip(), first + u16::from(path.name == "far"))
}

pub fn connections_reach_the_port_of_their_backend(
    fixture: &Fixture,
    paths: &[Path<'_>],
) -> Result<()> {
    for (affinity_seconds, expected) in [(0, 2), (60, 1)] {
        install(
            fixture,
            &[("near", 9000), ("far", 9001)],
            &[],
            affinity_seconds,
        )?;
        for family in FAMILIES {
            let mut listeners = Vec::new();
            for path in paths.iter().filter(|it| it.family == family) {
                let listener = listen(&path.backend.netns, target(path, 9000))?;
                listener.set_nonblocking(true)?;
                listeners.push((path, listener));
            }
            let to = Service::OwnPorts.at(family, 80);
            let _streams = fixture
                .client()?
                .enter(|| (0..40).map(|_| connect(0, to)).collect::<Result<Vec<_>>>())??;
            // A wrong port would be refused, and the retries would all go to the other backend.
            let mut reached = BTreeSet::new();
            for (path, listener) in &listeners {
                while let Ok((_, from)) = listener.accept() {
                    ensure!(
                        from.ip() == path.client_ip,
                        "{path} sees the client as {from}"
                    );
                    reached.insert(path.name);
                }
            }
            ensure!(
                reached.len() == expected,
                "with an affinity of {affinity_seconds} s, connections to {to} reached {reached:?}"
            );
        }
    }
    Ok(())
}

pub fn refused_connection_is_retried_at_the_port_of_the_next_backend(
    fixture: &Fixture,
    paths: &[Path<'_>],
) -> Result<()> {
    install(fixture, &[("near", 9010), ("far", 9011)], &[], 0)?;
    for path in paths {
        let _listener = listen(&path.backend.netns, target(path, 9010))?;
        let to = Service::OwnPorts.at(path.family, 80);
        fixture
            .client()?
            .enter(|| (0..30).try_for_each(|_| connect(0, to).map(drop)))?
            .with_context(|| path.to_string())?;
    }
    Ok(())
}

pub fn flows_follow_the_port_of_an_active_or_draining_backend(
    fixture: &Fixture,
    paths: &[Path<'_>],
) -> Result<()> {
    for path in paths.iter().filter(|it| it.name == "far") {
        let (client, to) = (
            path.udp_client(61_000)?,
            Service::OwnPorts.at(path.family, 80),
        );
        let exchange = |server: &UdpSocket| {
            let seen = deliver(&client, to, server)?;
            let from = deliver(server, seen, &client)?;
            ensure!(from == to, "the reply comes from {from} instead of {to}");
            anyhow::Ok(())
        };
        install(fixture, &[("far", SERVER_PORT)], &[], 0)?;
        exchange(&path.server).context("at first")?;
        let moved = bind_udp(&path.backend.netns, (path.own.ip(), 9021).into())?;
        install(fixture, &[("far", 9021)], &[], 0)?;
        exchange(&moved).context("after the backend's port has changed")?;
        install(
            fixture,
            &[("near", 9020)],
            &[("far", 9021), ("spare", 9022)],
            0,
        )?;
        exchange(&moved).context("while the backend drains")?;
    }
    Ok(())
}
