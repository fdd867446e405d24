//! Tests that external changes to the kernel state are detected, reported and repaired. The cases
//! that need IPsec are in `encrypted_drift`.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use overlay_ebpf::abi::map;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    hostile::{faults, maps},
    lab::{Family, Lab, NetworkSpec, NodeSpec, Spec, WIRE, Watcher, eventually, in_test_vm},
};

use crate::plain_gateways::{attach_both, cluster};

/// Timeout for a single repair. It is generous because the machine may be emulated and busy.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);
/// The design goal for the median repair time. It is not enforced in a VM.
const MAX_MEDIAN_REPAIR_TIME: Duration = Duration::from_secs(1);
/// The built-in delays of the process that watches for drift: the time that it waits for further
/// kernel events, plus its pause after a check.
const WATCH_DELAYS: Duration = Duration::from_millis(500);

fn pair() -> Result<Lab> {
    Lab::new(
        Spec::new()
            .network(NetworkSpec::plain("green", 4097))
            .node(NodeSpec::new().container("a", &["green"]))
            .node(NodeSpec::new().container("b", &["green"])),
    )
}

/// Runs `damage`, waits for the watcher's alarm and repair, and returns the time until the repair.
fn measure_repair(
    watch: &Watcher,
    name: &str,
    alarm: &[&str],
    repair: &[&str],
    damage: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    let since = Instant::now();
    damage()?;
    let seen = watch.wait_for_line(since, alarm, REPAIR_TIMEOUT)?;
    let repaired =
        watch.wait_for_line(since, &[&["repaired: "], repair].concat(), REPAIR_TIMEOUT)?;
    println!(
        "{name}: seen after {} ms, repaired after {} ms",
        seen.as_millis(),
        repaired.as_millis()
    );
    Ok(repaired)
}

#[test]
fn kernel_drift_is_reported_and_repaired_and_traffic_outlives_dataplane_watch() -> Result<()> {
    let lab = pair()?;
    lab.nodes[1].apply(&lab.keyring)?;
    let node = &lab.nodes[0];
    let watch = node.watch(&lab.keyring)?;
    lab.ping("a", "b", "green")?.expect_no_loss()?;

    let mut times = vec![measure_repair(
        &watch,
        "underlay_audit detached",
        &["alarm: ", "underlay_audit on ", "was removed"],
        &["attach underlay_audit"],
        || faults::detach_audit_with_qdisc(node),
    )?];
    times.push(measure_repair(
        &watch,
        "new underlay device",
        &["underlay: ", "extra0 appeared"],
        &["attach underlay_audit to extra0"],
        || {
            node.netns
                .ip("link add extra0 type veth peer name extra1")?;
            Ok(())
        },
    )?);
    times.push(measure_repair(
        &watch,
        "MTU of the wire lowered",
        &["underlay: ", "MTU 1400"],
        &["peers[2]"],
        || {
            node.netns.ip(&format!("link set {WIRE} mtu 1400"))?;
            Ok(())
        },
    )?);
    let peer = lab.underlay.vtep(2, Family::V4)?;
    times.push(measure_repair(
        &watch,
        "route with a smaller MTU",
        &["underlay: ", &format!("the route to {peer} "), "MTU 1300"],
        &["peers[2]"],
        || {
            let route = format!("route add {peer}/32 dev {WIRE} mtu 1300");
            node.netns.ip(&route)?;
            Ok(())
        },
    )?);
    times.push(measure_repair(
        &watch,
        "neighbour of the next hop deleted",
        &[
            "alarm: ",
            &format!("neighbour {peer} on {WIRE} was removed"),
        ],
        &["keep neighbour"],
        || {
            node.netns.ip(&format!("neigh del {peer} dev {WIRE}"))?;
            Ok(())
        },
    )?);
    times.push(measure_repair(
        &watch,
        "firewall table deleted",
        &["alarm: ", "the firewall table inet overlay was removed"],
        &["set firewall table"],
        || {
            node.netns.run("nft", "delete table inet overlay")?;
            Ok(())
        },
    )?);
    times.push(measure_repair(
        &watch,
        "overlay device set down",
        &["alarm: ", "device ovl-hop was changed"],
        &["create device ovl-hop"],
        || {
            node.netns.ip("link set ovl-hop down")?;
            Ok(())
        },
    )?);
    times.sort_unstable();
    let median = times[times.len() / 2];
    // Each repair scans the whole data plane. `show` does the same, so its duration measures how
    // slow the machine is.
    let started = Instant::now();
    node.show()?;
    let busy = WATCH_DELAYS + 2 * started.elapsed();
    ensure!(
        median <= MAX_MEDIAN_REPAIR_TIME.max(busy) || in_test_vm()?,
        "the median repair time is {median:?}"
    );
    lab.ping("a", "b", "green")?.expect_no_loss()?;

    let since = Instant::now();
    node.netns.ip("route add 10.64.0.0/24 dev wire0")?;
    let overlaps = [
        "network green",
        "the network's subnet 10.64.0.0/16 overlaps",
    ];
    watch.wait_for_line(since, &overlaps, REPAIR_TIMEOUT)?;
    lab.ping("a", "b", "green")?.expect_no_loss()?;
    // The data plane keeps working after the watcher exits.
    watch.stop()?;
    lab.ping("a", "b", "green")?.expect_no_loss()?;
    Ok(())
}

