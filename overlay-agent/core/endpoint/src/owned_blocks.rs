//! Keeps a LAN's traffic off the default route while the LAN has no router.
//!
//! A grant is deleted together with its node. The leader therefore records each LAN in a row of the
//! network as soon as it grants the LAN. That row outlives the last grant, however the grant ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ipnet::IpNet;
use overlay_cluster::{
    id::NodeId,
    replicated::{row_error::MAX_OWNED_SUBNETS, state::ClusterState},
    rows::{
        ManagerRowValue, RowKey, RowReaders, RowSubject, RowValue,
        log::{RowWrite, Rows},
    },
};
use overlay_ebpf::abi::Vni;
use overlay_primitives::{address::family::nets_overlap, time::Timestamp};
use serde::{Deserialize, Serialize};

use super::{
    host::HostAssignment,
    owned::{delete_row, grants, lan_grants},
    owned_limits::WorkerSubnets,
};

/// How long a LAN stays blocked after its last router has released it.
pub const AFTER_RELEASE: Duration = Duration::from_mins(5);
/// How long a LAN stays blocked after the node of its last router has left the cluster.
pub const AFTER_REMOVAL: Duration = Duration::from_hours(24);

/// The row for a LAN that has a router, or has had one recently. The row's name is the subnet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LanRecord {
    pub subnet: IpNet,
    /// Whether a manager has owned or assigned the LAN, so that the limits for workers do not apply.
    pub is_approved: bool,
    /// The last router, if it has released the LAN itself.
    released_by: Option<NodeId>,
    /// When the leader deletes the row. `None` while a host routes the LAN or is assigned to it.
    expires: Option<Timestamp>,
}

impl RowValue for LanRecord {
    const KIND: &'static str = "routed lan";
}

impl ManagerRowValue for LanRecord {
    const READERS: RowReaders = RowReaders::Nodes;
}

type Lan = (Vni, IpNet);

impl LanRecord {
    /// Returns the network of a row, or `None` if the row is of another kind.
    pub fn network_of(key: &RowKey) -> Option<Vni> {
        match key.of {
            RowSubject::Network(vni) if key.kind == Self::KIND => Some(vni),
            _ => None,
        }
    }

    pub fn all(rows: &Rows) -> impl Iterator<Item = (Vni, Self)> {
        (rows.iter()).filter_map(|(key, row)| Some((Self::network_of(key)?, row.fields.read())))
    }
}

/// Returns the new content of each record that does not match the grants in `rows`. `None` deletes the
/// record. `vacant` decides about the record of a LAN without a router.
fn changes(
    log: &ClusterState,
    rows: &Rows,
    mut vacant: impl FnMut(Vni, LanRecord) -> Option<LanRecord>,
) -> BTreeMap<Lan, Option<LanRecord>> {
    let stored = BTreeMap::from_iter(LanRecord::all(rows).map(|(vni, it)| ((vni, it.subnet), it)));
    let trusts_assignments = WorkerSubnets::from_rows(rows).trusts_assignments;
    let mut routed = BTreeMap::<Lan, LanRecord>::new();
    // A grant can outlive its network.
    let lans = lan_grants(log, rows).filter(|(_, _, it)| log.networks().get(it.network).is_ok());
    for (_, node, grant) in lans {
        let lan = (grant.network, grant.subnet);
        let record = routed.entry(lan).or_default();
        record.subnet = grant.subnet;
        record.is_approved |= stored.get(&lan).is_some_and(|it| it.is_approved)
            || (log.member_list().get(&node)).is_some_and(|it| it.is_manager())
            || (trusts_assignments && HostAssignment::lists_grant(log, rows, node, &grant));
    }
    let mut desired = BTreeMap::new();
    for (lan, record) in stored.iter().filter(|(it, _)| !routed.contains_key(it)) {
        // A block within a routed LAN would hide a part of the route to that LAN.
        let is_covered = routed.keys().any(|it| it.1.contains(&lan.1));
        let kept = (!is_covered).then(|| record.clone());
        desired.insert(*lan, kept.and_then(|it| vacant(lan.0, it)));
    }
    desired.extend(routed.into_iter().map(|(lan, it)| (lan, Some(it))));
    desired.retain(|lan, record| stored.get(lan) != record.as_ref());
    desired
}

