//! The network namespace from which this node sends and responds to data path probes.
//!
//! The namespace is anonymous and is destroyed when the agent exits. A named namespace needs a
//! mount, which the agent's sandbox forbids and which would block the removal of its directory.

use std::{io, net::UdpSocket, sync::Arc};

use overlay_dataplane::{desired::NetnsRef, path_mtu::MeasuredMtus};
use overlay_kernel::{
    namespaces::netns::{Netns, NetnsError},
    probes::probe_thread::{run_on_thread, unshare_network},
    sysctl,
};
use rustix::net::{
    AddressFamily, SocketFlags, SocketType, ipproto,
    sockopt::{self, Ipv4PathMtuDiscovery},
};
use tokio::sync::{OnceCell, watch};

/// A handle to the probe namespace, which is created on first use. Clones share the namespace.
#[derive(Debug, Clone, Default)]
pub struct ProbeNetns {
    netns: Arc<OnceCell<Option<Netns>>>,
    measured_mtus: watch::Sender<MeasuredMtus>,
}

impl ProbeNetns {
    /// Returns a path to the namespace that stays valid while this process runs. Returns `None` if
    /// the namespace cannot be created.
    pub async fn netns(&self) -> Option<NetnsRef> {
        let netns = self.netns.get_or_init(|| async {
            let created = create_netns().await;
            created.inspect_err(|error| tracing::warn!(%error, "failed to create the network namespace for probes; paths to other nodes are not \
                 probed"))
                .ok()
        });
        netns.await.as_ref().map(Netns::to_ref)
    }

    /// Subscribes to the path MTUs that probes have measured.
    pub fn measured_mtus(&self) -> watch::Receiver<MeasuredMtus> {
        self.measured_mtus.subscribe()
    }

    /// Publishes the measured path MTUs, if they have changed.
    pub fn set_measured_mtus(&self, measured: MeasuredMtus) {
        self.measured_mtus.send_if_modified(|known| {
            let has_changed = *known != measured;
            *known = measured;
            has_changed
        });
    }

    /// Opens an ICMP ping socket in the namespace. Returns `None` if the namespace does not exist.
    /// The socket never fragments packets, and ignores the kernel's cached path MTU.
    ///
    /// It sends and receives ICMP messages without an IP header. The kernel fills in the identifier
    /// and checksum, and delivers only the replies to this socket's own requests (net/ipv4/ping.c).
    pub async fn socket(&self) -> Result<Option<UdpSocket>, NetnsError> {
        let Some(Some(netns)) = self.netns.get() else {
            return Ok(None);
        };
        let opened = netns.run(|| async { open_socket() }).await?;
        opened.map(Some).map_err(|error| NetnsError::Thread {
            netns: netns.to_string(),
            error,
        })
    }
}

/// Creates an anonymous network namespace without IPv6, in which this process may ping.
pub async fn create_netns() -> io::Result<Netns> {
    run_on_thread(|| async {
        unshare_network()?;
        let group = rustix::process::getegid().as_raw();
        // Allow this process's group to open ping sockets, which are disabled by default.
        let settings = [
            ("net/ipv4/ping_group_range", format!("{group} {group}")),
            // Disable IPv6, because its autoconfiguration packets on a new device would be counted
            // as drops.
            ("net/ipv6/conf/all/disable_ipv6", "1".to_owned()),
            ("net/ipv6/conf/default/disable_ipv6", "1".to_owned()),
        ];
        for (name, value) in settings {
            if sysctl::read(name).map_err(io::Error::other)?.is_some() {
                sysctl::write(name, &value).map_err(io::Error::other)?;
            }
        }
        Netns::current().map_err(io::Error::other)
    })
    .await?
}

fn open_socket() -> io::Result<UdpSocket> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let (family, kind) = (AddressFamily::INET, SocketType::DGRAM);
    let socket = rustix::net::socket_with(family, kind, flags, Some(ipproto::ICMP))?;
    sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
    Ok(socket.into())
}
