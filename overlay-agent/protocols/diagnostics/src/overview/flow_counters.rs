//! Converts the BPF programs' flow counters into API flows with names and rates, and decides which
//! map entries have expired.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use overlay_api::flow::{
    Flow, FlowDrop, FlowEncryption, FlowParty, FlowService, HandshakeFailure, Verdict,
};
use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_ebpf::{
    abi::{CountedFlow, CountedFlowKey, DropReason, FlowEnd, Ip, Vni},
    packet::ip_protocol::{ICMP, TCP, UDP},
};
use overlay_primitives::time::per_second;

use super::flows::flow_verdict;

/// How long a flow is still listed after its last packet.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A copy of the BPF flow counters at one point in time.
#[derive(Debug, Clone, Default)]
pub struct FlowSnapshot {
    /// When the snapshot was taken, on the clock that the BPF programs use for their timestamps.
    pub time: Duration,
    pub flows: BTreeMap<CountedFlowKey, CountedFlow>,
}

/// The endpoint or service to which an IP address belongs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressOwner {
    Endpoint { name: String, node: NodeId },
    Service { name: String },
}

/// Maps a VNI and an IP address to the address's owner.
pub type AddressOwners = BTreeMap<(u32, IpAddr), AddressOwner>;

impl FlowSnapshot {
    /// Returns the (VNI, address) pairs whose owners must be looked up for [`Self::to_flows`].
    pub fn addresses(&self) -> BTreeSet<(u32, IpAddr)> {
        let flow_addresses = |(key, flow): (&CountedFlowKey, &CountedFlow)| {
            let [one, other] = key.addresses;
            [one, other, flow.service].map(|ip| (key.vni, to_ip_addr(ip)))
        };
        self.flows.iter().flat_map(flow_addresses).collect()
    }

    /// Returns the keys of the idle flows, which should be removed from the BPF map.
    ///
    /// If the map is more than half full, flows expire as soon as they are closed or have had no
    /// packet since the snapshot `before`.
    pub fn expired_keys(&self, before: &Self) -> Vec<CountedFlowKey> {
        let is_filling = self.flows.len() > CountedFlowKey::MOST / 2;
        let since = match is_filling {
            true => before.time,
            false => self.time.saturating_sub(IDLE_TIMEOUT),
        };
        let is_closed = |flow: &CountedFlow| flow.ends.iter().all(|end| end.has(FlowEnd::CLOSED));
        let expired = self.flows.iter().filter(|(_, flow)| {
            Duration::from_nanos(flow.seen) < since || is_filling && is_closed(flow)
        });
        expired.map(|(key, _)| *key).collect()
    }

    /// Converts the counters to API flows, with rates since the snapshot `before`. Flows of
    /// networks that are not in `view` are skipped.
    pub fn to_flows(&self, before: &Self, owners: &AddressOwners, view: &ClusterView) -> Vec<Flow> {
        let peers = view.peers.iter();
        let resolver = FlowResolver {
            elapsed: self.time.saturating_sub(before.time),
            owners,
            view,
            nodes: peers.map(|(id, peer)| (peer.index.get(), *id)).collect(),
        };
        let flows = self.flows.iter();
        let flows = flows.filter(|(key, _)| !is_ipv6_link_multicast(key));
        flows
            .filter_map(|(key, flow)| resolver.flow(key, flow, before.flows.get(key)))
            .collect()
    }
}

struct FlowResolver<'a> {
    elapsed: Duration,
    owners: &'a AddressOwners,
    view: &'a ClusterView,
    /// Maps each peer index to its node ID.
    nodes: BTreeMap<u32, NodeId>,
}

