//! Measures how the cost per packet changes as the BPF maps grow.
//!
//! The test packets are distributed over all map entries, so that CPU cache misses are as frequent
//! as on a busy node.

use anyhow::Result;
use overlay_dataplane::desired::MapSizes;
use overlay_ebpf::abi::{Network, NetworkKey, Peer, PeerKey, VtepRole, ids::mapped, program};
use serde_json::json;

use super::{fill_and_time, load_harness, median, paths};
use overlay_tests::testrun::{
    MapFixture, Row,
    fixture::{A, C, ENCRYPTED, PEER4, PLAIN, REMOTE4, TestEndpoint, device},
    frames::{Ip4, Mac},
    row,
    row::Verdict,
};

/// Maximum number of distinct test packets, chosen to exceed the number of lines in an L1 cache.
const MAX_PACKETS: u32 = 1024;

/// First octet of the generated peers' VTEP addresses.
const VTEP_FIRST_OCTET: u8 = 198;
/// VNI of the first generated network.
const FIRST_VNI: u32 = 100_000;

/// Options of the benchmark that measures the effect of map sizes.
#[derive(Debug, Clone, clap::Args)]
pub struct GrowthOptions {
    /// Number of runs for each map size
    #[arg(long, default_value_t = 4096)]
    pub runs: u32,
}

/// The kind of map entry whose number is varied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum GrowthDimension {
    Endpoints,
    Peers,
    Networks,
    Flows,
}

impl GrowthDimension {
    const ALL: [Self; 4] = [Self::Endpoints, Self::Peers, Self::Networks, Self::Flows];

    fn name(self) -> &'static str {
        match self {
            Self::Endpoints => "endpoints",
            Self::Peers => "peers",
            Self::Networks => "networks",
            Self::Flows => "flows",
        }
    }

    fn sizes(self) -> &'static [u32] {
        match self {
            Self::Endpoints => &[100, 1000, 10_000, 100_000],
            Self::Peers => &[1, 100, 1000, 10_000],
            Self::Networks => &[1, 10, 100, 1000],
            Self::Flows => &[1, 100, 1000, 10_000],
        }
    }
}

/// Measures every dimension at every size, and prints a JSON line for each.
pub fn run_growth(options: &GrowthOptions) -> Result<()> {
    let runs = options.runs;
    overlay_tests::testrun::sandbox::run(move || {
        let mut harness = load_harness(&MapSizes::default())?;
        for kind in GrowthDimension::ALL {
            for &size in kind.sizes() {
                for (path, rows) in [
                    ("endpoint_tx encrypted", tx_rows(kind, size)),
                    ("underlay_rx plain", rx_rows(kind, size)),
                ] {
                    let times = fill_and_time(&mut harness, &rows, runs, false)?;
                    let line = json!({
                        "grows": kind.name(),
                        "size": size,
                        "path": path,
                        "ns": median(&times),
                    });
                    println!("{line}");
                }
            }
        }
        Ok(())
    })
}

/// Returns up to [`MAX_PACKETS`] evenly spaced indices below `size`.
fn sample_indices(size: u32) -> impl Iterator<Item = u32> {
    let count = MAX_PACKETS.min(size);
    (0..count).map(move |number| (u64::from(number) * u64::from(size) / u64::from(count)) as u32)
}

/// Returns the test cases for packets that the local endpoint A sends.
fn tx_rows(kind: GrowthDimension, size: u32) -> Vec<Row> {
    let row = |packet| Row {
        verdict: Verdict::Redirect,
        ..row("grown", program::ENDPOINT_TX)
            .packet(packet)
            .on_device(device::ENCRYPTED_A)
    };
    with_fixture(
        build_fixture(kind, size),
        sample_indices(size)
            .map(|number| match kind {
                GrowthDimension::Endpoints | GrowthDimension::Peers => {
                    paths::udp_frame(A, host(number), 64)
                }
                GrowthDimension::Networks => paths::udp_frame(A, C, 64),
                GrowthDimension::Flows => {
                    paths::udp_frame_from_port(A, C, 10_000 + number as u16, 64)
                }
            })
            .map(row)
            .collect(),
    )
}

