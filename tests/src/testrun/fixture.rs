//! The default contents of the BPF maps for test runs, which each test case can modify.
//!
//! The fixture describes node 1 of three. It has two local endpoints, each on an unencrypted and an
//! encrypted network. The same networks extend to one IPv4 peer and one IPv6 peer.

use std::collections::BTreeMap;

use bytemuck::Zeroable as _;
use overlay_dataplane::objects::PolicyEntries;
use overlay_ebpf::abi::{
    ABI_VERSION, Address, AddressKey, Config, Endpoint, EndpointKey, FloodKey, FloodTarget,
    LocalPort, LocalPortKey, Location, MarkLayout, Membership, MembershipKey, Network,
    NetworkFlags, NetworkKey, Peer, PeerKey, PrefixKey, SaDirection, SecurityAssociation,
    SecurityAssociationKey, TxState, Vtep, VtepKey, VtepRole, ids::mapped,
};
use overlay_kernel::bpf::ObservedMaps;

use super::frames::{Ip4, Ip6, Mac};

/// VNI of the unencrypted network.
pub const PLAIN: u32 = 5000;
/// VNI of the encrypted network.
pub const ENCRYPTED: u32 = 0x00ab_cdef;
/// A VNI that belongs to none of the fixture's networks.
pub const UNKNOWN_VNI: u32 = 7000;

/// MTU of both networks, which limits the inner IP packet.
pub const MTU: u32 = 1400;
pub const PORT: u16 = 4789;

pub const NODE: u32 = 1;
/// Index of the peer that is reached over IPv4.
pub const PEER4: u32 = 2;
/// Index of the peer that is reached over IPv6.
pub const PEER6: u32 = 3;

