//! Tests loading, pinning, attaching and taking over the BPF programs on the running kernel.
//!
//! Most tests do not depend on what the programs do, and load [`stub_object`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{Read as _, Write as _},
    net::UdpSocket,
    os::unix::net::UnixDatagram,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
        mpsc,
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use aya::maps::{Array, Map, MapData};
use overlay_dataplane::{
    desired::MapSizes,
    objects::{Attachment, Change, PolicyEntries, Program},
};
use overlay_ebpf::abi::{
    self, ABI_VERSION, Address, AddressKey, Config, Direction, DropReason, MarkLayout, Network,
    NetworkKey, Peer, PeerKey, PeerStats, TxState, Vtep, VtepKey, VtepRole, map, program,
};
use overlay_kernel::{
    bpf::{self, Bpf, BpfError, Loader, PinnedBpf, TcHook},
    bpf_object::BPF_OBJECT,
    probes::redirect_peer,
};
use overlay_tests::testrun::{sandbox::ip_batch, stub_object};

/// Number of programs that every host loads. The BPF object file has two more, for Docker's bridge.
const PROGRAM_COUNT: usize = 9;

/// The pause between two reads during a load. Pinning all objects takes far longer.
const POLL_PAUSE: Duration = Duration::from_micros(200);

const SIZES: MapSizes = MapSizes {
    networks: 16,
    local_ports: 16,
    endpoints: 64,
    addresses: 64,
    peers: 16,
    memberships: 64,
    flood_lists: 64,
    connections: 64,
    external_connections: 64,
    policy_peers: 64,
    policy_classes: 64,
    policy_connections: 64,
    sas: 64,
    services: 64,
    backends: 64,
    events: 4096,
};

/// Two network namespaces connected by `veth0`, with the addresses 10.99.0.1 (local) and 10.99.0.2
/// (remote). The test runs in the local namespace.
struct PinFixture {
    local_netns: String,
    remote_netns: String,
    /// Pin directory of the data plane under test.
    root: PathBuf,
    /// Pin directory of a second data plane, which simulates other software.
    foreign_root: PathBuf,
}

impl PinFixture {
    fn load(&self, tc: TcHook) -> Bpf {
        self.loader(tc).load().unwrap()
    }

    /// Loads the agent's own programs instead of stubs.
    fn load_real(&self, tc: TcHook) -> Bpf {
        self.loader(tc).object(BPF_OBJECT).load().unwrap()
    }

    fn loader(&self, tc: TcHook) -> Loader<'static> {
        Loader::new(&self.root)
            .object(stub_object())
            .sizes(SIZES)
            .tc_hook(tc)
            .lock_timeout(Duration::from_millis(200))
    }

    fn pin_dir(&self, directory: &str) -> PathBuf {
        self.root.join(format!("v{ABI_VERSION}")).join(directory)
    }
}

