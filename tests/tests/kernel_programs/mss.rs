//! Tests that `endpoint_tx` clamps the MSS of a SYN or SYN-ACK to the MTU of its network and path.

use overlay_ebpf::packet::{
    flow::for_tcp_segment,
    tcp::{ACK, SYN},
};
use overlay_tests::testrun::{
    Row,
    fixture::{A, B, C, D, ENCRYPTED, PEER4, PEER6, PLAIN, TestEndpoint, device},
    frames::{self, Ipv4Fields, Ipv6Fields, TCP},
    row,
};

use super::common::*;

/// The MTU of both paths. Without encryption, it leaves 1350 bytes over IPv4 and 1330 over IPv6.
const NARROW: u32 = 1400;

/// A TCP segment from endpoint A, which is complete except for the value of its MSS option.
#[derive(Clone, Copy)]
struct Segment {
    to: TestEndpoint,
    is_ipv6: bool,
    flags: u8,
    ip_options: &'static [u8],
    /// The TCP options before the MSS.
    before: &'static [u8],
    /// Whether the header ends before the MSS option, which then is payload.
    is_mss_in_payload: bool,
}

const PLAIN_SYN: Segment = Segment {
    to: C,
    is_ipv6: false,
    flags: SYN,
    ip_options: &[],
    before: &[],
    is_mss_in_payload: false,
};

impl Segment {
    /// Builds the frame, with a checksum that is calculated from all of its bytes.
    fn with_mss(self, mss: u16) -> Inner {
        let mut tcp = tcp_segment(1000, 2000, 0);
        tcp.extend(self.before);
        let without_mss = tcp.len();
        tcp.extend([2, 4]);
        tcp.extend(mss.to_be_bytes());
        tcp.resize(tcp.len().next_multiple_of(4), 0);
        let header_len = match self.is_mss_in_payload {
            true => without_mss,
            false => tcp.len(),
        };
        (tcp[12], tcp[13]) = (((header_len / 4) as u8) << 4, self.flags);
        let addresses = match self.is_ipv6 {
            true => [A.ip6, self.to.ip6].concat(),
            false => [A.ip4, self.to.ip4].concat(),
        };
        let summed = [addresses, vec![0, TCP, 0, tcp.len() as u8], tcp.clone()].concat();
        let tcp = frames::patch16(tcp, 16, frames::internet_checksum(&summed));
        if self.is_ipv6 {
            return Inner {
                frame: packet6(A, self.to, &Ipv6Fields::default(), TCP, &tcp),
                ..tcp6(A, self.to, 1000, 2000, 0)
            };
        }
        let ip = Ipv4Fields {
            options: self.ip_options.to_vec(),
            ..Ipv4Fields::default()
        };
        // The flow hash of a packet with IP options has no ports.
        let (source, destination) = match self.ip_options {
            [] => (1000, 2000),
            _ => (0, 0),
        };
        Inner {
            frame: packet4(A, self.to, &ip, TCP, &tcp),
            ..tcp4(A, self.to, source, destination, 0)
        }
    }
}

fn tx(name: &str, sent: &Inner, underlay_mtu: u32) -> Row {
    let row = row(name, program::ENDPOINT_TX).packet(sent.frame.clone());
    row.with_maps(|fixture| {
        for peer in [PEER4, PEER6] {
            fixture.update_peer(peer, |peer| peer.underlay_mtu = underlay_mtu);
        }
    })
}

/// Expects `segment` to leave for the IPv4 peer with its MSS changed from `old` to `new`.
fn leaves(name: &str, segment: Segment, underlay_mtu: u32, (old, new): (u16, u16)) -> Row {
    let expected = segment.with_mss(new);
    tx(name, &segment.with_mss(old), underlay_mtu)
        .redirects(outer4(TO_NIC4, PLAIN, &expected))
        .leaves_marked(0, ORIGIN_PLAINTEXT)
        .sent(PEER4, expected.frame.len())
}

