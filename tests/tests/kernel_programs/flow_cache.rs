//! Tests the BPF flow cache. An entry must apply only to its own flow, and only until the maps
//! change.

use overlay_ebpf::{
    abi::{
        EndpointKey, FLOWS, LocalPortKey, NetworkFlags, NetworkKey, PeerKey, VtepKey, ids::mapped,
    },
    packet::flow_key::FlowKey,
};
use overlay_tests::testrun::{
    Harness, MapFixture, Row,
    fixture::{
        A, B, C, D, ENCRYPTED, LANES4, PEER4, PEER6, PLAIN, REMOTE4, SLOT4, TestEndpoint,
        UNKNOWN_HOST, device,
    },
    frames::{Ipv4Fields, Ipv6Fields},
    row, sandbox,
};
use rustix::thread::{CpuSet, sched_setaffinity};

use super::{common::*, encapsulate::xfrm_mark};

/// Runs `test` pinned to one CPU, because the flow cache is per CPU.
fn on_one_cpu(test: impl FnOnce(&mut Harness) + Send) {
    sandbox::run(|| {
        let Some(mut harness) = Harness::shared() else {
            return;
        };
        let mut first = CpuSet::new();
        first.set(0);
        sched_setaffinity(None, &first).expect("pin the thread to CPU 0");
        test(&mut harness);
    });
}

fn endpoint_key(vni: u32, host: TestEndpoint) -> EndpointKey {
    EndpointKey {
        vni,
        mac: host.mac,
        reserved: [0; 2],
    }
}

/// Returns a test case that sends `inner` from endpoint A to C on the encrypted network.
fn encrypted_tx_row(inner: &Inner) -> Row {
    row("a frame for a peer", program::ENDPOINT_TX)
        .packet(inner.frame.clone())
        .on_device(device::ENCRYPTED_A)
        .redirects(outer4(TO_STACK, ENCRYPTED, inner))
        .leaves_marked(xfrm_mark(SLOT4, LANES4, inner.hash), ORIGIN_ENCRYPT)
        .sent(PEER4, inner.frame.len())
}

/// Returns a test case that sends `inner` from endpoint A to C on the unencrypted network.
fn plain_tx_row(inner: &Inner) -> Row {
    row("a plain frame for a peer", program::ENDPOINT_TX)
        .packet(inner.frame.clone())
        .redirects(outer4(TO_NIC4, PLAIN, inner))
        .leaves_marked(0, ORIGIN_PLAINTEXT)
        .sent(PEER4, inner.frame.len())
}

/// Returns a test case that receives `inner` from endpoint C for A on the unencrypted network.
fn plain_rx_row(inner: &Inner) -> Row {
    row("a frame from a peer", program::UNDERLAY_RX)
        .packet(vxlan_from_peer4(PLAIN, &inner.frame))
        .redirects(inner.frame.clone())
        .received(PEER4, inner.frame.len())
}

/// Returns a test case with the same input as `before` and with `change` applied to the maps. The
/// caller adds the expected result.
fn same_packet_after(before: &Row, name: &str, change: impl FnOnce(&mut MapFixture)) -> Row {
    row(name, before.program)
        .packet(before.packet.clone())
        .on_device(before.ifindex)
        .with_maps(change)
}

