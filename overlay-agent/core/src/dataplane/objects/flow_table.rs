//! The nftables table `inet overlay_flows`.

use std::fmt;

use super::{Change, Drift};

/// The nftables table `inet overlay_flows`. It has the kernel remember route, policy and SA of each slot
/// and lane, so that encrypted packets are not looked up one by one. Without it they are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FlowTable {
    /// As it was set.
    Installed,
    /// Others have changed it, in the way that the text says. It is only observed, and setting the table
    /// again repairs it.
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
