//! Follows the active changes in this node's view, and reports the node's progress through gossip.

use std::{collections::BTreeMap, time::Duration};

use overlay_cluster::{
    encryption::EncryptionStage,
    network_change::{ChangePhase, ChangeReport, NetworkChange, NodeProgress},
    replicated::view::{ClusterView, ViewVersion},
    rows::{NodeRow, RowFields},
};
use overlay_dataplane::desired::DataPlane;
use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_gossip::record::{RecordBody, RecordKey};
use overlay_primitives::{text::name_list::abbreviate, time::Instant};
use rand::CryptoRng;

use crate::{NodeMachine, plan};

/// Minimum interval between two reports that differ only in the reason for waiting.
const REASON_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of peers that a report lists.
const MAX_LISTED_PEERS: usize = 3;
/// Maximum length of a report's reason in bytes, so that the report fits in a gossip record.
const MAX_REASON_LEN: usize = 320;

/// The state of the networks in the kernel, after an attempt to apply the data plane.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InstalledNetworks {
    pub attempt: u64,
    /// The stage of each open network.
    pub stages: BTreeMap<Vni, EncryptionStage>,
    /// Why a pending change would close the network.
    pub blocked: BTreeMap<Vni, String>,
    /// How the network's subnets overlap the host's routes, which rules out a gateway.
    pub overlaps: BTreeMap<Vni, String>,
}

#[derive(Debug, Default)]
pub(crate) struct ChangeTracker {
    /// The changes that need this node's report.
    active: BTreeMap<Vni, NetworkChange>,
    /// The stages of those networks in the view on disk, except for `Off`.
    stored: BTreeMap<Vni, EncryptionStage>,
    /// The IDs of the changes in the view on disk for which [`blocks_subnets`] holds.
    stored_growth: BTreeMap<Vni, ViewVersion>,
    /// The first attempt whose data plane reflects the fields above.
    first_attempt: Option<u64>,
    published: BTreeMap<Vni, (ChangeReport, Instant)>,
}

impl ChangeTracker {
    /// `view` must be on disk.
    pub fn new(view: &ClusterView) -> Self {
        let mut tracker = Self::default();
        tracker.sync_with_view(view);
        tracker.stored = changing_stages(view);
        tracker.stored_growth = pending_growth(view);
        tracker
    }

    pub fn sync_with_view(&mut self, view: &ClusterView) {
        let networks = view.networks.keys();
        let active = networks.filter_map(|vni| Some((*vni, reported_change(view, *vni)?)));
        self.active = active.collect();
        self.first_attempt = None;
    }

    pub fn on_attempt(&mut self, attempt: u64) {
        self.first_attempt.get_or_insert(attempt);
    }

    fn stored_stage(&self, vni: Vni) -> EncryptionStage {
        self.stored.get(&vni).copied().unwrap_or_default()
    }

    /// Adds the proposed settings to `data_plane`. Also delays the first encrypted frame until the
    /// phase is on disk, so that a crash cannot return the node to cleartext.
    pub fn adjust(&self, view: &ClusterView, data_plane: &mut DataPlane) {
        for (vni, change) in &self.active {
            let Some(desired) = data_plane.networks.get_mut(vni) else {
                continue;
            };
            if change.phase == ChangePhase::Checking {
                let edited = view.networks.get(vni).map(|it| change.edit.apply(it));
                desired.proposed = edited.and_then(Result::ok).map(|edited| {
                    let stage = match edited.encrypted || desired.encrypted {
                        true => EncryptionStage::On,
                        false => EncryptionStage::Off,
                    };
                    Box::new(plan::desired_network(&edited, stage, &view.settings))
                });
                if blocks_subnets(view, *vni, change) {
                    let added = desired.proposed_subnets().map(|it| (*vni, it));
                    data_plane.routing.pending_subnets.extend(added);
                }
            } else if desired.mixed && !self.stored_stage(*vni).sends_esp() {
                let stage = EncryptionStage::Accepting;
                let network = view.as_running(&view.networks[vni]);
                *desired = plan::desired_network(&network, stage, &view.settings);
            }
        }
    }
}

/// Returns a network's change if it is active, or if it has encrypted the network without this node.
fn reported_change(view: &ClusterView, vni: Vni) -> Option<NetworkChange> {
    let change = NetworkChange::from_rows(&view.rows, vni);
    let is_cut_off = change.cut_off.contains(&view.node) && view.networks.get(&vni)?.encrypted;
    (change.phase.is_active() || is_cut_off).then_some(change)
}

/// Whether the nodes must block the subnets that `change` would add, before they confirm it.
fn blocks_subnets(view: &ClusterView, vni: Vni, change: &NetworkChange) -> bool {
    change.phase == ChangePhase::Checking
        && !change.is_dry_run
        && change.edit.added_subnets().next().is_some()
        && (change.edit.encrypts || view.encryption(vni) != EncryptionStage::Off)
}

fn pending_growth(view: &ClusterView) -> BTreeMap<Vni, ViewVersion> {
    let growth = view.networks.keys().filter_map(|vni| {
        let change = NetworkChange::active(&view.rows, *vni)?;
        blocks_subnets(view, *vni, &change).then_some((*vni, change.id?))
    });
    growth.collect()
}

