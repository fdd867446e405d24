//! Probes whether the kernel's ESP offload (`esp4_offload`) encrypts tunnelled GSO packets correctly.
//!
//! The probe finds two kernel bugs. Vendors backport both the causes and the fixes, so the kernel's
//! version cannot decide.
//!
//! - Without commit 0aae2867aa60, `xfrm_output` segments the packet after it has attached the state
//!   from which the IV is built. Segments that wait in a queue then share one AES-GCM nonce.
//! - With commit 7fb4c1967011 and without fa90a3145c03, the kernel reads the VNI as the length of
//!   the TCP header, and drops the packet.
//!
//! The probe sends TCP in VXLAN through a temporary SA in a temporary network namespace. An
//! unresolved neighbour entry serves as the queue, because it needs no qdisc module and no timer.
//!
//! Unless the probe passes, `ovl-hop` segments every packet. Unloading the module would not be
//! sufficient, because it may be built in or in use.

use std::{collections::BTreeSet, io, net::Ipv4Addr, os::fd::OwnedFd, thread, time::Duration};

use overlay_dataplane::{
    desired::DataPlaneSettings,
    esp_offload::EspOffload,
    objects::{Policy, PolicyAction, PolicyKey, StateMode},
};
use overlay_ebpf::packet::{
    esp,
    ethernet::{self, ether_type},
    ip_protocol,
    ipv4::{self, Ipv4},
    tcp,
};
use overlay_syscalls::packet_socket;
use rtnetlink::{
    LinkVeth, LinkVxlan, NeighbourMessageBuilder, packet_route::address::AddressScope,
};

use super::{probe_sa, probe_thread};
use crate::{
    devices::{addresses, links},
    rtnl, xfrm,
};

const WIRE: &str = "wire";
const WIRE_PEER: &str = "wire-peer";
const TUNNEL: &str = "tunnel";
/// Below the minimum for IPv6, so that no autoconfiguration packets use the SA.
const TUNNEL_MTU: u32 = 1200;
/// The kernel bug that drops packets needs a VNI whose upper bits are 0.
const VNI: u32 = 1;
/// Documentation addresses (RFC 5737).
const LOCAL: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const REMOTE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const LOCAL_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const REMOTE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 2];

/// The number of segments in each test packet. The last packet does not use GSO, so it shows
/// whether the SA works at all, and whether a GSO packet takes the nonce of its successor.
const PACKETS: [usize; 3] = [3, 3, 1];
const SEGMENTS: usize = PACKETS[0] + PACKETS[1] + PACKETS[2];
/// TCP payload bytes per segment.
const SEGMENT_SIZE: usize = 500;
const L4_OFFSET: usize = ethernet::HEADER_LEN + ipv4::HEADER_LEN;

/// The probe has to wait only if the cipher is asynchronous or packets are lost.
const MAX_POLLS: u32 = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The explicit part of an AES-GCM nonce (RFC 4106 section 3.1).
type Iv = [u8; 8];

