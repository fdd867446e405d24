//! Changes how the managers reach etcd: its members, addresses, certificates and users.

use std::{fs, net::Ipv4Addr, process::Command};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    etcd::{ADDRESS, DEFAULT_PREFIX, Etcd, HOST_NAME, Version, arguments, location},
    lab::{command::BackgroundProcess, eventually},
};

use super::{
    NETWORK, Traffic, changes::Changes, check_accepts_changes, start, wait_for_networks,
    wait_for_store,
};

#[test]
#[ignore = "starts a three-member etcd cluster: run with --long"]
fn first_endpoint_may_be_down_frozen_or_without_a_quorum() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    let mut etcd = Etcd::up(&cluster.lab, Version::V3_5, 3)?;

    etcd.kill_member(0);
    // The URLs after the first one need no scheme.
    let urls = etcd.urls().replace(",https://", ",");
    let place = location(&urls, "/first", &etcd.client);
    cluster.form(2, &arguments(&["--store"], &place))?;
    etcd.start()?;

    etcd.set_member_frozen(0, true)?;
    let place = etcd.location("/second");
    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(1, &arguments(&["store", "move"], &place))
    })?;
    wait_for_store(&cluster, 2, Some("/second"))?;
    check_accepts_changes(&cluster, 2, "frozen")?;
    cluster.create_connected_network(NETWORK, &[], &["a", "b"])?;
    etcd.set_member_frozen(0, false)?;
    etcd.start()?;

    // After a restart, the managers use the first endpoint again.
    for node in [1, 2] {
        cluster.agent_mut(node)?.stop()?;
        cluster.agent_mut(node)?.start()?;
        check_accepts_changes(&cluster, node, &format!("restarted-{node}"))?;
    }
    let traffic = Traffic::start(&cluster, "a", "b")?;
    let mut changes = Changes::start(&cluster, 1, "isolated")?;
    changes.wait_for_more(3)?;
    etcd.isolate_member(0)?;
    changes.wait_for_more(10)?;
    wait_for_networks(&cluster, 2, &changes.stop())?;
    for node in [1, 2] {
        let log = cluster.agent(node)?.log_text();
        ensure!(!log.contains("rolled back"), "{log}");
    }
    traffic.expect_no_loss(&cluster)
}

#[test]
#[ignore = "restarts etcd: run with --long"]
fn managers_use_renewed_certificates_without_a_restart() -> Result<()> {
    let (cluster, mut etcd, _) = start(&["a", "b"], 2, Version::V3_4)?;
    etcd.renew_certificates()?;
    check_accepts_changes(&cluster, 1, "first")?;
    check_accepts_changes(&cluster, 2, "second")
}

#[test]
#[ignore = "waits for connection timeouts: run with --long"]
fn manager_follows_the_name_of_etcd_to_a_new_address() -> Result<()> {
    const OLD_ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 201);
    let mut cluster = Cluster::new(spec_with_containers(&["a"]))?;
    let etcd = Etcd::up(&cluster.lab, Version::V3_5, 1)?;
    cluster.lab.underlay.add_switch_address(OLD_ADDRESS)?;

    let hosts = cluster.lab.directory().join("hosts");
    fs::write(&hosts, format!("{OLD_ADDRESS} {HOST_NAME}\n"))?;
    let script = "mount --bind \"$0\" /etc/hosts && exec sleep infinity";
    let mut unshare = Command::new("unshare");
    unshare.args(["--mount", "--propagation=slave", "sh", "-c", script]);
    let host = BackgroundProcess::spawn(unshare.arg(&hosts))?;
    eventually(SETTLE_TIMEOUT, || {
        let seen = fs::read_to_string(format!("/proc/{}/root/etc/hosts", host.pid()))?;
        ensure!(seen.contains(HOST_NAME), "the hosts file is not mounted");
        Ok(())
    })?;
    let agent = cluster.agent_mut(1)?;
    let config = fs::read_to_string(agent.config_path())?;
    fs::write(
        agent.config_path(),
        format!("docker.enabled = false\n{config}"),
    )?;
    agent.set_host(host.pid());
    let place = location(
        &format!("https://{HOST_NAME}"),
        DEFAULT_PREFIX,
        &etcd.client,
    );
    cluster.form(1, &arguments(&["--store"], &place))?;

    // The open connection is not reset, as when a host loses power.
    cluster.block_traffic(&format!("ip daddr {OLD_ADDRESS}"))?;
    cluster.wait_for_remedy(1, "store_unavailable")?;
    fs::write(&hosts, format!("{ADDRESS} {HOST_NAME}\n"))?;
    check_accepts_changes(&cluster, 1, "moved")
}

#[test]
#[ignore = "waits for connection timeouts: run with --long"]
fn managers_follow_etcd_when_its_old_address_is_gone() -> Result<()> {
    let (mut cluster, etcd, _) = start(&["a", "b", "c"], 2, Version::V3_5)?;
    let traffic = Traffic::start(&cluster, "a", "c")?;
    let (right, empty) = (
        etcd.second_location(DEFAULT_PREFIX),
        etcd.second_location("/empty"),
    );
    let follow = arguments(&["store", "move"], &right);

    let old = Etcd::first_port_match();
    cluster.block_traffic(&format!("ip saddr {} {old}", cluster.address(1)?))?;
    let (_, stderr) = cluster.expect_failure(1, &follow)?;
    ensure!(stderr.contains("node-2 still can"), "{stderr}");
    cluster.unblock_traffic()?;

    cluster.block_traffic(&old)?;
    cluster.wait_for_remedy(2, "store_unavailable")?;
    let (_, stderr) = cluster.expect_failure(1, &arguments(&["store", "move"], &empty))?;
    ensure!(stderr.contains("the prefix is empty"), "{stderr}");
    cluster.overlay(1, &follow)?;
    check_accepts_changes(&cluster, 2, "followed")?;

    for node in [1, 2] {
        cluster.agent_mut(node)?.kill()?;
    }
    for node in [1, 2] {
        cluster.agent_mut(node)?.start()?;
    }
    check_accepts_changes(&cluster, 1, "restarted")?;
    wait_for_networks(&cluster, 3, &["followed".into(), "restarted".into()])?;
    traffic.expect_no_loss(&cluster)
}

#[test]
#[ignore = "starts two clusters: run with --long"]
fn role_from_the_manual_is_sufficient_and_a_read_only_role_is_refused() -> Result<()> {
    for version in [Version::V3_4, Version::V3_5] {
        let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
        let etcd = Etcd::up(&cluster.lab, version, 1)?;
        let place = |user, access| -> Result<_> {
            let files = etcd.add_user(user, access, DEFAULT_PREFIX)?;
            Ok(location(&etcd.urls(), DEFAULT_PREFIX, &files))
        };
        let (reader, writer) = (place("reader", "read")?, place("overlay", "readwrite")?);
        etcd.enable_authentication()?;

        cluster.agent_mut(1)?.start()?;
        let refused = cluster.init(1, &arguments(&["--store"], &reader));
        let error = refused.err().context("a read-only role is accepted")?;
        ensure!(error.to_string().contains("denied access"), "{error}");
        cluster.agent_mut(1)?.stop()?;

        cluster.form(2, &arguments(&["--store"], &writer))?;
        check_accepts_changes(&cluster, 2, "created")?;
        cluster.overlay(1, &["node", "demote", "node-2"])?;
        check_accepts_changes(&cluster, 1, "demoted")?;
        cluster.wait_until_healthy()?;
    }
    Ok(())
}
