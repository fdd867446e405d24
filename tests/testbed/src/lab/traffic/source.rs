//! Determines the source address that a server sees for a client's connection, for testing NAT.

use std::{
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};

use crate::lab::{Netns, eventually};

/// Connects from `client` to `address`, and returns the source address that a listener on port 80
/// in `server` sees.
pub fn observed_source(client: &Netns, address: &str, server: &Netns) -> Result<IpAddr> {
    let to: SocketAddr = address.parse()?;
    let listener = server.enter(|| TcpListener::bind("[::]:80"))??;
    listener.set_nonblocking(true)?;
    let connected = client.enter(|| TcpStream::connect_timeout(&to, Duration::from_millis(700)))?;
    let _stream = connected.with_context(|| format!("{} connects to {to}", client.name()))?;
    eventually(Duration::from_secs(5), || {
        Ok(listener.accept()?.1.ip().to_canonical())
    })
}

/// Retries [`observed_source`] until the connection succeeds, and checks that the server sees
/// `source`.
pub fn wait_for_source(client: &Netns, address: &str, server: &Netns, source: &str) -> Result<()> {
    let seen = eventually(Duration::from_secs(40), || {
        observed_source(client, address, server)
    })?;
    ensure!(
        seen == source.parse::<IpAddr>()?,
        "{address} is reached from {seen}, not {source}"
    );
    Ok(())
}
