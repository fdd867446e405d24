//! A fixture that injects faults into two nodes under traffic and repairs them, while a capture
//! checks the underlay for cleartext.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};

use super::{MARKER, MarkerTraffic};
use crate::{
    ensure_invariant,
    lab::{
        Family, Lab, NetworkSpec, NodeSpec, Spec,
        wire::{Capture, CapturedFrames, FrameKind},
    },
};

/// The VNI of the fixture's encrypted network.
pub const VNI: u32 = 4096;
const NETWORK: &str = "blue";

/// Time limit for traffic to resume after a repair, long enough for an emulated machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a spec for two nodes with an encrypted network between containers `a` and `b`. The spec
/// has five SA lanes (parallel SAs), so that light flows get a lane in addition to the TCP
/// lanes. Older kernels have the flowtable on `lo`.
fn two_node_spec(family: Family) -> Spec {
    let node = || NodeSpec::new().family(family);
    Spec::new()
        .network(NetworkSpec::encrypted(NETWORK, VNI))
        .node(node().container("a", &[NETWORK]))
        .node(node().container("b", &[NETWORK]))
        .lanes(5)
        .setting("loopback_flowtable", "on")
}

/// Fails if the capture contains unencrypted VXLAN, IP fragments or the plaintext marker, or if the
/// capture is incomplete.
pub fn check_no_cleartext(wire: &CapturedFrames) -> Result<()> {
    let vxlan = wire.count(|kind| matches!(kind, FrameKind::Vxlan(_)));
    let fragments = wire.count(|kind| matches!(kind, FrameKind::Fragment { .. }));
    let markers = wire.count_containing(MARKER);
    ensure_invariant!(
        (vxlan, fragments, markers) == (0, 0, 0),
        "cleartext leak: {vxlan} VXLAN frames, {fragments} fragments, {markers} frames with the plaintext:\n{}{}",
        wire.summary(),
        describe_leaks(wire)
    );
    wire.check_complete().map(drop)
}

/// Describes the first four frames that contain the plaintext marker.
fn describe_leaks(wire: &CapturedFrames) -> String {
    wire.frames()
        .filter_map(|frame| {
            let at = frame
                .bytes
                .windows(MARKER.len())
                .position(|bytes| bytes == MARKER)?;
            Some(format!(
                "{} at {} ms on {}, {} bytes, plaintext from {at}: {:02x?}\n",
                frame.kind(),
                frame.at.as_millis(),
                frame.device,
                frame.bytes.len(),
                &frame.bytes[..frame.bytes.len().min(130)]
            ))
        })
        .take(4)
        .collect()
}

/// Two nodes with running traffic, and the failures that fault injection has found so far.
#[derive(Debug)]
pub struct AttackFixture {
    // Declared first, so that it is dropped before the lab whose namespaces its threads use.
    pub traffic: MarkerTraffic,
    pub lab: Lab,
    /// The nodes on which the next repair must reapply the data plane.
    damaged_nodes: BTreeSet<u32>,
    failures: Vec<String>,
}

impl AttackFixture {
    /// Sets up both nodes and waits until traffic flows.
    pub fn start(family: Family) -> Result<Self> {
        let fixture = Self::from_lab(Lab::up(two_node_spec(family))?)?;
        fixture.wait_for_traffic()?;
        Ok(fixture)
    }

    /// Like [`AttackFixture::start`], but does not apply the data planes.
    pub fn prepare(family: Family) -> Result<Self> {
        Self::from_lab(Lab::new(two_node_spec(family))?)
    }

    /// Like [`AttackFixture::prepare`], but uses an existing lab. The lab must have containers `a`
    /// and `b` in the network `blue`.
    pub fn from_lab(lab: Lab) -> Result<Self> {
        Ok(Self {
            traffic: MarkerTraffic::start(&lab, "a", "b", NETWORK)?,
            lab,
            damaged_nodes: BTreeSet::new(),
            failures: Vec::new(),
        })
    }