/// Returns pairs of test cases that give the expected result for one frame before and after a map
/// change.
fn map_change_cases() -> Vec<(Row, Row)> {
    let mut changes = Vec::new();
    for (to_c, from_c) in [
        (
            udp4(A, C, &Ipv4Fields::default(), 1, 2, 60),
            udp4(C, A, &Ipv4Fields::default(), 1, 2, 60),
        ),
        (
            udp6(A, C, &Ipv6Fields::default(), 1, 2, 60),
            udp6(C, A, &Ipv6Fields::default(), 1, 2, 60),
        ),
    ] {
        let length = to_c.frame.len();
        let before = encrypted_tx_row(&to_c);
        let sent = |name, change: fn(&mut MapFixture)| same_packet_after(&before, name, change);
        let after = [
            sent("no live SA is left", |fixture| {
                fixture.update_peer(PEER4, |peer| peer.tx.lanes = 0);
            })
            .drops(Reason::NoOutboundSa),
            sent("another epoch", |fixture| {
                fixture.update_peer(PEER4, |peer| peer.tx.slot = 7);
            })
            .redirects(outer4(TO_STACK, ENCRYPTED, &to_c))
            .leaves_marked(xfrm_mark(7, LANES4, to_c.hash), ORIGIN_ENCRYPT)
            .sent(PEER4, length),
            sent("the peer has left", |fixture| {
                fixture.maps.peers.remove(&PeerKey { peer: PEER4 });
            })
            .drops(Reason::NoPeer),
            sent("the destination has moved to another peer", |fixture| {
                fixture.add_remote(ENCRYPTED, C, PEER6);
                fixture.update_peer(PEER6, |peer| peer.tx.lanes = 0);
            })
            .drops(Reason::NoOutboundSa),
            sent("the destination is on this node", |fixture| {
                fixture.add_local(ENCRYPTED, C, device::ENCRYPTED_B);
            })
            .redirects(to_c.frame.clone()),
            sent("the network was removed", |fixture| {
                fixture.maps.networks.remove(&NetworkKey { vni: ENCRYPTED });
            })
            .drops(Reason::UnknownNetwork),
            sent("the sender was removed", |fixture| {
                let ifindex = device::ENCRYPTED_A;
                fixture.maps.local_ports.remove(&LocalPortKey { ifindex });
            })
            .drops(Reason::UnknownPort),
            sent("the sender has another MAC", |fixture| {
                fixture.add_local(ENCRYPTED, UNKNOWN_HOST, device::ENCRYPTED_A);
            })
            .drops(Reason::SpoofedMac),
            sent("the sender has lost its addresses", |fixture| {
                fixture.maps.addresses.retain(|_, owner| owner.mac != A.mac);
            })
            .drops(Reason::SpoofedAddress),
        ];
        changes.extend(after.map(|after| (before.clone(), after)));

        let before = plain_tx_row(&to_c);
        changes.push((
            before.clone(),
            same_packet_after(&before, "the network becomes encrypted", |fixture| {
                fixture.update_network(PLAIN, |network| network.flags = NetworkFlags::ENCRYPTED);
            })
            .redirects(outer4(TO_STACK, PLAIN, &to_c))
            .leaves_marked(xfrm_mark(SLOT4, LANES4, to_c.hash), ORIGIN_ENCRYPT)
            .sent(PEER4, length),
        ));

        let before = plain_rx_row(&from_c);
        let arrives = |name, change: fn(&mut MapFixture)| same_packet_after(&before, name, change);
        let after = [
            arrives("the network becomes encrypted", |fixture| {
                fixture.update_network(PLAIN, |network| network.flags = NetworkFlags::ENCRYPTED);
            })
            .drops(Reason::CleartextEncryptedVni),
            arrives("the network was removed", |fixture| {
                fixture.maps.networks.remove(&NetworkKey { vni: PLAIN });
            })
            .drops(Reason::UnknownNetwork),
            arrives("the peer was evicted", |fixture| {
                let address = mapped(REMOTE4);
                fixture.maps.vteps.remove(&VtepKey { address });
            })
            .drops(Reason::UnknownVtep),
            arrives("the sender has moved to another peer", |fixture| {
                fixture.add_remote(PLAIN, C, PEER6);
            })
            .drops(Reason::SourceNotOwned),
            arrives("the sender has lost its addresses", |fixture| {
                fixture.maps.addresses.retain(|_, owner| owner.mac != C.mac);
            })
            .drops(Reason::SpoofedAddress),
            arrives("the destination was removed", |fixture| {
                fixture.maps.endpoints.remove(&endpoint_key(PLAIN, A));
            })
            .drops(Reason::DestinationNotLocal),
        ];
        changes.extend(after.map(|after| (before.clone(), after)));
    }
    changes
}

#[test]
fn map_changes_invalidate_cached_flows() {
    on_one_cpu(|harness| {
        for (before, after) in map_change_cases() {
            let name = &after.name;
            harness.check(&before).unwrap();
            // Change the maps without advancing the generation counter, which would invalidate the
            // flow cache. The stale result proves that the flow was cached.
            harness
                .fill_without_generation_bump(&after.fixture)
                .unwrap();
            let mut as_before = before.clone();
            if !after
                .fixture
                .maps
                .peers
                .contains_key(&PeerKey { peer: PEER4 })
            {
                // Deleting a peer also deletes its traffic counters.
                as_before.traffic.clear();
            }
            let cached = harness.check_with_current_maps(&as_before);
            assert!(cached.is_ok(), "{name}: not cached: {cached:?}");
            harness.fill(&after.fixture).unwrap();
            let fresh = harness.check_with_current_maps(&after);
            assert!(fresh.is_ok(), "{name}: {}", fresh.unwrap_err());
        }
    });
}

#[test]
fn no_flow_is_cached_while_the_map_generation_counter_is_zero() {
    on_one_cpu(|harness| {
        let (before, after) = map_change_cases().swap_remove(0);
        harness.fill(&before.fixture).unwrap();
        harness.set_generation(0).unwrap();
        harness.check_with_current_maps(&before).unwrap();
        harness.fill(&after.fixture).unwrap();
        harness.set_generation(0).unwrap();
        harness.check_with_current_maps(&after).unwrap();
    });
}

