//! Tests how `overlay events` and `overlay capture` show dropped and delivered packets.

use std::{
    fs::{self, File},
    io::Read as _,
    os::unix::fs::PermissionsExt as _,
    process::{Child, Command},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::abi::DropReason;
use overlay_tests::{
    SharedFixture,
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    lab::{
        command::{BackgroundProcess, DEFAULT_TIMEOUT, send_signal},
        eventually,
    },
    one_cluster,
};
use pcap_file::pcapng::{Block, PcapNgReader};
use rustix::process::Signal;
use serde_json::Value;

const SUBNET: [&str; 2] = ["--subnet", "10.0.9.0/24"];
const UNUSED_IP: &str = "10.0.9.99";

fn cluster() -> Result<Cluster> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.create_connected_network("green", &SUBNET, &["a", "b"])?;
    Ok(cluster)
}

/// Causes an `UnknownNeighbour` drop by pinging an address that no endpoint has.
fn ping_unknown_address(cluster: &Cluster) -> Result<()> {
    let mut ping = cluster.lab.netns("a")?.command("ping");
    let output = ping.args(["-c1", "-W1", UNUSED_IP]).output()?;
    ensure!(!output.status.success(), "{UNUSED_IP} responded");
    Ok(())
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _killed = self.0.kill();
        let _reaped = self.0.wait();
    }
}

static CLUSTER: SharedFixture<Cluster> = SharedFixture::new(cluster);

one_cluster! {
    CLUSTER:
    drop_events_have_names_and_event_stream_survives_agent_restart,
    capture_contains_both_directions_and_drop_reasons,
}

fn drop_events_have_names_and_event_stream_survives_agent_restart(
    cluster: &mut Cluster,
) -> Result<()> {
    let lines = cluster.lab.directory().join("events");
    let filters = "--filter type=drop --filter network=green --filter protocol=arp --format json";
    let filters: Vec<&str> = filters.split(' ').collect();
    let mut follow: Command =
        cluster.command(1, &[&["events", "--follow"], &filters[..]].concat())?;
    let _follower = KillOnDrop(follow.stdout(File::create(&lines)?).spawn()?);
    let read_events = |count: usize| -> Result<Vec<Value>> {
        let text = fs::read_to_string(&lines)?;
        let events = text.lines().map(serde_json::from_str);
        let events = events.collect::<Result<Vec<Value>, _>>()?;
        ensure!(events.len() >= count, "{count} events are not in {text}");
        Ok(events)
    };
    ping_unknown_address(cluster)?;
    let before = eventually(SETTLE_TIMEOUT, || read_events(1))?;
    let event = &before[0];
    let attributes = &event["attributes"];
    ensure!(
        event["kind"] == "drop"
            && event["name"] == DropReason::UnknownNeighbour.name()
            && attributes["network"] == "green"
            && attributes["direction"] == "FromEndpoint"
            && attributes["source"]
                .as_str()
                .is_some_and(|mac| mac.starts_with("02:42:"))
            && event["time"]
                .as_str()
                .is_some_and(|time| time.starts_with("20")),
        "{event}"
    );

    let agent = cluster.agent_mut(1)?;
    agent.kill()?;
    agent.start()?;
    let before = eventually(SETTLE_TIMEOUT, || read_events(1))?;
    eventually(SETTLE_TIMEOUT, || {
        ping_unknown_address(cluster)?;
        read_events(before.len() + 1).map(drop)
    })?;
    let unknown = cluster.expect_failure(1, &["events", "--filter", "colour=red"])?;
    ensure!(
        unknown.0 == 2 && unknown.1.contains("network"),
        "{unknown:?}"
    );
    Ok(())
}

/// Returns the timestamp, data and comment of each packet in a pcapng file.
fn read_packets(file: &std::path::Path) -> Result<Vec<(Duration, Vec<u8>, String)>> {
    let mut bytes = Vec::new();
    File::open(file)?.read_to_end(&mut bytes)?;
    let mut reader = PcapNgReader::new(&bytes[..])?;
    let mut packets = Vec::new();
    while let Some(block) = reader.next_block() {
        let (block, _) = block?;
        if let Block::EnhancedPacket(packet) = block {
            let comment = format!("{:?}", packet.options);
            packets.push((packet.timestamp, packet.data.to_vec(), comment));
        }
    }
    Ok(packets)
}

fn capture_contains_both_directions_and_drop_reasons(cluster: &mut Cluster) -> Result<()> {
    let file = cluster.lab.directory().join("green.pcapng");
    let out = file.to_str().context("a path")?;
    let mut capture =
        BackgroundProcess::spawn(&mut cluster.command(1, &["capture", "green", "--out", out])?)?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(file.exists(), "the capture has not started");
        Ok(())
    })?;
    let mode = fs::metadata(&file)?.permissions().mode();
    ensure!(mode & 0o7777 == 0o600, "{mode:o}");
    let payload = [0x5a; 16];
    eventually(SETTLE_TIMEOUT, || {
        let mut ping = cluster.lab.netns("a")?.command("ping");
        let address = cluster.lab.ip("b", "green")?.to_string();
        let output = ping.args(["-c1", "-W1", "-p5a", &address]).output()?;
        ensure!(output.status.success(), "no echo reply");
        ping_unknown_address(cluster)?;
        let packets = read_packets(&file)?;
        let pings = packets
            .iter()
            .filter(|(_, bytes, _)| bytes.ends_with(&payload));
        // The capture must contain both the request and the reply, although the overlay delivers
        // the reply without passing through the host-side interface.
        ensure!(pings.count() >= 2, "{} packets", packets.len());
        let unanswered = packets.iter().filter(|(_, bytes, _)| {
            bytes.get(12..14) == Some(&[8, 6]) && bytes.get(38..42) == Some(&[10, 0, 9, 99])
        });
        let comments: Vec<_> = unanswered.map(|(_, _, comment)| comment).collect();
        let reason = |comment: &&String| comment.contains("UnknownNeighbour");
        ensure!(comments.iter().any(reason), "{comments:?}");
        let times: Vec<_> = packets.iter().map(|(time, ..)| *time).collect();
        ensure!(times.is_sorted(), "{times:?}");
        Ok(())
    })?;
    ensure!(capture.is_running()?, "the capture has exited");

    let (status, reason) = cluster.expect_failure(1, &["capture", "green", "--out", "-"])?;
    ensure!(
        status == 1 && reason.contains("another"),
        "{status}: {reason}"
    );
    send_signal(capture.pid(), Signal::INT)?;
    let finished = capture.wait(DEFAULT_TIMEOUT)?;
    ensure!(finished.status.success(), "{}", finished.stderr);
    ensure!(
        finished.stderr.contains("packets in network green"),
        "{}",
        finished.stderr
    );

    let (status, reason) = cluster.expect_failure(1, &["capture", "green", "--out", out])?;
    ensure!(
        status == 2 && reason.contains("not overwritten"),
        "{status}: {reason}"
    );
    let (status, reason) = cluster.expect_failure(1, &["capture", "red", "--out", "-"])?;
    ensure!(
        status == 1 && reason.contains("network red does not exist"),
        "{status}: {reason}"
    );
    let counted =
        BackgroundProcess::spawn(&mut cluster.command(1, &["capture", "green", "-c1", "-o-"])?)?;
    eventually(SETTLE_TIMEOUT, || ping_unknown_address(cluster))?;
    let counted = counted.wait(SETTLE_TIMEOUT)?;
    ensure!(
        counted.stderr.starts_with("overlay: captured 1 packet in"),
        "{}",
        counted.stderr
    );
    Ok(())
}
