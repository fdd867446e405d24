//! Reads each endpoint's traffic counters from its interface inside the container.
//!
//! The host-side device's counters are incomplete, because `bpf_redirect_peer` bypasses that
//! device.

use std::collections::BTreeMap;

use futures_util::TryStreamExt as _;
use overlay_dataplane::endpoint_name::ENDPOINT_PREFIX;
use rtnetlink::packet_route::{
    RouteNetlinkMessage,
    link::{LinkAttribute, LinkMessage},
};

use crate::rtnl::{Handle, RtnlError, Tolerate as _};

/// The traffic counters of an endpoint, from the container's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndpointCounters {
    /// The ifindex of the host-side device. It changes when the device is recreated.
    pub index: u32,
    /// `None` if the container's interface was deleted while the counters were being read.
    pub counters: Option<InterfaceCounters>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InterfaceCounters {
    pub sent_packets: u64,
    pub sent_bytes: u64,
    pub received_packets: u64,
    pub received_bytes: u64,
}

/// Reads the counters of all endpoints in the current network namespace, keyed by host-side device
/// name.
pub async fn read() -> Result<BTreeMap<String, EndpointCounters>, RtnlError> {
    let handle = Handle::open()?;
    let request = RouteNetlinkMessage::GetLink(LinkMessage::default());
    let pairs = handle.dump("devices", request, |object| match object {
        RouteNetlinkMessage::NewLink(message) => DevicePair::from_message(&message),
        _ => None,
    });
    let mut all = BTreeMap::new();
    for pair in pairs.await? {
        let counters = read_peer_counters(&handle, &pair).await?;
        let index = pair.index;
        all.insert(pair.name, EndpointCounters { index, counters });
    }
    Ok(all)
}

/// An endpoint's host-side device and the location of its peer device.
#[derive(Debug, PartialEq, Eq)]
struct DevicePair {
    name: String,
    index: u32,
    peer_index: u32,
    /// The nsid of the peer device's namespace, or `None` if the peer is in the host's namespace.
    netns: Option<i32>,
}

impl DevicePair {
    fn from_message(message: &LinkMessage) -> Option<Self> {
        let (mut name, mut other_end, mut netns) = (None, None, None);
        for attribute in &message.attributes {
            match attribute {
                LinkAttribute::IfName(found) => name = Some(found),
                LinkAttribute::Link(index) => other_end = Some(*index),
                LinkAttribute::LinkNetNsId(id) => netns = Some(*id),
                _ => {}
            }
        }
        Some(Self {
            name: name
                .filter(|name| name.starts_with(ENDPOINT_PREFIX))?
                .clone(),
            index: message.header.index,
            peer_index: other_end?,
            netns,
        })
    }
}

/// Reads the peer device's counters with `IFLA_TARGET_NETNSID`, which avoids entering the
/// container's namespace.
async fn read_peer_counters(
    handle: &Handle,
    pair: &DevicePair,
) -> Result<Option<InterfaceCounters>, RtnlError> {
    let mut request = handle.inner().link().dump().match_ifindex(pair.peer_index);
    let netns = pair.netns.map(LinkAttribute::IfNetNsId);
    request.message_mut().attributes.extend(netns);
    let mut found = request.execute();
    let message = found.try_next().await.tolerate(
        || {
            format!(
                "read the counters of the container interface paired with {}",
                pair.name
            )
        },
        // The device or its namespace was deleted.
        &[libc::ENODEV, libc::EINVAL],
    )?;
    Ok(message.flatten().as_ref().and_then(parse_counters))
}

fn parse_counters(message: &LinkMessage) -> Option<InterfaceCounters> {
    message
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            LinkAttribute::Stats64(stats) => Some(InterfaceCounters {
                sent_packets: stats.tx_packets,
                sent_bytes: stats.tx_bytes,
                received_packets: stats.rx_packets,
                received_bytes: stats.rx_bytes,
            }),
            _ => None,
        })
}
