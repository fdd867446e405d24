//! The fuzz target for decoding dropped packets. The unit tests, the random-input tests and the
//! fuzzer share it.

use overlay_dataplane::dropped::{self, Flow};
use overlay_ebpf::abi::{Direction, DropReason, DroppedPacket, SNAP_LEN};

/// The UDP port of VXLAN.
pub const PORT: u16 = 4789;
/// The VNI that the packet gets if the input's third byte marks the VNI as known.
pub const VNI: u32 = 4097;

/// Decodes a dropped packet, and returns whether a [`Flow`] could be extracted from it.
///
/// The first three bytes of `input` select the direction, whether the packet starts with its IP
/// header, and whether its VNI is known. The remaining bytes are the packet.
pub fn dropped(input: &[u8]) -> bool {
    let [direction, bare, has_vni, whole @ ..] = input else {
        return false;
    };
    let shown = whole.len().min(SNAP_LEN);
    let mut bytes = [0; SNAP_LEN];
    bytes[..shown].copy_from_slice(&whole[..shown]);
    let packet = DroppedPacket {
        time: 1,
        reason: DropReason::ALL[0],
        direction: Direction::ALL[usize::from(*direction) % Direction::ALL.len()],
        ifindex: 1,
        length: whole.len() as u32,
        vni: VNI * u32::from(has_vni & 1),
        peer: 0,
        shown: shown as u32,
        bare: u32::from(bare & 1),
        bytes,
    };
    let inner = dropped::inner_frame(&packet, PORT);
    let whole = dropped::captured_bytes(&packet);
    // The inner frame may end before the packet does, because short packets are padded.
    let packet_range = whole.as_ptr_range();
    assert!(inner.is_none_or(|frame| {
        let inner = frame.as_ptr_range();
        packet_range.start <= inner.start && inner.end <= packet_range.end
    }));
    let flow = Flow::from_frame(inner.unwrap_or(whole), inner.is_none() && packet.bare != 0);
    let addresses = dropped::network_addresses(whole);
    assert!(
        addresses.is_none_or(|(source, destination)| source.is_ipv4() == destination.is_ipv4())
    );
    // The flow is printed on a terminal, so it must not contain control characters.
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
