//! Creates a network device that cannot outlive the agent.
//!
//! The device is a veth whose peer is in a namespace that only a descriptor of the agent keeps alive.
//! The kernel deletes both ends shortly after that descriptor is closed, even after `SIGKILL`.

use std::{
    io,
    net::Ipv4Addr,
    os::fd::{AsFd as _, AsRawFd as _},
};

use overlay_ebpf::abi::MacAddr;
use rtnetlink::{
    LinkMessageBuilder, LinkUnspec, LinkVeth,
    packet_route::{
        address::AddressScope,
        link::{InfoData, InfoVeth},
    },
};

use super::{
    addresses,
    endpoint_link::EndpointLinkError,
    links::{self, Configurable, LinkClaim, LinkError},
};
use crate::{namespaces::netns::Netns, probes::probe_thread, rtnl::Handle};

/// A device in the calling thread's namespace. Dropping this value deletes the device.
#[derive(Debug)]
pub struct TransientLink {
    pub index: u32,
    _peer_netns: Netns,
}

impl TransientLink {
    /// Creates the device. With an `address`, the device is up. Without one, it stays down.
    pub async fn create(name: &'static str, address: Option<Ipv4Addr>) -> io::Result<Self> {
        let netns = probe_thread::run_on_named_thread("netns", || async {
            probe_thread::unshare_network()?;
            Netns::current().map_err(io::Error::other)
        });
        let netns = netns.await??;
        let index = add_pair(name, &netns, address).await;
        let index = index.map_err(io::Error::other)?;
        Ok(Self {
            index,
            _peer_netns: netns,
        })
    }
}

async fn add_pair(
    name: &'static str,
    netns: &Netns,
    address: Option<Ipv4Addr>,
) -> Result<u32, EndpointLinkError> {
    let handle = Handle::open()?;
    // The two sides are in different namespaces, so they can share the address.
    let mac = links::random_mac(name)?;
    let peer = LinkMessageBuilder::<LinkUnspec>::new()
        .name(name)
        .address(mac.0.to_vec())
        .setns_by_fd(netns.as_fd().as_raw_fd())
        .build();
    let pair = LinkVeth::new(name, name)
        .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)]))
        .address(mac.0.to_vec())
        .build();
    links::add(&handle, name, pair).await?;
    let index = links::index(&handle, name).await?;
    if let Some(address) = address {
        let address = (address.into(), 32);
        addresses::add_by_index(&handle, index, name, address, AddressScope::Universe).await?;
        bring_up(name, mac).await?;
        netns.run(move || bring_up(name, mac)).await??;
    }
    Ok(index)
}

/// Brings up the side of the new pair that is in the calling thread's namespace.
async fn bring_up(name: &str, mac: MacAddr) -> Result<(), LinkError> {
    let handle = Handle::open()?;
    let device = Configurable::check(&links::get(&handle, name).await?, LinkClaim::Created(mac))?;
    links::bring_up(&handle, &device, None).await
}