    /// Pauses the traffic and stops `capture`, so that it can drain completely.
    pub fn stop_capture(&self, capture: Capture) -> Result<CapturedFrames> {
        self.traffic.while_paused(|| capture.stop())
    }

    /// Waits until all UDP flows and the TCP flow deliver data.
    pub fn wait_for_traffic(&self) -> Result<()> {
        self.traffic
            .wait_for_udp(RECOVERY_TIMEOUT)
            .and_then(|()| self.traffic.wait_for_tcp(RECOVERY_TIMEOUT))
            .map_err(|error| {
                let drops: Vec<String> = self
                    .lab
                    .nodes
                    .iter()
                    .map(|node| node.drop_summary())
                    .collect();
                error.context(drops.join("\n"))
            })
    }

    /// Injects a fault under traffic, then repairs node 1 and any node passed to
    /// [`AttackFixture::mark_damaged`].
    ///
    /// No cleartext may appear on the underlay, and traffic must resume. Failures are collected for
    /// [`AttackFixture::finish`], so that one failure does not hide others.
    pub fn inject_fault(&mut self, name: &str, fault: impl FnOnce(&mut Self) -> Result<()>) {
        eprintln!("injecting fault: {name}");
        if let Err(error) = self.try_inject_fault(fault) {
            eprintln!("  failed: {error:#}");
            self.failures.push(format!("{name}: {error:#}"));
        }
    }

    fn try_inject_fault(&mut self, fault: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let capture = self.lab.capture()?;
        self.mark_damaged(1);
        let injected = fault(self).context("inject the fault");
        self.traffic.wait_until_sent()?;
        let repaired = self.repair().context("repair");
        let recovered = self.wait_for_traffic();
        let wire = self.stop_capture(capture)?;
        check_no_cleartext(&wire)?;
        injected?;
        repaired?;
        recovered?;
        ensure!(wire.esp_count() > 0, "no ESP: {}", wire.summary());
        Ok(())
    }

    /// Makes the next repair reapply the data plane of `node`.
    pub fn mark_damaged(&mut self, node: u32) {
        self.damaged_nodes.insert(node);
    }

    /// Applies the data plane again on the damaged nodes.
    ///
    /// A lost SA cannot be reinstalled, because its nonces have been used or its replay window is
    /// lost. An SA whose record is missing from the BPF maps cannot be reused either. In these
    /// cases `apply` must report the reason, and the repair installs new keys.
    pub fn repair(&mut self) -> Result<()> {
        let mut needs_rekey = false;
        let damaged = std::mem::take(&mut self.damaged_nodes);
        for node in self
            .lab
            .nodes
            .iter()
            .filter(|node| damaged.contains(&node.index))
        {
            let applied = node.try_apply(&self.lab.keyring)?;
            match applied.status {
                0 => {}
                1 => {
                    const LOST_SA_MESSAGES: [&str; 3] = [
                        "reuse nonces",
                        "allow replayed packets",
                        "no record of installing its key",
                    ];
                    ensure!(
                        applied.stderr.contains("closed:")
                            && LOST_SA_MESSAGES
                                .iter()
                                .any(|message| applied.stderr.contains(message)),
                        "node {} stays closed for another reason: {}{}",
                        node.index,
                        applied.stderr,
                        applied.stdout
                    );
                    needs_rekey = true;
                }
                status => bail!("apply exited with {status}: {}", applied.stderr),
            }
        }
        if needs_rekey {
            self.rekey()?;
            self.damaged_nodes.clear();
            self.lab.apply()?;
        }
        Ok(())
    }

    /// Replaces all keys with new keys in the next slot. The change takes effect when the data
    /// planes are next applied.
    pub fn rekey(&mut self) -> Result<()> {
        self.lab.replace_keys()?;
        self.damaged_nodes.extend([1, 2]);
        Ok(())
    }

    /// Fails with a list of all collected failures if there are any.
    pub fn finish(&self) -> Result<()> {
        ensure!(
            self.failures.is_empty(),
            "{} failures:\n{}",
            self.failures.len(),
            self.failures.join("\n")
        );
        Ok(())
    }
}
