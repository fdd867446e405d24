//! Tests network policies on an encrypted network, whose frames arrive through `decrypted_rx`.

use anyhow::{Result, ensure};
use overlay_tests::{cluster::SETTLE_TIMEOUT, ensure_invariant, lab::eventually};

use crate::plain_policies::{
    fixture::PolicyFixture,
    open_connections::{OpenConnections, PAYLOAD},
    probes,
};

#[test]
fn policies_apply_to_decrypted_frames_across_a_key_rotation() -> Result<()> {
    let fixture = PolicyFixture::start(&["--opt=encrypted"], &[])?;
    let cluster = &fixture.cluster;
    fixture.run("keys policy --grace 1s")?;
    let capture = cluster.lab.capture()?;
    let connections = OpenConnections::isolate(&fixture)?;

    let epoch = cluster.epoch(1)? + 1;
    fixture.run("keys rotate --wait")?;
    eventually(SETTLE_TIMEOUT, || {
        (1..=2).try_for_each(|node| cluster.check_stable_epoch(node, epoch..))
    })?;
    probes::check(&fixture.only_web_probes()?)?;
    connections.finish()?;

    let wire = capture.stop()?;
    wire.check_complete()?;
    ensure!(wire.esp_count() > 100, "{}", wire.summary());
    ensure_invariant!(
        wire.count_containing(PAYLOAD) == 0,
        "the payload is on the wire unencrypted"
    );
    Ok(())
}
