//! TCP and all else have lanes of their own, and interfaces of their own behind IPsec.

use anyhow::{Result, ensure};
use overlay_core::dataplane::objects::{DATAGRAM_DEVICE, XFRM_DEVICE};
use overlay_tests::{
    hostile::{AttackFixture, faults},
    lab::{
        Family, Lab, NetworkSpec, NodeSpec, Spec, checks,
        wire::{Capture, Direction},
    },
};

/// Whether something appears on the interface with GRO, and on that without.
fn used(lab: &Lab, work: impl FnOnce() -> Result<()>) -> Result<(bool, bool)> {
    let netns = &lab.node(2)?.netns;
    let capture = |device: &str| Capture::start(netns, &[device.to_owned()], Direction::Received);
    let (with, without) = (capture(XFRM_DEVICE)?, capture(DATAGRAM_DEVICE)?);
    work()?;
    Ok((
        with.stop()?.max_frame_len() > 0,
        without.stop()?.max_frame_len() > 0,
    ))
}

#[test]
fn only_tcp_passes_gro_behind_esp() -> Result<()> {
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
    ensure!(used(&lab, || lab.wait_for_ping("a", "b", "blue"))? == (false, true));
    ensure!(
        used(&lab, || checks::segments_are_coalesced(
            &lab, "a", "b", "blue"
        ))? == (true, false)
    );
    Ok(())
}

#[test]
fn datagrams_reach_nobody_past_their_interface_or_its_program() -> Result<()> {
    let mut siege = AttackFixture::start(Family::V4)?;
    let nothing_arrives = |siege: &AttackFixture| {
        // The kernel lets go of a program a moment after its pin.
        std::thread::sleep(std::time::Duration::from_secs(1));
        let ping = siege.lab.ping("b", "a", "blue")?.run()?;
        ensure!(ping.received == 0, "{}", ping.output);
        Ok(())
    };
    siege.inject_fault("interface", |siege| {
        faults::delete_device(siege.lab.node(1)?, DATAGRAM_DEVICE)?;
        nothing_arrives(siege)
    });
    siege.inject_fault("program", |siege| {
        let node = siege.lab.node(1)?;
        if !faults::unpin(node, "decrypted_rx")? {
            node.netns
                .run("tc", &format!("filter del dev {DATAGRAM_DEVICE} ingress"))?;
        }
        nothing_arrives(siege)
    });
    siege.finish()
}
