//! A container with a TCP server that responds with the container's name.

use std::{
    io::{Read as _, Write as _},
    net::{IpAddr, Ipv6Addr, TcpListener},
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::Result;
use overlay_tests::lab::Netns;
use rustix::net::{Shutdown, shutdown};

pub const SERVER_PORT: u16 = 80;
/// All traffic between containers contains these bytes.
pub const MARKER: &[u8] = b"container-payload";
/// An MTU that no network has.
pub const OWN_MTU: u64 = 1291;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The properties of a container that determine its connectivity.
#[derive(Debug, Clone)]
pub struct Workload {
    pub name: String,
    pub host: u32,
    pub network: &'static str,
    /// The value of the label `app`, which services and policies select.
    pub app: &'static str,
    /// The port of the host that leads to the server.
    pub published: Option<u16>,
    /// The endpoint's addresses, IPv4 first. The list is empty until an agent has reported them.
    pub addresses: Vec<IpAddr>,
}

#[derive(Debug)]
pub struct Container {
    pub workload: Workload,
    pub netns: Netns,
    /// The ifindex of the interface on which the container has set [`OWN_MTU`].
    pub changed_interface: Option<u64>,
    listener: Arc<TcpListener>,
}

impl Container {
    pub fn start(workload: Workload, netns: Netns) -> Result<Self> {
        let listener =
            netns.enter(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, SERVER_PORT)))??;
        let listener = Arc::new(listener);
        let (server, name) = (Arc::clone(&listener), workload.name.clone());
        thread::spawn(move || {
            for mut client in server.incoming().map_while(Result::ok) {
                let _client_left = client
                    .set_read_timeout(Some(REQUEST_TIMEOUT))
                    .and_then(|()| client.read(&mut [0; 64]))
                    .and_then(|_| client.write_all(name.as_bytes()));
            }
        });
        Ok(Self {
            workload,
            netns,
            changed_interface: None,
            listener,
        })
    }

    /// Returns the ifindex and the MTU of the container's interface, if it has one.
    pub fn interface(&self) -> Option<(u64, u64)> {
        let listed = self.netns.ip("-json link show eth0").ok()?;
        let link = &serde_json::from_str::<serde_json::Value>(&listed).ok()?[0];
        link["ifindex"].as_u64().zip(link["mtu"].as_u64())
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        // This ends the server's thread, whose socket keeps the namespace alive.
        let _closed = shutdown(&*self.listener, Shutdown::Both);
    }
}