impl FlowResolver<'_> {
    fn flow(
        &self,
        key: &CountedFlowKey,
        counted: &CountedFlow,
        before: Option<&CountedFlow>,
    ) -> Option<Flow> {
        let network = self.view.networks.get(&Vni::new(key.vni).ok()?)?;
        let (first, guessed) = infer_client(key, counted);
        let [client, server] = [first, 1 - first].map(|end| self.party(key, counted, before, end));
        let here = self.node_name(&self.view.node)?;
        let is_here = |party: &FlowParty| party.node.as_ref() == Some(&here);
        let is_elsewhere = |party: &FlowParty| party.node.is_some() && !is_here(party);
        let is_outside = |party: &FlowParty| {
            !party.address.is_multicast() && network.subnet_of(party.address).is_none()
        };
        let ends = [&client, &server];
        let verdict = flow_verdict(&client, &server);
        let has_passed = ends.iter().any(|end| end.packets > 0);
        let stays_on_host = has_passed && !ends.into_iter().any(is_elsewhere);
        let encryption = match network.encrypted {
            _ if stays_on_host && ends.into_iter().any(is_outside) => FlowEncryption::Outside,
            _ if stays_on_host && ends.into_iter().all(is_here) => FlowEncryption::Local,
            true => FlowEncryption::Encrypted,
            false => FlowEncryption::Plain,
        };
        let mut reasons = DropReason::ALL.iter();
        let reason = reasons.find(|reason| **reason as u32 == counted.reason);
        Some(Flow {
            network: network.name.to_string(),
            protocol: match key.protocol as u8 {
                TCP => "tcp".into(),
                UDP => "udp".into(),
                ICMP => "icmp".into(),
                other => format!("ip {other}"),
            },
            guessed,
            service: self.service(key.vni, counted, &client, &server),
            encryption,
            verdict,
            drop: reason.map(|reason| FlowDrop {
                reason: reason.name().into(),
                text: reason.text().into(),
                node: here.clone(),
            }),
            denial: None,
            closed: counted.ends.iter().any(|end| end.has(FlowEnd::CLOSED)),
            handshake_failure: handshake_failure(&counted.ends[first], &counted.ends[1 - first])
                .filter(|_| key.protocol == u64::from(TCP) && verdict == Verdict::Forwarded),
            client,
            server,
        })
    }

    fn party(
        &self,
        key: &CountedFlowKey,
        counted: &CountedFlow,
        before: Option<&CountedFlow>,
        number: usize,
    ) -> FlowParty {
        let (end, address) = (&counted.ends[number], to_ip_addr(key.addresses[number]));
        let rate = |count: fn(&FlowEnd) -> u64| {
            let before = before.map_or(0, |before| count(&before.ends[number]));
            per_second(count(end).saturating_sub(before), self.elapsed)
        };
        let (name, node) = match self.owners.get(&(key.vni, address)) {
            Some(AddressOwner::Endpoint { name, node }) => (Some(name.clone()), Some(node)),
            Some(AddressOwner::Service { name }) if end.packets == 0 => (Some(name.clone()), None),
            _ if end.has(FlowEnd::LOCAL) => (None, Some(&self.view.node)),
            _ => (None, self.nodes.get(&counted.peer)),
        };
        let tracks_tcp =
            key.protocol == u64::from(TCP) && key.ports != [0; 2] && end.has(FlowEnd::LOCAL);
        FlowParty {
            name: name.filter(|name| !name.is_empty()),
            node: node.and_then(|node| self.node_name(node)),
            address,
            port: key.ports[number],
            packets: end.packets,
            bytes: end.bytes,
            dropped: end.dropped,
            bytes_per_second: rate(|end| end.bytes),
            dropped_per_second: rate(|end| end.dropped),
            retransmits: tracks_tcp.then_some(end.retransmits),
            retransmits_per_second: tracks_tcp.then(|| rate(|end| end.retransmits)),
            round_trip_microseconds: Some(end.round_trip_micros)
                .filter(|time| tracks_tcp && *time > 0),
        }
    }

    /// Returns the service that the flow was addressed to, if any. A connection that the service
    /// rejected was never translated, so its server address is still the service's address.
    fn service(
        &self,
        vni: u32,
        counted: &CountedFlow,
        client: &FlowParty,
        server: &FlowParty,
    ) -> Option<FlowService> {
        let name = |address| match self.owners.get(&(vni, address)) {
            Some(AddressOwner::Service { name }) => Some(name.clone()),
            _ => None,
        };
        if counted.service == Ip::of([0; 2]) {
            return Some(FlowService {
                name: Some(name(server.address)?),
                address: server.address,
                port: server.port,
                client_port: client.port,
            });
        }
        Some(FlowService {
            name: name(to_ip_addr(counted.service)),
            address: to_ip_addr(counted.service),
            port: counted.service_port,
            client_port: counted.client_port,
        })
    }

    fn node_name(&self, node: &NodeId) -> Option<String> {
        Some(self.view.peers.get(node)?.name.to_string())
    }
}