#[derive(Debug, thiserror::Error)]
enum OffloadProbeError {
    #[error("cannot create a network namespace: {0}")]
    Namespace(io::Error),
    #[error(transparent)]
    Rtnl(#[from] rtnl::RtnlError),
    #[error(transparent)]
    Links(#[from] links::LinkError),
    #[error(transparent)]
    Xfrm(#[from] xfrm::XfrmError),
    #[error("cannot generate random bytes: {0}")]
    Random(getrandom::Error),
    #[error("packet socket error: {0}")]
    Socket(#[from] io::Error),
    #[error("no test packet was encrypted")]
    NoPackets,
}

/// Tests ESP offload over IPv4. The probe makes the kernel load ESP, but not the offload module.
pub async fn run() -> EspOffload {
    let result = probe_thread::run_on_thread(run_in_new_namespace).await;
    let result = result.map_err(OffloadProbeError::Namespace).flatten();
    result.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to test ESP offload; packets are segmented before encryption");
        EspOffload::ProbeFailed
    })
}

async fn run_in_new_namespace() -> Result<EspOffload, OffloadProbeError> {
    probe_thread::unshare_network().map_err(OffloadProbeError::Namespace)?;
    let settings = DataPlaneSettings::default();
    let rtnl = rtnl::Handle::open()?;
    let xfrm = install_sa(&settings).await?;
    let (wire, tunnel) = create_devices(&rtnl, settings.port).await?;

    let (capture, sender) = (packet_socket::open()?, packet_socket::open()?);
    packet_socket::bind(&capture, wire, libc::ETH_P_ALL as u16)?;
    packet_socket::enable_vnet_header(&sender)?;
    packet_socket::bind(&sender, tunnel, 0)?;
    for segments in PACKETS {
        rustix::io::write(&sender, &test_packet(segments)).map_err(io::Error::from)?;
    }
    // Resolving the neighbour sends the packets that have been waiting for it.
    let neighbour = NeighbourMessageBuilder::new()
        .ifindex(wire)
        .destination(REMOTE.into())
        .link_layer_address(&REMOTE_MAC)
        .build();
    let resolved = rtnl.inner().neighbour().replace(neighbour).execute().await;
    resolved.map_err(|error| rtnl::RtnlError::new("add a neighbour entry", error))?;

    let ivs = receive_ivs(&capture)?;
    let usage = xfrm.state_usage().await?;
    evaluate(&ivs, usage.values().map(|sa| sa.packets).sum()).ok_or(OffloadProbeError::NoPackets)
}

/// Returns the verdict for the captured IVs, or `None` if there are none. `sa_packets` is the SA's
/// packet counter, in which an unsegmented GSO packet counts once.
fn evaluate(ivs: &[Iv], sa_packets: u64) -> Option<EspOffload> {
    Some(match ivs.len() {
        0 => return None,
        count if BTreeSet::from_iter(ivs).len() < count => EspOffload::RepeatsNonces,
        count if count != SEGMENTS => EspOffload::DropsPackets,
        // Unique nonces prove nothing if the SA did not use offload. Other software can load the
        // module at any time, and later SAs would then use it untested.
        _ if sa_packets != PACKETS.len() as u64 => EspOffload::Unavailable,
        _ => EspOffload::Enabled,
    })
}

/// Installs an outbound SA with a random key, and a policy that selects it for VXLAN.
async fn install_sa(settings: &DataPlaneSettings) -> Result<xfrm::Handle, OffloadProbeError> {
    let xfrm = xfrm::Handle::open(xfrm::Ownership::from_settings(settings))?;
    let (key, state) =
        probe_sa::generate(settings, LOCAL.into(), REMOTE.into(), StateMode::Transport)
            .map_err(OffloadProbeError::Random)?;
    xfrm.add_state(key, &state).await?;
    let selector = PolicyKey {
        source: key.source,
        destination: Some(key.destination),
        udp_port: Some(settings.port),
        mark: 0,
        mark_mask: 0,
    };
    let policy = Policy {
        priority: settings.policy_priority,
        action: PolicyAction::Encrypt {
            spi: key.spi,
            reqid: settings.reqid,
        },
    };
    xfrm.add_policy(selector, policy).await?;
    Ok(xfrm)
}

/// Creates [`WIRE`] and [`TUNNEL`], and returns their ifindexes.
async fn create_devices(rtnl: &rtnl::Handle, port: u16) -> Result<(u32, u32), OffloadProbeError> {
    links::add(rtnl, WIRE, LinkVeth::new(WIRE, WIRE_PEER).build()).await?;
    let vxlan = LinkVxlan::new(TUNNEL, VNI).local(LOCAL).remote(REMOTE);
    let vxlan = vxlan.port(port).udp_csum(false).mtu(TUNNEL_MTU);
    links::add(rtnl, TUNNEL, vxlan.build()).await?;
    // A veth device can transmit immediately only if its peer came up first.
    for name in [WIRE_PEER, WIRE, TUNNEL] {
        links::set_up(rtnl, name, "the namespace of a kernel probe").await?;
    }
    let wire = links::index(rtnl, WIRE).await?;
    addresses::add_by_index(rtnl, wire, WIRE, (LOCAL.into(), 24), AddressScope::Universe).await?;
    Ok((wire, links::index(rtnl, TUNNEL).await?))
}

/// Builds a `struct virtio_net_hdr` and a TCP frame that the kernel splits into `segments` parts.
fn test_packet(segments: usize) -> Vec<u8> {
    const NEEDS_CHECKSUM: u8 = 1;
    const GSO_TCPV4: u8 = 1;
    const TCP_DATA_OFFSET: usize = 12;
    const TCP_CHECKSUM_OFFSET: usize = 16;

    let mut segment = vec![0; tcp::HEADER_LEN + segments * SEGMENT_SIZE];
    segment[TCP_DATA_OFFSET] = (tcp::HEADER_LEN as u8 / 4) << 4;
    let ip = Ipv4 {
        header_len: ipv4::HEADER_LEN as u8,
        dscp: 0,
        ecn: 0,
        total_len: (ipv4::HEADER_LEN + segment.len()) as u16,
        identification: 0,
        dont_fragment: true,
        more_fragments: false,
        fragment_offset: 0,
        ttl: 1,
        protocol: ip_protocol::TCP,
        checksum: 0,
        source: LOCAL.octets(),
        destination: REMOTE.octets(),
    };
    let mut packet = vec![NEEDS_CHECKSUM, if segments > 1 { GSO_TCPV4 } else { 0 }];
    let headers_len = L4_OFFSET + tcp::HEADER_LEN;
    for field in [headers_len, SEGMENT_SIZE, L4_OFFSET, TCP_CHECKSUM_OFFSET] {
        packet.extend((field as u16).to_ne_bytes());
    }
    packet.extend(REMOTE_MAC);
    packet.extend(LOCAL_MAC);
    packet.extend(ether_type::IPV4.to_be_bytes());
    packet.extend(ip.to_bytes());
    packet.extend(segment);
    packet
}

/// Returns the IVs of the ESP packets that left [`WIRE`].
fn receive_ivs(capture: &OwnedFd) -> io::Result<Vec<Iv>> {
    const IP_PROTOCOL_OFFSET: usize = ethernet::HEADER_LEN + 9;
    let mut ivs = Vec::new();
    for _ in 0..MAX_POLLS {
        let mut frame = [0; L4_OFFSET + esp::HEADER_LEN + size_of::<Iv>()];
        match packet_socket::receive(capture, &mut frame) {
            // The device also carries ARP and IPv6 autoconfiguration, whose frames are short.
            Ok(received) if received.length < SEGMENT_SIZE => {}
            Ok(_) if frame[IP_PROTOCOL_OFFSET] != ip_protocol::ESP => {}
            Ok(_) => ivs.extend(frame.last_chunk::<{ size_of::<Iv>() }>().copied()),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Err(_) if ivs.len() >= SEGMENTS => break,
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    }
    Ok(ivs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offload_passes_only_if_gso_packets_stay_whole_and_get_unique_ivs() {
        let cases: [(&[u64], u64, Option<EspOffload>); 6] = [
            (&[1, 2, 3, 4, 5, 6, 7], 3, Some(EspOffload::Enabled)),
            (&[1, 2, 3, 4, 5, 6, 7], 7, Some(EspOffload::Unavailable)),
            (&[3, 3, 3, 6, 6, 6, 7], 7, Some(EspOffload::RepeatsNonces)),
            (&[2, 3, 4, 5, 6, 7, 7], 3, Some(EspOffload::RepeatsNonces)),
            (&[7], 3, Some(EspOffload::DropsPackets)),
            (&[], 3, None),
        ];
        for (numbers, sa_packets, expected) in cases {
            let ivs: Vec<Iv> = numbers.iter().map(|it| it.to_be_bytes()).collect();
            assert_eq!(evaluate(&ivs, sa_packets), expected, "{numbers:?}");
        }
    }
}
