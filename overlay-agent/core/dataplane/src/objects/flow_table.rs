//! The nftables table `inet overlay_flows`, which speeds up the encrypted transmit path.

use std::fmt;

use super::{Change, Drift};

/// The state of the nftables table `inet overlay_flows`. Its flowtable caches the route, XFRM
/// policy and SA for each key slot and SA lane. Without the table, the kernel looks them up for
/// every encrypted packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FlowTable {
    /// The table is exactly as the agent installed it.
    Installed,
    /// Other software has changed the table, as the string describes. This variant occurs only in
    /// observed state. Setting the table again repairs it.
    Altered(String),
}

impl fmt::Display for Change<(), FlowTable> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Set(..) => "set table inet overlay_flows",
            Self::Remove(()) => "remove table inet overlay_flows",
        })
    }
}

pub fn alarm((): &(), drift: Drift<'_, FlowTable>) -> Option<String> {
    Some(match drift {
        Drift::Removed(_) => "the table inet overlay_flows was removed".to_owned(),
        Drift::Changed(_, FlowTable::Altered(reason))
        | Drift::Appeared(FlowTable::Altered(reason)) => {
            format!("the table inet overlay_flows {reason}")
        }
        _ => "a table inet overlay_flows appeared".to_owned(),
    })
}