/// Runs `body` in new network namespaces, and cleans up even if it panics.
fn with_fixture(name: &str, body: impl FnOnce(&PinFixture) + Send) {
    assert!(
        is_root(),
        "these tests need root: run `cargo xtask test` as root"
    );
    let unique = format!("{name}-{}", std::process::id());
    let fixture = PinFixture {
        local_netns: format!("bp-{unique}-a"),
        remote_netns: format!("bp-{unique}-b"),
        root: format!("/sys/fs/bpf/overlay-test-{unique}").into(),
        foreign_root: format!("/sys/fs/bpf/overlay-test-{unique}-other").into(),
    };
    // Use a dedicated thread, because a thread that has changed its namespace must not be reused.
    let result = thread::scope(|scope| {
        let test = scope.spawn(|| {
            let result = catch_unwind(AssertUnwindSafe(|| {
                set_up(&fixture);
                enter(&fixture.local_netns);
                body(&fixture);
            }));
            clean_up(&fixture);
            result
        });
        test.join().and_then(|result| result)
    });
    if let Err(panic) = result {
        resume_unwind(panic);
    }
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn set_up(fixture: &PinFixture) {
    let (a, b) = (&fixture.local_netns, &fixture.remote_netns);
    let [mac_a, mac_b] = ["02:00:00:00:00:01", "02:00:00:00:00:02"];
    ip_batch(&format!(
        "netns add {a}
         netns add {b}
         link add veth0 address {mac_a} netns {a} type veth peer name veth0 address {mac_b} netns {b}\n"
    ));
    for (netns, address, peer, mac) in [
        (a, "10.99.0.1", "10.99.0.2", mac_b),
        (b, "10.99.0.2", "10.99.0.1", mac_a),
    ] {
        enter(netns);
        // Use a static neighbour entry, because ARP packets would distort the counters or be
        // dropped.
        ip_batch(&format!(
            "link set lo up
             address add {address}/24 dev veth0
             link set veth0 up
             neighbour add {peer} lladdr {mac} dev veth0 nud permanent\n"
        ));
    }
}

fn clean_up(fixture: &PinFixture) {
    for root in [&fixture.root, &fixture.foreign_root] {
        if let Err(error) = bpf::clear(root) {
            eprintln!("clear {}: {error}", root.display());
        }
    }
    for netns in [&fixture.local_netns, &fixture.remote_netns] {
        // The namespace may not exist if the setup failed.
        let _ = run("ip", &format!("netns delete {netns}"));
    }
}

/// Moves the calling thread into the named network namespace.
fn enter(netns: &str) {
    let file = fs::File::open(format!("/run/netns/{netns}")).unwrap();
    rustix::thread::move_into_link_name_space(
        std::os::fd::AsFd::as_fd(&file),
        Some(rustix::thread::LinkNameSpaceType::Network),
    )
    .unwrap();
}

fn run(program: &str, arguments: &str) -> Output {
    Command::new(program)
        .args(arguments.split_whitespace())
        .output()
        .unwrap_or_else(|error| panic!("{program}: {error}"))
}

fn run_checked(program: &str, arguments: &str) -> String {
    let output = run(program, arguments);
    assert!(
        output.status.success(),
        "{program} {arguments}: {}{}",
        String::from_utf8_lossy(&output.stderr),
        String::from_utf8_lossy(&output.stdout)
    );
    String::from_utf8(output.stdout).unwrap()
}

fn ip(arguments: &str) -> String {
    run_checked("ip", arguments)
}

fn ifindex(device: &str) -> u32 {
    let socket = UnixDatagram::unbound().unwrap();
    rustix::net::netdevice::name_to_index(&socket, device).unwrap()
}

fn list_dir(directory: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(directory)
        .map(|listing| {
            listing
                .map(|entry| entry.unwrap().file_name().into_string().unwrap())
                .collect()
        })
        .unwrap_or_default();
    names.sort();
    names
}

fn attach_point(program: Program, device: &str) -> Attachment {
    Attachment {
        program,
        device: device.to_owned(),
    }
}

/// Returns the attachments of the underlay programs on `veth0`. These programs pass the host's own
/// traffic.
fn underlay_attachments() -> [Attachment; 3] {
    [
        attach_point(Program::UnderlayRxXdpNative, "veth0"),
        attach_point(Program::UnderlayRx, "veth0"),
        attach_point(Program::UnderlayAudit, "veth0"),
    ]
}

fn attach_all(bpf: &mut Bpf, attachments: &[Attachment]) {
    for attachment in attachments {
        bpf.attach(attachment, ifindex(&attachment.device)).unwrap();
    }
}

/// Returns the TC attachment mechanisms that the running kernel supports.
fn tc_hooks() -> Vec<TcHook> {
    let mut hooks = vec![TcHook::Clsact];
    if bpf::supports_tcx().unwrap() {
        hooks.push(TcHook::Tcx);
    }
    hooks
}

/// Returns a minimal configuration that enables the BPF programs.
fn config() -> Config {
    Config {
        abi_version: 0,
        flags: 0,
        hop_ifindex: 0,
        reentry_ifindex: 0,
        xfrm_ifindex: 0,
        node: 1,
        event_sample: 1,
        mark: MarkLayout::DEFAULT,
        port: 4789,
        reentry_mac: [2, 0, 0, 0, 0, 1],
        esp_in_udp_port: 0,
        processors: 0,
    }
}

#[test]
fn data_plane_that_is_being_loaded_opens_without_an_error() {
    with_fixture("loading", |fixture| {
        let (root, deadline) = (&fixture.root, Instant::now() + Duration::from_secs(120));
        thread::scope(|scope| {
            let reader = scope.spawn(|| {
                while PinnedBpf::open(root).unwrap().is_none() {
                    assert!(Instant::now() < deadline, "the data plane never appeared");
                    thread::sleep(POLL_PAUSE);
                }
            });
            let bpf = fixture.load(TcHook::Auto);
            reader.join().unwrap();
            bpf.clear().unwrap();
        });
    });
}

#[test]
fn fresh_bpf_load_pins_all_maps_and_programs_and_clear_removes_them() {
    with_fixture("fresh", |fixture| {
        assert!(PinnedBpf::open(&fixture.root).unwrap().is_none());
        for tc in tc_hooks() {
            let mut bpf = fixture.load_real(tc);
            attach_all(&mut bpf, &underlay_attachments());
            let mut maps = map::ALL.map(str::to_owned);
            maps.sort();
            assert_eq!(list_dir(&fixture.pin_dir("maps")), maps);
            assert_eq!(list_dir(&fixture.pin_dir("progs")).len(), PROGRAM_COUNT);
            assert!(
                run_checked("tc", "filter show dev veth0 egress").contains("underlay_audit")
                    ^ bpf.uses_tcx()
            );

            bpf.clear().unwrap();
            assert!(!fixture.root.exists());
            assert_eq!(run_checked("tc", "filter show dev veth0 ingress"), "");
            assert_eq!(run_checked("tc", "filter show dev veth0 egress"), "");
            assert!(!ip("link show dev veth0").contains("xdp"));
            let locks = list_dir(Path::new("/run/overlay"));
            let ours = fixture.root.file_name().unwrap().to_str().unwrap();
            assert!(!locks.iter().any(|lock| lock.contains(ours)), "{locks:?}");
            // Clearing succeeds when nothing is left to clear.
            bpf::clear(&fixture.root).unwrap();
        }
    });
}

#[test]
fn bpf_reload_keeps_map_entries_programs_and_attachments() {
    with_fixture("keep", |fixture| {
        for tc in tc_hooks() {
            let mut bpf = fixture.load(tc);
            attach_all(&mut bpf, &underlay_attachments());
            let (key, value) = (
                NetworkKey { vni: 4096 },
                Network {
                    flags: 1,
                    mtu: 1400,
                },
            );
            bpf.change_maps(|maps| {
                maps.networks.put(&key, &value)?;
                maps.config.put(&config())
            })
            .unwrap();
            let id = bpf.program_id(program::UNDERLAY_AUDIT);
            drop(bpf);

            let seen = PinnedBpf::open(&fixture.root).unwrap().unwrap();
            assert_eq!(
                seen.observe_attachments().unwrap(),
                BTreeSet::from(underlay_attachments())
            );

            let mut bpf = fixture.load(tc);
            assert_eq!(bpf.program_id(program::UNDERLAY_AUDIT), id);
            let maps = bpf.observe_maps().unwrap();
            assert_eq!(maps.networks.get(&key), Some(&value));
            assert_eq!(
                maps.config,
                Some(Config {
                    abi_version: ABI_VERSION,
                    ..config()
                })
            );
            assert_eq!(
                bpf.observe_attachments().unwrap(),
                BTreeSet::from(underlay_attachments())
            );
            bpf.clear().unwrap();
        }
    });
}

#[test]
fn bpf_pins_of_release_0_2_are_opened_and_taken_over() {
    with_fixture("older", |fixture| {
        drop(fixture.load(TcHook::Auto));
        let policy_maps = map::ALL.into_iter().filter(|it| it.starts_with("policy_"));
        for later in policy_maps.chain([
            map::BRIDGE_PORTS,
            map::CAPTURED,
            map::FLOW_LEASE,
            map::GENERATION,
            map::NEXT_HOPS,
            map::RECEIVED_FLOWS,
            map::SAMPLES,
            map::SENT_FLOWS,
            map::WATCH,
        ]) {
            fs::remove_file(fixture.pin_dir("maps").join(later)).unwrap();
        }
        fs::remove_file(fixture.pin_dir("progs").join(program::LOOPBACK_RX)).unwrap();
        assert!(PinnedBpf::open(&fixture.root).unwrap().is_some());
        fixture.load(TcHook::Auto).clear().unwrap();
    });
}

/// Replaces all BPF programs several times, and checks that the attachments remain in place.
fn take_over_repeatedly(fixture: &PinFixture, tc: TcHook, mut bpf: Bpf, flood: &Flood) -> Bpf {
    const TAKE_OVERS: usize = 5;
    let attached = bpf.observe_attachments().unwrap();
    let mut ids = BTreeSet::from([bpf.program_id(program::UNDERLAY_RX)]);
    for _ in 0..TAKE_OVERS {
        drop(bpf);
        // Remove the program pins, so that the loader cannot detect that the programs are
        // unchanged.
        fs::remove_dir_all(fixture.pin_dir("progs")).unwrap();
        flood.wait_for_progress();
        bpf = fixture.load(tc);
        ids.insert(bpf.program_id(program::UNDERLAY_RX));
        assert_eq!(bpf.observe_attachments().unwrap(), attached);
    }
    flood.wait_for_progress();
    assert_eq!(ids.len(), 1 + TAKE_OVERS);
    bpf
}

#[test]
fn bpf_reload_with_new_programs_loses_no_packets() {
    with_fixture("swap", |fixture| {
        for tc in tc_hooks() {
            let mut bpf = fixture.load(tc);
            attach_all(&mut bpf, &underlay_attachments());
            let flood = Flood::start(fixture, Duration::from_secs(20));
            let bpf = take_over_repeatedly(fixture, tc, bpf, &flood);
            let FloodCounts { sent, returned } = flood.stop();
            println!("{tc:?}: {returned} of {sent} came back");
            assert!(sent > 1000);
            assert_eq!(sent, returned, "{tc:?}");
            bpf.clear().unwrap();
        }
    });
}

#[test]
fn bpf_reload_replaces_programs_atomically() {
    with_fixture("gap", |fixture| {
        for tc in tc_hooks() {
            let mut bpf = fixture.load(tc);
            attach_all(&mut bpf, &[attach_point(Program::Sink, "veth0")]);
            let flood = Flood::start(fixture, Duration::from_millis(1));
            let bpf = take_over_repeatedly(fixture, tc, bpf, &flood);
            let FloodCounts { sent, returned } = flood.stop();
            println!("{tc:?}: {returned} of {sent} came back");
            assert!(sent > 1000);
            assert_eq!(returned, 0, "{tc:?}: the sink let packets pass");
            bpf.clear().unwrap();
        }
    });
}

/// A stream of UDP datagrams that the remote namespace echoes. The sender sends one window of
/// datagrams at a time.
struct Flood {
    stop: Arc<AtomicBool>,
    sent: Arc<AtomicU64>,
    sender: JoinHandle<FloodCounts>,
    /// Stops the echo thread. This flag is set only after the sender has stopped.
    stop_echo: Arc<AtomicBool>,
    echo: JoinHandle<()>,
}

struct FloodCounts {
    sent: u64,
    returned: u64,
}

impl Flood {
    const WINDOW: u64 = 16;

    /// Starts the stream. The sender moves to the next window when all echoes have arrived, or when
    /// no echo has arrived for `window_timeout`.
    fn start(fixture: &PinFixture, window_timeout: Duration) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let socket = |netns: &str, address, timeout| {
            enter(netns);
            let socket = UdpSocket::bind::<&str>(address).unwrap();
            socket.set_read_timeout(Some(timeout)).unwrap();
            socket
        };
        let stop_echo = Arc::new(AtomicBool::new(false));
        let (ready, is_ready) = mpsc::channel();
        let echo = thread::spawn({
            let (netns, stop) = (fixture.remote_netns.clone(), stop_echo.clone());
            move || {
                let socket = socket(&netns, "10.99.0.2:9000", Duration::from_millis(100));
                ready.send(()).unwrap();
                let mut data = [0; 8];
                while !stop.load(Ordering::Relaxed) {
                    if let Ok((length, from)) = socket.recv_from(&mut data) {
                        socket.send_to(&data[..length], from).unwrap();
                    }
                }
            }
        });
        is_ready.recv().unwrap();
        let sent = Arc::new(AtomicU64::new(0));
        let sender = thread::spawn({
            let (netns, stop, sent) = (fixture.local_netns.clone(), stop.clone(), sent.clone());
            move || {
                let socket = socket(&netns, "10.99.0.1:9000", window_timeout);
                let mut counts = FloodCounts {
                    sent: 0,
                    returned: 0,
                };
                while !stop.load(Ordering::Relaxed) {
                    for _ in 0..Self::WINDOW {
                        socket.send_to(&[7; 8], "10.99.0.2:9000").unwrap();
                        counts.sent += 1;
                    }
                    sent.store(counts.sent, Ordering::Relaxed);
                    let mut data = [0; 8];
                    for _ in 0..Self::WINDOW {
                        match socket.recv(&mut data) {
                            Ok(_) => counts.returned += 1,
                            Err(_) => break,
                        }
                    }
                }
                counts
            }
        });
        Self {
            stop,
            sent,
            sender,
            stop_echo,
            echo,
        }
    }

    /// Waits until 200 more datagrams have been sent.
    fn wait_for_progress(&self) {
        let enough = self.sent.load(Ordering::Relaxed) + 200;
        for _ in 0..6000 {
            if self.sent.load(Ordering::Relaxed) >= enough {
                return;
            }
            thread::sleep(Duration::from_millis(10));
        }
        panic!("nothing has been sent for a minute");
    }

    fn stop(self) -> FloodCounts {
        self.stop.store(true, Ordering::Relaxed);
        let counts = self.sender.join().unwrap();
        self.stop_echo.store(true, Ordering::Relaxed);
        self.echo.join().unwrap();
        counts
    }
}

