//! Checks of connections that a backend refuses.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    time::Instant,
};

use anyhow::{Context as _, Result, ensure};

use super::fixture::{FAMILIES, Fixture, Path, STALL, Service, connect, listen};

/// Returns the service port on which only this path's backend listens.
fn own_port(path: &Path<'_>) -> u16 {
    if path.name == "near" { 81 } else { 82 }
}

pub fn refused_connection_is_tried_on_another_backend(
    fixture: &Fixture,
    paths: &[Path<'_>],
) -> Result<()> {
    for path in paths {
        let port = own_port(path);
        let _listener = listen(&path.backend.netns, SocketAddr::new(path.own.ip(), port))?;
        fixture
            .client()?
            .enter(|| {
                for _ in 0..30 {
                    let started = Instant::now();
                    connect(0, Service::Pair.at(path.family, port))?;
                    ensure!(
                        started.elapsed() < STALL,
                        "a connection took {:?}",
                        started.elapsed()
                    );
                }
                // A second refusal of one connection may cost a retransmission timeout.
                (0..30).try_for_each(|_| connect(0, Service::Trio.at(path.family, port)).map(drop))
            })?
            .with_context(|| path.to_string())?;
    }
    Ok(())
}

pub fn retry_avoids_the_refusing_backend_after_all_have_refused(
    fixture: &Fixture,
    paths: &[Path<'_>],
) -> Result<()> {
    for path in paths {
        let port = own_port(path);
        let to = Service::Pair.at(path.family, port);
        // This connection tries both backends, so both have recently refused.
        let refused = fixture.client()?.enter(|| connect(0, to))?;
        ensure!(refused.is_err(), "{to} accepted a connection");
        let _listener = listen(&path.backend.netns, SocketAddr::new(path.own.ip(), port))?;
        fixture
            .client()?
            .enter(|| (0..40).try_for_each(|_| connect(0, to).map(drop)))?
            .with_context(|| path.to_string())?;
    }
    Ok(())
}

pub fn service_without_a_listener_refuses_quickly(fixture: &Fixture, _: &[Path<'_>]) -> Result<()> {
    let addresses = FAMILIES.into_iter().flat_map(|family| {
        [
            Service::Near,
            Service::FarAllPorts,
            Service::Pair,
            Service::NoneReady,
        ]
        .map(|service| service.at(family, 81))
    });
    for to in addresses {
        for _ in 0..5 {
            let started = Instant::now();
            let error = fixture.client()?.enter(|| connect(0, to))?.err();
            let error = error.with_context(|| format!("{to} accepted a connection"))?;
            let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
            ensure!(kind == Some(ErrorKind::ConnectionRefused), "{error:#}");
            ensure!(
                started.elapsed() < STALL,
                "{to} refused after {:?}",
                started.elapsed()
            );
        }
    }
    Ok(())
}
