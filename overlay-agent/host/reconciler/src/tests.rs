//! Tests of [`ReconcilerThread`] against the running kernel. They use unencrypted networks in an
//! isolated network namespace.

use std::{
    fs::File,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
    process::Command,
    sync::mpsc,
    time::Instant,
};

use overlay_dataplane::{
    desired::{
        DataPlaneSettings, DesiredNetwork, LocalEndpoint, LocalNode, MapSettings, NetnsRef, Peer,
        RemoteEndpoint,
    },
    endpoint_name::host_device_name,
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_kernel::{probes::probe_thread::unshare_network, testing::in_namespace};
use overlay_storage::{Directories, last_desired::LastDesired};
use tempfile::TempDir;

use super::{host_data_path::HostDataPath, *};
use crate::probe_netns::ProbeNetns;

const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Network namespaces that act as containers. They are destroyed when this value is dropped.
struct Containers(Vec<File>);

impl Containers {
    fn new(number: usize) -> Self {
        let create = |_| {
            let spawned = thread::spawn(|| {
                unshare_network().unwrap();
                File::open("/proc/thread-self/ns/net").unwrap()
            });
            spawned.join().unwrap()
        };
        Self((0..number).map(create).collect())
    }

    fn netns(&self, number: usize) -> NetnsRef {
        let file = &self.0[number % self.0.len()];
        let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
        NetnsRef::Path(path.into())
    }

    fn endpoint(&self, number: usize) -> LocalEndpoint {
        let [high, low] = (u16::try_from(number).unwrap() + 1).to_be_bytes();
        let ip = [10, 9, high, low];
        LocalEndpoint {
            vni: vni(),
            name: format!("web-{number}"),
            netns: self.netns(number),
            interface: format!("eth{}", number / self.0.len()),
            mac: MacAddr::from_ipv4(ip),
            // Use /32 addresses, because endpoints that share a namespace would have conflicting
            // subnet routes.
            addresses: vec![(ip.into(), 32)],
            routes: Vec::new(),
            labels: Default::default(),
            exposed: Default::default(),
        }
    }
}

fn vni() -> Vni {
    Vni::new(4096).unwrap()
}

fn ip(arguments: &str) -> String {
    let output = Command::new("ip")
        .args(arguments.split(' '))
        .output()
        .unwrap();
    assert!(output.status.success(), "ip {arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A reconciler for node 1 with a veth underlay device, and the desired data plane to apply.
struct ReconcilerFixture {
    directories: Directories,
    _files: TempDir,
    reconciler: ReconcilerThread,
    events: mpsc::Receiver<ReconcilerEvent>,
    attempt: u64,
    desired: DataPlane,
}

/// Builds a data plane with one unencrypted network, `peers` peers and no endpoints.
fn desired(peers: u8) -> DataPlane {
    let network = DesiredNetwork {
        name: "green".into(),
        vni: vni(),
        encrypted: false,
        replicate: false,
        mtu: None,
        mtu_at_most: None,
        mixed: false,
        proposed: None,
        subnets: Vec::new(),
    };
    let peer = |number: u8| Peer {
        index: PeerIndex::new(number.into()).unwrap(),
        name: format!("node-{number}"),
        vtep: [198, 51, 100, number].into(),
        udp: None,
        networks: [vni()].into(),
        transmit: None,
        sas: Vec::new(),
    };
    DataPlane {
        node: LocalNode {
            index: PeerIndex::new(1).unwrap(),
            name: "node-1".into(),
            vteps: vec![[198, 51, 100, 1].into()],
            udp_port: None,
        },
        settings: DataPlaneSettings {
            map_sizes: MapSettings {
                events: 4096,
                ..MapSettings::default()
            },
            ..DataPlaneSettings::default()
        },
        networks: [(vni(), network)].into(),
        peers: (2..2 + peers)
            .map(peer)
            .map(|peer| (peer.index, peer))
            .collect(),
        local_endpoints: Vec::new(),
        remote_endpoints: Default::default(),
        probes: BTreeMap::new(),
        path_mtus: BTreeMap::new(),
        spans_sites: false,
        relay_links: Default::default(),
        policies: Default::default(),
        routing: Default::default(),
    }
}

impl ReconcilerFixture {
    async fn new(peers: u8) -> Self {
        ip("link add wire0 type veth peer name wire1");
        ip("addr add 198.51.100.1/24 dev wire0");
        ip("link set wire0 up");
        ip("link set wire1 up");
        let files = TempDir::new().unwrap();
        let name = files.path().file_name().unwrap().to_str().unwrap();
        let directories = Directories {
            pins: Path::new("/sys/fs/bpf").join(format!("ovl-node-test-{}", &name[1..])),
            state: files.path().join("state"),
            run: files.path().join("run"),
        };
        let desired = desired(peers);
        let empty = DataPlane {
            networks: BTreeMap::new(),
            peers: Default::default(),
            ..desired.clone()
        };
        let (reconciler, events) = start(directories.clone(), empty).await;
        Self {
            directories,
            _files: files,
            reconciler,
            events,
            attempt: 0,
            desired,
        }
    }

    /// Applies the desired data plane and waits for the outcome.
    fn apply(&mut self) -> (ApplyOutcome, Duration) {
        self.attempt += 1;
        let started = Instant::now();
        self.reconciler
            .changes
            .apply(self.attempt, Box::new(self.desired.clone()));
        loop {
            if let ReconcilerEvent::Outcome(outcome) =
                self.events.recv_timeout(EVENT_TIMEOUT).unwrap()
                && outcome.attempt == self.attempt
            {
                return (outcome, started.elapsed());
            }
        }
    }

    fn apply_ok(&mut self) -> Duration {
        let (outcome, took) = self.apply();
        assert_eq!(
            outcome.failed_endpoints,
            BTreeMap::new(),
            "{:?}",
            outcome.problems
        );
        took
    }

    /// Waits for a drift event whose message contains `expected`.
    fn wait_for_drift(&self, expected: &str) {
        let started = Instant::now();
        while started.elapsed() < EVENT_TIMEOUT {
            if let ReconcilerEvent::Drift(event) = self.events.recv_timeout(EVENT_TIMEOUT).unwrap()
                && event.to_string().contains(expected)
            {
                return;
            }
        }
        panic!("no drift event contains {expected}");
    }

    async fn restart(&mut self) {
        self.reconciler.stop().await;
        let empty = DataPlane {
            local_endpoints: Vec::new(),
            remote_endpoints: Default::default(),
            ..self.desired.clone()
        };
        (self.reconciler, self.events) = start(self.directories.clone(), empty).await;
        self.attempt = 0;
    }
}

impl Drop for ReconcilerFixture {
    fn drop(&mut self) {
        // Remove any pins that a failed test left behind.
        let _ignored = std::fs::remove_dir_all(&self.directories.pins);
    }
}

async fn start(
    directories: Directories,
    empty: DataPlane,
) -> (ReconcilerThread, mpsc::Receiver<ReconcilerEvent>) {
    let started = ReconcilerThread::start(move || {
        HostDataPath::new(directories, empty, ProbeNetns::default(), false)
    })
    .await;
    let (reconciler, inherited, starter) = started.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(inherited.sas, InheritedSas::new());
    let (sender, events) = mpsc::channel();
    starter.start(move |event| {
        let _ignored = sender.send(event);
    });
    (reconciler, events)
}

fn device(endpoint: &LocalEndpoint) -> String {
    host_device_name(endpoint.vni, endpoint.mac)
}

/// Lists the pins under a directory recursively.
fn pins(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten();
    entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .flat_map(|path| {
            if path.is_dir() {
                pins(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

#[test]
fn endpoint_moved_or_removed_by_pending_desired_state_counts_as_being_released() {
    let containers = Containers(vec![File::open("/dev/null").unwrap()]);
    let [web, db] = [0, 1].map(|number| containers.endpoint(number));
    let changes = PendingChanges::default();
    assert!(!changes.is_releasing(&web));
    let submit = |attempt, local_endpoints: &[&LocalEndpoint]| {
        let next = DataPlane {
            local_endpoints: local_endpoints.iter().copied().cloned().collect(),
            ..desired(0)
        };
        changes.apply(attempt, Box::new(next));
        [&web, &db].map(|endpoint| changes.is_releasing(endpoint))
    };
    assert_eq!(submit(1, &[&web, &db]), [false, false]);
    assert_eq!(submit(2, &[&db]), [true, false]);
    let moved = LocalEndpoint {
        netns: NetnsRef::Runtime(db.mac),
        ..db.clone()
    };
    assert_eq!(submit(3, &[&web, &moved]), [false, true]);
}

#[test]
fn reconciler_applies_repairs_takes_over_and_clears() {
    in_namespace(async {
        // Use no peers, so that the desired state has no probe endpoints, whose namespace exists
        // only inside one agent.
        let mut fixture = ReconcilerFixture::new(0).await;
        let containers = Containers::new(2);
        let (first, second) = (containers.endpoint(0), containers.endpoint(1));
        fixture.desired.local_endpoints = vec![first.clone()];
        fixture.apply_ok();
        ip(&format!("link show {}", device(&first)));
        fixture.desired.local_endpoints.push(second.clone());
        fixture.apply_ok();
        ip(&format!("link show {}", device(&second)));

        ip(&format!("link set {} down", device(&second)));
        fixture.wait_for_drift("alarm: ");
        fixture.wait_for_drift("repaired: ");
        assert!(ip(&format!("link show {}", device(&second))).contains(",UP"));

        // An endpoint that cannot be created is reported and does not affect the other endpoints.
        let missing = LocalEndpoint {
            netns: NetnsRef::Name("no-such-namespace".into()),
            ..containers.endpoint(5)
        };
        fixture.desired.local_endpoints.push(missing.clone());
        let (outcome, _) = fixture.apply();
        assert_eq!(
            outcome.failed_endpoints.keys().collect::<Vec<_>>(),
            [&device(&missing)],
            "{:?}",
            outcome.problems
        );
        fixture.desired.local_endpoints.pop();
        fixture.apply_ok();

        // The saved file holds the desired data plane, and a restarted reconciler takes over
        // without recreating devices.
        fixture.restart().await;
        let record = LastDesired::read(&fixture.directories.run)
            .unwrap()
            .unwrap();
        assert_eq!(record.desired().unwrap(), fixture.desired);
        ip(&format!("link show {}", device(&first)));
        let index = ip(&format!("-o link show {}", device(&first)));
        fixture.apply_ok();
        assert_eq!(ip(&format!("-o link show {}", device(&first))), index);

        fixture.desired.local_endpoints.remove(0);
        fixture.apply_ok();
        assert!(!ip("-o link").contains(&device(&first)));

        fixture.reconciler.changes.clear().await.unwrap().unwrap();
        fixture.reconciler.stop().await;
        assert!(!ip("-o link").contains("ovl"), "{}", ip("-o link"));
        assert_eq!(pins(&fixture.directories.pins), Vec::<PathBuf>::new());
        assert!(
            LastDesired::read(&fixture.directories.run)
                .unwrap()
                .is_none()
        );
    });
}

/// Probe endpoints must appear quickly, because other nodes stop using the backends of a node that
/// does not reply to probes.
#[test]
fn second_reconcile_pass_creates_probe_endpoints_on_idle_and_busy_node() {
    for is_busy in [false, true] {
        in_namespace(async move {
            let mut fixture = ReconcilerFixture::new(1).await;
            let containers = Containers::new(2);
            fixture.desired.local_endpoints = vec![containers.endpoint(0)];
            let (first, _) = fixture.apply();
            assert!(first.paths.is_empty(), "the first attach waited for probes");
            let second = if is_busy {
                fixture.desired.local_endpoints.push(containers.endpoint(1));
                fixture.apply().0
            } else {
                let events = std::iter::from_fn(|| fixture.events.recv_timeout(EVENT_TIMEOUT).ok());
                let mut outcomes = events.filter_map(|event| match event {
                    ReconcilerEvent::Outcome(outcome) => Some(outcome),
                    _ => None,
                });
                let second = outcomes.next().unwrap();
                assert_eq!(
                    second.times.check, first.times.check,
                    "a full check was needed"
                );
                second
            };
            assert_eq!(second.paths.len(), 1, "{:?}", second.problems);
            fixture.reconciler.changes.clear().await.unwrap().unwrap();
            fixture.reconciler.stop().await;
        });
    }
}

/// Prints the median, 99th percentile and maximum of `times`, and returns the 99th percentile.
fn print_percentiles(label: &str, times: &mut [Duration]) -> Duration {
    times.sort_unstable();
    let at = |share: usize| times[(times.len() - 1) * share / 100];
    println!(
        "{label}: median {:?}, 99 % {:?}, longest {:?}",
        at(50),
        at(99),
        at(100)
    );
    at(99)
}

/// Measures the latency of attaching endpoints, with and without many remote endpoints. Takes about
/// a minute.
#[test]
#[ignore = "a measurement: cargo test --release -p overlay-reconciler --lib benchmark_attach -- --ignored --nocapture"]
fn benchmark_attach_latency_with_many_remote_endpoints() {
    in_namespace(async {
        const ENDPOINTS: usize = 1000;
        const REMOTE: usize = 50_000;
        const PEERS: usize = 50;
        let mut fixture = ReconcilerFixture::new(PEERS as u8).await;
        let containers = Containers::new(250);
        fixture.apply_ok();
        let attach =
            |fixture: &mut ReconcilerFixture, numbers: std::ops::Range<usize>| -> Vec<Duration> {
                numbers
                    .map(|number| {
                        fixture
                            .desired
                            .local_endpoints
                            .push(containers.endpoint(number));
                        fixture.apply_ok()
                    })
                    .collect()
            };
        let mut filling = attach(&mut fixture, 0..ENDPOINTS - 200);
        print_percentiles("attach, up to 800 endpoints", &mut filling);
        let mut full = attach(&mut fixture, ENDPOINTS - 200..ENDPOINTS);
        let slowest = print_percentiles("attach, 800 to 1,000 endpoints", &mut full);

        let many = (0..REMOTE).map(|number| {
            let [high, low] = u16::try_from(number).unwrap().to_be_bytes();
            let ip = [10, 9, high.wrapping_add(16), low];
            RemoteEndpoint {
                vni: vni(),
                peer: PeerIndex::new(u32::try_from(number % PEERS).unwrap() + 2).unwrap(),
                mac: MacAddr([2, 0x42, 11, high, low, 1]),
                addresses: [ip.into()].into(),
            }
        });
        fixture.desired.remote_endpoints = many.collect();
        let took = fixture.apply_ok();
        println!("{REMOTE} remote endpoints in one pass: {took:?}");
        let mut with_remote = attach(&mut fixture, ENDPOINTS..ENDPOINTS + 100);
        print_percentiles("attach with 50,000 remote endpoints", &mut with_remote);
        fixture.desired.remote_endpoints = Default::default();
        println!("removing them: {:?}", fixture.apply_ok());
        fixture.reconciler.changes.clear().await.unwrap().unwrap();
        fixture.reconciler.stop().await;
        if !cfg!(debug_assertions) {
            assert!(slowest <= Duration::from_millis(50), "{slowest:?}");
            assert!(took <= Duration::from_secs(1), "{took:?}");
        }
    });
}