#[test]
fn every_program_can_be_attached_observed_and_detached() {
    with_fixture("hooks", |fixture| {
        ip("link add ep0 type veth peer name ep1");
        ip("link set ep0 up");
        let index = ifindex("ep0");
        for tc in tc_hooks() {
            let mut bpf = fixture.load(tc);
            for program in [
                Program::EndpointTx,
                Program::Reentry,
                Program::UnderlayRxXdpGeneric,
                Program::UnderlayRx,
                Program::DecryptedRx,
                Program::UnderlayAudit,
                Program::UnderlayAuditL3,
                Program::Sink,
            ] {
                let attachment = attach_point(program, "ep0");
                bpf.attach(&attachment, index).unwrap();
                // Attaching is idempotent.
                bpf.attach(&attachment, index).unwrap();
                let seen = bpf.observe_attachments().unwrap();
                assert_eq!(seen, BTreeSet::from([attachment.clone()]), "{tc:?}");
                bpf.detach(&attachment, index).unwrap();
                bpf.detach(&attachment, index).unwrap();
                assert!(
                    bpf.observe_attachments().unwrap().is_empty(),
                    "{tc:?} {program:?}"
                );
            }
            bpf.clear().unwrap();
        }
    });
}

#[test]
fn detaching_the_old_xdp_mode_keeps_the_new_one() {
    with_fixture("mode", |fixture| {
        let mut bpf = fixture.load(TcHook::Auto);
        let native = attach_point(Program::UnderlayRxXdpNative, "veth0");
        let generic = attach_point(Program::UnderlayRxXdpGeneric, "veth0");
        let veth = ifindex("veth0");
        bpf.attach(&generic, veth).unwrap();
        bpf.attach(&native, veth).unwrap();
        bpf.detach(&generic, veth).unwrap();
        assert_eq!(bpf.observe_attachments().unwrap(), BTreeSet::from([native]));
        run_checked("ping", "-c 2 -i 0.1 -W 2 10.99.0.2");
    });
}

