//! Tests that no (key, nonce) pair is ever used twice, regardless of the packets that containers
//! send.
//!
//! The tests capture every ESP packet on the sending node's underlay device, and compare the
//! capture with the kernel's SA counters. Each sequence number that an SA allocated must appear
//! exactly once.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr, UdpSocket},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_cluster::key::HARD_PACKET_LIMIT;
use overlay_ebpf::abi::{
    Direction::{FromEndpoint, Internal, ToUnderlay},
    DropReason as Reason,
};
use overlay_tests::{
    express_lanes::FullExpressLanes,
    hostile::{
        DropCounts, OutboundSa,
        craft::{self, Fragment},
        outbound_sas, set_sa_counters,
        sockets::segmenting_udp,
    },
    lab::{
        Family, Lab, Netns, NetworkSpec, NodeSpec, RawSocket, SaKey, Spec, VnetHeader, WIRE,
        checks, eventually,
        traffic::{Ping, Trickle, transfer},
        wire::{Capture, CapturedFrames, Direction, Esp},
    },
    testrun::frames,
};

const BLUE: u32 = 4096;
const LANES: u8 = 8;
const TIMEOUT: Duration = Duration::from_secs(20);
/// A destination port on which no process listens.
const PORT: u16 = 9999;
/// A GSO segment size that fits the MTU with any combination of overlay headers.
const SEGMENT_SIZE: u16 = 1200;
/// Number of source ports from which each virtio-net header is sent.
const VNET_FLOWS: u16 = 3;

fn lab(family: Family) -> Result<Lab> {
    let node = || NodeSpec::new().family(family);
    let lab = Lab::up(
        Spec::new()
            .lanes(LANES)
            .network(NetworkSpec::encrypted("blue", BLUE))
            .node(node().container("a", &["blue"]))
            .node(node().container("b", &["blue"])),
    )?;
    eventually(TIMEOUT, || lab.ping("a", "b", "blue")?.expect_no_loss())?;
    Ok(lab)
}

fn install_new_keys(lab: &mut Lab) -> Result<()> {
    lab.replace_keys()?;
    lab.apply()?;
    eventually(TIMEOUT, || lab.ping("a", "b", "blue")?.expect_no_loss()).map(drop)
}

/// A capture of the ESP packets that node 1 sent.
struct SentEsp {
    wire: CapturedFrames,
    headers: Vec<Esp>,
    own_vtep: IpAddr,
}

impl SentEsp {
    fn new(wire: CapturedFrames, own_vtep: IpAddr) -> Self {
        let headers = wire
            .esp_headers()
            .filter(|esp| esp.source == own_vtep)
            .collect();
        Self {
            wire,
            headers,
            own_vtep,
        }
    }

    /// Returns the captured sequence numbers of the SA `spi`, in ascending order.
    fn sequences(&self, spi: u32) -> Vec<u32> {
        let of = self.headers.iter().filter(|esp| esp.spi == spi);
        let mut sequences: Vec<u32> = of.map(|esp| esp.sequence).collect();
        sequences.sort_unstable();
        sequences
    }

    fn assert_unique_nonces(&self) -> Result<()> {
        self.wire.check_complete()?;
        let cleartext = self.wire.vxlan_count(BLUE);
        ensure!(cleartext == 0, "{cleartext} unencrypted frames");
        let mut repeated = self.wire.repeated_nonces();
        repeated.retain(|esp| esp.source == self.own_vtep);
        ensure!(
            repeated.is_empty(),
            "{} nonces repeated: {:x?}",
            repeated.len(),
            &repeated[..repeated.len().min(20)]
        );
        Ok(())
    }
}

/// Captures node 1's underlay device while `work` runs. The capture point is after segmentation and
/// before any queue that could drop packets.
fn capture_sent<T>(lab: &Lab, work: impl FnOnce(&Lab) -> Result<T>) -> Result<(SentEsp, T)> {
    let node = lab.node(1)?;
    let own_vtep = lab
        .underlay
        .vtep(1, Family::from_ip(node.desired.vteps[0]))?;
    let capture = Capture::start(&node.netns, &[WIRE.to_owned()], Direction::Both)?;
    let result = work(lab)?;
    let wire = capture.stop()?;
    Ok((SentEsp::new(wire, own_vtep), result))
}

