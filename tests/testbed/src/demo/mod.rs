//! The demo, which sets up a three-node cluster with the commands that a user would type.
//!
//! It creates an encrypted and an unencrypted network, captures the traffic between the nodes, and
//! encrypts the second network, rotates the keys and evicts a node under traffic.

mod encryption;
mod evidence;
mod explore;
mod report;
mod tables;
mod timeline;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use self::{
    evidence::{KeyFingerprints, WireCounts, rotation_checks},
    report::Report,
    timeline::Timeline,
};
use crate::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    lab::{
        eventually, eventually_without_backoff,
        traffic::{Iperf, Stream, Trickle, UdpEcho, transfer},
        wire::CapturedFrames,
    },
};

/// The text that `overlay status` prints for an encrypted network if the kernel lacks IPsec.
const NO_IPSEC: &str = "this kernel cannot do IPsec";
/// The message sent on the encrypted network, which must never appear in a capture.
/// [`PUBLIC_MESSAGE`] is sent on the unencrypted network and must appear.
const SECRET_MESSAGE: &[u8] = b"the launch code is 0451";
const PUBLIC_MESSAGE: &[u8] = b"nothing to hide over here";
/// How long old keys stay valid in the demo's rotations. The default is one minute.
const KEY_GRACE_PERIOD: &str = "5s";

/// Runs the demo and returns whether all checks passed. `without_ipsec` permits a kernel without
/// IPsec, on which the encrypted network must stay closed.
pub fn run(keep: bool, without_ipsec: bool) -> Result<bool> {
    let mut report = Report::new();
    report.title("Create a cluster of three nodes");
    report.print(
        "The nodes and containers are network namespaces on this machine.\n\
         Containers a, b and c run on nodes 1, 2 and 3. Each is attached to two networks:\n\
         blue is encrypted, and green is unencrypted for comparison.",
    );
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b", "c"]))?;
    create_cluster(&mut cluster, &mut report, without_ipsec)?;
    let status = cluster.overlay_allowing_problems(1, &["status"])?;
    if without_ipsec && status.contains(NO_IPSEC) {
        report.print(&status);
        show_without_ipsec(&cluster, &mut report)?;
    } else {
        let networks = ["blue", "green"];
        for node in 1..=3 {
            report.check_result(
                &format!("node {node} is healthy and has keys for all peers"),
                eventually(SETTLE_TIMEOUT, || cluster.check_healthy(node)),
            );
        }
        show_pings(&cluster, &mut report, &networks)?;
        show_throughput(&cluster, &mut report, &networks)?;
        report.conclude("Containers on three nodes reach each other, with and without encryption.");
        show_capture(&cluster, &mut report)?;
        report
            .conclude("An eavesdropper reads the unencrypted network, but not the encrypted one.");
        encryption::show(&cluster, &mut report)?;
        report.conclude("One command encrypts a running network without packet loss.");
        tables::show(&cluster, &mut report)?;
        report.conclude("`overlay status` and the kernel's own tools show the state.");
        show_rotation(&cluster, &mut report)?;
        report.conclude("A key rotation replaces every key without packet loss.");
        if !keep {
            show_eviction(&mut cluster, &mut report)?;
            report.conclude("An evicted node is cut off, and the other nodes lose no packet.");
        }
    }
    let passed = report.print_summary();
    if keep {
        explore::keep_running(&cluster, &mut report)?;
    }
    Ok(passed)
}

