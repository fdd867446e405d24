//! Tests a host that fails over to a second uplink, or gets another address.
//!
//! Node 1 is the manager, in site 2. Nodes 2 and 3 share site 1, which has the same private subnet.
//! Node 2 also has a backup uplink like a PPPoE line: a device without Ethernet headers, a default
//! route without a gateway, and NAT.

use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use overlay_paths::traversal::Transport;
use overlay_tests::{
    cluster::{Cluster, node_name},
    ensure_invariant,
    lab::{
        Nat, Netns, SiteSpec, Spec, WIRE, eventually, tunnel,
        wire::{Capture, Direction},
    },
};

use super::fixture::{
    Pair, TIMEOUT, check_capture, connect, in_site, run, settle, wait_for_nat_routes, with_nodes,
};
use crate::encrypted_cluster::PAYLOAD;

/// Time within which traffic must resume after a change.
const RESUME_DEADLINE: Duration = Duration::from_secs(15);
const BACKUP: &str = "backup0";
const BACKUP_ADDRESS: &str = "192.168.8.2";
const FIRST_ADDRESS: &str = "192.168.1.10";
/// The manager's private address in its own site.
const SHARED_ADDRESS: &str = "192.168.1.20";
const FIRST_ROUTE: &str = "default via 192.168.1.254";

const ACROSS_NAT: Pair = pair(1, 2);
const ON_LAN: Pair = pair(3, 2);

const fn pair(from: u32, to: u32) -> Pair {
    Pair {
        from,
        to,
        network: "blue",
    }
}

fn host(cluster: &Cluster) -> Result<&Netns> {
    Ok(&cluster.lab.node(2)?.netns)
}

fn add_backup_uplink(cluster: &Cluster) -> Result<()> {
    let (host, wan) = (host(cluster)?, &cluster.lab.underlay.netns);
    tunnel::connect_tun([host, wan], BACKUP)?;
    let provider = "192.168.8.1";
    for (netns, own, peer) in [
        (host, BACKUP_ADDRESS, provider),
        (wan, provider, BACKUP_ADDRESS),
    ] {
        netns.ip(&format!("addr add {own} peer {peer} dev {BACKUP}"))?;
        netns.ip(&format!("link set {BACKUP} up"))?;
    }
    host.ip(&format!("route add default dev {BACKUP} metric 100"))?;
    for command in [
        "add table ip backup",
        "add chain ip backup postrouting { type nat hook postrouting priority 100 ; }",
        &format!("add rule ip backup postrouting ip saddr {BACKUP_ADDRESS} masquerade"),
    ] {
        wan.run("nft", command)?;
    }
    Ok(())
}

/// Runs `events` on a cluster that has traffic, and checks for cleartext and nonces throughout.
fn run_events(events: impl FnOnce(&Cluster) -> Result<()>) -> Result<()> {
    let sites = Spec::new()
        .site(SiteSpec::new(Nat::PortPreserving))
        .site(SiteSpec::new(Nat::OneToOne).subnet(1));
    let spec = with_nodes(sites, [in_site(2, 20), in_site(1, 10), in_site(1, 11)]);
    run(spec, |cluster| {
        add_backup_uplink(cluster)?;
        cluster.form(1, &[])?;
        let pairs = connect(cluster, "blue", &[1, 2, 3])?;
        wait_for_nat_routes(cluster, &pairs)?;
        settle(cluster, &pairs)?;
        let lan = cluster.lab.underlay.site(1)?.capture_host(10)?;
        let captures = [cluster.lab.capture()?, lan, capture_backup(cluster)?];
        events(cluster)?;
        for capture in captures {
            let readable = capture.stop()?.count_containing(PAYLOAD);
            ensure_invariant!(readable == 0, "the payload is on the wire unencrypted");
        }
        // Each relay thread keeps both namespaces alive until its own device is deleted.
        for netns in [host(cluster)?, &cluster.lab.underlay.netns] {
            netns.ip(&format!("link del {BACKUP}"))?;
        }
        Ok(())
    })
}

fn capture_backup(cluster: &Cluster) -> Result<Capture> {
    let capture = Capture::start(host(cluster)?, &[BACKUP.to_owned()], Direction::Both)?;
    Ok(capture.checking_nonces())
}

/// Runs one step of a test. A failure includes the step's start time, and all lines that the agents
/// have logged since then.
fn step(cluster: &Cluster, name: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let offsets = Vec::from_iter(cluster.agents.iter().map(|it| it.log_text().len()));
    let (started, wall) = (Instant::now(), UNIX_EPOCH.elapsed()?);
    work().with_context(|| {
        let minutes = wall.as_secs() / 60;
        let mut text = format!(
            "`{name}` started at {:02}:{:02}:{:02}.{:03} UTC, and failed after {:?}\n",
            minutes / 60 % 24,
            minutes % 60,
            wall.as_secs() % 60,
            wall.subsec_millis(),
            started.elapsed()
        );
        for (agent, offset) in cluster.agents.iter().zip(offsets) {
            text += &format!("--- log of agent {} during this step:\n", agent.node);
            text += agent.log_text().get(offset..).unwrap_or_default();
        }
        text
    })
}

