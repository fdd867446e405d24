//! Lists the devices on which other software has configured a qdisc.

use std::collections::BTreeSet;

use rtnetlink::packet_route::tc::TcHandle;

use super::{error::BpfError, netlink::Netlink};

/// The ifindexes of the devices that have a configured qdisc, by the qdisc's position.
#[derive(Debug, Default)]
pub struct ConfiguredQdiscs {
    pub root: BTreeSet<u32>,
    /// The devices with an `ingress` qdisc. A clsact qdisc does not count.
    pub ingress: BTreeSet<u32>,
    /// The devices on which some transmit queue has `noqueue`, also below a root such as `mq`.
    pub noqueue: BTreeSet<u32>,
}

pub fn configured_qdiscs() -> Result<ConfiguredQdiscs, BpfError> {
    let qdiscs = Netlink::open().and_then(|mut netlink| netlink.qdiscs());
    let mut found = ConfiguredQdiscs::default();
    for (header, kind) in qdiscs.map_err(BpfError::netlink("list the qdiscs"))? {
        let ifindex = header.index.unsigned_abs();
        if kind == "noqueue" {
            found.noqueue.insert(ifindex);
        }
        if kind == "ingress" {
            found.ingress.insert(ifindex);
        // The kernel's default qdiscs have no handle.
        } else if header.parent == TcHandle::ROOT && header.handle != TcHandle::UNSPEC {
            found.root.insert(ifindex);
        }
    }
    Ok(found)
}
