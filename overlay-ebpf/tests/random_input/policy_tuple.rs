//! The fuzz target for the packet parser of network policies.

use bytemuck::Zeroable as _;
use etherparse::{NetSlice, SlicedPacket, TransportSlice};
use overlay_ebpf::{
    abi::ids::{is_mapped, mapped},
    packet::{
        ip_protocol::{TCP, UDP},
        policy_tuple::{FrameBytes, PolicyEnd, PolicyTuple, UNKNOWN_PROTOCOL},
        tcp,
    },
};

/// Offset of the transport header in a frame with IPv4 and no options.
const COMMON_L4: usize = 14 + 20;

struct Frame<'a>(&'a [u8]);

impl FrameBytes for Frame<'_> {
    fn load<const N: usize>(&self, offset: u32, words: &mut [u16; N]) -> bool {
        let source = self.0.get(offset as usize..offset as usize + 2 * N);
        // `bpf_skb_load_bytes` clears the buffer if it fails.
        words.fill(0);
        if let Some(source) = source {
            bytemuck::bytes_of_mut(words).copy_from_slice(source);
        }
        source.is_some()
    }
}

/// Parses a frame from the end with index `sender`, in the order of the BPF programs.
pub fn parse(mut tuple: PolicyTuple, frame: &[u8], sender: usize) -> PolicyTuple {
    if tuple.read_network(&Frame(frame), sender) {
        tuple.skip_extension_headers(&Frame(frame));
        tuple.read_transport(&Frame(frame), sender, false);
    }
    tuple
}

/// Parses the packet that an ICMP error quotes. `error` is the result of [`parse`].
pub fn parse_quote(mut error: PolicyTuple, frame: &[u8], sender: usize) -> Option<PolicyTuple> {
    if !error.has(PolicyTuple::ERROR) || !error.read_quote(&Frame(frame), sender ^ 1) {
        return None;
    }
    error.skip_extension_headers(&Frame(frame));
    error.read_transport(&Frame(frame), sender ^ 1, true);
    Some(error)
}

/// Returns the fields that every frame sets, with the sender's end first.
fn fields(tuple: &PolicyTuple, sender: usize) -> ([PolicyEnd; 2], u32, u8, u8) {
    let ends = [tuple.ends[sender], tuple.ends[sender ^ 1]];
    (ends, tuple.form, tuple.protocol, tuple.flags)
}

/// Returns whether the frame is an IP packet with a known protocol.
pub fn check(frame: &[u8]) -> bool {
    let sent = parse(PolicyTuple::zeroed(), frame, PolicyTuple::LOCAL);
    // The BPF programs reuse one tuple, so the result must not depend on the previous packet.
    let mut used = PolicyTuple::zeroed();
    bytemuck::bytes_of_mut(&mut used).fill(0xff);
    let received = parse(used, frame, PolicyTuple::REMOTE);
    assert_eq!(
        fields(&sent, PolicyTuple::LOCAL),
        fields(&received, PolicyTuple::REMOTE)
    );

    let quote = parse_quote(sent, frame, PolicyTuple::LOCAL);
    assert_eq!(
        quote.map(|it| fields(&it, PolicyTuple::REMOTE)),
        parse_quote(received, frame, PolicyTuple::REMOTE).map(|it| fields(&it, PolicyTuple::LOCAL))
    );
    if let Some(quote) = quote {
        assert_eq!(
            quote.ends[PolicyTuple::REMOTE].address,
            sent.ends[PolicyTuple::REMOTE].address
        );
        assert_eq!(quote.flags, 0);
    }

    if sent.has(PolicyTuple::LATER_FRAGMENT) || sent.protocol == UNKNOWN_PROTOCOL {
        assert_eq!((sent.ends.map(|it| it.port), sent.flags), ([0, 0], 0));
    }
    if sent.has(PolicyTuple::IPV6) {
        assert!(!sent.ends.iter().any(|it| is_mapped(&it.address.bytes)));
    }
    check_fast_path(frame, used, &sent);
    compare_with_etherparse(frame, &sent);
    sent.protocol != UNKNOWN_PROTOCOL
}

/// Checks that the fast path agrees with the general parser. The fast path needs only the ports of
/// a UDP header, so frames without a whole one are skipped.
fn check_fast_path(frame: &[u8], mut fast: PolicyTuple, general: &PolicyTuple) {
    let mut words = [0; 13];
    if frame.len() < COMMON_L4 + 8 || !Frame(frame).load(12, &mut words) {
        return;
    }
    let flags = frame.get(COMMON_L4 + tcp::FLAGS_OFFSET).copied();
    let is_common = fast.read_common(&words, flags, PolicyTuple::LOCAL);
    let is_plain = general.form == 0 && frame[14] == 0x45 && matches!(general.protocol, TCP | UDP);
    assert_eq!(is_common, is_plain);
    if is_common {
        assert_eq!(
            fields(&fast, PolicyTuple::LOCAL),
            fields(general, PolicyTuple::LOCAL)
        );
    }
}

fn compare_with_etherparse(frame: &[u8], tuple: &PolicyTuple) -> Option<()> {
    if tuple.has(PolicyTuple::NOT_IP) {
        return None;
    }
    let oracle = SlicedPacket::from_ethernet(frame).ok()?;
    let addresses = match oracle.net? {
        NetSlice::Ipv4(ip) => [ip.header().source(), ip.header().destination()].map(mapped),
        NetSlice::Ipv6(ip) => [ip.header().source(), ip.header().destination()],
        NetSlice::Arp(_) => return None,
    };
    assert_eq!(tuple.ends.map(|it| it.address.bytes), addresses);
    // etherparse also skips routing headers, and AH in IPv4.
    if tuple.has(PolicyTuple::LATER_FRAGMENT) || !matches!(tuple.protocol, TCP | UDP) {
        return None;
    }
    let (protocol, ports, is_syn) = match oracle.transport? {
        TransportSlice::Tcp(it) => (TCP, [it.source_port(), it.destination_port()], it.syn()),
        TransportSlice::Udp(it) => (UDP, [it.source_port(), it.destination_port()], false),
        other => panic!("{other:?} is neither TCP nor UDP"),
    };
    assert_eq!(
        (
            tuple.protocol,
            tuple.ends.map(|it| it.port),
            tuple.flags & tcp::SYN != 0
        ),
        (protocol, ports.map(u64::from), is_syn)
    );
    Some(())
}
