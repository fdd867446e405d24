//! Tests how packet drops are reported, both as drop events and by BPF programs that were built
//! with logging.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
    process::Command,
    time::Instant,
};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_ebpf::abi::{Direction, DropReason, program};
use overlay_kernel::bpf::Loader;
use overlay_tests::lab::{
    Lab, NetworkSpec, Node, NodeSpec, Spec, Watcher,
    command::{DEFAULT_TIMEOUT, run},
};

const VNI: u32 = 4097;

fn pair() -> Result<Lab> {
    Lab::new(
        Spec::new()
            .default_map_sizes()
            .network(NetworkSpec::plain("green", VNI))
            .node(NodeSpec::new().container("a", &["green"]))
            .node(NodeSpec::new().container("b", &["green"])),
    )
}

/// Causes an `UnknownNeighbour` drop by pinging an address that no endpoint has.
fn ping_unknown_address(lab: &Lab) -> Result<()> {
    let unknown = match lab.ip("b", "green")? {
        IpAddr::V4(ip) => Ipv4Addr::from(u32::from(ip) + 77).to_string(),
        ip => bail!("{ip} is not IPv4"),
    };
    let mut ping = lab.netns("a")?.command("ping");
    let output = run(ping.args(["-c1", "-W1", &unknown]), DEFAULT_TIMEOUT)?;
    ensure!(
        !output.status.success(),
        "{unknown} responded: {}",
        output.stdout
    );
    Ok(())
}

/// Replaces a node's BPF programs with the logging build, and returns the ID of `endpoint_tx`.
fn load_with_logging(node: &Node) -> Result<u32> {
    let path = std::env::var_os("OVERLAY_LOG_OBJECT")
        .context("OVERLAY_LOG_OBJECT is not set: run `cargo xtask test plain_log`")?;
    let object = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
    let load = || -> Result<u32> {
        let bpf = Loader::new(node.pins()).object(&object).load()?;
        bpf.program_id(program::ENDPOINT_TX).context("no program")
    };
    node.netns.enter(load)?
}

fn log_command(node: &Node) -> Result<Command> {
    let mut command = node.overlay()?;
    command.args(["dataplane", "log"]);
    Ok(command)
}

#[test]
fn drop_event_has_symbolic_names() -> Result<()> {
    let lab = pair()?;
    lab.node(1)?.apply(&lab.keyring)?;
    ping_unknown_address(&lab)?;
    let mut events = lab.node(1)?.overlay()?;
    events.args(["dataplane", "events", "--format", "json"]);
    let output = run(&mut events, DEFAULT_TIMEOUT)?;
    ensure!(output.status.success(), "{}", output.stderr);
    // Filter for ARP, because the container's IPv6 neighbour solicitations cause drops too.
    let event = output
        .stdout
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
        .find(|event| {
            event["reason"] == DropReason::UnknownNeighbour.name()
                && event["ether_type"] == "0x0806"
        })
        .with_context(|| format!("no such event in {}", output.stdout))?;
    ensure!(
        event["network"] == "green"
            && event["vni"] == VNI
            && event["direction"] == Direction::FromEndpoint.name(),
        "{event}"
    );
    Ok(())
}

#[test]
fn bpf_debug_log_shows_drops_and_stays_readable_across_program_reloads() -> Result<()> {
    let lab = pair()?;
    lab.apply()?;
    let node = lab.node(1)?;
    let failed = run(&mut log_command(node)?, DEFAULT_TIMEOUT)?;
    ensure!(
        failed.status.code() == Some(1) && failed.stderr.contains("cargo xtask build --log"),
        "{failed:?}"
    );

    let first = load_with_logging(node)?;
    lab.ping("a", "b", "green")?.expect_no_loss()?;
    let line = format!(
        "drop reason={} direction={} vni={VNI}",
        DropReason::UnknownNeighbour as u32,
        Direction::FromEndpoint as u32
    );
    ping_unknown_address(&lab)?;
    // The command that reads the BPF log first prints the unread messages from before its start.
    let log = Watcher::start(&mut log_command(node)?, &line)?;
    ensure!(
        load_with_logging(node)? == first,
        "an unchanged program was replaced"
    );
    let since = Instant::now();
    ping_unknown_address(&lab)?;
    log.wait_for_line(since, &[&line], DEFAULT_TIMEOUT)?;

    // When BPF programs without logging are loaded, the command that reads the log exits and
    // explains why.
    node.apply(&lab.keyring)?;
    log.wait_for_line(since, &["cargo xtask build --log"], DEFAULT_TIMEOUT)?;
    Ok(())
}
