//! The nftables table `inet overlay_flows`, which speeds up the encrypted transmit path.

use std::fmt;

use super::{Attachment, Change, Drift, Objects, PacketMark, Program};
use crate::loopback::{LOOPBACK_DEVICE, LOOPBACK_SYSCTLS};

/// The state of the nftables table `inet overlay_flows`. Its flowtable caches the route, XFRM
/// policy and SA for each key slot and SA lane. Without the table, the kernel looks them up for
/// every encrypted packet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FlowTable {
    /// The table is exactly as the agent installed it, with the flowtable on `ovl-in`.
    Installed,
    /// Like [`Self::Installed`], with the flowtable on [the loopback device](crate::loopback). The mark
    /// distinguishes the overlay's packets from the host's.
    OnLoopback(PacketMark),
    /// Other software has changed the table, as the string describes. This variant occurs only in
    /// observed state. Setting the table again repairs it.
    Altered(String),
}

impl Attachment {
    /// Returns the attachment that keeps the host's own packets out of the flowtable on the loopback
    /// device.
    pub fn loopback_guard() -> Self {
        Self {
            program: Program::LoopbackRx,
            device: LOOPBACK_DEVICE.to_owned(),
        }
    }
}

impl Objects {
    /// Whether the flowtable is installed, together with everything else that its packets need.
    pub fn has_usable_flow_table(&self) -> bool {
        let is_set = |path: &&str| self.sysctls.get(*path).is_some_and(|it| it == "1");
        match self.flow_table {
            Some(FlowTable::Installed) => true,
            Some(FlowTable::OnLoopback(_)) => {
                self.has_loopback_guard() && LOOPBACK_SYSCTLS.iter().all(is_set)
            }
            Some(FlowTable::Altered(_)) | None => false,
        }
    }

    pub(crate) fn has_loopback_guard(&self) -> bool {
        self.attachments.contains(&Attachment::loopback_guard())
    }

    pub const fn has_flow_table_on_loopback(&self) -> bool {
        matches!(self.flow_table, Some(FlowTable::OnLoopback(_)))
    }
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