#[test]
fn static_neighbour_entry_of_the_next_hop_is_not_drift() -> Result<()> {
    let mut cluster = cluster(&[])?;
    attach_both(&mut cluster, &[])?;
    let show = |cluster: &Cluster| cluster.lab.node(1)?.netns.ip("neigh show 198.18.1.254");
    let mac = eventually(SETTLE_TIMEOUT, || {
        let entry = show(&cluster)?;
        let mac = entry.split(' ').skip_while(|it| *it != "lladdr").nth(1);
        ensure!(entry.contains("managed") && mac.is_some(), "{entry}");
        Ok(mac.unwrap_or_default().to_owned())
    })?;
    cluster.agent_mut(1)?.stop()?;
    let replace = format!("neigh replace 198.18.1.254 lladdr {mac} dev {WIRE} nud permanent");
    cluster.lab.node(1)?.netns.ip(&replace)?;
    let configured = show(&cluster)?;

    cluster.agent_mut(1)?.start()?;
    cluster.wait_until_healthy()?;
    cluster.attach("c", "blue", &[])?;
    cluster.wait_for_ping("c", "b", "blue")?;
    let alarms = cluster.overlay(1, &["events", "--filter=type=alarm"])?;
    ensure!(!alarms.contains("neighbour"), "{alarms}");
    cluster.agent_mut(1)?.stop()?;
    cluster.overlay(1, &["dataplane", "clear", "--yes"])?;
    let left = show(&cluster)?;
    ensure!(left == configured, "{left}");
    Ok(())
}

#[test]
fn endpoint_is_removed_and_recreated_with_its_namespace() -> Result<()> {
    let lab = pair()?;
    lab.nodes[1].apply(&lab.keyring)?;
    let node = &lab.nodes[0];
    let watch = node.watch(&lab.keyring)?;
    let name = lab.netns("a")?.name().to_owned();
    let since = Instant::now();
    overlay_tests::lab::command::run_args("ip", &format!("netns del {name}"))?;
    watch.wait_for_line(
        since,
        &["its network namespace no longer exists"],
        REPAIR_TIMEOUT,
    )?;
    eventually(REPAIR_TIMEOUT, || {
        let shown = node.show()?;
        let local = shown["endpoints"].to_string();
        ensure!(!local.contains("local"), "{local}");
        Ok(())
    })?;
    let since = Instant::now();
    overlay_tests::lab::command::run_args("ip", &format!("netns add {name}"))?;
    watch.wait_for_line(since, &["repaired: create endpoint"], REPAIR_TIMEOUT)?;
    watch.stop()
}