/// Creates the cluster, networks and endpoints, and prints each command as a user would type it.
fn create_cluster(cluster: &mut Cluster, report: &mut Report, without_ipsec: bool) -> Result<()> {
    for node in 1..=3 {
        cluster.agent(node)?.use_default_log_level()?;
        cluster.agent_mut(node)?.start()?;
    }
    let started = Instant::now();
    let at = cluster.address(1)?;
    report.command(1, &format!("overlay init --advertise {at}"));
    cluster.init(1, &[])?;
    for node in 2..=3 {
        report.command(node, &format!("overlay join --token-file - {at}"));
        cluster.join(node, 1, "worker")?;
    }
    for (network, options) in [
        ("blue", &["--encrypted", "--subnet", "10.0.9.0/24"][..]),
        ("green", &["--subnet", "10.0.10.0/24"]),
    ] {
        report.command(
            1,
            &format!(
                "overlay network create --driver overlay {} {network}",
                options.join(" ")
            ),
        );
        cluster.create_network(network, options)?;
    }
    cluster.overlay(1, &["keys", "policy", "--grace", KEY_GRACE_PERIOD])?;
    for (node, container) in [(1, "a"), (2, "b"), (3, "c")] {
        for network in ["blue", "green"] {
            report.command(
                node,
                &format!("overlay endpoint attach {network} --netns … --name {container}"),
            );
            cluster.attach(container, network, &[])?;
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    report.print(&format!("These commands took {seconds:.1} s."));
    report.command(1, "overlay node ls");
    report.print(&cluster.overlay(1, &["node", "ls"])?);
    report.command(1, "overlay network ls");
    report.print(&cluster.overlay(1, &["network", "ls"])?);
    eventually(SETTLE_TIMEOUT, || {
        let all = cluster.json(1, &["endpoint", "ls", "--all"])?;
        let known = all.as_array().map_or(0, Vec::len);
        ensure!(known == 6, "node 1 lists only {known} of 6 endpoints");
        Ok(())
    })?;
    report.command(1, "overlay endpoint ls --all");
    // The command exits with status 1 while an endpoint is closed, as it is without IPsec.
    let list = ["endpoint", "ls", "--all"];
    report.print(&match without_ipsec {
        true => cluster.overlay_allowing_problems(1, &list)?,
        false => cluster.overlay(1, &list)?,
    });
    Ok(())
}

/// Shows that on a kernel without IPsec, the encrypted network drops traffic instead of sending it
/// unencrypted.
fn show_without_ipsec(cluster: &Cluster, report: &mut Report) -> Result<()> {
    report.title(
        "This kernel has no IPsec, so the encrypted network blue is closed (traffic is dropped)",
    );
    cluster.wait_for_ping("a", "b", "green")?;
    let blue = vni(cluster, "blue")?;
    let capture = cluster.lab.capture()?;
    let ping = cluster.lab.ping("a", "b", "blue")?.run()?;
    // This ping shows that the capture works.
    cluster.wait_for_ping("a", "b", "green")?;
    let wire = capture.stop()?;
    report.check(
        "pings on blue are dropped",
        ping.received == 0,
        &format!("{} of {} ping replies", ping.received, ping.sent),
    );
    report.check(
        "no unencrypted blue traffic is on the wire",
        wire.vxlan_count(blue) == 0 && wire.vxlan_count(vni(cluster, "green")?) > 0,
        &format!("{} VXLAN frames", wire.vxlan_count(blue)),
    );
    report.conclude("Without IPsec, the encrypted network drops its traffic and leaks nothing.");
    show_pings(cluster, report, &["green"])?;
    show_throughput(cluster, report, &["green"])?;
    report.conclude("Containers on three nodes reach each other on the unencrypted network.");
    Ok(())
}

/// Looks up the VNI of the network with the given name.
fn vni(cluster: &Cluster, network: &str) -> Result<u32> {
    let all = cluster.json(1, &["network", "ls"])?;
    let named = all.as_array().into_iter().flatten();
    let vni = named
        .filter(|one| one["name"] == network)
        .find_map(|one| one["vni"].as_u64());
    let vni = vni.with_context(|| format!("network {network} has no VNI: {all}"))?;
    Ok(u32::try_from(vni)?)
}

fn show_pings(cluster: &Cluster, report: &mut Report, networks: &[&str]) -> Result<()> {
    report.title("Ping between containers on different nodes");
    for network in networks {
        for (from, to) in [("a", "b"), ("a", "c"), ("b", "c")] {
            cluster.wait_for_ping(from, to, network)?;
            let ping = cluster.lab.ping(from, to, network)?.count(5);
            let replies = ping.expect_no_loss();
            let average = ping.run()?.average;
            let time = average.map_or(String::new(), |ms| format!(", {ms:.2} ms"));
            let detail = match &replies {
                Ok(()) => format!("5 of 5 ping replies{time}"),
                Err(error) => format!("{error:#}"),
            };
            report.check(
                &format!("{network:5} {from} → {to}"),
                replies.is_ok(),
                &detail,
            );
        }
    }
    Ok(())
}

fn show_throughput(cluster: &Cluster, report: &mut Report, networks: &[&str]) -> Result<()> {
    let lab = &cluster.lab;
    report.title("Measure TCP throughput from a to b (one stream, one second)");
    for network in networks {
        let ip = lab.ip("b", network)?;
        let result = Iperf::new(lab.netns("a")?, lab.netns("b")?, ip).run()?;
        report.check(
            &format!("{network:5}"),
            result.bits_per_second > 0.0,
            &format!(
                "{:.0} Mbit/s, {} retransmits",
                result.bits_per_second / 1e6,
                result.retransmits
            ),
        );
    }
    Ok(())
}

fn show_capture(cluster: &Cluster, report: &mut Report) -> Result<()> {
    report.title("Capture the traffic between the nodes");
    report.print("Container a sends a known message to b on each network. The capture contains:");
    let lab = &cluster.lab;
    let green = vni(cluster, "green")?;
    let capture = lab.capture()?.without_nonce_check();
    let (a, b) = (lab.netns("a")?, lab.netns("b")?);
    transfer(a, b, lab.ip("b", "blue")?, 512 << 10, SECRET_MESSAGE)
        .context("failed to send the test message over network blue")?;
    transfer(a, b, lab.ip("b", "green")?, 512 << 10, PUBLIC_MESSAGE)
        .context("failed to send the test message over network green")?;
    let wire = capture.stop()?;
    print_protocol_bars(&wire, report);
    report.check(
        "green traffic is unencrypted VXLAN",
        wire.vxlan_count(green) > 0,
        &format!("{} frames", wire.vxlan_count(green)),
    );
    let public = wire.count_containing(PUBLIC_MESSAGE);
    report.check(
        "the message on green is readable, as expected",
        public > 0,
        &format!("found in {public} frames"),
    );
    check_encryption(cluster, &wire, report)
}

fn check_encryption(cluster: &Cluster, wire: &CapturedFrames, report: &mut Report) -> Result<()> {
    let counts = WireCounts {
        is_complete: wire.check_complete().is_ok(),
        esp: wire.esp_count(),
        vxlan: wire.vxlan_count(vni(cluster, "blue")?),
        readable: wire.count_containing(SECRET_MESSAGE),
        repeated_nonces: wire.repeated_nonces().len(),
    };
    report.check_all(counts.checks());
    Ok(())
}

/// Prints a bar chart of each protocol's share of the captured bytes.
fn print_protocol_bars(wire: &CapturedFrames, report: &mut Report) {
    const WIDTH: f64 = 40.0;
    let summary = wire.summary();
    let total = summary.total().bytes.max(1) as f64;
    for (name, share) in &summary.0 {
        let part = share.bytes as f64 / total;
        let bar = "█".repeat(((part * WIDTH).round() as usize).max(1));
        report.print(&format!(
            "{name:16} {:5.1} %  {:6} frames  {bar}",
            part * 100.0,
            share.frames
        ));
    }
}

/// Runs `action`, which must replace all keys, while container a sends numbered datagrams and a TCP
/// stream to container b. Then checks the traffic and the keys.
fn replace_keys_under_traffic(
    cluster: &Cluster,
    report: &mut Report,
    action: impl FnOnce(&mut Report) -> Result<()>,
) -> Result<()> {
    let lab = &cluster.lab;
    let read_keys = || -> Result<KeyFingerprints> {
        let states = lab.node(1)?.netns.run("ip", "-oneline xfrm state")?;
        Ok(KeyFingerprints::from_xfrm_states(&states))
    };
    let (timeline, old_keys) = (Timeline::start(cluster)?, read_keys()?);
    let address = lab.ip("b", "blue")?;
    let (from, to) = (lab.netns("a")?, lab.netns("b")?);
    let echo = UdpEcho::start(to, address, 7)?;
    let stream = Stream::start(from, echo.address, 50, 200, SECRET_MESSAGE)?;
    let capture = lab.capture()?.without_nonce_check();
    let path = (from, to, address);
    // A low rate, because an emulated guest needs most of its CPU for the agents.
    let connection = Trickle::start(path, 4 << 10, Duration::from_millis(100), SECRET_MESSAGE)?;
    action(report)?;
    let _reported_below = eventually(SETTLE_TIMEOUT, || {
        ensure!(old_keys.kept_in(&read_keys()?) == 0, "old keys remain");
        Ok(())
    });
    let (tcp, datagrams, wire) = (connection.stop(), stream.stop()?, capture.stop()?);
    timeline.show(cluster, report)?;

    let complete = datagrams.expect_no_loss().is_ok() && datagrams.duplicates == 0;
    report.check(
        "no UDP datagram was lost or duplicated",
        complete,
        &datagrams.summary(),
    );
    if !complete {
        report.print(&cluster.diagnostics());
    }
    let (is_intact, detail) = match tcp {
        Ok(bytes) => (bytes > 0, format!("{} KiB", bytes >> 10)),
        Err(error) => (false, format!("{error:#}")),
    };
    report.check("all TCP data arrived intact", is_intact, &detail);
    check_encryption(cluster, &wire, report)?;
    let direction = (cluster.address(1)?, cluster.address(2)?);
    let packets = wire.esp_headers();
    let packets = packets.filter(|it| (it.source, it.destination) == direction);
    let packets = Vec::from_iter(packets.map(|it| (it.destination, it.spi)));
    report.check_all(rotation_checks(&old_keys, &read_keys()?, &packets));
    Ok(())
}

fn show_rotation(cluster: &Cluster, report: &mut Report) -> Result<()> {
    report.title("Rotate all keys while a sends UDP and TCP traffic to b");
    report.command(1, "overlay keys rotate --wait");
    replace_keys_under_traffic(cluster, report, |report| {
        report.print(&cluster.overlay(1, &["keys", "rotate", "--wait"])?);
        Ok(())
    })
}

fn show_eviction(cluster: &mut Cluster, report: &mut Report) -> Result<()> {
    report.title("Evict node 3 while a sends UDP and TCP traffic to b");
    report.print(
        "The demo first kills the agent on node 3, so that node's kernel keeps all of its keys.",
    );
    let before = cluster.epoch(1)?;
    let token = cluster.token(1, "worker")?;
    cluster.agent_mut(3)?.kill()?;
    let open = cluster.lab.ping("c", "a", "blue")?.run()?;
    report.check(
        "c can reach a while node 3's agent is down",
        open.received > 0,
        &format!("{} of {} ping replies", open.received, open.sent),
    );
    report.command(1, "overlay node rm --force --yes node-3");
    replace_keys_under_traffic(cluster, report, |report| {
        cluster.overlay(1, &["node", "rm", "--force", "--yes", "node-3"])?;
        let cut_off = eventually_without_backoff(SETTLE_TIMEOUT, || {
            for to in ["a", "b"] {
                let ping = cluster.lab.ping("c", to, "blue")?.count(1).run()?;
                ensure!(
                    ping.received == 0,
                    "container c on node 3 can still reach {to}"
                );
            }
            Ok(())
        });
        report.check_result("node 3 is cut off", cut_off);
        eventually(SETTLE_TIMEOUT, || {
            for node in [1, 2] {
                cluster.check_stable_epoch(node, before + 1..)?;
            }
            Ok(())
        })
    })?;
    let ping = cluster.lab.ping("c", "a", "blue")?.run()?;
    report.check(
        "node 3 stays cut off",
        ping.received == 0,
        &format!("{} of {} ping replies", ping.received, ping.sent),
    );
    report.command(1, "overlay node ls");
    report.print(&cluster.overlay(1, &["node", "ls"])?);
    report.print("The demo restarts the agent on node 3.");
    cluster.agent_mut(3)?.start()?;
    let rejected = eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(3)?;
        ensure!(status["state"] == "evicted", "{status}");
        Ok(())
    });
    report.check_result("node 3 cannot rejoin with its old certificate", rejected);
    report.check(
        "the join token that node 3 knew was replaced",
        cluster.token(1, "worker")? != token,
        "",
    );
    for node in [1, 2] {
        let removed = eventually(SETTLE_TIMEOUT, || {
            cluster.check_healthy(node)?;
            let peers = cluster.json(node, &["peers"])?.to_string();
            ensure!(!peers.contains("node-3"), "{peers}");
            Ok(())
        });
        let label = format!("node {node} is healthy and has removed peer node-3");
        report.check_result(&label, removed);
    }
    Ok(())
}