/// Like [`capture_sent`], but also checks that every sequence number that an SA allocated during
/// `work` was sent exactly once.
fn assert_each_sequence_sent_once(
    lab: &Lab,
    work: impl FnOnce(&Lab) -> Result<()>,
) -> Result<SentEsp> {
    let netns = &lab.node(1)?.netns;
    let own = lab.node(1)?.desired.vteps[0];
    let before = outbound_sas(netns, own)?;
    let (sent, after) = capture_sent(lab, |lab| {
        work(lab)?;
        wait_for_idle_sas(netns, own)
    })?;
    sent.assert_unique_nonces()?;
    for (spi, after) in after {
        let first = before[&spi].sequence + 1;
        let expected: BTreeSet<u32> = (first..=after.sequence).map(|wide| wide as u32).collect();
        let found: BTreeSet<u32> = sent.sequences(spi).into_iter().collect();
        let missing: Vec<_> = expected.difference(&found).collect();
        ensure!(
            missing.is_empty(),
            "SPI {spi:#x} allocated {first} to {}, and {} of them were not sent: {:?}",
            after.sequence,
            missing.len(),
            &missing[..missing.len().min(20)]
        );
    }
    Ok(sent)
}

/// Waits until a node has stopped sending, and returns its outbound SAs. An emulated node keeps
/// sending for a while after the traffic source stops.
fn wait_for_idle_sas(netns: &Netns, own: IpAddr) -> Result<BTreeMap<u32, OutboundSa>> {
    eventually(TIMEOUT, || {
        let before = outbound_sas(netns, own)?;
        thread::sleep(Duration::from_millis(300));
        let after = outbound_sas(netns, own)?;
        ensure!(before == after, "the node is still sending");
        Ok(after)
    })
}

/// Checks the nonces while `work` runs, and repeats it until two SA lanes (parallel SAs to the peer)
/// have each sent 100 packets in one run. A starved guest can look idle before it has sent a burst.
fn check_on_several_lanes(lab: &Lab, work: impl Fn(&Lab) -> Result<()>) -> Result<()> {
    let mut runs = Vec::new();
    let vtep = |node| anyhow::Ok((node, lab.node(node)?.desired.vteps[0]));
    let (sender, receiver) = (vtep(1)?, vtep(2)?);
    for run in 0..4 {
        // The first run includes the express lane, which can take all the traffic of a slow guest.
        let _heavy_flows = (run > 0)
            .then(|| FullExpressLanes::between(lab, sender, receiver))
            .transpose()?;
        let mut counts = BTreeMap::<u32, usize>::new();
        for esp in assert_each_sequence_sent_once(lab, &work)?.headers {
            *counts.entry(esp.spi).or_default() += 1;
        }
        println!("packets per SPI: {counts:?}");
        if counts.values().filter(|count| **count >= 100).count() >= 2 {
            return Ok(());
        }
        runs.push(counts);
    }
    bail!("no run used two lanes; packets per SPI: {runs:?}")
}

fn spi(slot: u8, lane: u8) -> u32 {
    SaKey {
        sender: 1,
        receiver: 2,
        slot,
        lane,
    }
    .spi()
}

/// Runs `flows` concurrent TCP transfers, so that the traffic uses several SA lanes.
fn run_parallel_transfers(lab: &Lab, to: IpAddr, flows: usize, length: usize) -> Result<()> {
    let (a, b) = (lab.netns("a")?, lab.netns("b")?);
    thread::scope(|scope| {
        let flows: Vec<_> = (0..flows)
            .map(|_| scope.spawn(|| transfer(a, b, to, length, b"no nonce is repeated ")))
            .collect();
        flows.into_iter().try_for_each(|flow| {
            flow.join().expect("a transfer does not panic")?;
            Ok(())
        })
    })
}

