//! Tests which datagrams a relay's BPF program forwards, and how it rewrites them.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use overlay_benchmarks::{RelayRig, WIRE_MTU};
use overlay_ebpf::{
    abi::{DropReason, RelayLink},
    packet::relay::RelayHeader,
};
use overlay_tests::{
    ensure_invariant,
    lab::Family::{V4, V6},
};

const RELAY: u32 = RelayRig::RELAY;

fn datagram(header: RelayHeader, payload: &[u8]) -> Vec<u8> {
    [&header.to_bytes(), payload].concat()
}

/// The lab's links have no checksum offload, so the receiver's kernel verifies each checksum.
#[test]
fn relay_forwards_between_all_ip_families_without_changing_the_payload() -> Result<()> {
    let rig = RelayRig::build()?;
    for (from, to) in [(V4, V4), (V4, V6), (V6, V4), (V6, V6)] {
        rig.set_link(2, from, RelayLink::FORWARDS, WIRE_MTU)?;
        rig.set_link(3, to, RelayLink::FORWARDS, WIRE_MTU)?;
        let sender = rig.socket(2, rig.address(2, from)?)?;
        let receiver = rig.socket(3, rig.address(3, to)?)?;
        for length in [0, 1, 63, 1444] {
            let payload = Vec::from_iter((0..length).map(|it: u32| it as u8));
            let request = datagram(RelayHeader::forward(2, 3), &payload);
            sender.send_to(&request, rig.address(RELAY, from)?)?;
            let mut buffer = [0; 2000];
            let (received, source) = receiver.recv_from(&mut buffer)?;
            let expected = datagram(RelayHeader::deliver(2, RELAY), &payload);
            ensure!(
                buffer[..received] == expected && source == rig.address(RELAY, to)?,
                "{from:?} to {to:?}: {received} bytes from {source} for {length}"
            );
        }
    }
    Ok(())
}

#[test]
fn relay_forwards_only_a_members_own_request_for_another_member() -> Result<()> {
    let rig = RelayRig::build()?;
    let (relay, member) = (rig.address(RELAY, V4)?, rig.address(2, V4)?);
    let sender = rig.socket(2, member)?;
    let other_port = rig.socket(2, SocketAddr::new(member.ip(), 7791))?;
    let receiver = rig.socket(3, rig.address(3, V4)?)?;
    let (forwards, request) = (RelayLink::FORWARDS, RelayHeader::forward(2, 3));
    for (case, socket, header, flags, length) in [
        ("another port", &other_port, request, [forwards; 2], 10),
        (
            "another sender",
            &sender,
            RelayHeader::forward(3, 3),
            [forwards; 2],
            10,
        ),
        (
            "an unknown sender",
            &sender,
            RelayHeader::forward(4, 3),
            [forwards; 2],
            10,
        ),
        (
            "an unknown receiver",
            &sender,
            RelayHeader::forward(2, 4),
            [forwards; 2],
            10,
        ),
        (
            "a delivery",
            &sender,
            RelayHeader::deliver(2, 3),
            [forwards; 2],
            10,
        ),
        (
            "no grant for the sender",
            &sender,
            request,
            [RelayLink::TO_RELAY, forwards],
            10,
        ),
        (
            "no grant for the receiver",
            &sender,
            request,
            [forwards, RelayLink::TO_RELAY],
            10,
        ),
        ("more than the MTU", &sender, request, [forwards; 2], 1300),
    ] {
        let set_links = |flags: [u16; 2]| {
            rig.set_link(2, V4, flags[0], 1280)?;
            rig.set_link(3, V4, flags[1], 1280)
        };
        set_links(flags)?;
        socket.send_to(&datagram(header, &vec![1; length]), relay)?;
        // A valid datagram follows on the same path, and must be the first to arrive.
        set_links([forwards; 2])?;
        sender.send_to(&datagram(request, b"valid"), relay)?;
        let mut buffer = [0; 2000];
        let received = receiver.recv(&mut buffer)?;
        ensure_invariant!(
            buffer[..received].ends_with(b"valid"),
            "{case} is forwarded"
        );
    }
    sender.set_nonblocking(true)?;
    ensure_invariant!(sender.recv(&mut [0; 64]).is_err(), "the relay has replied");
    let drops = rig.lab.node(RELAY)?.drops(DropReason::NotRelayed.name())?;
    ensure!(drops == 6, "{drops} drops are counted");
    Ok(())
}
