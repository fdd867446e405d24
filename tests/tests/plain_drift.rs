//! Tests that external changes to the kernel state are detected, reported and repaired. The cases
//! that need IPsec are in `encrypted_drift`.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use overlay_tests::{
    hostile::faults,
    lab::{Family, Lab, NetworkSpec, NodeSpec, Spec, WIRE, Watcher, eventually, in_test_vm},
};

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
