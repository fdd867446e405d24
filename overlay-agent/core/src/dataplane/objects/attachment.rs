//! Programs on devices.

use std::fmt;

use super::{Change, Drift};
use crate::dataplane::underlay::UnderlayState;

/// A program on a device.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attachment {
    pub program: Program,
    pub device: String,
}

/// The programs, in the order a packet meets them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Program {
    EndpointTx,
    Reentry,
    /// XDP, native.
    UnderlayRxXdpNative,
    /// XDP, generic.
    UnderlayRxXdpGeneric,
    UnderlayRx,
    DecryptedRx,
    UnderlayAudit,
    /// The variant of the audit for devices of [`UnderlayState::layer3`].
    UnderlayAuditL3,
    Sink,
}

impl Program {
    /// Whether the program is barrier 3, which stops unencrypted packets of encrypted networks (see
    /// docs/development/decisions.md).
    pub const fn is_audit(self) -> bool {
        matches!(self, Self::UnderlayAudit | Self::UnderlayAuditL3)
    }

    /// Whether the program runs in the driver, which may refuse it. [`Self::UnderlayRx`] does its work
    /// then.
    pub const fn is_xdp(self) -> bool {
        matches!(self, Self::UnderlayRxXdpNative | Self::UnderlayRxXdpGeneric)
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::EndpointTx => "endpoint_tx",
            Self::Reentry => "reentry",
            Self::UnderlayRxXdpNative => "underlay_rx_xdp (native)",
            Self::UnderlayRxXdpGeneric => "underlay_rx_xdp (generic)",
            Self::UnderlayRx => "underlay_rx",
            Self::DecryptedRx => "decrypted_rx",
            Self::UnderlayAudit => "underlay_audit",
            Self::UnderlayAuditL3 => "underlay_audit_l3",
            Self::Sink => "sink",
        })
    }
}

impl fmt::Display for Change<Attachment> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, preposition) = match self {
            Self::Set(..) => ("attach", "to"),
            Self::Remove(_) => ("detach", "from"),
        };
        let Attachment { program, device } = self.key();
        write!(f, "{verb} {program} {preposition} {device}")
    }
}

/// Devices that have no part in the underlay come and go with every container, and their audits with them.
pub fn alarm(
    attachment: &Attachment,
    drift: Drift<'_, ()>,
    underlay: &UnderlayState,
) -> Option<String> {
    let Attachment { program, device } = attachment;
    (*program != Program::UnderlayAudit || underlay.is_underlay_device(device))
        .then(|| format!("{program} on {device} {drift}"))
}