/// Returns the index of the end that is the client, and whether that is a guess.
///
/// A SYN or a service lookup identifies the client. Failing that, the client is the end whose port
/// is in the higher range (RFC 6335 section 6, with Linux's ephemeral range). As a last resort, the
/// end that sent first is guessed.
fn infer_client(key: &CountedFlowKey, flow: &CountedFlow) -> (usize, bool) {
    let [one, other] = [0, 1].map(|number| {
        let (end, port) = (&flow.ends[number], key.ports[number]);
        let range = [1, 1024, 32_768].map(|first| port >= first);
        // For TCP without a SYN, the first counted packet is from mid-connection and so proves
        // nothing.
        let sent_first = end.has(FlowEnd::FIRST) && key.protocol != u64::from(TCP);
        (end.has(FlowEnd::OPENED), range, sent_first, port)
    });
    (
        usize::from(other > one),
        (one.0, one.1) == (other.0, other.1),
    )
}

/// Recognizes a TCP connection in which the client has sent only its SYN, and the server no SYN.
fn handshake_failure(client: &FlowEnd, server: &FlowEnd) -> Option<HandshakeFailure> {
    /// The Ethernet, IPv6 and TCP headers, with 40 bytes of TCP options.
    const MAX_SYN_LEN: u64 = 14 + 40 + 60;
    // A service lookup also sets `OPENED`, even in the middle of a connection.
    let has_sent_only_syn = client.has(FlowEnd::OPENED)
        && client.has(FlowEnd::NUMBERED)
        && !client.has(FlowEnd::CLOSED)
        && client.packets == client.retransmits.saturating_add(1)
        && client.bytes <= client.packets.saturating_mul(MAX_SYN_LEN);
    if !has_sent_only_syn || server.has(FlowEnd::NUMBERED) {
        None
    } else if server.has(FlowEnd::CLOSED) {
        Some(HandshakeFailure::Refused)
    } else {
        (server.packets == 0 && client.retransmits > 0).then_some(HandshakeFailure::Unanswered)
    }
}

/// Returns whether the flow is IPv6 link-local multicast housekeeping, such as router solicitations
/// and MLD reports.
fn is_ipv6_link_multicast(key: &CountedFlowKey) -> bool {
    let is_link_group = |ip: &Ip| ip.bytes.starts_with(&[0xff, 0x02]);
    key.ports == [0; 2] && key.addresses.iter().any(is_link_group)
}

fn to_ip_addr(ip: Ip) -> IpAddr {
    Ipv6Addr::from(ip.bytes).to_canonical()
}

#[cfg(test)]
mod tests {
    use super::{super::testing::FlowFixture, *};

