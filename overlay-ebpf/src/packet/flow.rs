//! Hashes the inner flow of a frame. The hash determines the outer UDP source port, the IPv6 flow
//! label, and the SA lane (one of the parallel IPsec SAs to a peer).
//!
//! All packets of a flow must take the same path, and different flows should be distributed evenly
//! over source ports (RFC 7348 section 5), flow labels and lanes. [`source_port`] uses the upper 14
//! bits of the hash and [`lane`] uses the lower 18 bits. The two choices are therefore independent,
//! and the flows of one lane still use all ports.
//!
//! Only the first fragment of a datagram contains ports, so callers must pass 0 as the ports of
//! every fragment.

use super::{ip_protocol, tcp};

/// Lowest port of the dynamic range (RFC 6335 section 6), which RFC 7348 section 5 recommends.
pub const FIRST_SOURCE_PORT: u16 = 49152;

/// The lowest port that [`lane_port`] returns.
pub const FIRST_LANE_PORT: u16 = 32768;
pub const LAST_LANE_PORT: u16 = lane_port(0xfff);

/// The bit of a flow hash that is set for TCP flows. It is packed into the hash because the BPF
/// programs have no stack space for a separate variable.
const TCP_BIT: u32 = 1;

/// Returns the flow hash of an IPv4 packet. `ports` holds the source and destination ports in any
/// consistent order.
#[inline(always)]
pub const fn hash_v4(source: [u8; 4], destination: [u8; 4], protocol: u8, ports: u32) -> u32 {
    let addresses =
        (u32::from_be_bytes(source) as u64) << 32 | u32::from_be_bytes(destination) as u64;
    finalize_with_l4(absorb(SEED, addresses), protocol, ports)
}

/// Returns the flow hash of an IPv6 packet. `ports` holds the source and destination ports in any
/// consistent order.
#[inline(always)]
pub const fn hash_v6(source: [u8; 16], destination: [u8; 16], protocol: u8, ports: u32) -> u32 {
    let [source_high, source_low] = halves(source);
    let [destination_high, destination_low] = halves(destination);
    let state = absorb(absorb(SEED, source_high), source_low);
    let state = absorb(absorb(state, destination_high), destination_low);
    finalize_with_l4(state, protocol, ports)
}

/// Returns the flow hash of a non-IP frame, computed from both MAC addresses and the EtherType.
#[inline(always)]
pub const fn hash_ethernet(header: &[u8; 14]) -> u32 {
    let first = u64::from_be_bytes(super::bytes::read::<0, 8, _>(header));
    let rest = (super::bytes::be32::<8, _>(header) as u64) << 16
        | super::bytes::be16::<12, _>(header) as u64;
    mix(first, rest) & !TCP_BIT
}

/// A general-purpose hash of two 64-bit words.
#[inline(always)]
pub const fn mix(first: u64, second: u64) -> u32 {
    finalize(absorb(absorb(SEED, first), second))
}

/// A general-purpose hash of five 64-bit words.
#[inline(always)]
pub const fn mix_five([a, b, c, d, e]: [u64; 5]) -> u32 {
    finalize(absorb(absorb(absorb(absorb(absorb(SEED, a), b), c), d), e))
}

/// Whether [`lane`] treats the flow with this hash as TCP.
#[inline(always)]
pub const fn is_tcp(hash: u32) -> bool {
    hash & TCP_BIT != 0
}

/// The bits that are set in a packet's hash on the [express lane](crate::abi::express), and clear on
/// all other lanes. By default, `fq_codel` selects a queue by the upper ten bits, and `fq` by the lower
/// ten. A light flow therefore never shares a queue with a heavy lane.
const EXPRESS_BITS: u32 = 1 << 22 | 1 << 9;

/// Returns the hash with which `endpoint_tx` passes a packet of the flow `hash` to `reentry`.
#[inline(always)]
pub const fn packet_hash(hash: u32, is_express: bool) -> u32 {
    finalize((hash | TCP_BIT) as u64) & !EXPRESS_BITS | (EXPRESS_BITS * is_express as u32)
}

/// Whether a result of [`packet_hash`] belongs to the express lane.
#[inline(always)]
pub const fn is_express(packet_hash: u32) -> bool {
    packet_hash & EXPRESS_BITS == EXPRESS_BITS
}

/// Returns the flow hash that all packets of one SA share. `peer` is the destination address as
/// 16-bit words, and `slot_and_lane` is `slot << 4 | lane`.
///
/// The hash ignores the key slot, so that a key rotation does not move traffic to another queue.
#[inline(always)]
pub fn sa_hash<const N: usize>(peer: &[u16; N], slot_and_lane: u16) -> u32 {
    let lane = u64::from(slot_and_lane & 0xf);
    let folded = peer.iter().fold(lane, |sum, word| {
        sum.wrapping_mul(0x1_003f) ^ u64::from(*word)
    });
    finalize(folded) & !EXPRESS_BITS
}

