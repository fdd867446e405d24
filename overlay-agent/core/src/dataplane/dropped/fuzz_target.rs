//! What is done to bytes that claim to be a dropped packet: by the fuzzer in `tests/fuzz`, and by `cargo test`.

use overlay_core::dataplane::dropped::{self, Flow};
use overlay_ebpf::abi::{Direction, DropReason, DroppedPacket, SHOWN};

/// Port of VXLAN, and a network.
pub const PORT: u16 = 4789;
pub const VNI: u32 = 4097;

/// Three bytes say where it was dropped, whether it begins with its IP header, and whether its network is known; the others
/// are the packet. Returns whether it has a flow.
pub fn dropped(noise: &[u8]) -> bool {
    let [direction, bare, known, whole @ ..] = noise else {
        return false;
    };
    let shown = whole.len().min(SHOWN);
    let mut bytes = [0; SHOWN];
    bytes[..shown].copy_from_slice(&whole[..shown]);
    let packet = DroppedPacket {
        time: 1,
        reason: DropReason::ALL[0],
        direction: Direction::ALL[usize::from(*direction) % Direction::ALL.len()],
        ifindex: 1,
        length: whole.len() as u32,
        vni: VNI * u32::from(known & 1),
        peer: 0,
        shown: shown as u32,
        bare: u32::from(bare & 1),
        bytes,
    };
    let inner = dropped::inner(&packet, PORT);
    let whole = dropped::bytes(&packet);
    // It may end before the packet does: short packets are padded.
    let there = whole.as_ptr_range();
    assert!(inner.is_none_or(|frame| {
        let inner = frame.as_ptr_range();
        there.start <= inner.start && inner.end <= there.end
    }));
    let flow = Flow::of(inner.unwrap_or(whole), inner.is_none() && packet.bare != 0);
    // People read it in a line of text.
    flow.is_some_and(|flow| {
        let Flow {
            source,
            destination,
            protocol,
        } = flow;
        let parts = [source, destination, protocol];
        assert!(!parts.concat().chars().any(char::is_control));
        true
    })
}