fn check_gso_load(lab: &Lab, to: IpAddr) -> Result<()> {
    check_on_several_lanes(lab, |lab| run_parallel_transfers(lab, to, 8, 1 << 18))
        .context("TCP")?;

    check_on_several_lanes(lab, |lab| {
        let a = lab.netns("a")?;
        let datagrams = vec![7; usize::from(SEGMENT_SIZE) * 30 + 11];
        for _ in 0..16 {
            let socket = segmenting_udp(a, SocketAddr::new(to, PORT), SEGMENT_SIZE)?;
            for _ in 0..4 {
                send_ignoring_refused(&socket, &datagrams)?;
            }
        }
        Ok(())
    })
    .context("UDP_SEGMENT")?;

    assert_each_sequence_sent_once(lab, |lab| send_small_packets(lab.netns("a")?, to))
        .map(drop)
        .context("small packets")
}

/// Sends a datagram and ignores `ECONNREFUSED`, which reports an ICMP port unreachable error for an
/// earlier datagram.
fn send_ignoring_refused(socket: &UdpSocket, bytes: &[u8]) -> Result<()> {
    match socket.send(bytes) {
        Err(error) if error.kind() != std::io::ErrorKind::ConnectionRefused => {
            Err(error).context("send")
        }
        _ => Ok(()),
    }
}

/// Sends non-GSO datagrams of many lengths from 16 source ports.
fn send_small_packets(from: &Netns, to: IpAddr) -> Result<()> {
    from.enter(|| {
        let any = Family::from_ip(to).unspecified();
        for flow in 0..16_usize {
            let socket = UdpSocket::bind((any, 0))?;
            socket.connect((to, PORT))?;
            for size in 0..40 {
                send_ignoring_refused(&socket, &vec![1; flow + size * 33])?;
            }
        }
        Ok(())
    })?
}