/// Azure reserves this UDP source port for its hosts, and drops packets that virtual machines send
/// from it.
const AZURE_HOST_PORT: u16 = 65330;

/// Returns the outer UDP source port for a flow hash. The port is in the range 49152 to 65535 (RFC
/// 7348 section 5), excluding port 65330, which Azure drops.
#[inline(always)]
pub const fn source_port(hash: u32) -> u16 {
    let port = FIRST_SOURCE_PORT | (hash >> 18) as u16;
    if port == AZURE_HOST_PORT {
        // Move these flows to the next port.
        return AZURE_HOST_PORT + 1;
    }
    port
}

/// Returns the outer UDP source port shared by all frames of one key slot and SA lane
/// (`slot << 4 | lane`), in the range 32768 to 36863.
///
/// The range does not overlap that of [`source_port`], so that the firewall can decide by the port
/// which packets to track. The port is encrypted on the wire.
#[inline(always)]
pub const fn lane_port(slot_and_lane: u16) -> u16 {
    FIRST_LANE_PORT | slot_and_lane & 0xfff
}

/// Returns the 20-bit outer IPv6 flow label for a flow hash (RFC 6438 section 2).
#[inline(always)]
pub const fn flow_label(hash: u32) -> u32 {
    hash & 0xf_ffff
}

/// The bit that is set in the numbers of the SA lanes for non-TCP traffic: 4 to 7, and 12 to 15.
///
/// GRO after IPsec decryption only adds overhead for non-TCP traffic. The inbound SAs of these
/// lanes therefore deliver to an interface without GRO.
pub const DATAGRAM_LANE_BIT: u8 = 4;

/// Selects which of `lanes` parallel IPsec SAs carries a flow. `lanes` is 1 to 16, with 0 treated
/// as 1. With more than four lanes, TCP and non-TCP flows use separate lanes.
#[inline(always)]
pub const fn lane(hash: u32, lanes: u8) -> u8 {
    let first = if is_tcp(hash) || lanes <= DATAGRAM_LANE_BIT {
        0
    } else {
        DATAGRAM_LANE_BIT
    };
    // Starting at `first`, four of every eight lanes are of the required kind (TCP or non-TCP).
    let rest = (lanes - first) as u32;
    let count = rest / 8 * 4 + if rest % 8 < 4 { rest % 8 } else { 4 };
    let number = ((hash & 0x3_ffff) * count) >> 18;
    first + (number / 4 * 8 + number % 4) as u8
}

/// Adjusts a TCP flow's hash for a segment with these flags, so that [`lane`] sends a SYN or SYN-ACK
/// on a lane without GRO.
///
/// GRO never merges such a segment. Without TCP Fast Open, the change of lanes reorders nothing,
/// because the sender waits for the reply before it sends the next segment.
#[inline(always)]
pub const fn for_tcp_segment(hash: u32, flags: u8) -> u32 {
    hash & !((flags & tcp::SYN != 0) as u32 * TCP_BIT)
}

/// The initial hash state: 2^64 divided by the golden ratio. Any odd constant with well-mixed bits
/// would work.
const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

#[inline(always)]
const fn finalize_with_l4(state: u64, protocol: u8, ports: u32) -> u32 {
    let hash = finalize(absorb(state, (protocol as u64) << 32 | ports as u64));
    hash & !TCP_BIT | (protocol == ip_protocol::TCP) as u32
}

/// Mixes one word into the hash state. The operation is invertible, so two inputs that differ in
/// one word produce different states.
#[inline(always)]
const fn absorb(state: u64, word: u64) -> u64 {
    let mixed = (state ^ word).wrapping_mul(0xff51_afd7_ed55_8ccd);
    mixed ^ mixed >> 33
}

/// Applies the last multiplication of the 64-bit MurmurHash3 finalizer, and returns the upper half,
/// which is the best mixed.
#[inline(always)]
const fn finalize(state: u64) -> u32 {
    (state.wrapping_mul(0xc4ce_b9fe_1a85_ec53) >> 32) as u32
}

