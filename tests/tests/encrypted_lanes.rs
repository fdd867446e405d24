//! Tests that TCP and non-TCP traffic use separate SA lanes (parallel SAs to one peer), and arrive
//! on separate xfrm interfaces after decryption.

use anyhow::{Result, ensure};
use overlay_dataplane::objects::{DATAGRAM_DEVICE, XFRM_DEVICE};
use overlay_tests::{
    hostile::{AttackFixture, faults},
    lab::{
        Family, Lab, NetworkSpec, NodeSpec, Spec, checks,
        wire::{Capture, Direction},
    },
};

/// Only GRO produces a packet of this many bytes.
const MIN_MERGED_LEN: usize = 2000;

/// Runs `work`, and returns the length of the longest packet that node 2 received on its xfrm
/// interface with GRO and on its xfrm interface without GRO.
fn longest_packets(lab: &Lab, work: impl FnOnce() -> Result<()>) -> Result<(usize, usize)> {
    let netns = &lab.node(2)?.netns;
    let capture = |device: &str| Capture::start(netns, &[device.to_owned()], Direction::Received);
    let (with, without) = (capture(XFRM_DEVICE)?, capture(DATAGRAM_DEVICE)?);
    work()?;
    Ok((
        with.stop()?.max_frame_len(),
        without.stop()?.max_frame_len(),
    ))
}

#[test]
fn only_tcp_goes_through_gro_after_decryption() -> Result<()> {
    let lab = Lab::up(
        Spec::new()
            .lanes(8)
            .network(NetworkSpec::encrypted("blue", 4096))
            .node(NodeSpec::new().container("a", &["blue"]))
            .node(NodeSpec::new().container("b", &["blue"])),
    )?;
    let features = lab
        .node(2)?
        .netns
        .run("ethtool", &format!("-k {DATAGRAM_DEVICE}"))?;
    ensure!(
        features.contains("generic-receive-offload: off"),
        "{features}"
    );
    let ping = longest_packets(&lab, || lab.wait_for_ping("a", "b", "blue"))?;
    ensure!(matches!(ping, (0, 1..)), "{ping:?}");
    // A connection starts on the express lane, which has no GRO either.
    let tcp = longest_packets(&lab, || {
        checks::segments_are_coalesced(&lab, "a", "b", "blue")
    })?;
    ensure!(
        matches!(tcp, (MIN_MERGED_LEN.., 1..MIN_MERGED_LEN)),
        "{tcp:?}"
    );
    Ok(())
}

#[test]
fn datagrams_are_not_delivered_without_their_xfrm_interface_or_bpf_program() -> Result<()> {
    let mut fixture = AttackFixture::start(Family::V4)?;
    let nothing_arrives = |fixture: &AttackFixture| {
        // The kernel detaches a BPF program shortly after its pin is removed.
        std::thread::sleep(std::time::Duration::from_secs(1));
        let ping = fixture.lab.ping("b", "a", "blue")?.run()?;
        ensure!(ping.received == 0, "{}", ping.output);
        Ok(())
    };
    fixture.inject_fault("interface", |fixture| {
        faults::delete_device(fixture.lab.node(1)?, DATAGRAM_DEVICE)?;
        nothing_arrives(fixture)
    });
    fixture.inject_fault("program", |fixture| {
        let node = fixture.lab.node(1)?;
        if !faults::unpin(node, "decrypted_rx")? {
            node.netns
                .run("tc", &format!("filter del dev {DATAGRAM_DEVICE} ingress"))?;
        }
        nothing_arrives(fixture)
    });
    fixture.finish()
}