/// Sends oversized frames from a packet socket in container `a`, with valid and invalid GSO
/// parameters in their virtio-net headers.
fn send_vnet_frames(lab: &Lab, family: Family) -> Result<()> {
    let (from, to) = (
        lab.ip_for_family("a", "blue", family)?,
        lab.ip_for_family("b", "blue", family)?,
    );
    let (own, peer) = (
        lab.container("a")?.attachment("blue")?.mac,
        lab.container("b")?.attachment("blue")?.mac,
    );
    let socket = RawSocket::open_vnet(lab.netns("a")?, "eth0")?;
    let network = 14 + if from.is_ipv4() { 20 } else { 40_u16 };
    let payload = [3; 12_345];
    let tcp_type = match family {
        Family::V4 => VnetHeader::GSO_TCP_V4,
        Family::V6 => VnetHeader::GSO_TCP_V6,
    };
    for flow in 0..VNET_FLOWS {
        let tcp = {
            let mut header = Vec::new();
            header.extend((40_000 + flow).to_be_bytes());
            header.extend(PORT.to_be_bytes());
            // Sequence number, acknowledgement number, header length of 20 bytes, ACK flag and
            // window.
            header.extend([0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 0xff, 0xff, 0, 0, 0, 0]);
            header.extend(payload);
            header
        };
        let udp = frames::udp(40_000 + flow, PORT, &payload);
        let frame = |protocol, bytes: &[u8]| {
            let packet = craft::ip_packet(from, to, protocol, Fragment::Whole, bytes);
            frames::ethernet(peer, own, craft::ether_type(from), &packet)
        };
        let (tcp, udp) = (frame(frames::TCP, &tcp), frame(frames::UDP, &udp));
        let valid_tcp = VnetHeader {
            flags: VnetHeader::NEEDS_CHECKSUM,
            gso_type: tcp_type,
            header_length: network + 20,
            gso_size: SEGMENT_SIZE,
            checksum_start: network,
            checksum_offset: 16,
        };
        let valid_udp = VnetHeader {
            gso_type: VnetHeader::GSO_UDP_L4,
            header_length: network + 8,
            checksum_offset: 6,
            ..valid_tcp
        };
        for _ in 0..3 {
            // Retry, because the queues may be full of another flow's segments.
            eventually(TIMEOUT, || socket.send_with_header(valid_tcp, &tcp))?;
        }
        let cases = [
            (valid_udp, &udp),
            // Unusual segment sizes, some of which produce an excessive number of segments.
            (
                VnetHeader {
                    gso_size: 1,
                    ..valid_tcp
                },
                &tcp,
            ),
            (
                VnetHeader {
                    gso_size: 77,
                    ..valid_tcp
                },
                &tcp,
            ),
            (
                VnetHeader {
                    gso_size: 99,
                    ..valid_udp
                },
                &udp,
            ),
            (
                VnetHeader {
                    gso_size: 0,
                    ..valid_tcp
                },
                &tcp,
            ),
            (
                VnetHeader {
                    gso_size: 13_000,
                    ..valid_tcp
                },
                &tcp,
            ),
            (
                VnetHeader {
                    gso_size: u16::MAX,
                    ..valid_udp
                },
                &udp,
            ),
            // Invalid header lengths, checksum offsets and flags.
            (
                VnetHeader {
                    header_length: 0,
                    ..valid_tcp
                },
                &tcp,
            ),
            (
                VnetHeader {
                    header_length: u16::MAX,
                    ..valid_tcp
                },
                &tcp,
            ),
            (
                VnetHeader {
                    header_length: 15,
                    ..valid_udp
                },
                &udp,
            ),
            (
                VnetHeader {
                    checksum_start: u16::MAX,
                    ..valid_tcp
                },
                &tcp,
            ),
            (
                VnetHeader {
                    checksum_start: 14,
                    ..valid_tcp
                },
                &tcp,
            ),
            (
                VnetHeader {
                    checksum_offset: 0,
                    ..valid_udp
                },
                &udp,
            ),
            (
                VnetHeader {
                    flags: 0,
                    ..valid_tcp
                },
                &tcp,
            ),
            (
                VnetHeader {
                    flags: 0,
                    ..valid_udp
                },
                &udp,
            ),
            // GSO types that do not match the packet's protocol, UFO (3), the ECN flag (0x80), and
            // an undefined type.
            (valid_tcp, &udp),
            (valid_udp, &tcp),
            (
                VnetHeader {
                    gso_type: 5 - tcp_type,
                    ..valid_tcp
                },
                &tcp,
            ),
            (
                VnetHeader {
                    gso_type: 3,
                    ..valid_udp
                },
                &udp,
            ),
            (
                VnetHeader {
                    gso_type: 3,
                    flags: 0,
                    ..valid_udp
                },
                &udp,
            ),
            (
                VnetHeader {
                    gso_type: tcp_type | 0x80,
                    ..valid_tcp
                },
                &tcp,
            ),
            (
                VnetHeader {
                    gso_type: 0x7f,
                    ..valid_tcp
                },
                &tcp,
            ),
        ];
        for (header, frame) in cases {
            // The kernel rejects many of these headers with an error.
            let _ignored = socket.send_with_header(header, frame);
        }
    }
    Ok(())
}

mod one_cluster {
    use overlay_tests::PerFamily;

    use super::*;

    static LABS: PerFamily<Lab> = PerFamily::new(|| lab(Family::V4), || lab(Family::V6));

