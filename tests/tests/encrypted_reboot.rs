//! Tests that a host's traffic to containers never leaves unencrypted during or after a reboot.

use std::{
    net::UdpSocket,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    container_hosts::power,
    ensure_invariant,
    lab::{Netns, command, eventually, traffic::wait_for_source},
};

use crate::{
    plain_gateways::{attach_both, cluster},
    plain_unreachable_routes::{
        ALL_SUBNETS, OWNS_OPTIONS, RoutesUnit, route_owned_subnets, wait_for_unreachable_routes,
    },
};

const PAYLOAD: &[u8] = b"sent across a reboot";
/// The addresses of a container on the other host, of a service, and of hosts in a container's
/// owned subnets.
const DESTINATIONS: [&str; 5] = [
    "10.0.9.3",
    "fd00:9::3",
    "10.0.9.100",
    "10.20.0.5",
    "fd00:20::5",
];

/// Sends a datagram to each destination, from the current network namespace.
fn send_to_all(text: &[u8]) {
    for to in DESTINATIONS {
        let _unreachable =
            UdpSocket::bind("[::]:0").and_then(|socket| socket.send_to(text, (to, 9)));
    }
}

/// Simulates a reboot of node 1 without starting its agent. If the systemd unit `unit` is given, it
/// runs before the default routes are restored.
fn reboot(cluster: &mut Cluster, unit: Option<RoutesUnit>) -> Result<()> {
    if cluster.agent(1)?.is_running() {
        cluster.agent_mut(1)?.kill()?;
    }
    let host = &cluster.lab.node(1)?.netns;
    let routers = ["198.18.1.254", "2001:db8:0:1::ffff"];
    for router in routers {
        host.ip(&format!("route delete default via {router}"))?;
    }
    power::clear_volatile_state(cluster, 1)?;
    if let Some(unit) = unit {
        unit.run(cluster, 1)?;
    }
    for router in routers {
        host.ip(&format!("route add default via {router}"))?;
    }
    Ok(())
}

/// Configures `host` as the default router of `client`, as for containers on a bridge network.
fn forward_for(host: &Netns, client: &Netns) -> Result<()> {
    host.set_sysctl("net/ipv4/ip_forward", "1")?;
    host.ip(&format!(
        "link add lan up type veth peer name lan netns {}",
        client.name()
    ))?;
    host.ip("address add 203.0.113.1/24 dev lan")?;
    client.ip("link set lan up")?;
    client.ip("address add 203.0.113.2/24 dev lan")?;
    client.ip("route add default via 203.0.113.1")?;
    client.run("ping", "-c 1 -w 20 203.0.113.1").map(drop)
}

#[test]
fn no_cleartext_leaks_across_the_reboot_of_a_locked_manager() -> Result<()> {
    let mut cluster = cluster(&["--opt=encrypted", "--opt=gateway"])?;
    attach_both(&mut cluster, &OWNS_OPTIONS)?;
    cluster.overlay(
        1,
        &[
            "service",
            "create",
            "--network=blue",
            "--ip=10.0.9.100",
            "b",
        ],
    )?;
    cluster.overlay(1, &["endpoint", "attach", "blue", "--host"])?;
    route_owned_subnets(&cluster, 1)?;
    let unlock_key = cluster.overlay(1, &["autolock", "--quiet", "on"])?;

    let capture = cluster.lab.capture()?;
    let stop = Arc::new(AtomicBool::new(false));
    let (stopped, deadline) = (stop.clone(), Instant::now() + 10 * SETTLE_TIMEOUT);
    let sender = cluster.lab.node(1)?.netns.spawn(move || {
        while !stopped.load(Ordering::Relaxed) && Instant::now() < deadline {
            send_to_all(PAYLOAD);
            thread::sleep(Duration::from_millis(20));
        }
    })?;
    let rebooted = (|| {
        for unit in [RoutesUnit::Kubernetes, RoutesUnit::Packaged] {
            reboot(&mut cluster, Some(unit))?;
            let (host, client) = (&cluster.lab.node(1)?.netns, cluster.lab.netns("c")?);
            forward_for(host, client)?;
            host.enter(|| send_to_all(PAYLOAD))?;
            client.enter(|| send_to_all(PAYLOAD))?;
        }
        cluster.agent_mut(1)?.start()?;
        ensure!(
            cluster.status(1)?["state"] == "locked",
            "{}",
            cluster.diagnostics()
        );
        wait_for_unreachable_routes(&cluster, 1, &ALL_SUBNETS)?;
        command::capture_with_input(
            &mut cluster.command(1, &["unlock", "--key-file=-"])?,
            &unlock_key,
        )?;
        let (host, b) = (&cluster.lab.node(1)?.netns, cluster.lab.netns("b")?);
        eventually(SETTLE_TIMEOUT, || {
            wait_for_source(host, "10.0.9.3:80", b, "10.0.9.254")
        })?;
        wait_for_unreachable_routes(&cluster, 1, &ALL_SUBNETS)
    })();
    stop.store(true, Ordering::Relaxed);
    sender
        .join()
        .map_err(|_| anyhow!("the sender panicked"))??;
    rebooted?;
    let wire = capture.stop()?;
    wire.check_complete()?;
    ensure!(wire.esp_count() > 0, "{}", wire.summary());
    ensure_invariant!(
        wire.count_containing(PAYLOAD) == 0,
        "cleartext: {}",
        wire.summary()
    );

    // Control case: without the systemd unit, the capture sees a cleartext datagram for every
    // destination.
    reboot(&mut cluster, None)?;
    eventually(SETTLE_TIMEOUT, || {
        let capture = cluster.lab.capture()?;
        cluster.lab.node(1)?.netns.enter(|| send_to_all(PAYLOAD))?;
        let seen = capture.stop()?.count_containing(PAYLOAD);
        ensure!(seen >= DESTINATIONS.len() as u64, "{seen} datagrams");
        Ok(())
    })
}
