//! A pair of nodes under traffic, damaged and repaired while a capture watches the wire.

use std::{collections::BTreeSet, thread, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};

use super::{MARKER, MarkerTraffic};
use crate::{
    ensure_invariant,
    lab::{
        Family, Lab, NetworkSpec, NodeSpec, Spec, Transmit,
        wire::{Capture, CapturedFrames, FrameKind},
    },
};

/// The encrypted network.
pub const VNI: u32 = 4096;
const NETWORK: &str = "blue";

/// Time for packets to meet the damage.
const FAULT_DURATION: Duration = Duration::from_millis(700);
/// For traffic to come back on an emulated machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Two nodes with an encrypted network between containers `a` and `b`, and lanes of both kinds, not yet applied.
fn two_node_spec(family: Family) -> Spec {
    let node = || NodeSpec::new().family(family);
    Spec::new()
        .network(NetworkSpec::encrypted(NETWORK, VNI))
        .node(node().container("a", &[NETWORK]))
        .node(node().container("b", &[NETWORK]))
        .lanes(5)
}

/// An error if anything of the encrypted network was on the wire in clear.
pub fn check_no_cleartext(wire: &CapturedFrames) -> Result<()> {
    let vxlan = wire.count(|kind| matches!(kind, FrameKind::Vxlan(_)));
    let fragments = wire.count(|kind| matches!(kind, FrameKind::Fragment { .. }));
    let markers = wire.count_containing(MARKER);
    ensure_invariant!(
        (vxlan, fragments, markers) == (0, 0, 0),
        "in clear: {vxlan} VXLAN frames, {fragments} fragments, {markers} frames with the plaintext:\n{}{}",
        wire.summary(),
        describe_leaks(wire)
    );
    wire.check_complete().map(drop)
}

/// The first frames with the plaintext.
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

/// The pair, its traffic, and what went wrong so far.
#[derive(Debug)]
pub struct AttackFixture {
    // Dropped first: its threads are in the lab's namespaces.
    pub traffic: MarkerTraffic,
    pub lab: Lab,
    /// Slot, and epoch, that the nodes send in.
    slot: u8,
    /// Nodes to apply again.
    damaged_nodes: BTreeSet<u32>,
    failures: Vec<String>,
}

impl AttackFixture {
    /// Sets the pair up and waits for its traffic.
    pub fn start(family: Family) -> Result<Self> {
        let fixture = Self::from_lab(Lab::up(two_node_spec(family))?)?;
        fixture.wait_for_traffic()?;
        Ok(fixture)
    }

    /// As [`AttackFixture::start`], without applying anything.
    pub fn prepare(family: Family) -> Result<Self> {
        Self::from_lab(Lab::new(two_node_spec(family))?)
    }

    /// As [`AttackFixture::prepare`], with containers `a` and `b` in the network `blue` of any lab.
    pub fn from_lab(lab: Lab) -> Result<Self> {
        Ok(Self {
            traffic: MarkerTraffic::start(&lab, "a", "b", NETWORK)?,
            lab,
            slot: 1,
            damaged_nodes: BTreeSet::new(),
            failures: Vec::new(),
        })
    }

    /// Ends a capture while the wire is quiet.
    pub fn stop_capture(&self, capture: Capture) -> Result<CapturedFrames> {
        self.traffic.while_paused(|| capture.stop())
    }

    /// Everything gets through.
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

    /// Damages node 1 under traffic, and whichever [`AttackFixture::mark_damaged`] names, then repairs them: nothing may be in clear meanwhile, and
    /// traffic must come back. Failures are kept for [`AttackFixture::finish`], so that one does not hide others.
    pub fn inject_fault(&mut self, name: &str, fault: impl FnOnce(&mut Self) -> Result<()>) {
        eprintln!("strike: {name}");
        if let Err(error) = self.try_inject_fault(fault) {
            eprintln!("  failed: {error:#}");
            self.failures.push(format!("{name}: {error:#}"));
        }
    }

    fn try_inject_fault(&mut self, fault: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let capture = self.lab.capture()?;
        self.mark_damaged(1);
        let injected = fault(self).context("damage");
        thread::sleep(FAULT_DURATION);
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

    /// The damage at hand is done to this node, too.
    pub fn mark_damaged(&mut self, node: u32) {
        self.damaged_nodes.insert(node);
    }

    /// Applies again to what was struck. An SA that was lost is lost for good, as its nonces were used or its replay
    /// window is gone, and so is one whose name is gone from the maps: then the report must say so,
    /// and new keys repair.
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
                status => bail!("apply ended with {status}: {}", applied.stderr),
            }
        }
        if needs_rekey {
            self.rekey()?;
            self.damaged_nodes.clear();
            self.lab.apply()?;
        }
        Ok(())
    }

    /// New keys in a new slot, to be applied; the old ones go.
    pub fn rekey(&mut self) -> Result<()> {
        let lanes = self.lab.spec.lanes;
        self.lab.keyring.remove_slot(self.slot);
        self.slot += 1;
        let (epoch, slot) = (u32::from(self.slot), self.slot);
        self.lab.keyring.generate(&[1, 2], epoch, slot, lanes)?;
        for node in &mut self.lab.nodes {
            for peer in &mut node.desired.peers {
                peer.transmit = Some(Transmit { epoch, slot, lanes });
            }
        }
        self.damaged_nodes.extend([1, 2]);
        Ok(())
    }

    /// Ends it; an error with everything that went wrong.
    pub fn finish(self) -> Result<()> {
        ensure!(
            self.failures.is_empty(),
            "{} failures:\n{}",
            self.failures.len(),
            self.failures.join("\n")
        );
        Ok(())
    }
}
