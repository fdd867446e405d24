//! Reads the load counters of this host's CPUs and of the underlay devices through which it reaches
//! its peers.

use std::{collections::BTreeMap, path::Path};

use overlay_dataplane::load::{DeviceCounters, LoadCounters};
use rtnetlink::packet_route::{
    RouteNetlinkMessage,
    link::{LinkAttribute, LinkMessage},
    tc::{TcAttribute, TcHandle, TcMessage},
};

use super::cpu_load;
use crate::{bpf, ethtool, rtnl::Handle};

/// Reads the load counters. The underlay devices are taken from the data plane pinned at `pins`.
pub async fn read(pins: &Path) -> anyhow::Result<LoadCounters> {
    let ifindexes = bpf::peer_underlay_ifindexes(pins)?;
    let handle = Handle::open()?;
    let request = RouteNetlinkMessage::GetQdisc(TcMessage::default());
    let queues = handle.dump("queues", request, |object| match object {
        RouteNetlinkMessage::NewQdisc(message) => queue_drops(&message),
        _ => None,
    });
    let queues: BTreeMap<u32, u32> = queues.await?.into_iter().collect();
    let request = RouteNetlinkMessage::GetLink(LinkMessage::default());
    let devices = handle.dump("devices", request, |object| match object {
        RouteNetlinkMessage::NewLink(message) if ifindexes.contains(&message.header.index) => {
            device_counters(&message, queues.get(&message.header.index).copied())
        }
        _ => None,
    });
    Ok(LoadCounters {
        devices: devices.await?.into_iter().collect(),
        time: bpf::monotonic_now(),
        soft_interrupts: cpu_load::softirq_times()?,
    })
}

/// Returns the ifindex and drop count of a root qdisc, or `None` for other qdiscs. The count
/// includes the drops of child qdiscs.
fn queue_drops(message: &TcMessage) -> Option<(u32, u32)> {
    let drops = message.attributes.iter().find_map(|it| match it {
        TcAttribute::Stats(stats) => Some(stats.drops),
        _ => None,
    });
    (message.header.parent == TcHandle::ROOT).then_some((message.header.index as u32, drops?))
}

fn device_counters(
    message: &LinkMessage,
    queue_drops: Option<u32>,
) -> Option<(String, DeviceCounters)> {
    let (mut name, mut stats) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(found) => name = Some(found),
            LinkAttribute::Stats64(found) => stats = Some(found),
            _ => {}
        }
    }
    let (name, stats) = (name?, stats?);
    // Drivers count a full receive ring as missed packets, as FIFO errors, or as both, so use the
    // larger counter.
    let ring = stats.rx_missed_errors.max(stats.rx_fifo_errors);
    let counters = DeviceCounters {
        speed_megabits: ethtool::speed(name),
        sent_bytes: stats.tx_bytes,
        received_bytes: stats.rx_bytes,
        packets: stats.tx_packets + stats.rx_packets,
        dropped: stats.tx_dropped + stats.rx_dropped + ring + u64::from(queue_drops.unwrap_or(0)),
    };
    Some((name.clone(), counters))
}