/// Runs the `ip` commands on node 2. Its SAs must then use `address` or stop using it, and `pair`
/// must have traffic in time.
fn resumes_after(
    cluster: &Cluster,
    commands: &str,
    (address, is_used): (&str, bool),
    pair: Pair,
) -> Result<()> {
    step(cluster, commands, || {
        let (host, started) = (host(cluster)?, Instant::now());
        host.batch("ip", commands)?;
        eventually(RESUME_DEADLINE, || {
            let states = host.ip("xfrm state")?;
            let is_found = states.split_whitespace().any(|word| word == address);
            ensure!(is_found == is_used, "SAs with {address} exist: {is_found}");
            Ok(())
        })?;
        println!("the SAs follow `{commands}` after {:?}", started.elapsed());
        pair.wait_for_traffic(cluster, RESUME_DEADLINE.saturating_sub(started.elapsed()))?;
        for pair in pair.directions() {
            pair.transfer(cluster)?;
        }
        Ok(())
    })
}

fn flush_addresses() -> String {
    format!("addr flush dev {WIRE} scope global")
}

/// Returns the `ip` commands with which a DHCP client applies a lease.
fn lease(address: &str) -> String {
    format!("addr add {address}/24 dev {WIRE}\nroute add {FIRST_ROUTE}")
}

/// Gives node 2 a new address while no manager is reachable, and then the manager's address.
fn renew_leases_offline(cluster: &Cluster) -> Result<()> {
    let site = cluster.lab.underlay.site(1)?;
    site.set_offline(true)?;
    for address in ["192.168.1.30", SHARED_ADDRESS] {
        let renew = format!("{}\n{}", flush_addresses(), lease(address));
        resumes_after(cluster, &renew, (address, true), ON_LAN)?;
    }
    step(cluster, "end the outage", || {
        site.set_offline(false)?;
        ACROSS_NAT.wait_for_traffic(cluster, RESUME_DEADLINE)?;
        eventually(TIMEOUT, || {
            let listed = cluster.vtep_of(&node_name(2), 1)?;
            ensure!(listed.starts_with("fd"), "{listed} is not a placeholder");
            Ok(())
        })?;
        settle(cluster, &[ACROSS_NAT, ON_LAN])
    })
}

/// Leaves node 2 with a preferred default route that has no carrier. The status must explain that,
/// and its remedy must cause a failover.
fn lose_carrier(cluster: &Cluster) -> Result<()> {
    let host = host(cluster)?;
    // A veth device has no carrier while its peer is down.
    let commands = format!(
        "link add dead0 type veth peer name dead1\nlink set dead0 up\n\
         route add default dev dead0 metric 50\nroute del {FIRST_ROUTE}"
    );
    step(cluster, &commands, || {
        host.batch("ip", &commands)?;
        let problem = cluster
            .wait_for_problem(2, "uplink_no_carrier", TIMEOUT)?
            .to_string();
        let sysctl = "net/ipv4/conf/dead0/ignore_routes_with_linkdown";
        ensure!(
            problem.contains(BACKUP) && problem.contains(sysctl),
            "{problem}"
        );
        host.set_sysctl(sysctl, "1")?;
        ACROSS_NAT.wait_for_traffic(cluster, RESUME_DEADLINE)
    })
}

#[test]
fn traffic_follows_the_host_to_a_second_uplink_and_to_new_leases() -> Result<()> {
    run_events(|cluster| {
        let fail = format!("route del {FIRST_ROUTE}");
        resumes_after(cluster, &fail, (BACKUP_ADDRESS, true), ACROSS_NAT)?;
        let capture = capture_backup(cluster)?;
        ACROSS_NAT.transfer(cluster)?;
        check_capture(cluster, &capture.stop()?)?;
        ON_LAN.transfer(cluster)?;
        let route = cluster.route(2, 3)?;
        ensure!(route.transport == Transport::Esp, "on the LAN: {route:?}");
        cluster.create_network("later", &["--opt", "encrypted"])?;
        cluster.wait_for_network(2, "later")?;

        let restore = format!("route add {FIRST_ROUTE}");
        resumes_after(cluster, &restore, (BACKUP_ADDRESS, false), ACROSS_NAT)?;
        ON_LAN.transfer(cluster)?;
        renew_leases_offline(cluster)
    })
}

#[test]
#[ignore = "takes about two minutes: `cargo xtask test encrypted_nat --long`"]
fn traffic_resumes_after_a_lost_link_a_lost_address_and_a_lost_carrier() -> Result<()> {
    run_events(|cluster| {
        let link_down = format!("link set {WIRE} down");
        let link_up = format!("link set {WIRE} up\nroute add {FIRST_ROUTE}");
        for (fail, restore) in [
            (link_down, link_up),
            (flush_addresses(), lease(FIRST_ADDRESS)),
        ] {
            resumes_after(cluster, &fail, (BACKUP_ADDRESS, true), ACROSS_NAT)?;
            resumes_after(cluster, &restore, (BACKUP_ADDRESS, false), ACROSS_NAT)?;
            step(cluster, "return to the LAN", || {
                ON_LAN.wait_for_traffic(cluster, RESUME_DEADLINE)
            })?;
        }

        lose_carrier(cluster)?;
        let restore = format!("route add {FIRST_ROUTE}\nlink del dead0");
        resumes_after(cluster, &restore, (BACKUP_ADDRESS, false), ACROSS_NAT)?;
        settle(cluster, &[ACROSS_NAT, ON_LAN])
    })
}
