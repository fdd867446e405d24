//! Closes a Swarm task's interface in Docker's ingress network.
//!
//! The routing mesh normally takes a published port's connections before Docker does. A host without
//! the overlay would send them through Docker's unencrypted ingress network. The nftables table `ip
//! overlay_ingress` in the task's network namespace makes those connections fail instead.

use std::{io, net::Ipv4Addr};

use overlay_ebpf::packet::ip_protocol::SCTP;
use overlay_firewall::nftables::NftablesSocket;
use overlay_nftables::{
    BaseChain, Batch, Expression, Family, Hook, Position, RuleBuilder, Side, TCP, TableId, UDP,
    Verdict,
};
use overlay_primitives::address::family::Family as IpFamily;

use crate::counters::container_drops::UNENCRYPTED_INGRESS as COUNTER;

const INPUT: &str = "input";

/// Drops the TCP and UDP packets that arrive for `address` in the calling thread's network
/// namespace, and the SCTP packets if `drops_sctp` is set. Replaces the rules of an earlier call.
pub fn install(address: Ipv4Addr, drops_sctp: bool) -> io::Result<()> {
    let socket = NftablesSocket::open()?;
    let table = TableId::new(Family::IPV4, COUNTER.table);
    let mut batch = Batch::default();
    batch.destroy_table(&table);
    batch.add_table(&table, 0);
    // The new counter continues the old one, whose latest drops may not have been read yet.
    let counted = COUNTER.read(&socket).unwrap_or_default();
    batch.add_counter(&table, COUNTER.name, counted);
    batch.add_base_chain(&table, INPUT, BaseChain::new("filter", Hook::INPUT, 0));
    for protocol in [TCP, UDP].into_iter().chain(drops_sctp.then_some(SCTP)) {
        let rule = RuleBuilder::for_family(IpFamily::V4)
            .address_is(Side::Destination, address.into())
            .protocol(protocol)
            .then(Expression::NamedCounter(COUNTER.name.into()))
            .verdict(Verdict::Drop);
        batch.add_rule(&table, &rule.build(INPUT), Position::Last);
    }
    socket.commit(&batch).map_err(io::Error::other)
}