    #[test]
    fn no_nonce_repeats_under_gso_load_on_several_sa_lanes() -> Result<()> {
        for outer in Family::BOTH {
            LABS.with_fast_path(outer, |lab| {
                for inner in Family::BOTH {
                    let to = lab.ip_for_family("b", "blue", inner)?;
                    check_gso_load(lab, to)
                        .map_err(|error| error.context(format!("{inner:?} in {outer:?}")))?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// A GSO packet larger than 64 KiB has no length in its IP header, and its size does not fit in the
    /// outer header's length field either.
    #[test]
    fn no_nonce_repeats_with_packets_beyond_64_kib() -> Result<()> {
        for outer in Family::BOTH {
            LABS.with_fast_path(outer, |lab| {
                assert_each_sequence_sent_once(lab, |lab| {
                    checks::big_tcp_passes(lab, "a", "b", "blue")
                })
                .map(drop)
            })?;
        }
        Ok(())
    }

    #[test]
    fn no_nonce_repeats_with_packet_sockets_and_vnet_headers() -> Result<()> {
        for outer in Family::BOTH {
            LABS.with_fast_path(outer, |lab| {
                let sent = assert_each_sequence_sent_once(lab, |lab| {
                    for inner in Family::BOTH {
                        send_vnet_frames(lab, inner)?;
                    }
                    Ok(())
                })?;
                // The kernel must have segmented at least the frames with valid headers: per flow
                // and family, 3 frames of 11 segments.
                let packets = sent.headers.len();
                ensure!(
                    packets >= 66 * usize::from(VNET_FLOWS),
                    "{packets} packets only"
                );
                for inner in Family::BOTH {
                    let to = lab.ip_for_family("b", "blue", inner)?;
                    run_parallel_transfers(lab, to, 1, 1 << 18)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    #[test]
    fn no_nonce_repeats_across_applies_and_a_key_slot_change() -> Result<()> {
        LABS.with_fast_path(Family::V4, |lab| {
            let own_vtep = lab.node(1)?.desired.vteps[0];
            let capture = Capture::start(&lab.node(1)?.netns, &[WIRE.to_owned()], Direction::Both)?;
            let path = (lab.netns("a")?, lab.netns("b")?, lab.ip("b", "blue")?);
            // Each write spans several segments, which produces GSO packets.
            let start =
                |_| Trickle::start(path, 16 << 10, Duration::from_millis(250), b"rotation ");
            let flows = (0..4).map(start).collect::<Result<Vec<_>>>()?;
            let (old, new) = (lab.slot(), lab.slot() + 1);
            let changes = lab.node(1)?.apply(&lab.keyring)?.changes()?;
            ensure!(changes == 0, "an identical apply made {changes} changes");
            lab.apply()?;
            lab.stage(new.into(), new)?;
            lab.activate(new.into(), new)?;
            run_parallel_transfers(lab, lab.ip("b", "blue")?, 1, 64 << 10)?;
            lab.retire(old)?;
            for flow in flows {
                flow.stop()?;
            }
            lab.ping("a", "b", "blue")?.expect_no_loss()?;
            let sent = SentEsp::new(capture.stop()?, own_vtep);
            sent.assert_unique_nonces()?;
            for slot in [old, new] {
                let count: usize = (0..LANES)
                    .map(|lane| sent.sequences(spi(slot, lane)).len())
                    .sum();
                ensure!(count > 20, "slot {slot} sent {count} packets");
            }
            Ok(())
        })
    }

    #[test]
    fn outbound_sa_is_never_reinstalled_with_a_used_key() -> Result<()> {
        LABS.with_fast_path(Family::V4, |lab| {
            let node = lab.node(1)?;
            node.clear()?;
            let capture = lab.capture()?;
            let again = node.try_apply(&lab.keyring)?;
            ensure!(
                again.status == 1
                    && again.stderr.contains("keygen")
                    && again.stderr.contains("new slot"),
                "{again:?}"
            );
            ensure!(
                outbound_sas(&node.netns, node.desired.vteps[0]).is_err(),
                "an outbound SA was installed"
            );
            let ping = lab.ping("a", "b", "blue")?.run()?;
            ensure!(ping.received == 0, "{}", ping.output);
            DropCounts::read(node)?.check_at_least(1, Reason::NoOutboundSa, FromEndpoint)?;
            let (own, wire) = (node.desired.vteps[0], capture.stop()?);
            let left = wire.esp_headers().filter(|esp| esp.source == own).count();
            ensure!(
                left == 0 && wire.check_complete()?.vxlan_count(BLUE) == 0,
                "{}",
                wire.summary()
            );

            install_new_keys(lab)
        })
    }

    /// A `mirred` filter redirects GSO packets to `ovl-in`, bypassing the step on `ovl-hop` that
    /// computes their segment count.
    #[test]
    fn a_gso_packet_without_a_segment_count_is_dropped_before_ipsec() -> Result<()> {
        LABS.with_fast_path(Family::V4, |lab| {
            let node = lab.node(1)?;
            // On kernels without TCX, the agent has already created this qdisc for its own filter.
            let _exists = node.netns.run("tc", "qdisc add dev ovl-hop clsact");
            node.netns.run(
                "tc",
                "filter add dev ovl-hop egress matchall action mirred ingress redirect dev ovl-in",
            )?;
            let to = SocketAddr::new(lab.ip("b", "blue")?, PORT);
            // Without a receiver, ICMP errors would make some of the counted sends fail.
            let _receiver = lab.netns("b")?.enter(|| UdpSocket::bind(to))??;
            let before = DropCounts::read(node)?;
            let sent = assert_each_sequence_sent_once(lab, |lab| {
                let socket = segmenting_udp(lab.netns("a")?, to, SEGMENT_SIZE)?;
                for _ in 0..20 {
                    socket.send(&vec![7; usize::from(SEGMENT_SIZE) * 30])?;
                }
                Ok(())
            })?;
            let packets = sent.headers.len();
            // Linux 7.2 counts the segments before the filter runs, so no packet lacks the count.
            let filter = node.netns.run("tc", "-s filter show dev ovl-hop egress")?;
            if !filter.contains(&format!(" {} pkt ", 20 * 30)) {
                DropCounts::read(node)?.since(&before).check_at_least(
                    20,
                    Reason::GsoSegsZero,
                    Internal,
                )?;
                ensure!(packets < 20, "{packets} packets left");
            }
            node.netns.run("tc", "filter del dev ovl-hop egress")?;
            assert_each_sequence_sent_once(lab, |lab| {
                run_parallel_transfers(lab, to.ip(), 2, 1 << 18)
            })
            .map(drop)
        })
    }

    /// Without an agent, the sequence numbers cross 2³² in a GSO packet, and then 2³³ in small packets.
    /// Finally, the SAs reach their packet limit.
    #[test]
    fn no_nonce_repeats_where_the_low_sequence_number_wraps() -> Result<()> {
        LABS.with_fast_path(Family::V4, |lab| {
            let (node, to) = (lab.node(1)?, lab.ip("b", "blue")?);
            let (source, receiver) = (node.desired.vteps[0], lab.node(2)?.desired.vteps[0]);
            let age = |sequence, packets| {
                set_sa_counters(&lab.node(2)?.netns, receiver, sequence, packets)?;
                set_sa_counters(&node.netns, receiver, sequence, packets)
            };
            let drops = DropCounts::read(node)?;
            let mut ivs = BTreeSet::new();
            for (start, flows, bytes) in [((1 << 32) - 100, 8, 1 << 18), ((1 << 33) - 2, 32, 100)] {
                age(start, 0)?;
                let capture = lab.capture()?;
                run_parallel_transfers(lab, to, flows, bytes)?;
                for esp in capture.stop()?.esp_headers() {
                    overlay_tests::ensure_invariant!(
                        ivs.insert((esp.spi, esp.iv)),
                        "repeated: {esp:?}"
                    );
                }
                let sas = outbound_sas(&node.netns, source)?;
                let has_crossed = sas.values().any(|sa| sa.sequence >> 32 > start >> 32);
                ensure!(has_crossed, "{sas:?}");
            }
            let drops = DropCounts::read(node)?.since(&drops);
            drops.check_at_least(1, Reason::SequenceWrap, ToUnderlay)?;

            age((1 << 33) + 10_000, HARD_PACKET_LIMIT - 2)?;
            let capture = lab.capture()?;
            let ping = Ping::new(lab.netns("a")?, to).count(5).run()?;
            ensure!(ping.received == 2, "{}", ping.output);
            let wire = capture.stop()?;
            let cleartext = wire.count(|kind| format!("{kind:?}").contains("Vxlan"));
            overlay_tests::ensure_invariant!(cleartext == 0, "{}", wire.summary());
            install_new_keys(lab)
        })
    }
}
