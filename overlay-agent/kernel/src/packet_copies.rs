//! Finds traffic control settings that send a packet twice.
//!
//! The copies of a GSO packet share the counter from which `esp_xmit` numbers their segments. The
//! second copy therefore takes the nonces of the packets that follow it.

use std::io;

use netlink_sys::protocols::NETLINK_ROUTE;
use overlay_netlink::{
    query::{DUMP, QuerySocket},
    wire::{Request, append_attribute, attribute, attributes, u32_at},
};

/// The sizes of `struct tcmsg` and `struct tcamsg` (linux/rtnetlink.h).
const QDISC_HEADER_LEN: usize = 20;
const ACTION_HEADER_LEN: usize = 4;
/// Attribute types that qdiscs and actions have in common.
const KIND: u16 = 1;
const OPTIONS: u16 = 2;
const TCA_ACT_TAB: u16 = 1;
const TCA_MIRRED_PARMS: u16 = 2;
const TCA_EGRESS_MIRROR: u32 = 2;
/// The offsets of `duplicate` in `struct tc_netem_qopt`, and of `eaction` in `struct tc_mirred`.
const NETEM_DUPLICATE: usize = 16;
const MIRRED_ACTION: usize = 20;

/// Returns whether this network namespace has `netem duplicate` or `mirred egress mirror` on any
/// device. A failed query counts as such a setting.
pub fn are_possible() -> bool {
    query().unwrap_or_else(|error| {
        tracing::debug!(%error, "failed to read the traffic control settings");
        true
    })
}

fn query() -> io::Result<bool> {
    let mut socket = QuerySocket::open(NETLINK_ROUTE)?;
    let mut found = false;
    let qdiscs = Request::with_body(libc::RTM_GETQDISC, DUMP, &[0; QDISC_HEADER_LEN]);
    socket.query(qdiscs, |message| {
        let qdisc = message.get(QDISC_HEADER_LEN..);
        found |= attribute(qdisc, KIND) == Some(b"netem\0")
            && attribute(qdisc, OPTIONS).and_then(|it| u32_at(it, NETEM_DUPLICATE)) != Some(0);
    })?;

    let (mut kind, mut first) = (Vec::new(), Vec::new());
    append_attribute(&mut kind, KIND, &[b"mirred\0"]);
    append_attribute(&mut first, 1, &[&kind]);
    let actions = Request::with_body(libc::RTM_GETACTION, DUMP, &[0; ACTION_HEADER_LEN]);
    socket.query(actions.attribute(TCA_ACT_TAB, &[&first]), |message| {
        let table = attribute(message.get(ACTION_HEADER_LEN..), TCA_ACT_TAB);
        for (_, action) in attributes(table.unwrap_or_default()).map_while(Result::ok) {
            let mirred = attribute(attribute(Some(action), OPTIONS), TCA_MIRRED_PARMS);
            found |= mirred.and_then(|it| u32_at(it, MIRRED_ACTION)) == Some(TCA_EGRESS_MIRROR);
        }
    })?;
    Ok(found)
}