#[test]
fn unsupported_native_xdp_error_suggests_another_mode() {
    with_fixture("nodrv", |fixture| {
        let mut bpf = fixture.load(TcHook::Auto);
        let error = bpf
            .attach(
                &attach_point(Program::UnderlayRxXdpNative, "lo"),
                ifindex("lo"),
            )
            .unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains("on lo") && text.contains("the XDP mode to `generic` or `off`"),
            "{text}"
        );
        assert!(!ip("link show dev lo").contains("xdp"));
    });
}

#[test]
fn link_pins_of_a_deleted_device_are_removed() {
    with_fixture("gone", |fixture| {
        for tc in tc_hooks() {
            ip("link add veth1 type veth peer name veth2");
            let index = ifindex("veth1");
            let mut bpf = fixture.load(tc);
            let attachments = [
                attach_point(Program::UnderlayRxXdpNative, "veth1"),
                attach_point(Program::EndpointTx, "veth1"),
                attach_point(Program::UnderlayAudit, "veth1"),
            ];
            attach_all(&mut bpf, &attachments);
            ip("link delete veth1");
            assert!(bpf.observe_attachments().unwrap().is_empty());
            assert_eq!(list_dir(&fixture.pin_dir("links")), [""; 0]);
            // Detaching from a deleted device succeeds.
            for attachment in &attachments {
                bpf.detach(attachment, index).unwrap();
            }
            let error = bpf.attach(&attachments[1], index).unwrap_err();
            assert!(error.to_string().contains("veth1"), "{error}");
            bpf.clear().unwrap();
        }
    });
}

#[test]
fn device_recreated_with_the_same_ifindex_gets_a_new_link() {
    with_fixture("again", |fixture| {
        let mut bpf = fixture.load(TcHook::Auto);
        let attachment = attach_point(Program::EndpointTx, "ep0");
        for _ in 0..2 {
            ip("link add ep0 index 77 type veth peer name ep1");
            bpf.attach(&attachment, 77).unwrap();
            assert_eq!(
                bpf.observe_attachments().unwrap(),
                BTreeSet::from([attachment.clone()])
            );
            ip("link delete ep0");
        }
    });
}

#[test]
fn foreign_xdp_program_is_reported_and_not_replaced() {
    with_fixture("foreign", |fixture| {
        let mut foreign = Loader::new(&fixture.foreign_root)
            .object(stub_object())
            .sizes(SIZES)
            .load()
            .unwrap();
        let xdp = attach_point(Program::UnderlayRxXdpNative, "veth0");
        foreign.attach(&xdp, ifindex("veth0")).unwrap();
        let id = foreign.program_id(program::UNDERLAY_RX_XDP).unwrap();

        let mut ours = fixture.load(TcHook::Auto);
        for mode in [Program::UnderlayRxXdpNative, Program::UnderlayRxXdpGeneric] {
            let error = ours
                .attach(&attach_point(mode, "veth0"), ifindex("veth0"))
                .unwrap_err();
            match &error {
                BpfError::ForeignXdp { program, .. } => {
                    assert_eq!(program.id, id);
                    assert!("underlay_rx_xdp".starts_with(&program.name));
                }
                other => panic!("{other}"),
            }
            assert!(error.to_string().contains("xdp off"), "{error}");
        }
        assert!(ours.observe_attachments().unwrap().is_empty());
        // Clearing this data plane leaves the foreign program attached.
        ours.clear().unwrap();
        assert_eq!(
            foreign.observe_attachments().unwrap(),
            BTreeSet::from([xdp])
        );
    });
}

#[test]
fn tc_programs_run_before_foreign_programs() {
    with_fixture("order", |fixture| {
        if !bpf::supports_tcx().unwrap() {
            eprintln!("SKIPPED: no TCX before 6.6, and clsact orders by priority");
            return;
        }
        let other = || {
            Loader::new(&fixture.foreign_root)
                .object(stub_object())
                .sizes(SIZES)
                .load()
                .unwrap()
        };
        let audit = attach_point(Program::UnderlayAudit, "veth0");
        let veth = ifindex("veth0");
        let mut foreign = other();
        foreign.attach(&audit, veth).unwrap();
        let mut ours = fixture.load(TcHook::Auto);
        ours.attach(&audit, veth).unwrap();
        assert_eq!(ours.preceding_programs(&audit, veth).unwrap(), []);

        // A foreign program that is attached later runs first, and must be reported.
        foreign.clear().unwrap();
        let mut foreign = other();
        foreign.attach(&audit, veth).unwrap();
        let before = ours.preceding_programs(&audit, veth).unwrap();
        assert_eq!(before.len(), 1);
        assert_eq!(
            Some(before[0].id),
            foreign.program_id(program::UNDERLAY_AUDIT)
        );
        assert!("underlay_audit".starts_with(&before[0].name));

        let doctor = Command::new(overlay_tests::lab::overlay_binary().unwrap())
            .arg("--pin-dir")
            .arg(&fixture.root)
            .args(["doctor", "--format", "json"])
            .output()
            .unwrap();
        let checks: serde_json::Value = serde_json::from_slice(&doctor.stdout).unwrap();
        let order = checks
            .as_array()
            .and_then(|checks| {
                checks
                    .iter()
                    .find(|check| check["check"] == "program order")
            })
            .unwrap();
        assert_eq!(order["verdict"], "warn", "{order}");
        let detail = order["detail"].as_str().unwrap();
        assert!(
            detail.contains(&format!("(id {}) runs before", before[0].id))
                && detail.contains("veth0"),
            "{detail}"
        );
    });
}

#[test]
fn bpf_pin_directory_is_bound_to_one_network_namespace() {
    with_fixture("netns", |fixture| {
        let mut bpf = fixture.load(TcHook::Auto);
        if !bpf.uses_tcx() {
            eprintln!("SKIPPED: clsact filters have no pins");
            return;
        }
        ip("link add ep0 index 77 type veth peer name ep1");
        let attachment = attach_point(Program::UnderlayRx, "ep0");
        bpf.attach(&attachment, 77).unwrap();
        enter(&fixture.remote_netns);
        ip("link add ep0 index 77 type veth peer name ep1");
        assert!(bpf.observe_attachments().unwrap().is_empty());
        let error = bpf.attach(&attachment, 77).unwrap_err();
        assert!(matches!(error, BpfError::OtherNamespace { .. }), "{error}");
        enter(&fixture.local_netns);
        assert_eq!(
            bpf.observe_attachments().unwrap(),
            BTreeSet::from([attachment])
        );
    });
}

