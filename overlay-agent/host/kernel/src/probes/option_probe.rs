//! Tries one kernel option, with the requests that the agent itself sends.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use libc::NETLINK_XFRM;
use netlink_sys::Socket;
use overlay_dataplane::objects::{Neighbour, routing_rule::RoutingRule};
use overlay_firewall::probe::NftFeature;
use overlay_primitives::address::{family::Family, port::Protocol};
use overlay_syscalls::packet_socket;
use rtnetlink::{LinkVeth, LinkVxlan};

use crate::{
    bpf::{self, BpfError},
    devices::{endpoint_link, links, neighbours},
    namespaces::listeners::Listeners,
    netfilter::conntrack,
    routing::routing_rules,
    rtnl::Handle,
    xfrm,
};

const LOOPBACK: &str = "lo";
const LOOPBACK_INDEX: u32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    Veth,
    Vxlan,
    Macvlan,
    Clsact,
    ManagedNeighbour,
    RoutingRule(Family),
    Nft(NftFeature),
    ConntrackSocket,
    PacketSocket,
    SocketDiagnostics(Protocol),
    XfrmSocket,
    XfrmStatistics,
}

impl Probe {
    /// Runs the probe. The calling thread must be in a temporary network namespace.
    pub async fn run(self) -> Result<()> {
        match self {
            Self::Veth => {
                let message = LinkVeth::new("probe0", "probe1").build();
                links::add(&Handle::open()?, "probe0", message).await?;
            }
            Self::Vxlan => {
                let message = LinkVxlan::new("probe2", 1).build();
                links::add(&Handle::open()?, "probe2", message).await?;
            }
            Self::Macvlan => {
                let is_supported = endpoint_link::has_macvlan().await;
                ensure!(is_supported, "cannot create a macvlan device");
            }
            Self::Clsact => match bpf::attach_redirect_peer_probe(LOOPBACK_INDEX) {
                Err(BpfError::Probe { source, .. }) => return Err(source.into()),
                attached => drop(attached?),
            },
            Self::ManagedNeighbour => add_managed_neighbour().await?,
            Self::RoutingRule(family) => {
                let chains = [vec![RoutingRule::lookup(family, 1, 1)]];
                routing_rules::update(&Handle::open()?, Vec::new(), &chains).await?;
            }
            Self::Nft(feature) => feature.probe()?,
            Self::ConntrackSocket => {
                conntrack::flush_udp_flows(&Default::default(), |_, _| false).await?
            }
            Self::PacketSocket => drop(packet_socket::open()?),
            Self::SocketDiagnostics(protocol) => {
                Listeners::open(LOOPBACK)?.accepts(Ipv4Addr::LOCALHOST.into(), protocol, 1)?;
            }
            Self::XfrmSocket => drop(Socket::new(NETLINK_XFRM)?),
            Self::XfrmStatistics => drop(xfrm::error_counters()?),
        }
        Ok(())
    }
}

/// Reads the entry back, because a kernel without the feature accepts the request.
async fn add_managed_neighbour() -> Result<()> {
    let handle = Handle::open()?;
    let neighbour = Neighbour {
        device: LOOPBACK.to_owned(),
        address: Ipv4Addr::LOCALHOST.into(),
    };
    neighbours::add(&handle, &neighbour).await?;
    let managed = neighbours::observe(&handle, &links::list(&handle).await?).await?;
    ensure!(!managed.is_empty(), "the kernel ignores the flag");
    Ok(())
}
