//! The network namespace in which this node answers and sends probes on the data path.
//!
//! It has no name and ends with the agent: a mount would stand in the way of whoever removes its directory,
//! and the agent's sandbox forbids mounts.

use std::{
    collections::BTreeMap,
    io,
    net::UdpSocket,
    os::fd::{AsFd as _, AsRawFd as _},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use overlay_core::dataplane::{desired::NetnsRef, path::PathId};
use rustix::net::{
    AddressFamily, SocketFlags, SocketType, ipproto,
    sockopt::{self, Ipv4PathMtuDiscovery},
};
use tokio::sync::OnceCell;

use super::{
    netns::{Netns, NetnsError},
    probe_thread::{run_on_thread, unshare_network},
    sysctl,
};

/// Log target. Users filter on this name, so it does not follow the module path.
const LOG: &str = "overlay_agent::kernel::probe_space";

/// Clones are the same namespace, which is made when it is first needed.
#[derive(Debug, Clone, Default)]
pub struct ProbeNetns {
    netns: Arc<OnceCell<Option<Netns>>>,
    reduced_mtus: Arc<Mutex<BTreeMap<PathId, u32>>>,
}

impl ProbeNetns {
    /// The namespace as a path that leads there for as long as this process runs; `None` if it cannot be made.
    pub async fn netns(&self) -> Option<NetnsRef> {
        let netns = self.netns.get_or_init(|| async {
            let created = create_netns().await;
            created.inspect_err(|error| tracing::warn!(target: LOG, %error, "failed to create the network namespace for probes; paths to other nodes are not \
                 probed"))
                .ok()
        });
        let descriptor = netns.await.as_ref()?.as_fd().as_raw_fd();
        let path = format!("/proc/{}/fd/{descriptor}", std::process::id());
        Some(NetnsRef::Path(path.into()))
    }

    /// The paths that are narrower than their routes promise, with the longest packets of containers that come through.
    pub fn reduced_mtus(&self) -> BTreeMap<PathId, u32> {
        self.lock_reduced_mtus().clone()
    }

    /// Passes on what probes have found.
    pub fn set_reduced_mtus(&self, paths: BTreeMap<PathId, u32>) {
        *self.lock_reduced_mtus() = paths;
    }

    fn lock_reduced_mtus(&self) -> MutexGuard<'_, BTreeMap<PathId, u32>> {
        self.reduced_mtus
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// A socket for echo requests in the namespace. What it sends is never fragmented, and as large as the caller
    /// says, whatever path MTU the kernel has learned. `None` if there is no namespace.
    ///
    /// It sends and receives ICMP messages without their IP header. The kernel writes identifier and checksum, and
    /// passes on the answers to this socket's requests alone (net/ipv4/ping.c).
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

async fn create_netns() -> io::Result<Netns> {
    run_on_thread(|| async {
        unshare_network()?;
        let group = rustix::process::getegid().as_raw();
        // Who may open such sockets; by default nobody.
        let settings = [
            ("net/ipv4/ping_group_range", format!("{group} {group}")),
            // What IPv6 says of itself on a new device would be counted as dropped.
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