/// Expects a SYN with the MSS 1460 to leave for encryption with the MSS `new`.
fn leaves_encrypted(name: &str, underlay_mtu: u32, new: u16) -> Row {
    let mut expected = PLAIN_SYN.with_mss(new);
    expected.hash = for_tcp_segment(expected.hash, SYN);
    tx(name, &PLAIN_SYN.with_mss(1460), underlay_mtu)
        .on_device(device::ENCRYPTED_A)
        .with_maps(|fixture| fixture.update_peer(PEER4, |peer| peer.tx.lanes = 1))
        .redirects(outer4(TO_STACK, ENCRYPTED, &expected))
        .leaves_marked(0x6120_00a7, ORIGIN_ENCRYPT)
        .sent(PEER4, expected.frame.len())
}

/// Expects a segment for the local endpoint B to arrive with its MSS changed from `old` to `new`.
/// The paths to the peers are narrow, which must not matter.
fn arrives(name: &str, change: fn(&mut Segment), (old, new): (u16, u16)) -> Row {
    let mut segment = Segment { to: B, ..PLAIN_SYN };
    change(&mut segment);
    tx(name, &segment.with_mss(old), NARROW).redirects(segment.with_mss(new).frame)
}

pub fn rows() -> Vec<Row> {
    let case = |name: &str, change: fn(&mut Segment), new: u16| {
        let mut segment = PLAIN_SYN;
        change(&mut segment);
        leaves(name, segment, NARROW, (1460, new))
    };
    let to = |to: TestEndpoint| Segment { to, ..PLAIN_SYN };
    let over_ipv6 = to(D).with_mss(1290);
    vec![
        case("a SYN is clamped", |_| {}, 1310),
        case("a SYN-ACK is clamped", |it| it.flags |= ACK, 1310),
        case("an IPv6 SYN is clamped", |it| it.is_ipv6 = true, 1290),
        case("an MSS at an odd offset", |it| it.before = &[1], 1310),
        case(
            "an MSS after options that contain its kind and length",
            |it| it.before = &[4, 2, 8, 10, 2, 4, 9, 9, 2, 4, 9, 9, 1, 3, 3, 7],
            1310,
        ),
        case(
            "an MSS after IP options",
            |it| it.ip_options = &[0x94, 4, 0, 0],
            1310,
        ),
        case(
            "a SYN with a TCP-AO signature is not changed",
            |it| it.before = &[29, 8, 1, 1, 9, 9, 9, 9],
            1460,
        ),
        case("no MSS without the SYN flag", |it| it.flags = ACK, 1460),
        case(
            "no MSS after the last option",
            |it| it.before = &[0, 2],
            1460,
        ),
        case("no MSS after a length of 0", |it| it.before = &[9, 0], 1460),
        case(
            "no MSS in the payload",
            |it| it.is_mss_in_payload = true,
            1460,
        ),
        leaves("a small MSS is not raised", PLAIN_SYN, NARROW, (900, 900)),
        leaves("the MSS stays at least 536", PLAIN_SYN, 300, (1460, 536)),
        // The network's MTU is 1400.
        leaves("a wide path keeps the MSS", PLAIN_SYN, 1450, (1360, 1360)),
        leaves("the network limits the MSS", PLAIN_SYN, 9000, (1460, 1360)),
        arrives("a local SYN that fits keeps its MSS", |_| {}, (1360, 1360)),
        arrives("a local SYN is clamped", |_| {}, (1361, 1360)),
        arrives("a local SYN-ACK", |it| it.flags |= ACK, (1460, 1360)),
        arrives("a local IPv6 SYN", |it| it.is_ipv6 = true, (1360, 1340)),
        arrives("a small second option", |it| it.before = &[1], (900, 900)),
        tx(
            "an IPv6 underlay lowers the MSS",
            &to(D).with_mss(1460),
            NARROW,
        )
        .redirects(outer6(TO_NIC6, PLAIN, &over_ipv6))
        .leaves_marked(0, ORIGIN_PLAINTEXT)
        .sent(PEER6, over_ipv6.frame.len()),
        // ESP leaves 1316 bytes, and ESP in UDP 1308.
        leaves_encrypted("the MSS leaves room for ESP in UDP", NARROW, 1268),
        leaves_encrypted("the network limits an encrypted MSS", 1600, 1360),
    ]
}
