//! Finds the traffic control settings and firewall rules that send a packet twice.
//!
//! The copies of a GSO packet share the counter from which `esp_xmit` numbers their segments. The
//! second copy therefore takes the nonces of the packets that follow it.
//!
//! Only a copy that is made between XFRM and the first device matters. That device segments and
//! encrypts the packet, so the copies of a bridge, a bond or a packet socket are harmless.

use std::{fmt, io};

use libc::NETLINK_ROUTE;
use overlay_syscalls::netlink::{
    query::{DUMP, QuerySocket},
    wire::{Request, append_attribute, attribute, attributes, u32_at},
};
use parking_lot::Mutex;

use crate::FirewallView;

/// The sizes of `struct tcmsg` and `struct tcamsg` (linux/rtnetlink.h).
const QDISC_HEADER_LEN: usize = 20;
const ACTION_HEADER_LEN: usize = 4;
/// Attribute types that qdiscs and actions have in common.
const KIND: u16 = 1;
const OPTIONS: u16 = 2;
const TCA_ACT_TAB: u16 = 1;
const TCA_MIRRED_PARMS: u16 = 2;
const TCA_MIRRED_BLOCKID: u16 = 4;
/// `TCA_EGRESS_MIRROR` and `TCA_INGRESS_MIRROR`. A bridge can forward the latter's copy.
const MIRROR_ACTIONS: [u32; 2] = [2, 4];
/// The offsets of `duplicate` in `struct tc_netem_qopt`, and of `eaction` in `struct tc_mirred`.
const NETEM_DUPLICATE: usize = 16;
const MIRRED_ACTION: usize = 20;

/// The latest result of [`find`], for the agent's status.
static LATEST: Mutex<Option<CopySource>> = Mutex::new(None);

/// A reason why the host may copy packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopySource {
    TrafficControl,
    /// A firewall rule in the chain or table with this description.
    Rule(String),
    /// The settings with this description cannot be read.
    Unreadable(&'static str),
}

impl fmt::Display for CopySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TrafficControl => f.write_str("tc mirrors or duplicates packets"),
            Self::Rule(place) => write!(f, "a rule in {place} copies or queues packets"),
            Self::Unreadable(settings) => write!(f, "the agent cannot read the {settings}"),
        }
    }
}

/// Returns the latest result of [`find`] in this process.
pub fn latest() -> Option<CopySource> {
    LATEST.lock().clone()
}

/// Returns a reason why this network namespace may copy packets, on any device and at any hook.
/// From the first call on, [`FirewallView::changed`] also announces such firewall rules.
pub async fn find(firewall: &FirewallView, has_nftables: bool) -> Option<CopySource> {
    let rule = firewall.foreign.copy_source(has_nftables).await;
    let found = rule.or_else(|| match has_copying_traffic_control() {
        Ok(found) => found.then_some(CopySource::TrafficControl),
        Err(error) => {
            tracing::debug!(%error, "failed to read the traffic control settings");
            Some(CopySource::Unreadable("traffic control settings"))
        }
    });
    let previous = std::mem::replace(&mut *LATEST.lock(), found.clone());
    match &found {
        _ if found == previous => {}
        Some(reason) => tracing::info!(%reason, "turning GSO off for ESP"),
        None => tracing::info!("turning GSO on for ESP, because nothing copies packets any more"),
    }
    found
}

/// Returns whether any device has `netem duplicate`, or a `mirred` action that makes copies.
fn has_copying_traffic_control() -> io::Result<bool> {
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
            let options = attribute(Some(action), OPTIONS);
            let mode =
                attribute(options, TCA_MIRRED_PARMS).and_then(|it| u32_at(it, MIRRED_ACTION));
            // A redirection to a block sends the packet to each of the block's devices.
            found |= mode.is_some_and(|it| MIRROR_ACTIONS.contains(&it))
                || attribute(options, TCA_MIRRED_BLOCKID).is_some();
        }
    })?;
    Ok(found)
}