/// Each dropped frame differs in one respect from a frame that has just been cached.
#[test]
fn frame_does_not_match_another_flows_cache_entry() {
    let good = udp4(A, C, &Ipv4Fields::default(), 1, 2, 60);
    let reply = udp4(C, A, &Ipv4Fields::default(), 1, 2, 60);
    let tx = |name, frame: &Inner| row(name, program::ENDPOINT_TX).packet(frame.frame.clone());
    let rx = |name, vni, frame: &Inner| {
        row(name, program::UNDERLAY_RX).packet(vxlan_from_peer4(vni, &frame.frame))
    };
    let other_ip = TestEndpoint { ip4: B.ip4, ..A };
    let other_mac = TestEndpoint { mac: B.mac, ..A };
    let not_its_ip = TestEndpoint { ip4: D.ip4, ..C };
    let not_its_mac = TestEndpoint { mac: D.mac, ..C };
    let udp = |from, to| udp4(from, to, &Ipv4Fields::default(), 1, 2, 60);
    let mut cut = good.clone();
    cut.frame.truncate(40);
    let rows = [
        (
            plain_tx_row(&good),
            tx("another address", &udp(other_ip, C)).drops(Reason::SpoofedAddress),
        ),
        (
            plain_tx_row(&good),
            tx("another MAC", &udp(other_mac, C)).drops(Reason::SpoofedMac),
        ),
        (
            plain_tx_row(&good),
            tx("another container's device", &good)
                .on_device(device::B)
                .drops(Reason::SpoofedMac),
        ),
        (
            plain_tx_row(&good),
            tx("a VLAN tag", &good)
                .vlan_metadata(5)
                .drops(Reason::VlanTag),
        ),
        (
            plain_tx_row(&good),
            tx("a truncated packet", &cut).drops(Reason::TooShort),
        ),
        (
            plain_rx_row(&reply),
            rx("another address", PLAIN, &udp(not_its_ip, A)).drops(Reason::SpoofedAddress),
        ),
        (
            plain_rx_row(&reply),
            rx("another peer's MAC", PLAIN, &udp(not_its_mac, A)).drops(Reason::SourceNotOwned),
        ),
        (
            plain_rx_row(&reply),
            rx("cleartext for an encrypted network", ENCRYPTED, &reply)
                .drops(Reason::CleartextEncryptedVni),
        ),
        (
            plain_rx_row(&reply),
            row(
                "on the xfrm interface, without an SA",
                program::DECRYPTED_RX,
            )
            .packet(vxlan_from_peer4(PLAIN, &reply.frame))
            .drops(Reason::ForeignTraffic),
        ),
    ];
    on_one_cpu(|harness| {
        for (passes, dropped) in &rows {
            harness.check(passes).unwrap();
            let result = harness.check_with_current_maps(dropped);
            assert!(result.is_ok(), "{}: {}", dropped.name, result.unwrap_err());
            let result = harness.check_with_current_maps(passes);
            assert!(result.is_ok(), "after {}: {result:?}", dropped.name);
        }
    });
}

#[test]
fn flows_colliding_in_a_cache_slot_are_forwarded_correctly() {
    let slot = |inner: &Inner| {
        let headers = inner.frame[..34].try_into().expect("34 bytes");
        let headers: [u8; 34] = headers;
        let key = FlowKey::ipv4(&bytemuck::cast(headers), device::ENCRYPTED_A);
        key.expect("an IPv4 packet").slot(FLOWS)
    };
    let to = |host| udp4(A, host, &Ipv4Fields::default(), 1, 2, 60);
    let neighbour = (0..=u16::MAX)
        .map(|number| {
            let [high, low] = number.to_be_bytes();
            TestEndpoint {
                mac: [2, 0x42, 10, 1, high, low],
                ip4: [10, 1, high, low],
                ..UNKNOWN_HOST
            }
        })
        .find(|host| slot(&to(*host)) == slot(&to(C)))
        .expect("one of 65,536 hosts must collide in 1,024 cache slots");
    let local = to(neighbour);
    let with_neighbour =
        |fixture: &mut MapFixture| fixture.add_local(ENCRYPTED, neighbour, device::ENCRYPTED_B);
    let far = encrypted_tx_row(&to(C)).with_maps(with_neighbour);
    let near = row("a frame for a neighbour", program::ENDPOINT_TX)
        .packet(local.frame.clone())
        .on_device(device::ENCRYPTED_A)
        .redirects(local.frame.clone());
    on_one_cpu(|harness| {
        harness.fill(&far.fixture).unwrap();
        for row in [&far, &near, &near, &far, &far, &near] {
            harness.check_with_current_maps(row).unwrap();
        }
    });
}
