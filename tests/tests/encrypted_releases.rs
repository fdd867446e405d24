//! Tests that this release takes over the previous release's kernel state without interrupting
//! encrypted traffic.

use std::{thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::previous_release,
    lab::{
        Family, Lab, NetworkSpec, NodeSpec, Spec,
        checks::{self, MARKER},
        overlay_binary,
        traffic::{Stream, UdpEcho},
    },
};

#[test]
fn upgrade_under_encrypted_traffic_loses_no_packets() -> Result<()> {
    upgrade_under_traffic(Spec::new().default_map_sizes())?;
    upgrade_under_traffic(
        Spec::new()
            .default_map_sizes()
            .setting("esp_in_udp_port", 4500),
    )
    .context("ESP in UDP")
}

fn upgrade_under_traffic(spec: Spec) -> Result<()> {
    let (old, new) = (
        previous_release().context("no OVERLAY_PREVIOUS_BIN")?,
        overlay_binary()?,
    );
    let node = || NodeSpec::new().family(Family::V4);
    let mut lab = Lab::new(
        spec.lanes(8)
            .network(NetworkSpec::encrypted("blue", 4096))
            .node(node().container("a", &["blue"]))
            .node(node().container("b", &["blue"])),
    )?;
    for node in &mut lab.nodes {
        node.release.clone_from(&old);
    }
    lab.apply()?;
    let capture = lab.capture()?;
    let echo = UdpEcho::start(lab.netns("b")?, lab.ip("b", "blue")?, 7)?;
    let stream = Stream::start(lab.netns("a")?, echo.address, 50, 300, MARKER)?;
    let updates = |lab: &mut Lab| -> Result<()> {
        for index in [1, 2] {
            lab.node_mut(index)?.release.clone_from(&new);
            let applied = lab.node(index)?.apply(&lab.keyring)?;
            ensure!(
                !applied.stdout.contains("no encrypted transmission"),
                "node {index} closed the peer: {applied:?}"
            );
            thread::sleep(Duration::from_millis(300));
        }
        Ok(())
    };
    let updated = updates(&mut lab);
    let result = stream.stop()?;
    updated?;
    result
        .expect_no_loss()
        .with_context(|| checks::drop_summary(&lab))?;
    let wire = capture.stop()?;
    overlay_tests::ensure_invariant!(
        wire.vxlan_count(4096) == 0 && wire.count_containing(MARKER) == 0,
        "cleartext on the wire: {}",
        wire.summary()
    );
    Ok(())
}