#[test]
fn polls_notice_changes_without_a_notification() -> Result<()> {
    /// The polls copy the maps once the kernel has been unchanged for two polls.
    const QUIET_TIME: Duration = Duration::from_millis(1500);
    /// The periodic check would take another 8.5 s.
    const POLL_TIMEOUT: Duration = Duration::from_secs(7);
    let lab = pair()?;
    let node = &lab.nodes[0];
    let watch = node.watch(&lab.keyring)?;
    let expect_repair = |name: &str, damage: &dyn Fn() -> Result<()>| {
        sleep(QUIET_TIME);
        let since = Instant::now();
        damage()?;
        let repaired = watch.wait_for_line(since, &["repaired: ", name], POLL_TIMEOUT);
        repaired.map(drop)
    };
    for name in [
        map::LOCAL_PORTS,
        map::PEERS,
        map::VTEPS,
        map::ENDPOINTS,
        map::ADDRESSES,
        map::MEMBERSHIPS,
    ] {
        expect_repair(name, &|| maps::clear(node, name))?;
    }
    for name in [map::NETWORKS, map::PEERS] {
        expect_repair(name, &|| maps::add_stray_entry(node, name))?;
    }
    expect_repair(map::CONFIG, &|| maps::zero_config(node))?;
    expect_repair("underlay_audit", &|| faults::detach_audit(node))?;
    watch.stop()
}

fn completed_checks(cluster: &Cluster) -> Result<Option<String>> {
    let series = "overlay_reconciler_pass_seconds_count{pass=\"check\"}";
    let metrics = cluster.scrape(1)?;
    let mut counts = metrics.lines().filter_map(|it| it.strip_prefix(series));
    Ok(counts.next().map(str::to_owned))
}

#[test]
fn settled_node_skips_periodic_checks_and_still_inspects_its_containers() -> Result<()> {
    /// Longer than the interval of the periodic checks. The next check is then 25 s away.
    const SKIPPED: Duration = Duration::from_secs(13);
    let mut cluster = cluster(&["--opt=egress"])?;
    attach_both(&mut cluster, &[])?;
    let agent = cluster.agent_mut(1)?;
    agent.enable_metrics()?;
    agent.stop()?;
    agent.start()?;
    let mut last = (None, Instant::now());
    eventually(Duration::from_secs(180), || {
        sleep(Duration::from_secs(1));
        let count = completed_checks(&cluster)?;
        if count.is_none() || count != last.0 {
            last = (count, Instant::now());
        }
        ensure!(last.1.elapsed() > SKIPPED, "the periodic checks continue");
        Ok(())
    })?;
    let container = cluster.lab.netns("a")?;
    container.ip("-4 address flush scope global")?;
    eventually(Duration::from_secs(15), || {
        let status = cluster.overlay(1, &["status"])?;
        ensure!(status.contains("lacks the address 10.0.9.2"), "{status}");
        Ok(())
    })?;

    let host = &cluster.lab.node(1)?.netns;
    // Many kernels have no legacy iptables.
    if host.run("iptables-legacy", "-w -S FORWARD").is_err() {
        return Ok(());
    }
    // The agent lists the new table now. The policy then changes, but the table's size does not.
    sleep(Duration::from_secs(3));
    host.run("iptables-legacy", "-w -P FORWARD DROP")?;
    eventually(Duration::from_secs(5), || {
        let rules = host.run("iptables-legacy-save", "-t filter")?;
        ensure!(rules.contains("overlay: from gateways"), "{rules}");
        Ok(())
    })
}

#[test]
fn checks_without_a_route_to_a_peer_repeat_no_warning() -> Result<()> {
    let mut cluster = cluster(&[])?;
    attach_both(&mut cluster, &[])?;
    let (host, agent) = (&cluster.lab.node(1)?.netns, cluster.agent(1)?);
    let peer = cluster.lab.node(2)?.desired.vteps[0];
    host.ip(&format!("route add unreachable {peer}"))?;
    eventually(REPAIR_TIMEOUT, || {
        ensure!(agent.log_text().contains("no route to the peer's VTEP"));
        Ok(())
    })?;
    // Each new route causes a check.
    for subnet in 1..=4 {
        host.ip(&format!("route add blackhole 10.250.{subnet}.0/24"))?;
        sleep(Duration::from_millis(700));
    }
    let log = agent.log_text();
    let warnings = Vec::from_iter(
        log.lines()
            .filter_map(|it| Some(it.split_once(" WARN ")?.1)),
    );
    for warning in warnings.iter().filter(|it| it.contains("no route")) {
        let count = warnings.iter().filter(|it| *it == warning).count();
        ensure!(count == 1, "logged {count} times: {warning}");
    }
    Ok(())
}