pub const LOCAL4: Ip4 = [192, 0, 2, 1];
pub const LOCAL6: Ip6 = [0x20, 1, 0xd, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
pub const REMOTE4: Ip4 = [192, 0, 2, 2];
pub const REMOTE6: Ip6 = [0x20, 1, 0xd, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3];
/// An underlay address that is not the VTEP of any node.
pub const NON_PEER4: Ip4 = [192, 0, 2, 99];
pub const NON_PEER6: Ip6 = [0x20, 1, 0xd, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x99];

/// An underlay address with a path MTU of 1300 bytes. [`LOW_MTU6`] has a path MTU of 1400 bytes.
pub const LOW_MTU4: Ip4 = [192, 0, 2, 50];
pub const LOW_MTU6: Ip6 = [0x20, 1, 0xd, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x50];

/// The MAC address of the underlay device. [`super::sandbox`] configures this address and the
/// following ones.
pub const UNDERLAY_MAC: Mac = [2, 0, 0, 0, 0, 1];
pub const REMOTE4_MAC: Mac = [2, 0, 0, 0, 0, 2];
pub const REMOTE6_MAC: Mac = [2, 0, 0, 0, 0, 3];
pub const REENTRY_MAC: Mac = [2, 0x6f, 0x76, 0x6c, 0, 1];

/// The ifindexes of the devices that [`super::sandbox`] creates.
pub mod device {
    /// The host-side veth of endpoint A on the unencrypted network.
    pub const A: u32 = 11;
    /// The host-side veth of endpoint B on the unencrypted network.
    pub const B: u32 = 12;
    /// The host-side veth of endpoint A on the encrypted network.
    pub const ENCRYPTED_A: u32 = 13;
    /// The host-side veth of endpoint B on the encrypted network.
    pub const ENCRYPTED_B: u32 = 14;
    pub const HOP: u32 = 31;
    pub const REENTRY: u32 = 32;
    pub const XFRM: u32 = 33;
    pub const UNDERLAY: u32 = 41;
    /// The veth peer of the underlay device.
    pub const WIRE: u32 = 42;
    /// An ifindex that no device has.
    pub const NONE: u32 = 4000;
}

/// The addresses of a test endpoint, which are the same on both networks.
#[derive(Debug, Clone, Copy)]
pub struct TestEndpoint {
    pub mac: Mac,
    pub ip4: Ip4,
    pub ip6: Ip6,
}

const fn host(last: u8) -> TestEndpoint {
    TestEndpoint {
        mac: [2, 0x42, 10, 0, 9, last],
        ip4: [10, 0, 9, last],
        ip6: [0xfd, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, last],
    }
}

impl TestEndpoint {
    /// Returns the link-local address that Linux derives from the MAC (RFC 4291 appendix A),
    /// computed independently of the code under test.
    pub fn link_local(self) -> Ip6 {
        let [a, b, c, d, e, f] = self.mac;
        [
            0xfe,
            0x80,
            0,
            0,
            0,
            0,
            0,
            0,
            a ^ 2,
            b,
            c,
            0xff,
            0xfe,
            d,
            e,
            f,
        ]
    }
}

/// The first local endpoint.
pub const A: TestEndpoint = host(2);
/// The second local endpoint.
pub const B: TestEndpoint = host(3);
/// A remote endpoint on [`PEER4`].
pub const C: TestEndpoint = host(4);
/// A remote endpoint on [`PEER6`].
pub const D: TestEndpoint = host(6);
/// Addresses that belong to none of the fixture's endpoints.
pub const UNKNOWN_HOST: TestEndpoint = host(99);

/// The IPsec key slot used to transmit to [`PEER4`], which has [`LANES4`] parallel SAs. [`SLOT6`]
/// and [`LANES6`] are the equivalents for [`PEER6`]. Neither peer has an express lane, whose choice
/// depends on earlier packets.
pub const SLOT4: u8 = 0x12;
pub const LANES4: u8 = 3;
pub const SLOT6: u8 = 0xfe;
pub const LANES6: u8 = 2;
/// The SPI of an inbound SA from [`PEER4`].
pub const SPI4: u32 = PEER4 << 12 | 0x34 << 4 | 1;

/// The contents of the BPF maps for a test run.
#[derive(Debug, Clone)]
pub struct MapFixture {
    pub maps: ObservedMaps,
    pub policies: PolicyEntries,
    pub prefixes: BTreeMap<PrefixKey, Address>,
}

impl Default for MapFixture {
    fn default() -> Self {
        let mut fixture = Self {
            maps: ObservedMaps {
                config: Some(config()),
                ..ObservedMaps::default()
            },
            policies: PolicyEntries::default(),
            prefixes: BTreeMap::new(),
        };
        for (vni, flags, port_a, port_b) in [
            (PLAIN, 0, device::A, device::B),
            (
                ENCRYPTED,
                NetworkFlags::ENCRYPTED,
                device::ENCRYPTED_A,
                device::ENCRYPTED_B,
            ),
        ] {
            fixture
                .maps
                .networks
                .insert(NetworkKey { vni }, Network { flags, mtu: MTU });
            fixture.add_local(vni, A, port_a);
            fixture.add_local(vni, B, port_b);
            fixture.add_remote(vni, C, PEER4);
            fixture.add_remote(vni, D, PEER6);
        }
        fixture.add_vtep(mapped(LOCAL4), VtepRole::Local, NODE);
        fixture.add_vtep(LOCAL6, VtepRole::Local, NODE);
        fixture.add_vtep(mapped(REMOTE4), VtepRole::Remote, PEER4);
        fixture.add_vtep(REMOTE6, VtepRole::Remote, PEER6);
        fixture.maps.peers.insert(
            PeerKey { peer: PEER4 },
            Peer {
                tx: tx_state(SLOT4, LANES4),
                vtep: mapped(REMOTE4),
                local_vtep: mapped(LOCAL4),
                underlay_ifindex: device::UNDERLAY,
                underlay_mtu: 1500,
            },
        );
        fixture.maps.peers.insert(
            PeerKey { peer: PEER6 },
            Peer {
                tx: tx_state(SLOT6, LANES6),
                vtep: REMOTE6,
                local_vtep: LOCAL6,
                underlay_ifindex: device::UNDERLAY,
                underlay_mtu: 1500,
            },
        );
        fixture.add_sa(SPI4, NODE, PEER4, SaDirection::In);
        fixture
    }
}

fn config() -> Config {
    Config {
        abi_version: ABI_VERSION,
        hop_ifindex: device::HOP,
        reentry_ifindex: device::REENTRY,
        xfrm_ifindex: device::XFRM,
        node: NODE,
        event_sample: 1,
        mark: MarkLayout::DEFAULT,
        port: PORT,
        reentry_mac: REENTRY_MAC,
        ..Config::zeroed()
    }
}

fn tx_state(slot: u8, lanes: u8) -> TxState {
    TxState {
        epoch: 9,
        slot,
        lanes,
        reserved: [0; 2],
    }
}

impl MapFixture {
    /// Modifies the value of the `config` map.
    pub fn update_config(&mut self, change: impl FnOnce(&mut Config)) {
        change(self.maps.config.as_mut().expect("the fixture has a config"));
    }

    pub fn set_flag(&mut self, flag: u32) {
        self.update_config(|config| config.flags |= flag);
    }

    pub fn update_network(&mut self, vni: u32, change: impl FnOnce(&mut Network)) {
        change(
            self.maps
                .networks
                .get_mut(&NetworkKey { vni })
                .expect("the network is in the fixture"),
        );
    }

    /// Sets the compiled network policies, and the flag of each network in which they select an
    /// endpoint.
    pub fn set_policies(&mut self, policies: PolicyEntries) {
        for (key, network) in &mut self.maps.networks {
            network.flags &= !NetworkFlags::POLICIES;
            if policies.targets.keys().any(|target| target.vni == key.vni) {
                network.flags |= NetworkFlags::POLICIES;
            }
        }
        self.policies = policies;
    }

    pub fn update_peer(&mut self, peer: u32, change: impl FnOnce(&mut Peer)) {
        change(
            self.maps
                .peers
                .get_mut(&PeerKey { peer })
                .expect("the peer is in the fixture"),
        );
    }

    /// Moves both peers to addresses whose path MTU is too small for full-size packets of the
    /// networks.
    pub fn reduce_path_mtu(&mut self) {
        self.update_peer(PEER4, |peer| peer.vtep = mapped(LOW_MTU4));
        self.update_peer(PEER6, |peer| peer.vtep = LOW_MTU6);
    }

    pub fn add_vtep(&mut self, address: Ip6, role: VtepRole, peer: u32) {
        self.maps
            .vteps
            .insert(VtepKey { address }, Vtep { role, peer });
    }

    /// Adds an entry to the `sas` map.
    pub fn add_sa(&mut self, spi: u32, receiver: u32, peer: u32, direction: SaDirection) {
        self.maps.sas.insert(
            SecurityAssociationKey { spi, receiver },
            SecurityAssociation {
                direction,
                peer,
                epoch: 1,
                slot: (spi >> 4) as u8,
                lane: (spi & 0xf) as u8,
                reserved: [0; 2],
                sender_generation: 1,
                receiver_generation: 1,
                key_id: [7; 8],
            },
        );
    }

    /// Adds a local endpoint whose host-side device is `ifindex`.
    pub fn add_local(&mut self, vni: u32, host: TestEndpoint, ifindex: u32) {
        self.maps.local_ports.insert(
            LocalPortKey { ifindex },
            LocalPort {
                vni,
                mac: host.mac,
                reserved: [0; 2],
            },
        );
        self.add_endpoint(vni, host, Location::Local, ifindex, 0);
    }

    /// Adds a remote endpoint, and makes `peer` a member of the network.
    pub fn add_remote(&mut self, vni: u32, host: TestEndpoint, peer: u32) {
        self.add_endpoint(vni, host, Location::Remote, 0, peer);
        self.maps
            .memberships
            .insert(MembershipKey { vni, peer }, Membership { endpoints: 1 });
    }

    fn add_endpoint(
        &mut self,
        vni: u32,
        host: TestEndpoint,
        location: Location,
        ifindex: u32,
        peer: u32,
    ) {
        let TestEndpoint { mac, ip4, ip6 } = host;
        self.maps.endpoints.insert(
            EndpointKey {
                vni,
                mac,
                reserved: [0; 2],
            },
            Endpoint {
                location,
                ifindex,
                peer,
            },
        );
        for address in [mapped(ip4), ip6] {
            self.maps.addresses.insert(
                AddressKey { vni, address },
                Address {
                    mac,
                    reserved: [0; 2],
                },
            );
        }
    }

    /// Enables broadcast and multicast replication for a network, with `targets` in the given
    /// order.
    pub fn set_flood_list(&mut self, vni: u32, targets: &[FloodTarget]) {
        self.update_network(vni, |network| network.flags |= NetworkFlags::REPLICATE);
        for (position, target) in targets.iter().enumerate() {
            let position = position as u32;
            self.maps
                .flood_lists
                .insert(FloodKey { vni, position }, *target);
        }
    }
}

/// Returns a flood target for a local device.
pub fn to_device(ifindex: u32) -> FloodTarget {
    FloodTarget {
        location: Location::Local,
        ifindex,
        peer: 0,
    }
}

/// Returns a flood target for a remote peer.
pub fn to_peer(peer: u32) -> FloodTarget {
    FloodTarget {
        location: Location::Remote,
        ifindex: 0,
        peer,
    }
}