    #[test]
    fn flow_has_names_service_and_rates_since_last_snapshot() {
        let mut fixture = FlowFixture::new();
        let counted = fixture.flow(("shop", 2000), ("db", 5432));
        counted.add_sent(0, 10, 1000).add_sent(1, 5, 500);
        let before = fixture.snapshot.clone();
        fixture.snapshot.time += Duration::from_millis(500);
        let counted = fixture.flow(("shop", 2000), ("db", 5432));
        counted
            .add_sent(0, 10, 1000)
            .add_retransmits(0, 1)
            .via_service(80);
        let [flow] = &fixture.to_flows(&before)[..] else {
            panic!("one flow");
        };
        let (client, server) = (&flow.client, &flow.server);
        assert_eq!([client.title(), server.title()], ["shop", "db"]);
        assert_eq!((client.bytes, client.bytes_per_second), (2000, 2000));
        assert_eq!((server.bytes, server.bytes_per_second), (500, 0));
        assert_eq!(client.retransmits_per_second, Some(2));
        assert_eq!(server.retransmits, None, "known only on the sending host");
        assert_eq!(flow.service.as_ref().unwrap().name.as_deref(), Some("sql"));
        assert_eq!(flow.encryption, FlowEncryption::Encrypted);
        assert_eq!(flow.verdict, Verdict::Forwarded);
    }

    #[test]
    fn failed_handshakes_are_recognized_from_the_segments() {
        use bytemuck::Zeroable as _;
        use overlay_ebpf::{
            abi::CountedPacket,
            packet::tcp::{ACK, RST, SYN},
        };

        // Each segment has its sender, its flags, its sequence number and its payload length.
        let (syn, reset) = ((0, SYN, 7, 0), (1, RST | ACK, 0, 0));
        let (syn_ack, ack) = ((1, SYN | ACK, 90, 0), (0, ACK, 8, 0));
        for (segments, expected) in [
            (&[syn][..], None),
            (&[syn, reset], Some(HandshakeFailure::Refused)),
            (&[syn, syn, reset], Some(HandshakeFailure::Refused)),
            (&[syn, syn], Some(HandshakeFailure::Unanswered)),
            (&[syn, syn, syn_ack], None),
            (&[syn, syn_ack, ack, reset], None),
            (&[(0, ACK, 8, 1000), (0, ACK, 8, 1000), reset], None),
        ] {
            let mut ends = [FlowEnd::zeroed(); 2];
            ends[0].flags = FlowEnd::OPENED;
            for &(sender, flags, sequence, len) in segments {
                let mut segment = CountedPacket::zeroed().segment;
                segment.packet.flags = flags.into();
                (segment.sequence, segment.numbers) = (sequence, len + u32::from(flags & SYN != 0));
                let end: &mut FlowEnd = &mut ends[sender];
                end.retransmits += u64::from(end.send(&segment, 1));
                (end.packets, end.bytes) = (end.packets + 1, end.bytes + 74 + u64::from(len));
            }
            assert_eq!(
                handshake_failure(&ends[0], &ends[1]),
                expected,
                "{segments:?}"
            );
        }
    }

    #[test]
    fn only_inter_host_flows_are_reported_as_encrypted() {
        for (server, encryption) in [
            ("db", FlowEncryption::Encrypted),
            ("cache", FlowEncryption::Local),
            ("198.51.100.7", FlowEncryption::Outside),
        ] {
            let mut fixture = FlowFixture::new();
            fixture
                .flow(("shop", 40_000), (server, 443))
                .add_sent(0, 1, 60);
            let flows = fixture.to_flows(&FlowSnapshot::default());
            assert_eq!(flows[0].encryption, encryption, "{server}");
            assert_eq!(flows[0].server.title(), server);
        }
    }

    #[test]
    fn idle_flows_expire_and_sooner_when_the_map_fills() {
        let mut fixture = FlowFixture::new();
        fixture.flow(("shop", 1), ("db", 1));
        fixture.snapshot.time += IDLE_TIMEOUT;
        fixture.flow(("shop", 2), ("db", 1));
        fixture.snapshot.time += Duration::from_secs(1);
        let before = fixture.snapshot.clone();
        fixture.snapshot.time += Duration::from_secs(1);
        assert_eq!(fixture.snapshot.expired_keys(&before).len(), 1);
        for port in 0..CountedFlowKey::MOST / 2 {
            fixture.flow(("shop", port as u16), ("db", 2));
        }
        assert_eq!(fixture.snapshot.expired_keys(&before).len(), 2);
    }
}
