//! Detects the running kernel's BPF features by trying them.

use std::os::fd::{AsFd as _, OwnedFd};

use super::{
    error::BpfError,
    hook::Hook,
    instruction::{CALL, EXIT, LICENSE, MOV, instruction},
    netlink::Netlink,
    sys,
};

/// Returns whether the kernel supports TCX links (Linux 6.6), by querying the TCX chain of the
/// loopback device.
pub fn supports_tcx() -> Result<bool, BpfError> {
    const LOOPBACK: u32 = 1;
    match sys::query_chain(LOOPBACK, sys::attach_type(Hook::TcIngress)) {
        Ok(_) => Ok(true),
        Err(error) => match error.raw_os_error() {
            Some(libc::ENODEV) => Ok(true),
            // The kernel does not recognize the TCX attach type.
            Some(libc::EINVAL) => Ok(false),
            _ => Err(BpfError::Probe {
                feature: "TCX",
                source: error,
            }),
        },
    }
}

/// Returns whether the BPF JIT is enabled, by loading a trivial program and inspecting it. The
/// JIT's sysctl is not visible in every network namespace.
pub fn is_jit_enabled() -> Result<bool, BpfError> {
    let program = [instruction(MOV, 0, 0), instruction(EXIT, 0, 0)];
    sys::classifier_load(&program, LICENSE)
        .and_then(|program| sys::is_jited(program.as_fd()))
        .map_err(|source| BpfError::Probe {
            feature: "the JIT compiler",
            source,
        })
}

/// Returns whether `bpf_skb_adjust_room` supports `BPF_F_ADJ_ROOM_DECAP_L3_*` (Linux 6.3), by
/// running a program that uses the flag with `BPF_PROG_TEST_RUN`.
pub fn supports_decap_l3() -> Result<bool, BpfError> {
    const BPF_ADJ_ROOM_MAC: i32 = 1;
    const BPF_F_ADJ_ROOM_DECAP_L3_IPV4: i32 = 1 << 7;
    const BPF_FUNC_SKB_ADJUST_ROOM: i32 = 50;
    const IPV4_HEADER: i32 = 20;

    let program = [
        instruction(MOV, 2, -IPV4_HEADER),
        instruction(MOV, 3, BPF_ADJ_ROOM_MAC),
        instruction(MOV, 4, BPF_F_ADJ_ROOM_DECAP_L3_IPV4),
        instruction(CALL, 0, BPF_FUNC_SKB_ADJUST_ROOM),
        instruction(EXIT, 0, 0),
    ];
    // The test packet has an Ethernet header, an outer IPv4 header that the program removes, and an
    // inner IPv4 header.
    let mut packet = [0u8; 14 + 3 * IPV4_HEADER as usize];
    packet[12..14].copy_from_slice(&[0x08, 0x00]);
    packet[14] = 0x45;
    packet[14 + IPV4_HEADER as usize] = 0x45;

    sys::classifier_load(&program, LICENSE)
        .and_then(|program| sys::classifier_run(program.as_fd(), &packet))
        .map(|result| result == 0)
        .map_err(|source| BpfError::Probe {
            feature: "decapsulation across address families",
            source,
        })
}

/// Attaches a test program to a veth device. The program returns each received packet to the
/// device's peer with `bpf_redirect_peer`. With TCX, the program stays attached until the returned
/// link is dropped. Without TCX, it stays until the device is deleted.
pub fn attach_redirect_peer_probe(ifindex: u32) -> Result<Option<OwnedFd>, BpfError> {
    const BPF_FUNC_REDIRECT_PEER: i32 = 155;
    const HOOK: Hook = Hook::TcIngress;

    let program = [
        instruction(MOV, 1, ifindex as i32),
        instruction(MOV, 2, 0),
        instruction(CALL, 0, BPF_FUNC_REDIRECT_PEER),
        instruction(EXIT, 0, 0),
    ];
    let failed = |source| BpfError::Probe {
        feature: "bpf_redirect_peer",
        source,
    };
    let program = sys::classifier_load(&program, LICENSE).map_err(failed)?;
    if supports_tcx()? {
        let link = sys::link_create(program.as_fd(), ifindex, HOOK);
        return link.map(Some).map_err(failed);
    }
    let attach = || {
        let mut netlink = Netlink::open()?;
        netlink.add_clsact(ifindex)?;
        netlink.set_filter(ifindex, HOOK, 1, 1, program.as_fd(), "probe")
    };
    attach().map_err(|error| failed(error.into()))?;
    Ok(None)
}
