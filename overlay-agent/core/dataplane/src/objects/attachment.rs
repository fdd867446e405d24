//! Attachments of BPF programs to network devices.

use std::fmt;

use super::{Change, Drift};
use crate::underlay::UnderlayState;

/// A BPF program attached to a network device.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attachment {
    pub program: Program,
    pub device: String,
}

/// The BPF programs, in the order in which a packet passes through them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Program {
    EndpointTx,
    Reentry,
    LoopbackRx,
    /// `underlay_rx_xdp` in native (driver) mode.
    UnderlayRxXdpNative,
    /// `underlay_rx_xdp` in generic mode.
    UnderlayRxXdpGeneric,
    UnderlayRx,
    DecryptedRx,
    UnderlayAudit,
    /// The variant of `underlay_audit` for devices without a link-layer header
    /// ([`UnderlayState::layer3`]).
    UnderlayAuditL3,
    Sink,
    BridgeTx,
    BridgeRx,
}

impl Program {
    /// Whether the program is barrier 3, which stops unencrypted packets of encrypted networks (see
    /// docs/development/frame.md).
    pub const fn is_audit(self) -> bool {
        matches!(self, Self::UnderlayAudit | Self::UnderlayAuditL3)
    }

    /// Whether the program belongs on Docker's bridge or its ports.
    pub const fn is_bridge(self) -> bool {
        matches!(self, Self::BridgeTx | Self::BridgeRx)
    }

    /// Whether this is an XDP program, which a driver may reject. In that case, the TC program
    /// [`Self::UnderlayRx`] handles the packets.
    pub const fn is_xdp(self) -> bool {
        matches!(self, Self::UnderlayRxXdpNative | Self::UnderlayRxXdpGeneric)
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::EndpointTx => "endpoint_tx",
            Self::Reentry => "reentry",
            Self::LoopbackRx => "loopback_rx",
            Self::UnderlayRxXdpNative => "underlay_rx_xdp (native)",
            Self::UnderlayRxXdpGeneric => "underlay_rx_xdp (generic)",
            Self::UnderlayRx => "underlay_rx",
            Self::DecryptedRx => "decrypted_rx",
            Self::UnderlayAudit => "underlay_audit",
            Self::UnderlayAuditL3 => "underlay_audit_l3",
            Self::Sink => "sink",
            Self::BridgeTx => "bridge_tx",
            Self::BridgeRx => "bridge_rx",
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

/// Returns the drift alarm for an attachment. Changes of audit and bridge programs on non-underlay
/// devices are ignored, because such devices appear and disappear with every container.
pub fn alarm(
    attachment: &Attachment,
    drift: Drift<'_, ()>,
    underlay: &UnderlayState,
) -> Option<String> {
    let Attachment { program, device } = attachment;
    (!(program.is_audit() || program.is_bridge()) || underlay.is_underlay_device(device))
        .then(|| format!("{program} on {device} {drift}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_programs_raise_no_alarm_on_other_devices() {
        let raises_alarm = |program| {
            let device = "tun0".to_owned();
            let attachment = Attachment { program, device };
            alarm(&attachment, Drift::Removed(&()), &UnderlayState::default()).is_some()
        };
        assert!(!raises_alarm(Program::UnderlayAudit));
        assert!(!raises_alarm(Program::UnderlayAuditL3));
        assert!(raises_alarm(Program::UnderlayRx));
    }
}
