//! Defines the chains of the gateway table for the
//! [connections with the LANs of other hosts](overlay_dataplane::compile::lan_replies).

mod marks;
mod unbound_udp;

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_dataplane::objects::GatewayTable;
use overlay_nftables::TableContents;

pub(crate) use self::marks::has_mark;

pub(super) fn add_chains(contents: &mut TableContents, table: &GatewayTable) {
    if table.lan_replies.is_empty() {
        return;
    }
    let connected = table.gateways.iter().filter(|it| !it.ingress.is_exclusive);
    let overlay = connected.flat_map(|it| it.subnets(&table.cluster_subnets));
    let overlay: BTreeSet<IpNet> = overlay.collect();
    marks::add_chains(contents, table, &overlay);
    if table.lan_replies.finds_sockets {
        unbound_udp::add_chains(contents, &table.lan_replies, &overlay);
    }
}
