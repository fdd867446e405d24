//! Maps each BPF program to its name in the object and to its kernel hook.

use overlay_dataplane::objects::Program;
use overlay_ebpf::abi::program;

/// The kernel hook at which a program runs on its device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Hook {
    TcIngress,
    TcEgress,
    /// The transmit path of a netkit device's peer. On netkit devices, this hook replaces TC
    /// ingress.
    Netkit,
    Xdp(XdpMode),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum XdpMode {
    /// The program runs in the device driver.
    Native,
    /// The program runs in the network stack, on skbs.
    Generic,
}

impl Hook {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::TcIngress => "TC ingress",
            Self::TcEgress => "TC egress",
            Self::Netkit => "netkit",
            Self::Xdp(XdpMode::Native) => "native XDP",
            Self::Xdp(XdpMode::Generic) => "generic XDP",
        }
    }
}

/// All programs of the BPF object, roughly in the order in which a packet passes them. A program's
/// index is part of its clsact filter handle, so only append to this list and never reorder it.
pub(super) const PROGRAMS: [&str; 11] = [
    program::ENDPOINT_TX,
    program::REENTRY,
    program::UNDERLAY_RX_XDP,
    program::UNDERLAY_RX,
    program::DECRYPTED_RX,
    program::UNDERLAY_AUDIT,
    program::SINK,
    program::UNDERLAY_AUDIT_L3,
    program::BRIDGE_TX,
    program::BRIDGE_RX,
    program::LOOPBACK_RX,
];

/// The programs that every host loads.
pub(super) const BASE_PROGRAMS: &[&str] = &{
    let [base @ .., _bridge_tx, _bridge_rx, loopback_rx] = PROGRAMS;
    let mut programs = [loopback_rx; PROGRAMS.len() - BRIDGE_PROGRAMS.len()];
    programs.split_at_mut(base.len()).0.copy_from_slice(&base);
    programs
};
/// The programs that are [loaded on first use](super::bridge).
pub(super) const BRIDGE_PROGRAMS: &[&str] = &[program::BRIDGE_TX, program::BRIDGE_RX];

/// All variants of [`Program`]. The XDP program appears once per mode.
pub(super) const ATTACHABLE: [Program; 12] = [
    Program::EndpointTx,
    Program::Reentry,
    Program::LoopbackRx,
    Program::UnderlayRxXdpNative,
    Program::UnderlayRxXdpGeneric,
    Program::UnderlayRx,
    Program::DecryptedRx,
    Program::UnderlayAudit,
    Program::UnderlayAuditL3,
    Program::Sink,
    Program::BridgeTx,
    Program::BridgeRx,
];

/// Returns the program's name in the BPF object.
pub(super) const fn name(program: Program) -> &'static str {
    match program {
        Program::EndpointTx => program::ENDPOINT_TX,
        Program::Reentry => program::REENTRY,
        Program::LoopbackRx => program::LOOPBACK_RX,
        Program::UnderlayRxXdpNative | Program::UnderlayRxXdpGeneric => program::UNDERLAY_RX_XDP,
        Program::UnderlayRx => program::UNDERLAY_RX,
        Program::DecryptedRx => program::DECRYPTED_RX,
        Program::UnderlayAudit => program::UNDERLAY_AUDIT,
        Program::UnderlayAuditL3 => program::UNDERLAY_AUDIT_L3,
        Program::Sink => program::SINK,
        Program::BridgeTx => program::BRIDGE_TX,
        Program::BridgeRx => program::BRIDGE_RX,
    }
}

pub(super) const fn for_program(program: Program) -> Hook {
    match program {
        Program::EndpointTx
        | Program::Reentry
        | Program::LoopbackRx
        | Program::UnderlayRx
        | Program::DecryptedRx
        | Program::Sink
        | Program::BridgeTx => Hook::TcIngress,
        Program::UnderlayAudit | Program::UnderlayAuditL3 | Program::BridgeRx => Hook::TcEgress,
        Program::UnderlayRxXdpNative => Hook::Xdp(XdpMode::Native),
        Program::UnderlayRxXdpGeneric => Hook::Xdp(XdpMode::Generic),
    }
}

/// Returns the TC program with this name, or `None` for the XDP program and unknown names.
pub(super) fn tc_program(program_name: &str) -> Option<Program> {
    ATTACHABLE.into_iter().find(|&program| {
        !matches!(for_program(program), Hook::Xdp(_)) && name(program) == program_name
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_attachable_bpf_program_is_in_the_bpf_object() {
        for program in ATTACHABLE {
            assert!(PROGRAMS.contains(&name(program)), "{program:?}");
        }
        for name_ in PROGRAMS {
            assert!(BASE_PROGRAMS.contains(&name_) != BRIDGE_PROGRAMS.contains(&name_));
            assert!(ATTACHABLE.into_iter().any(|p| name(p) == name_), "{name_}");
        }
    }

    #[test]
    fn tc_programs_are_found_by_name_and_xdp_is_not() {
        assert_eq!(
            tc_program(program::UNDERLAY_AUDIT),
            Some(Program::UnderlayAudit)
        );
        assert_eq!(tc_program(program::UNDERLAY_RX_XDP), None);
    }
}