#[test]
fn map_size_mismatch_is_rejected_without_changes() {
    with_fixture("size", |fixture| {
        let mut bpf = fixture.load(TcHook::Auto);
        attach_all(&mut bpf, &underlay_attachments());
        drop(bpf);
        let error = fixture
            .loader(TcHook::Auto)
            .sizes(MapSizes {
                addresses: 128,
                ..SIZES
            })
            .load()
            .unwrap_err();
        let text = error.to_string();
        for part in [
            "`addresses`",
            "max_entries 64",
            "expected 128",
            "set `map_sizes.addresses` to 64",
            "overlay dataplane clear",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        let mut bpf = fixture.load(TcHook::Auto);
        assert_eq!(
            bpf.observe_attachments().unwrap(),
            BTreeSet::from(underlay_attachments())
        );
    });
}

#[test]
fn map_definition_mismatch_is_rejected() {
    with_fixture("shape", |fixture| {
        drop(fixture.load(TcHook::Auto));
        let pin = fixture.pin_dir("maps").join(map::VTEPS);
        for (shape, property) in [
            (
                "type hash key 16 value 12 entries 16 name vteps flags 1",
                "value size",
            ),
            (
                "type hash key 8 value 8 entries 16 name vteps flags 1",
                "key size",
            ),
            (
                "type hash key 16 value 8 entries 16 name vteps flags 0",
                "flags",
            ),
            (
                "type lru_hash key 16 value 8 entries 16 name vteps flags 0",
                "type",
            ),
        ] {
            fs::remove_file(&pin).unwrap();
            run_checked("bpftool", &format!("map create {} {shape}", pin.display()));
            let error = fixture.loader(TcHook::Auto).load().unwrap_err();
            match error {
                BpfError::MapMismatch {
                    map: map::VTEPS,
                    property: found,
                    ..
                } => assert_eq!(found, property),
                other => panic!("{other}"),
            }
        }
    });
}

#[test]
fn pins_of_another_abi_version_are_rejected_and_can_be_cleared() {
    with_fixture("abi", |fixture| {
        drop(fixture.load(TcHook::Auto));
        fs::rename(fixture.pin_dir(""), fixture.root.join("v999")).unwrap();
        let text = fixture.loader(TcHook::Auto).load().unwrap_err().to_string();
        assert!(
            text.contains("version 999") && text.contains(&format!("version {ABI_VERSION}")),
            "{text}"
        );
        assert!(matches!(
            PinnedBpf::open(&fixture.root),
            Err(BpfError::AbiMismatch { .. })
        ));
        bpf::clear(&fixture.root).unwrap();
        assert!(!fixture.root.exists());
        drop(fixture.load(TcHook::Auto));
    });
}

#[test]
fn world_writable_pin_directory_is_rejected() {
    with_fixture("owner", |fixture| {
        use std::os::unix::fs::PermissionsExt as _;
        drop(fixture.load(TcHook::Auto));
        fs::set_permissions(&fixture.root, fs::Permissions::from_mode(0o777)).unwrap();
        let error = fixture.loader(TcHook::Auto).load().unwrap_err();
        assert!(matches!(error, BpfError::UnsafeOwner { .. }), "{error}");
        fs::set_permissions(&fixture.root, fs::Permissions::from_mode(0o700)).unwrap();
    });
}

#[test]
fn second_loader_times_out_and_reports_the_lock_holder() {
    with_fixture("lock", |fixture| {
        let bpf = fixture.load(TcHook::Auto);
        let start = Instant::now();
        match fixture.loader(TcHook::Auto).load().unwrap_err() {
            BpfError::Locked { holder, .. } => assert_eq!(holder, Some(std::process::id())),
            other => panic!("{other}"),
        }
        assert!(start.elapsed() >= Duration::from_millis(200));
        // Read-only access to the pins does not need the lock.
        assert!(PinnedBpf::open(&fixture.root).unwrap().is_some());
        thread::scope(|scope| {
            let waiting = scope.spawn(|| {
                fixture
                    .loader(TcHook::Auto)
                    .lock_timeout(Duration::from_secs(60))
                    .load()
            });
            thread::sleep(Duration::from_millis(100));
            drop(bpf);
            waiting.join().unwrap().unwrap();
        });
    });
}

#[test]
fn missing_pins_are_no_error_while_another_process_loads() {
    with_fixture("loading", |fixture| {
        let bpf = fixture.load(TcHook::Auto);
        fs::remove_file(fixture.pin_dir("maps").join(map::PEERS)).unwrap();
        let open = || PinnedBpf::open(&fixture.root).map(|it| it.is_some());
        assert!(matches!(open(), Err(BpfError::NotPinned { .. })));

        // The lock file is all that a reader knows about the loading process.
        let name = fixture.root.to_str().unwrap().replace('/', "-");
        fs::write(format!("/run/overlay/bpf{name}.lock"), "1\nloading\n").unwrap();
        assert!(matches!(open(), Ok(false)));
        drop(bpf);
        assert!(matches!(open(), Err(BpfError::NotPinned { .. })));

        // The loader must announce itself before it pins anything.
        bpf::clear(&fixture.root).unwrap();
        thread::scope(|scope| {
            let loading = scope.spawn(|| fixture.load(TcHook::Auto));
            while !loading.is_finished() {
                open().unwrap();
                thread::sleep(POLL_PAUSE);
            }
            loading.join().unwrap();
        });
        assert!(open().unwrap());
    });
}

/// The environment variable that passes the pin directory to the child process that the test kills.
const VICTIM_ENV: &str = "OVERLAY_TEST_VICTIM_OF";
/// The environment variable that selects the child's [`TcHook`].
const HOOK_ENV: &str = "OVERLAY_TEST_VICTIM_HOOK";

#[test]
fn bpf_load_killed_at_any_point_is_completed_by_the_next_load() {
    if let Some(root) = std::env::var_os(VICTIM_ENV) {
        let tc = match std::env::var(HOOK_ENV).unwrap().as_str() {
            "Tcx" => TcHook::Tcx,
            _ => TcHook::Clsact,
        };
        load_until_killed(Path::new(&root), tc);
    }
    tc_hooks().into_iter().for_each(kill_loads);
}

fn kill_loads(tc: TcHook) {
    let rounds: u32 = 16;
    with_fixture("kill", |fixture| {
        let start = Instant::now();
        let mut bpf = fixture.load(tc);
        attach_all(&mut bpf, &underlay_attachments());
        let once = start.elapsed();
        bpf.clear().unwrap();
        let mut fully_attached = 0;
        for round in 0..rounds {
            let mut child = Command::new(std::env::current_exe().unwrap())
                .args([
                    "--exact",
                    "kernel_bpf_pins::bpf_load_killed_at_any_point_is_completed_by_the_next_load",
                ])
                .env(VICTIM_ENV, &fixture.root)
                .env(HOOK_ENV, format!("{tc:?}"))
                .stdout(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()
                .unwrap();
            // The child writes one byte before its first load.
            child.stderr.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            // Spread the kills over the time from the first load to the second takeover.
            thread::sleep(3 * once * round / rounds);
            child.kill().unwrap();
            let status = child.wait().unwrap();
            assert_eq!(status.code(), None, "the child exited before it was killed");
            // The state that the killed process left behind can be either taken over or cleared.
            if round % 2 == 0 {
                let mut bpf = fixture.load(tc);
                fully_attached += usize::from(bpf.observe_attachments().unwrap().len() == 3);
                attach_all(&mut bpf, &underlay_attachments());
                assert_eq!(
                    bpf.observe_attachments().unwrap(),
                    BTreeSet::from(underlay_attachments())
                );
                assert_eq!(list_dir(&fixture.pin_dir("progs")).len(), PROGRAM_COUNT);
                run_checked("ping", "-c 1 -W 2 10.99.0.2");
            } else {
                bpf::clear(&fixture.root).unwrap();
                assert!(!fixture.root.exists());
                assert!(!ip("link show dev veth0").contains("xdp"));
            }
        }
        println!(
            "{fully_attached} of {} take-overs found everything attached",
            rounds / 2
        );
    });
}

/// Loads and attaches the BPF programs in a loop, forcing a replacement each time, until the
/// process is killed.
fn load_until_killed(root: &Path, tc: TcHook) -> ! {
    std::io::stderr().write_all(b"\n").unwrap();
    loop {
        let mut bpf = Loader::new(root)
            .object(stub_object())
            .sizes(SIZES)
            .tc_hook(tc)
            .load()
            .unwrap();
        attach_all(&mut bpf, &underlay_attachments());
        fs::remove_dir_all(root.join(format!("v{ABI_VERSION}/progs"))).unwrap();
    }
}

#[test]
fn map_entries_are_written_read_and_deleted() {
    with_fixture("entry", |fixture| {
        let mut bpf = fixture.load(TcHook::Auto);
        let key = PeerKey { peer: 7 };
        let peer = Peer {
            tx: TxState {
                epoch: 3,
                slot: 255,
                lanes: 4,
                reserved: [0; 2],
            },
            vtep: [1; 16],
            local_vtep: [2; 16],
            underlay_ifindex: 3,
            underlay_mtu: 1500,
        };
        bpf.change_maps(|maps| {
            assert_eq!(maps.peers.get(&key)?, None);
            assert!(!maps.peers.delete(&key)?);
            maps.peers.put(&key, &peer)?;
            assert_eq!(maps.peers.get(&key)?, Some(peer));
            Ok::<_, BpfError>(())
        })
        .unwrap();
        assert_eq!(
            bpf.peer_stats().unwrap().get(&key),
            Some(&PeerStats::default())
        );
        let unknown = PeerKey { peer: key.peer + 1 };
        let selected = bpf::stats_of_peers(bpf.root(), &[key, unknown]).unwrap();
        assert_eq!(selected, BTreeMap::from([(key, PeerStats::default())]));
        assert_eq!(bpf.observe_maps().unwrap().peers.get(&key), Some(&peer));
        assert!(bpf.change_maps(|maps| maps.peers.delete(&key)).unwrap());
        assert!(bpf.peer_stats().unwrap().is_empty());
        assert_eq!(bpf.observe_maps().unwrap(), bpf::ObservedMaps::default());
    });
}

#[test]
fn generation_counter_advances_on_every_map_change_and_program_load() {
    with_fixture("generation", |fixture| {
        let generation = || {
            let pin = fixture.pin_dir("maps").join(map::GENERATION);
            let map = Map::from_map_data(MapData::from_pin(pin).unwrap()).unwrap();
            let map: Array<_, u64> = map.try_into().unwrap();
            map.get(&0, 0).unwrap()
        };
        let mut bpf = fixture.load(TcHook::Auto);
        let loaded = generation();
        assert!(loaded > 0);
        bpf.change_maps(|maps| maps.config.put(&config())).unwrap();
        let changed = generation();
        assert!(changed > loaded);
        let half_way = bpf.change_maps(|maps| {
            maps.config.put(&config())?;
            Err::<(), _>(BpfError::Object(String::new()))
        });
        half_way.unwrap_err();
        let failed = generation();
        assert!(failed > changed);
        drop(bpf);
        let mut bpf = fixture.load(TcHook::Auto);
        assert!(generation() > failed);

        // A link pin that cannot be opened prevents the switch to the programs with larger maps.
        let attachments = [attach_point(Program::UnderlayRx, "veth0")];
        attach_all(&mut bpf, &attachments);
        let name = format!("{}-999", program::ENDPOINT_TX);
        let obstacle = fixture.pin_dir("links").join(name);
        fs::create_dir_all(&obstacle).unwrap();
        let larger = MapSizes {
            endpoints: 128,
            ..SIZES
        };
        bpf.enlarge_maps(&larger).unwrap_err();
        fs::remove_dir(&obstacle).unwrap();
        assert_eq!(bpf.observe_attachments().unwrap(), BTreeSet::new());
        let outdated = generation();
        attach_all(&mut bpf, &attachments);
        assert!(generation() > outdated);
    });
}

#[test]
fn full_map_error_includes_map_name_and_setting() {
    with_fixture("full", |fixture| {
        let mut bpf = fixture.load(TcHook::Auto);
        let vtep = Vtep {
            role: VtepRole::Remote,
            peer: 1,
        };
        // A map without preallocation may accept a few extra entries per CPU.
        let error = (0..10_000u32)
            .find_map(|number| {
                let mut address = [0; 16];
                address[..4].copy_from_slice(&number.to_be_bytes());
                let key = VtepKey { address };
                bpf.change_maps(|maps| maps.vteps.put(&key, &vtep)).err()
            })
            .expect("the map fills up");
        let text = error.to_string();
        assert!(
            text.contains("`vteps` is full") && text.contains("map_sizes.peers"),
            "{text}"
        );
    });
}

#[test]
fn invalid_entry_error_includes_map_name_and_key() {
    with_fixture("bad", |fixture| {
        let bpf = fixture.load(TcHook::Auto);
        let pin = fixture.pin_dir("maps").join(map::VTEPS);
        let key = "10 ".repeat(16);
        run_checked(
            "bpftool",
            &format!(
                "map update pinned {} key {key} value 9 0 0 0 1 0 0 0",
                pin.display()
            ),
        );
        let text = bpf.observe_maps().unwrap_err().to_string();
        assert!(
            text.contains("`vteps`") && text.contains(&"0a".repeat(16)),
            "{text}"
        );
    });
}

/// Returns how often this thread has slept. Each grace period puts the thread to sleep, whereas a
/// busy machine only preempts it.
fn sleeps() -> u64 {
    let status = fs::read_to_string("/proc/thread-self/status").unwrap();
    let mut lines = status.lines();
    let count = lines.find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
    count.unwrap().trim().parse().unwrap()
}

/// Returns `count` entries for each policy map. `id` is part of every value.
fn policy_entries(count: u8, id: u64) -> PolicyEntries {
    let mut entries = PolicyEntries::default();
    for number in 0..count {
        let (vni, mac, reserved) = (4096, [number; 6], [0; 2]);
        let target = abi::PolicyTarget {
            ingress: id,
            egress: id + 1,
            flags: id & 1,
        };
        (entries.targets).insert(abi::EndpointKey { vni, mac, reserved }, target);
        let address = [number; 16];
        let (first, class, flags) = (AddressKey { vni, address }, id, id & 1);
        entries
            .peers
            .insert(first, abi::PolicyPeer { class, flags });
        let length = abi::PrefixKey::WHOLE;
        entries.blocks.insert(abi::PrefixKey { length, first }, id);
        let position = number.into();
        (entries.classes).insert(abi::PolicyClassKey { class, position }, id);
        let key = abi::PolicyRuleKey {
            length: abi::PolicyRuleKey::WHOLE,
            rule_set: abi::PolicyRuleKey::id(id),
            selector: [0; 2],
            reserved: 0,
            protocol: 6,
            port: [0, number],
        };
        let (order, action) = (0, abi::PolicyRule::ALLOW);
        entries.rules.insert(key, abi::PolicyRule { order, action });
    }
    entries
}

fn write_policies(bpf: &mut Bpf, entries: &PolicyEntries) {
    bpf.change_maps(|maps| maps.policy_mut()?.write_all(entries))
        .unwrap();
}

fn read_policies(bpf: &Bpf) -> PolicyEntries {
    let maps = bpf.maps().policy.as_ref().unwrap();
    let mut entries = PolicyEntries::default();
    maps.read_large(&mut entries).unwrap();
    entries.targets = maps.targets.read().unwrap();
    entries
}

#[test]
fn policy_revision_advances_on_every_load_and_keeps_its_multipliers() {
    with_fixture("revision", |fixture| {
        let state = |bpf: &Bpf| bpf.maps().policy.as_ref().unwrap().state().unwrap();
        let mut bpf = fixture.load(TcHook::Auto);
        let seeded = state(&bpf);
        assert_eq!(seeded.revision, 1);
        assert!(seeded.multipliers.iter().all(|it| it & 1 == 1));
        assert_eq!(BTreeSet::from(seeded.multipliers).len(), 16);

        let maps = bpf.policy_maps_mut().unwrap();
        assert!(!maps.has_stale_revision().unwrap());
        let address = [7; 16];
        let removal = Change::Remove(AddressKey { vni: 4096, address });
        maps.apply_peer(&removal).unwrap();
        assert!(maps.has_stale_revision().unwrap());
        assert_eq!(state(&bpf), seeded);
        drop(bpf);

        let mut bpf = fixture.load(TcHook::Auto);
        assert_eq!(state(&bpf).revision, 2);
        write_policies(&mut bpf, &policy_entries(3, 10));
        assert_eq!(state(&bpf).revision, 3);
        assert_eq!(state(&bpf).multipliers, seeded.multipliers);
        assert!(!bpf.policy_maps_mut().unwrap().has_stale_revision().unwrap());
    });
}

#[test]
fn policy_maps_grow_and_keep_their_entries() {
    with_fixture("policy-growth", |fixture| {
        let mut bpf = fixture.load(TcHook::Auto);
        let entries = policy_entries(8, 10);
        write_policies(&mut bpf, &entries);
        let larger = MapSizes {
            policy_peers: 128,
            policy_classes: 256,
            ..SIZES
        };
        bpf.enlarge_maps(&larger).unwrap();
        drop(bpf);
        let mut bpf = fixture.load(TcHook::Auto);
        assert_eq!(read_policies(&bpf), entries);
        let maps = bpf.policy_maps_mut().unwrap();
        assert_eq!((maps.peers.capacity(), maps.classes.capacity()), (128, 256));
        assert_eq!(maps.connection_capacity(50), 50);
        assert_eq!(maps.connection_capacity(1000), 64);
        let fewer = policy_entries(2, 11);
        write_policies(&mut bpf, &fewer);
        assert_eq!(read_policies(&bpf), fewer);
    });
}

#[test]
fn policy_audit_reports_only_entries_that_still_differ() {
    with_fixture("policy-audit", |fixture| {
        let mut bpf = fixture.load(TcHook::Auto);
        let (few, many) = (policy_entries(1, 10), policy_entries(2, 10));
        let (mut more_peers, mut more_rules) = (few.clone(), few.clone());
        more_peers.peers = many.peers;
        more_rules.rules = many.rules;
        for more in [&more_peers, &more_rules] {
            for (known, observed) in [(&few, more), (more, &few)] {
                for (kernel, is_drift) in [(observed, true), (known, false)] {
                    write_policies(&mut bpf, kernel);
                    let maps = bpf.policy_maps_mut().unwrap();
                    assert_eq!(maps.differ([known, observed, known]).unwrap(), is_drift);
                }
            }
        }
    });
}

#[test]
fn policy_peers_and_targets_change_without_waiting_for_grace_periods() {
    with_fixture("policy-words", |fixture| {
        const ROUNDS: u64 = 200;
        let mut bpf = fixture.load(TcHook::Auto);
        let mut entries = policy_entries(1, 10);
        write_policies(&mut bpf, &entries);
        let before = sleeps();
        for round in 0..ROUNDS {
            let changed = policy_entries(1, u64::MAX - 1 - round);
            (entries.peers, entries.targets) = (changed.peers, changed.targets);
            write_policies(&mut bpf, &entries);
            assert_eq!(read_policies(&bpf), entries);
        }
        let slept = sleeps() - before;
        assert!(slept < ROUNDS / 5, "the thread slept {slept} times");
    });
}

#[test]
fn backend_flags_change_without_waiting_for_grace_periods() {
    with_fixture("flags", |fixture| {
        const ROUNDS: u64 = 501;
        let mut bpf = fixture.loader(TcHook::Auto).load().unwrap();
        let key = AddressKey {
            vni: 4096,
            address: [7; 16],
        };
        let before = sleeps();
        for round in 0..ROUNDS {
            let value = Address {
                mac: [2, 0x42, 0, 0, 0, 1],
                reserved: if round % 2 == 0 {
                    [0; 2]
                } else {
                    Address::BACKEND
                },
            };
            bpf.change_maps(|maps| maps.apply_address(&Change::Set(key, value)))
                .unwrap();
            assert_eq!(bpf.maps().addresses.get(&key).unwrap(), Some(value));
        }
        let slept = sleeps() - before;
        assert!(slept < ROUNDS / 5, "the thread slept {slept} times");
    });
}

#[test]
fn map_larger_than_one_batch_is_filled_read_and_emptied() {
    with_fixture("batches", |fixture| {
        const ENTRIES: u32 = 2500;
        let mut bpf = fixture
            .loader(TcHook::Auto)
            .sizes(MapSizes {
                addresses: ENTRIES,
                ..SIZES
            })
            .load()
            .unwrap();
        let value = Address {
            mac: [2, 0x42, 0, 0, 0, 1],
            reserved: [0; 2],
        };
        let key = |number: u32| {
            let mut address = [0; 16];
            address[12..].copy_from_slice(&number.to_be_bytes());
            AddressKey { vni: 4096, address }
        };
        let entries: BTreeMap<_, _> = (0..ENTRIES).map(|number| (key(number), value)).collect();
        bpf.change_maps(|maps| {
            for key in entries.keys() {
                maps.addresses.put(key, &value)?;
            }
            // The full map still accepts a replacement.
            maps.addresses.put(&key(0), &value)?;
            assert_eq!(maps.addresses.read()?, entries);
            for key in entries.keys() {
                assert!(maps.addresses.delete(key)?);
            }
            assert!(maps.addresses.read()?.is_empty());
            Ok::<_, BpfError>(())
        })
        .unwrap();
    });
}

#[test]
fn drops_are_counted_and_reported_as_they_happen() {
    with_fixture("drop", |fixture| {
        let mut bpf = fixture.load(TcHook::Auto);
        bpf.change_maps(|maps| maps.config.put(&config())).unwrap();
        let sink = attach_point(Program::Sink, "veth0");
        bpf.attach(&sink, ifindex("veth0")).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let event = runtime.block_on(async {
            let mut events = bpf.events().unwrap();
            let lost = tokio::task::spawn_blocking({
                let remote_netns = fixture.remote_netns.clone();
                move || {
                    thread::sleep(Duration::from_millis(300));
                    run(
                        "ip",
                        &format!("netns exec {remote_netns} ping -c 3 -i 0.1 -W 1 10.99.0.1"),
                    )
                }
            });
            let event = tokio::time::timeout(Duration::from_secs(10), events.next())
                .await
                .expect("an event within ten seconds")
                .unwrap();
            assert!(
                !lost.await.unwrap().status.success(),
                "the sink let a ping pass"
            );
            event
        });
        assert!(event.time > 0 && event.length > 0);
        let drops = bpf.drops().unwrap();
        let count = drops[&(event.reason, event.direction)];
        assert!(count.packets >= 1 && count.bytes >= 14, "{drops:?}");
        assert!(DropReason::ALL.contains(&event.reason));
        assert!(Direction::ALL.contains(&event.direction));
    });
}

#[test]
fn verifier_error_includes_the_log_tail() {
    with_fixture("refuse", |fixture| {
        // Change the object's licence, so that the verifier rejects its calls to GPL-only helpers.
        const LICENSE: &[u8] = b"Dual MIT/GPL\0";
        let mut object = BPF_OBJECT.to_vec();
        let position = object
            .windows(LICENSE.len())
            .position(|window| window == LICENSE)
            .unwrap();
        object[position..][..LICENSE.len()].copy_from_slice(b"Proprietary!\0");
        let error = Loader::new(&fixture.root)
            .object(&object)
            .sizes(SIZES)
            .load()
            .unwrap_err();
        match &error {
            BpfError::Verifier { log, .. } => {
                assert!(log.contains("GPL"), "{error}");
                assert!(log.lines().count() <= 40, "{error}");
            }
            other => panic!("{other}"),
        }
        assert!(!fixture.root.exists(), "a rejected load left pins behind");
    });
}

#[test]
fn bpftool_loads_the_bpf_object_and_prints_maps_with_field_names() {
    with_fixture("tool", |fixture| {
        let object = PathBuf::from(format!("/tmp/{}.o", fixture.local_netns));
        fs::write(&object, BPF_OBJECT).unwrap();
        fs::create_dir(&fixture.root).unwrap();
        let result = run(
            "bpftool",
            &format!(
                "prog loadall {} {}/progs pinmaps {}/maps",
                object.display(),
                fixture.root.display(),
                fixture.root.display()
            ),
        );
        fs::remove_file(&object).unwrap();
        assert!(
            result.status.success(),
            "{}",
            String::from_utf8_lossy(&result.stderr)
        );
        assert_eq!(
            list_dir(&fixture.root.join("progs")).len(),
            PROGRAM_COUNT + 2
        );
        fs::remove_dir_all(&fixture.root).unwrap();

        let mut bpf = fixture.load(TcHook::Auto);
        bpf.change_maps(|maps| maps.config.put(&config())).unwrap();
        let key = VtepKey { address: [1; 16] };
        let vtep = Vtep {
            role: VtepRole::Remote,
            peer: 42,
        };
        bpf.change_maps(|maps| maps.vteps.put(&key, &vtep)).unwrap();
        for (map, words) in [
            (map::CONFIG, ["abi_version", "reentry_mac", "port"]),
            (map::VTEPS, ["address", "Remote", "peer"]),
        ] {
            let pin = fixture.pin_dir("maps").join(map);
            let dump = run_checked("bpftool", &format!("map dump pinned {}", pin.display()));
            for word in words {
                assert!(dump.contains(word), "{word}: {dump}");
            }
        }
    });
}

#[test]
fn feature_probes_match_the_kernel_version() {
    with_fixture("probe", |_| {
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
        let mut numbers = release.split('.').map(|number| number.parse().unwrap_or(0));
        let release: (u32, u32) = (numbers.next().unwrap(), numbers.next().unwrap());
        assert_eq!(bpf::supports_tcx().unwrap(), release >= (6, 6));
        assert_eq!(bpf::supports_decap_l3().unwrap(), release >= (6, 3));
        let scrubs = tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(redirect_peer::scrubs_packets())
            .unwrap();
        println!("bpf_redirect_peer scrubs: {scrubs}");
        // Stable kernels before 6.16 may or may not scrub packet metadata in `bpf_redirect_peer`,
        // which is why the agent probes for this behaviour.
        assert!(scrubs || release < (6, 16));
    });
}
