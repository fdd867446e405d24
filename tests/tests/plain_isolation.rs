//! Tests isolation between the containers of different networks, and between the agent and
//! unprivileged local users.

use std::{net::UdpSocket, os::unix::process::CommandExt as _, process::Command};

use anyhow::{Result, ensure};
use overlay_ebpf::abi::{Direction, DropReason};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, spec_with_containers},
    ensure_invariant,
    hostile::DropCounts,
    lab::{NodeSpec, Spec, command, eventually, format_mac, traffic::UdpSink},
};

#[test]
fn a_container_cannot_reach_another_network_even_with_its_addresses() -> Result<()> {
    let node = NodeSpec::new().container("a", &[]).container("near", &[]);
    let spec = Spec::new()
        .node(node)
        .node(NodeSpec::new().container("far", &[]));
    let mut cluster = Cluster::up(spec)?;
    cluster.create_connected_network("red", &["--subnet=10.0.8.0/24"], &["near", "far"])?;
    cluster.create_connected_network("green", &["--subnet=10.0.7.0/24"], &["a"])?;
    let (lab, a) = (&cluster.lab, cluster.lab.netns("a")?);
    for (target, neighbour) in [("near", "far"), ("far", "near")] {
        let address = lab.ip(target, "red")?;
        let mac = format_mac(lab.container(target)?.attachment("red")?.mac);
        a.ip(&format!("route add {address} dev eth0"))?;
        a.ip(&format!("neigh add {address} lladdr {mac} dev eth0"))?;
        let sink = UdpSink::start(lab.netns(target)?, 9, "eth0", &[])?;
        let before = DropCounts::read(lab.node(1)?)?;
        for sender in ["a", neighbour] {
            let send = || UdpSocket::bind("0.0.0.0:0")?.send_to(sender.as_bytes(), (address, 9));
            lab.netns(sender)?.enter(send)??;
        }
        eventually(SETTLE_TIMEOUT, || {
            ensure!(!sink.received().is_empty(), "{target} receives nothing");
            let drops = DropCounts::read(lab.node(1)?)?.since(&before);
            drops.check_at_least(1, DropReason::UnknownDestination, Direction::FromEndpoint)
        })?;
        ensure_invariant!(
            sink.received().iter().all(|it| it.payload != b"a"),
            "{target} is reached from another network"
        );
    }
    Ok(())
}

#[test]
fn unprivileged_user_cannot_access_manager_state_or_maps() -> Result<()> {
    const NOBODY: u32 = 65534;
    let mut cluster = Cluster::up(spec_with_containers(&["a"]))?;
    cluster.create_connected_network("green", &[], &["a"])?;
    let state = cluster.agent(1)?.state_dir();
    // Make the lab's directory accessible to all users. It would otherwise block the unprivileged
    // user regardless of the permissions that the agent sets.
    command::capture(
        Command::new("chmod").arg("755").args(state.parent()),
        COMMAND_TIMEOUT,
    )?;
    for directory in [&state, cluster.lab.node(1)?.pins()] {
        let accessible = |user| -> Result<String> {
            let mut find = Command::new("find");
            find.arg(directory).uid(user).gid(user).current_dir("/");
            find.args("( -writable -o -type f -readable )".split(' '));
            Ok(command::run(&mut find, COMMAND_TIMEOUT)?.stdout)
        };
        ensure!(accessible(0)?.lines().count() > 3, "root finds no files");
        let files = accessible(NOBODY)?;
        ensure!(files.is_empty(), "any user has access to:\n{files}");
    }
    Ok(())
}