#[inline(always)]
const fn halves(address: [u8; 16]) -> [u64; 2] {
    [
        u64::from_be_bytes(super::bytes::read::<0, 8, _>(&address)),
        u64::from_be_bytes(super::bytes::read::<8, 8, _>(&address)),
    ]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FLOWS: u32 = 1 << 16;

    /// A name for a set of flows, and a function that returns the hash of the set's nth flow.
    type FlowSet = (&'static str, fn(u32) -> u32);

    /// Realistic sets of flows: sequential client ports, server ports and addresses over IPv4 and
    /// IPv6, and MAC addresses that differ only in their last byte.
    fn flow_sets() -> [FlowSet; 6] {
        [
            ("source ports", |i| {
                hash_v4([10, 0, 9, 2], [10, 0, 9, 3], 6, (i & 0xffff) << 16 | 443)
            }),
            ("destination ports", |i| {
                hash_v4(
                    [10, 0, 9, 2],
                    [10, 0, 9, 3],
                    17,
                    40_000 << 16 | (i & 0xffff),
                )
            }),
            ("IPv4 addresses", |i| {
                let [.., high, low] = i.to_be_bytes();
                hash_v4([10, 0, 9, low], [10, 1, high, 3], 1, 0)
            }),
            ("IPv6 source ports", |i| {
                hash_v6([0xfd; 16], [0xfe; 16], 6, (i & 0xffff) << 16 | 443)
            }),
            ("IPv6 addresses", |i| {
                let [.., high, low] = i.to_be_bytes();
                let (mut source, mut destination) = ([0xfd; 16], [0xfd; 16]);
                source[15] = low;
                destination[7] = high;
                hash_v6(source, destination, 58, 0)
            }),
            ("MACs", |i| {
                let [.., high, low] = i.to_be_bytes();
                hash_ethernet(&[2, 0x42, 10, 0, 9, low, 2, 0x42, 10, 0, 9, high, 0x88, 0xcc])
            }),
        ]
    }

    /// Returns the chi-square statistic of `counts` against a uniform distribution, in standard
    /// deviations from its mean.
    fn deviation(counts: &[u32]) -> f64 {
        let total: u32 = counts.iter().sum();
        let expected = total as f64 / counts.len() as f64;
        let chi_square: f64 = counts
            .iter()
            .map(|count| (*count as f64 - expected).powi(2) / expected)
            .sum();
        let freedom = (counts.len() - 1) as f64;
        (chi_square - freedom) / (2.0 * freedom).sqrt()
    }

    #[test]
    fn light_flow_shares_no_queue_of_a_fair_qdisc_with_a_heavy_lane() {
        let queues = |hash: u32| [hash >> 22, 1024 + hash % 1024];
        let mut is_heavy = [false; 2048];
        for n in 0..4096_u16 {
            for queue in queues(sa_hash(&[10, n / 16], n % 16)) {
                is_heavy[queue as usize] = true;
            }
        }
        for flow in (0..10_000).map(|n| mix(1, n)) {
            let light = packet_hash(flow, true);
            assert_eq!(queues(light).map(|it| is_heavy[it as usize]), [false; 2]);
            assert!(is_express(light) && !is_express(packet_hash(flow, false)));
        }
    }

    #[test]
    fn sa_hash_spreads_peers_and_lanes_over_queues_and_ignores_the_key_slot() {
        let hash = |n: u16| sa_hash(&[10, (n / 4).to_be()], n % 4);
        // `fq` selects a queue by the low bits, and `fq_codel` by the high bits.
        for shift in [0, 22] {
            let queues: std::collections::BTreeSet<_> =
                (0..64).map(|n| hash(n) >> shift & 1023).collect();
            assert!(queues.len() >= 56, "{queues:?}");
        }
        assert_eq!(sa_hash(&[10, 1], 0x13), sa_hash(&[10, 1], 0x23));
    }

    #[test]
    fn flows_spread_evenly_over_tcp_and_datagram_lanes() {
        for (name, hash) in flow_sets() {
            for (lanes, kind) in (2..=16).flat_map(|lanes| [(lanes, TCP_BIT), (lanes, 0)]) {
                let mut counts = vec![0; usize::from(lanes)];
                for i in 0..FLOWS {
                    counts[usize::from(lane(hash(i) & !TCP_BIT | kind, lanes))] += 1;
                }
                for (lane, count) in (0..).zip(&counts) {
                    let fits = lanes <= 4 || (lane & DATAGRAM_LANE_BIT == 0) == (kind == TCP_BIT);
                    assert_eq!(*count > 0, fits, "{name}: {counts:?}");
                }
                counts.retain(|count| *count > 0);
                assert!(
                    counts.len() == 1 || deviation(&counts) < 6.0,
                    "{name}: {counts:?}"
                );
            }
        }
    }

    #[test]
    fn non_tcp_flows_use_datagram_lanes() {
        for protocol in 0..=u8::MAX {
            let v4 = hash_v4([10; 4], [11; 4], protocol, 5);
            for hash in [v4, hash_v6([10; 16], [11; 16], protocol, 5)] {
                assert_eq!(lane(hash, 8) < 4, protocol == ip_protocol::TCP);
            }
            assert!(lane(hash_ethernet(&[protocol; 14]), 8) >= 4);
        }
    }

    #[test]
    fn only_syn_segments_leave_the_lane_of_their_connection() {
        let hash = hash_v4([10; 4], [11; 4], ip_protocol::TCP, 5);
        for flags in 0..=u8::MAX {
            let lane = lane(for_tcp_segment(hash, flags), 8);
            match flags & tcp::SYN {
                0 => assert_eq!(lane, super::lane(hash, 8)),
                _ => assert_ne!(lane & DATAGRAM_LANE_BIT, 0),
            }
        }
    }

    #[test]
    fn flows_spread_evenly_over_source_ports() {
        for (name, hash) in flow_sets() {
            let mut counts = vec![0; 1 << 14];
            for i in 0..FLOWS {
                counts[(source_port(hash(i)) - FIRST_SOURCE_PORT) as usize] += 1;
            }
            let deviation = deviation(&counts);
            assert!(deviation < 6.0, "{name}: {deviation:.1}");
        }
    }

    #[test]
    fn source_ports_cover_range_except_azure_host_port() {
        let chosen: std::collections::BTreeSet<u16> =
            (0..1 << 14).map(|upper| source_port(upper << 18)).collect();
        let expected = (49_152..=65_535).filter(|port| *port != 65_330);
        assert!(chosen.into_iter().eq(expected));
    }

    #[test]
    fn per_sa_source_ports_are_unique_and_disjoint_from_per_flow_ports() {
        let ports: std::collections::BTreeSet<u16> = (0..1 << 12).map(lane_port).collect();
        assert!(ports.iter().all(|port| *port < FIRST_SOURCE_PORT));
        assert!(ports.into_iter().eq(FIRST_LANE_PORT..=LAST_LANE_PORT));
    }

    #[test]
    fn flows_of_one_sa_lane_still_spread_over_source_ports() {
        for (name, hash) in flow_sets() {
            for chosen in 0..4 {
                let mut counts = vec![0; 256];
                for i in (0..FLOWS).filter(|i| lane(hash(*i), 4) == chosen) {
                    counts[(source_port(hash(i)) & 0xff) as usize] += 1;
                }
                let deviation = deviation(&counts);
                assert!(deviation < 6.0, "{name}, lane {chosen}: {deviation:.1}");
            }
        }
    }

    #[test]
    fn eight_parallel_flows_use_several_sa_lanes() {
        // Distribute eight parallel streams, as a benchmark tool would open them, over four SA
        // lanes.
        let lanes: std::collections::BTreeSet<_> = (0..8)
            .map(|i| {
                lane(
                    hash_v4(
                        [10, 0, 9, 2],
                        [10, 0, 9, 3],
                        6,
                        (40_000 + 2 * i) << 16 | 5201,
                    ),
                    4,
                )
            })
            .collect();
        assert!(lanes.len() >= 3, "{lanes:?}");
    }

    #[test]
    fn every_input_bit_changes_about_half_of_the_flow_hash() {
        let base = [0x5a; 14];
        for bit in 0..14 * 8 {
            let mut flipped = 0;
            const SAMPLES: u32 = 1000;
            for i in 0..SAMPLES {
                let mut header = base;
                header[2..6].copy_from_slice(&i.wrapping_mul(0x9e37_79b9).to_be_bytes());
                let before = hash_ethernet(&header);
                header[bit / 8] ^= 1 << (bit % 8);
                flipped += (before ^ hash_ethernet(&header)).count_ones();
            }
            let average = flipped as f64 / SAMPLES as f64;
            assert!(
                (13.0..19.0).contains(&average),
                "bit {bit}: {average} of 32"
            );
        }
    }

    #[test]
    fn ports_and_lanes_stay_in_range_for_extreme_hashes() {
        assert_eq!((source_port(0), source_port(u32::MAX)), (49_152, 65_535));
        for lanes in 1..=16 {
            let last = lane(u32::MAX, lanes).max(lane(!TCP_BIT, lanes));
            assert_eq!((lane(TCP_BIT, lanes), last), (0, lanes - 1));
        }
        assert_eq!(lane(u32::MAX, 0), 0);
    }

    proptest! {
        #[test]
        fn flow_hash_is_deterministic_and_depends_on_ports(
            source: [u8; 16], destination: [u8; 16], protocol: u8, ports: u32, bit in 0u32..32,
        ) {
            let hash = hash_v6(source, destination, protocol, ports);
            prop_assert_eq!(hash, hash_v6(source, destination, protocol, ports));
            prop_assert!(source_port(hash) >= FIRST_SOURCE_PORT);
            prop_assert!(flow_label(hash) < 1 << 20);
            for lanes in 1..=16 {
                prop_assert!(lane(hash, lanes) < lanes);
            }
            // Flipping one port bit may leave a 32-bit hash unchanged by chance. Try two different
            // bits, which practically never both collide.
            let other = |n: u32| hash_v6(source, destination, protocol, ports ^ 1 << ((bit + n) % 32));
            prop_assert!(other(0) != hash || other(1) != hash);
        }
    }
}