fn add_change(write: &mut RowWrite, rows: &Rows, (vni, subnet): Lan, record: Option<&LanRecord>) {
    let (subject, name) = (RowSubject::Network(vni), subnet.to_string());
    match record {
        Some(record) => {
            let set = RowWrite::set(rows, subject, &name, record);
            write.expected_versions.extend(set.expected_versions);
            write.rows.extend(set.rows);
        }
        None => delete_row(write, rows, RowKey::new::<LanRecord>(subject, &name)),
    }
}

/// Whether the managers have assigned a matching subnet to a host, and no node has a grant for it yet.
fn is_awaited(log: &ClusterState, rows: &Rows, vni: Vni, matches: impl Fn(&IpNet) -> bool) -> bool {
    log.member_list().iter().any(|(node, _)| {
        let assignment = HostAssignment::in_network(log, rows, *node, vni);
        let mut owns = assignment.iter().flat_map(|it| &it.options.owns);
        owns.any(|assigned| {
            matches(assigned) && !grants(rows).any(|(_, it)| it.subnet == *assigned)
        })
    })
}

/// Adds to `write` the changes to the records of the LANs that `node` gains or releases. `after` are the
/// rows after that write.
pub(super) fn add_records(log: &ClusterState, after: &Rows, node: NodeId, write: &mut RowWrite) {
    let [old, new] = [log.rows(), after].map(|rows| {
        let own = lan_grants(log, rows).filter(|(_, holder, _)| *holder == node);
        Vec::from_iter(own.map(|(_, _, it)| (it.network, it.subnet)))
    });
    let mut released = (LanRecord::all(after))
        .filter(|(_, it)| it.released_by == Some(node))
        .count();
    let changes = changes(log, after, |vni, mut record| {
        let lan = (vni, record.subnet);
        if !old.contains(&lan) {
            return Some(record);
        }
        let is_narrowed = new.iter().any(|it| it.0 == vni && lan.1.contains(&it.1));
        let is_given_back =
            is_narrowed && !is_awaited(log, after, vni, |it| nets_overlap(it, &lan.1));
        // The limit keeps a worker from filling the cluster state.
        if is_given_back || released >= MAX_OWNED_SUBNETS {
            return None;
        }
        released += 1;
        record.released_by = Some(node);
        Some(record)
    });
    for (lan, record) in changes {
        if (old.iter().chain(&new)).any(|it| it.1.contains(&lan.1)) {
            add_change(write, log.rows(), lan, record.as_ref());
        }
    }
}

/// Returns the leader's next write, which starts and ends the blocks. It also records the LANs that an
/// earlier release has granted.
pub fn upkeep(log: &ClusterState, now: Timestamp) -> Option<RowWrite> {
    let changes = changes(log, log.rows(), |vni, mut record| {
        // A worker must not hold the block of a wider range than the managers have assigned.
        if is_awaited(log, log.rows(), vni, |it| it.contains(&record.subnet)) {
            record.expires = None;
            return Some(record);
        }
        let duration = record.released_by.map_or(AFTER_REMOVAL, |_| AFTER_RELEASE);
        let expires = *record.expires.get_or_insert(now.saturating_add(duration));
        (now < expires).then_some(record)
    });
    let mut write = RowWrite::default();
    for (lan, record) in changes.into_iter().take(MAX_OWNED_SUBNETS) {
        add_change(&mut write, log.rows(), lan, record.as_ref());
    }
    (!write.rows.is_empty()).then_some(write)
}

/// Returns when [`upkeep`] has work again if the cluster state does not change.
pub fn next_expiry(rows: &Rows) -> Option<Timestamp> {
    LanRecord::all(rows).filter_map(|(_, it)| it.expires).min()
}

/// Returns the write that ends the blocks within `range`, or `None` if the range has no block.
pub fn release(rows: &Rows, vni: Vni, range: IpNet) -> Option<RowWrite> {
    let owned = BTreeSet::from_iter(grants(rows).map(|(_, it)| (it.network, it.subnet)));
    let lans = LanRecord::all(rows).map(|(network, it)| (network, it.subnet));
    let mut write = RowWrite::default();
    for lan in lans.filter(|it| it.0 == vni && range.contains(&it.1) && !owned.contains(it)) {
        add_change(&mut write, rows, lan, None);
    }
    (!write.rows.is_empty()).then_some(write)
}
