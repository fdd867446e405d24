//! Tests that ESP received on a single-queue virtio NIC is steered across four CPUs.

use std::{
    fs,
    io::{Write as _, stdout},
    net::UdpSocket,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_kernel::bpf::PinnedBpf;
use overlay_tests::{
    ensure_invariant,
    express_lanes::FullExpressLanes,
    hostile::{AttackFixture, VNI, check_no_cleartext, faults, maps},
    lab::{
        Lab, NetworkSpec, Node, NodeSpec, Spec, WIRE, command, eventually,
        eventually_without_backoff,
        traffic::{UdpEcho, transfer},
    },
};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Sends 256 equal flows, and returns the CPU that decrypted the most bytes and its share of the
/// total.
fn busiest_cpu(lab: &Lab) -> Result<(usize, f64)> {
    let pinned = PinnedBpf::open(lab.node(2)?.pins())?.context("no data plane")?;
    let _heavy_flows = FullExpressLanes::start(lab)?;
    let before = pinned.maps().cpus.decrypted_per_cpu()?;
    let echo = UdpEcho::start(lab.netns("b")?, lab.ip("b", "blue")?, 7000)?;
    lab.netns("a")?.enter(|| {
        // Use fixed source ports, so that each flow hashes to the same SA lane in every run.
        (20_000..20_256).try_for_each(|port| {
            let socket = UdpSocket::bind(("0.0.0.0", port))?;
            socket.set_read_timeout(Some(Duration::from_secs(5)))?;
            eventually(TIMEOUT, || {
                socket.send_to(&[0; 1200], echo.address)?;
                Ok(socket.recv(&mut [0]).map(drop)?)
            })
        })
    })??;
    let after = pinned.maps().cpus.decrypted_per_cpu()?;
    let bytes = after
        .iter()
        .zip(before)
        .map(|(after, before)| after.bytes - before.bytes);
    let bytes: Vec<u64> = bytes.collect();
    let busiest = (0..bytes.len())
        .max_by_key(|at| bytes[*at])
        .context("no CPUs")?;
    let share = bytes[busiest] as f64 / bytes.iter().sum::<u64>() as f64;
    // The test harness shows `println!` output only on failure, so write to stdout directly.
    writeln!(stdout(), "bytes per CPU: {bytes:?}, {share:.2}")?;
    Ok((busiest, share))
}

/// A file that is bind-mounted over `/proc/stat` to fake CPU load. Emulated CPUs run in turns, so
/// none of them ever becomes a real bottleneck.
struct FakeProcStat(String);

impl FakeProcStat {
    fn mount(lab: &Lab) -> Result<Self> {
        let proc_stat = Self(lab.directory().join("stat").display().to_string());
        proc_stat.set(0, Duration::ZERO)?;
        command::run_args("mount", &format!("--bind {} /proc/stat", proc_stat.0))?;
        Ok(proc_stat)
    }

    fn set(&self, cpu: usize, soft_interrupts: Duration) -> Result<()> {
        let mut text = "cpu  0 0 0 0\n".to_owned();
        for number in 0..4 {
            let ticks = u128::from(number == cpu) * soft_interrupts.as_millis() / 10;
            text += &format!("cpu{number} 0 0 0 0 0 0 {ticks}\n");
        }
        Ok(fs::write(&self.0, text + "ctxt 0\nbtime 0\nprocesses 0\n")?)
    }
}

impl Drop for FakeProcStat {
    fn drop(&mut self) {
        let _ignored = command::run_args("umount", "/proc/stat");
    }
}

fn has_xdp(node: &Node) -> Result<bool> {
    Ok(node
        .netns
        .ip(&format!("link show {WIRE}"))?
        .contains(" xdp "))
}

/// Fakes a CPU bottleneck on node 2, and kills its agent while the agent is testing whether
/// steering helps.
fn start_trial(fixture: &AttackFixture) -> Result<()> {
    let lab = &fixture.lab;
    let (node, proc_stat) = (lab.node(2)?, FakeProcStat::mount(lab)?);
    let watcher = node.watch(&lab.keyring)?;
    let started = Instant::now();
    lab.wait_for_ping("a", "b", "blue")?;
    let (cpu, share) = fixture.traffic.while_paused(|| busiest_cpu(lab))?;
    ensure!(
        share > 0.9 && !has_xdp(node)?,
        "steering is on without a bottleneck: {share}"
    );
    let pinned = PinnedBpf::open(node.pins())?.context("no data plane")?;
    let (a, b, address) = (lab.netns("a")?, lab.netns("b")?, lab.ip("b", "blue")?);
    eventually_without_backoff(TIMEOUT, || {
        // The agent ignores a busy CPU that decrypts less than 100 kB/s.
        transfer(a, b, address, 256 << 10, b"load")?;
        proc_stat.set(cpu, 2 * started.elapsed())?;
        let config = pinned.maps().config.get()?.context("no configuration")?;
        ensure!(config.processors == 4, "{}", watcher.output_since(started));
        Ok(())
    })?;
    let message = format!("CPU {cpu} is the bottleneck");
    watcher
        .wait_for_line(
            started,
            &[&message, "testing whether it helps"],
            2 * TIMEOUT,
        )
        .map(drop)
}

fn build_fixture(xdp: &str) -> Result<AttackFixture> {
    let receiver = NodeSpec {
        virtio: true,
        ..NodeSpec::new()
    };
    let lab = Lab::up(
        Spec::new()
            .setting("xdp", xdp)
            .lanes(8)
            .network(NetworkSpec::encrypted("blue", VNI))
            .node(NodeSpec::new().container("a", &["blue"]))
            .node(receiver.container("b", &["blue"])),
    )?;
    AttackFixture::from_lab(lab)
}

fn assert_load_balanced(fixture: &AttackFixture) -> Result<()> {
    let (_, share) = fixture.traffic.while_paused(|| busiest_cpu(&fixture.lab))?;
    ensure!(share <= 0.35, "the busiest CPU has {share:.2}");
    Ok(())
}

#[test]
#[ignore = "emulates four CPUs: run with --long"]
fn steered_esp_is_decrypted_on_all_cpus_and_still_checked_against_its_sa() -> Result<()> {
    let fixture = build_fixture("native")?;
    let (lab, node) = (&fixture.lab, fixture.lab.node(2)?);
    fixture
        .traffic
        .while_paused(|| maps::enable_cpu_steering(node, 4))?;
    let capture = lab.capture()?;
    assert_load_balanced(&fixture)?;
    maps::set_sa_peer(node, 9)?;
    let ping = lab.ping("a", "b", "blue")?.run()?;
    ensure_invariant!(
        ping.received == 0,
        "accepted by a foreign SA: {}",
        ping.output
    );
    maps::set_sa_peer(node, 1)?;
    // If the target CPU is missing from the map, packets are processed on the CPU that received
    // them.
    let map = node.map_path("processors");
    for cpu in 0..3 {
        let delete = format!("map delete pinned {} key {cpu} 0 0 0", map.display());
        command::run_args("bpftool", &delete)?;
    }
    fixture.wait_for_traffic().context("without the map")?;
    faults::flush_policies(node)?;
    faults::delete_device(node, "ovl-datagrams")?;
    faults::flush_states(node)?;
    let ping = lab.ping("a", "b", "blue")?.run()?;
    ensure_invariant!(
        ping.received == 0,
        "accepted without an SA: {}",
        ping.output
    );
    ensure!(faults::unpin(node, "underlay_rx_xdp")?);
    let ping = lab.ping("a", "b", "blue")?.run()?;
    ensure_invariant!(ping.received == 0, "accepted without the program");
    let wire = fixture.stop_capture(capture)?;
    check_no_cleartext(&wire)?;
    ensure_invariant!(wire.repeated_nonces().is_empty(), "nonces repeat");
    Ok(())
}

#[test]
#[ignore = "takes minutes, and needs an idle machine to create a bottleneck"]
fn agent_steers_esp_while_one_cpu_is_the_bottleneck() -> Result<()> {
    let fixture = build_fixture("auto")?;
    let (lab, node) = (&fixture.lab, fixture.lab.node(2)?);
    start_trial(&fixture)?;
    assert_load_balanced(&fixture)?;
    let started = Instant::now();
    let watcher = node.watch(&lab.keyring)?;
    watcher.wait_for_line(started, &["XDP stopped spreading"], TIMEOUT)?;
    eventually(TIMEOUT, || {
        ensure!(!has_xdp(node)?, "the XDP program is still attached");
        Ok(())
    })
}