fn changing_stages(view: &ClusterView) -> BTreeMap<Vni, EncryptionStage> {
    let networks = view.networks.values();
    let networks = networks.filter(|it| !it.encrypted || reported_change(view, it.vni).is_some());
    let stages = networks.map(|it| (it.vni, view.encryption(it.vni)));
    stages.filter(|it| it.1 != EncryptionStage::Off).collect()
}

/// The inputs of a node's state machine that concern changes of networks.
pub struct LocalChanges<'a>(pub &'a mut NodeMachine);

impl LocalChanges<'_> {
    /// Whether [`Self::report`] has work to do.
    pub fn need_reports(machine: &NodeMachine) -> bool {
        let ChangeTracker {
            active, published, ..
        } = &machine.changes;
        let is_final = |(vni, change): (&Vni, &NetworkChange)| {
            let ready = (change.id, change.phase, &Some(NodeProgress::Ready));
            let report = published
                .get(vni)
                .map(|(it, _)| (it.id, it.phase, &it.progress));
            !change.phase.is_active() && report == Some(ready)
        };
        active.len() != published.len() || !active.iter().all(is_final)
    }

    /// Records that `view` is on disk.
    pub fn handle_stored_view(self, view: &ClusterView, now: Instant, rng: &mut impl CryptoRng) {
        let (machine, stored) = (self.0, changing_stages(view));
        machine.changes.stored_growth = pending_growth(view);
        if stored != machine.changes.stored {
            (machine.changes.stored, machine.changes.first_attempt) = (stored, None);
            machine.outdated.plan = true;
            machine.recompute(now, rng);
        }
    }

    /// Publishes this node's progress in each active change, and withdraws its other reports.
    /// `reaches` returns whether a peer replies to probes on the encrypted path.
    pub fn report(
        self,
        installed: &InstalledNetworks,
        reaches: impl Fn(PeerIndex) -> bool,
        now: Instant,
    ) {
        let mut reports = Vec::new();
        for (vni, change) in &self.0.changes.active {
            let report = ChangeReport {
                id: change.id,
                phase: change.phase,
                progress: progress(self.0, *vni, change, installed, &reaches),
            };
            reports.extend(report.progress.is_some().then_some((*vni, report)));
        }
        let NodeMachine {
            changes, shared, ..
        } = self.0;
        let node = shared.view.node;
        changes.published.retain(|vni, _| {
            let is_active = changes.active.contains_key(vni);
            if !is_active {
                let key = RecordKey::Row(ChangeReport::key(node, *vni).hash());
                // A report that remains is harmless, because it names its change.
                let _published = shared.withdraw(key, now);
            }
            is_active
        });
        for (vni, report) in reports {
            let is_waiting = |it: &ChangeReport| {
                (it.id, it.phase) == (report.id, report.phase)
                    && matches!(it.progress, Some(NodeProgress::Waiting(_)))
            };
            let is_known = changes.published.get(&vni).is_some_and(|(old, at)| {
                *old == report
                    || (is_waiting(old) && is_waiting(&report) && now.since(*at) < REASON_INTERVAL)
            });
            let row = NodeRow {
                key: ChangeReport::key(node, vni),
                fields: RowFields::from_value(&report),
            };
            if !is_known && shared.publish(RecordBody::Row(row), now).is_ok() {
                changes.published.insert(vni, (report, now));
            }
        }
    }
}

/// Returns `None` until the kernel has had a chance to follow the phase.
fn progress(
    machine: &NodeMachine,
    vni: Vni,
    change: &NetworkChange,
    installed: &InstalledNetworks,
    reaches: impl Fn(PeerIndex) -> bool,
) -> Option<NodeProgress> {
    let tracker = &machine.changes;
    let stage = match change.phase.is_active() {
        true => change.stage(),
        false => EncryptionStage::On,
    };
    tracker
        .first_attempt
        .filter(|it| *it <= installed.attempt)?;
    let waiting = |reason: &str| Some(NodeProgress::Waiting(shorten(reason)));
    // An agent that restarts with an older view would remove the block.
    let may_lose_block = blocks_subnets(machine.view(), vni, change)
        && tracker.stored_growth.get(&vni) != change.id.as_ref();
    if may_lose_block || (stage.sends_esp() && tracker.stored_stage(vni) < stage) {
        return waiting("its agent has not written the change to disk");
    }
    let is_checking = change.phase == ChangePhase::Checking;
    let overlap = (installed.overlaps.get(&vni)).filter(|_| change.edit.adds_gateways());
    if let Some(reason) = (installed.blocked.get(&vni).or(overlap)).filter(|_| is_checking) {
        return Some(NodeProgress::Blocked(shorten(reason)));
    }
    // A closed network carries no cleartext either.
    if installed.stages.get(&vni).is_some_and(|it| *it < stage) {
        return waiting("its agent has not applied the change to the kernel");
    }
    let peers = machine.topology.peers().iter();
    let peers = peers.filter(|_| is_checking && change.edit.encrypts);
    let unreachable = peers.filter(|(index, peer)| {
        peer.networks.contains(&vni) && !change.cut_off.contains(&peer.node) && !reaches(**index)
    });
    let names = Vec::from_iter(unreachable.map(|(_, peer)| peer.name.as_str()));
    match names.is_empty() {
        true => Some(NodeProgress::Ready),
        false => waiting(&format!(
            "it has no encrypted path to {}",
            abbreviate(&names, MAX_LISTED_PEERS)
        )),
    }
}

pub(super) fn shorten(reason: &str) -> String {
    reason[..reason.floor_char_boundary(MAX_REASON_LEN)].to_owned()
}