/// Returns the test cases for packets that remote endpoints send to the local endpoint A.
fn rx_rows(kind: GrowthDimension, size: u32) -> Vec<Row> {
    let row = |packet| Row {
        verdict: Verdict::Redirect,
        ..row("grown", program::UNDERLAY_RX).packet(packet)
    };
    with_fixture(
        build_fixture(kind, size),
        sample_indices(size)
            .map(|number| match kind {
                GrowthDimension::Endpoints => {
                    paths::vxlan_from_peer(PLAIN, &paths::udp_frame(host(number), A, 64))
                }
                GrowthDimension::Peers => {
                    let frame = paths::udp_frame(host(number), A, 64);
                    paths::vxlan_from(address(VTEP_FIRST_OCTET, number), PLAIN, &frame)
                }
                GrowthDimension::Networks => {
                    paths::vxlan_from_peer(FIRST_VNI + number, &paths::udp_frame(C, A, 64))
                }
                GrowthDimension::Flows => paths::vxlan_from_peer(
                    PLAIN,
                    &paths::udp_frame_from_port(C, A, 10_000 + number as u16, 64),
                ),
            })
            .map(row)
            .collect(),
    )
}

/// Attaches `fixture` to the first test case only. The fixture is large, and [`fill_and_time`]
/// ignores the fixtures of the other test cases.
fn with_fixture(fixture: MapFixture, mut rows: Vec<Row>) -> Vec<Row> {
    if let Some(first) = rows.first_mut() {
        first.fixture = fixture;
    }
    rows
}

/// Returns the default fixture extended by `size` entries of the given kind.
fn build_fixture(kind: GrowthDimension, size: u32) -> MapFixture {
    let mut fixture = MapFixture::default();
    match kind {
        GrowthDimension::Endpoints => {
            for number in 0..size {
                // The map cannot hold all endpoints in both networks, so split them between the
                // two.
                fixture.add_remote(
                    if number % 2 == 0 { PLAIN } else { ENCRYPTED },
                    host(number),
                    PEER4,
                );
            }
            // The endpoints that the test packets use must exist in both networks.
            for number in sample_indices(size) {
                fixture.add_remote(PLAIN, host(number), PEER4);
                fixture.add_remote(ENCRYPTED, host(number), PEER4);
            }
        }
        GrowthDimension::Peers => {
            let example = fixture.maps.peers[&PeerKey { peer: PEER4 }];
            for number in 0..size {
                let (peer, vtep) = (100 + number, mapped(address(VTEP_FIRST_OCTET, number)));
                fixture.add_vtep(vtep, VtepRole::Remote, peer);
                let entry = Peer {
                    vtep: mapped(REMOTE4),
                    ..example
                };
                fixture.maps.peers.insert(PeerKey { peer }, entry);
                fixture.add_remote(PLAIN, host(number), peer);
                fixture.add_remote(ENCRYPTED, host(number), peer);
            }
        }
        GrowthDimension::Networks => {
            let example = fixture.maps.networks[&NetworkKey { vni: PLAIN }];
            for number in 0..size {
                let vni = FIRST_VNI + number;
                fixture
                    .maps
                    .networks
                    .insert(NetworkKey { vni }, Network { ..example });
                fixture.add_local(vni, A, device::A);
                fixture.add_remote(vni, C, PEER4);
            }
        }
        GrowthDimension::Flows => {}
    }
    fixture
}

fn host(number: u32) -> TestEndpoint {
    let [_, b, c, d] = number.to_be_bytes();
    let mac: Mac = [2, 0x42, 0x0b, b, c, d];
    let mut ip6 = A.ip6;
    ip6[12..].copy_from_slice(&[1, b, c, d]);
    TestEndpoint {
        mac,
        ip4: address(11, number),
        ip6,
    }
}

fn address(first: u8, number: u32) -> Ip4 {
    let [_, b, c, d] = number.to_be_bytes();
    [first, b, c, d]
}
