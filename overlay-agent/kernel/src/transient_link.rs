//! Creates a network device that cannot outlive the agent.
//!
//! The device is a veth whose peer is in a namespace that only a descriptor of the agent keeps alive.
//! The kernel deletes both ends shortly after that descriptor is closed, even after `SIGKILL`.

use std::{
    io,
    net::Ipv4Addr,
    os::fd::{AsFd as _, AsRawFd as _},
};

use rtnetlink::{
    LinkMessageBuilder, LinkUnspec, LinkVeth,
    packet_route::{
        address::AddressScope,
        link::{InfoData, InfoVeth},
    },
};

use super::{
    addresses,
    links::{self, LinkError},
    netns::Netns,
    probe_thread,
    rtnl::Handle,
};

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
        if address.is_some() {
            let raised = netns
                .run(move || async move { links::bring_up(&Handle::open()?, name, None).await });
            let raised = raised.await.map_err(io::Error::other)?;
            raised.map_err(io::Error::other)?;
        }
        Ok(Self {
            index,
            _peer_netns: netns,
        })
    }
}

async fn add_pair(name: &str, netns: &Netns, address: Option<Ipv4Addr>) -> Result<u32, LinkError> {
    let handle = Handle::open()?;
    let peer = LinkMessageBuilder::<LinkUnspec>::new()
        .name(name)
        .setns_by_fd(netns.as_fd().as_raw_fd())
        .build();
    let pair = LinkVeth::new(name, name)
        .set_info_data(InfoData::Veth(InfoVeth::Peer(peer)))
        .address(links::random_mac(name)?)
        .build();
    links::add(&handle, name, pair).await?;
    let index = links::index(&handle, name).await?;
    if let Some(address) = address {
        let address = (address.into(), 32);
        addresses::add_by_index(&handle, index, name, address, AddressScope::Universe).await?;
        links::bring_up(&handle, name, None).await?;
    }
    Ok(index)
}
