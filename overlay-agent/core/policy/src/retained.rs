//! Retains the policies, modes and routes of a removed network for the next network with the same name.
//!
//! Every release deletes a network's rows together with the network. The leader therefore first
//! copies them to rows of the cluster, and later moves them to the new network. The copies have the
//! kind `retained/NETWORK/KIND`, which only managers read and release 0.5 ignores.
//!
//! These steps take several Raft commands, and the leader can fail between any two. Copies that
//! exist next to their network are therefore restored before each address lease, without which no
//! endpoint can attach, and before each change to the network's policies. The leader also restores
//! them in the [`cleanup`], because a leader of release 0.5 may have created their network.

pub mod cleanup;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::{
    replicated::{command::Command, state::ClusterState},
    rows::{
        RowFields, RowKey, RowReaders, RowSubject,
        log::{Row, RowWrite, Rows, for_subject},
    },
};
use overlay_ebpf::abi::Vni;

use super::identity::stored_value;

/// The start of the kinds of all rows that hold policies and modes.
const POLICY_PREFIX: &str = "policy";
/// The kind of the rows that hold routes. Without its routes, a recreated network would send their
/// traffic by another way.
pub const ROUTE_KIND: &str = "route";
/// The start of the kinds of all copies.
const COPY_PREFIX: &str = "retained/";
/// Maximum length of a network's name in the kind of a copy, in bytes.
const MAX_NAME_LEN: usize = 80;
/// Number of rows that one write copies. A write of the largest rows fits in a Raft command.
const ROWS_PER_WRITE: usize = 32;

/// Returns the name under which a network's rows are retained. A long name ends in its hash, and the
/// result is its own retained name.
pub fn retained_name(network: &str) -> String {
    if network.len() <= MAX_NAME_LEN {
        return network.to_owned();
    }
    let hash = stored_value(network);
    let start = String::from_iter(network.chars().take(MAX_NAME_LEN - hash.len()));
    format!("{start}{hash}")
}

pub fn is_copy(key: &RowKey) -> bool {
    key.of == RowSubject::Cluster && key.kind.starts_with(COPY_PREFIX)
}

fn is_retained_kind(key: &RowKey) -> bool {
    key.kind.starts_with(POLICY_PREFIX) || key.kind == ROUTE_KIND
}

pub fn copy_key(network: &str, key: &RowKey) -> RowKey {
    RowKey {
        of: RowSubject::Cluster,
        kind: format!("{COPY_PREFIX}{}/{}", retained_name(network), key.kind).into(),
        name: key.name.clone(),
    }
}

/// Returns the retained name of a copy's network, and the key of the copy as a row of `subject`.
fn original_key(copy: &RowKey, subject: RowSubject) -> Option<(&str, RowKey)> {
    let (network, kind) = copy.kind.strip_prefix(COPY_PREFIX)?.split_once('/')?;
    let key = RowKey {
        of: subject,
        kind: kind.into(),
        name: copy.name.clone(),
    };
    Some((network, key))
}

/// Returns the cluster's rows whose kind starts with `prefix`.
fn with_prefix<'a>(rows: &'a Rows, prefix: &str) -> Vec<(&'a RowKey, &'a Row)> {
    let first = RowKey {
        of: RowSubject::Cluster,
        kind: prefix.into(),
        name: "".into(),
    };
    (rows.range(first..))
        .take_while(|(key, _)| key.of == RowSubject::Cluster && key.kind.starts_with(prefix))
        .collect()
}

/// Returns the copies of all networks, or those of the network with this name.
fn copies<'a>(rows: &'a Rows, network: Option<&str>) -> Vec<(&'a RowKey, &'a Row)> {
    match network {
        Some(name) => with_prefix(rows, &format!("{COPY_PREFIX}{}/", retained_name(name))),
        None => with_prefix(rows, COPY_PREFIX),
    }
}

/// Returns one table of rows for each retained name, or only for that of `network`. In these
/// tables, the policies and modes have the form of those for all networks.
pub fn tables(rows: &Rows, network: Option<&str>) -> BTreeMap<String, Rows> {
    let mut tables: BTreeMap<String, Rows> = BTreeMap::new();
    for (copy, row) in copies(rows, network) {
        if let Some((network, key)) = original_key(copy, RowSubject::Cluster)
            && key.kind != ROUTE_KIND
        {
            let table = tables.entry(network.to_owned()).or_default();
            table.insert(key, row.clone());
        }
    }
    tables
}

/// Iterates over the copies of routes with their retained names, for all networks or only `network`.
pub fn route_copies<'a>(
    rows: &'a Rows,
    network: Option<&str>,
) -> impl Iterator<Item = (&'a str, &'a RowKey, &'a Row)> + use<'a> {
    copies(rows, network).into_iter().filter_map(|(copy, row)| {
        let (network, key) = original_key(copy, RowSubject::Cluster)?;
        (key.kind == ROUTE_KIND).then_some((network, copy, row))
    })
}

/// Turns a write that removes rows from one of the [`tables`] into the removal of their copies.
pub fn remove_copies(network: &str, removal: &RowWrite) -> RowWrite {
    let versions = removal.expected_versions.iter();
    let removed = removal.rows.keys();
    RowWrite {
        expected_versions: (versions.map(|(key, it)| (copy_key(network, key), *it))).collect(),
        rows: removed.map(|key| (copy_key(network, key), None)).collect(),
    }
}

/// Returns the writes that the leader must commit before it proposes `command`.
pub fn writes_before(log: &ClusterState, command: &Command) -> Vec<RowWrite> {
    match command {
        Command::RemoveNetwork {
            vni, endpoints: 0, ..
        } => retain(log, *vni),
        Command::PruneNetworks { candidates } => {
            candidates.iter().flat_map(|it| retain(log, *it)).collect()
        }
        Command::LeaseBlock { network, .. } | Command::ClaimBlock { network, .. } => {
            restore(log, *network)
        }
        Command::WriteRows(write) => {
            let changed = write.rows.keys().filter_map(|key| match key.of {
                RowSubject::Network(vni) if is_retained_kind(key) => Some(vni),
                _ => None,
            });
            let changed = BTreeSet::from_iter(changed).into_iter();
            changed.flat_map(|vni| restore(log, vni)).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the writes that copy a network's policies, modes and routes. The originals stay in force,
/// because the network's removal may still fail.
fn retain(log: &ClusterState, vni: Vni) -> Vec<RowWrite> {
    let Ok(network) = log.networks().get(vni) else {
        return Vec::new();
    };
    let rows = log.rows();
    let originals =
        for_subject(rows, RowSubject::Network(vni)).filter(|(key, _)| is_retained_kind(key));
    let mut writes = Vec::new();
    for chunk in Vec::from_iter(originals).chunks(ROWS_PER_WRITE) {
        let mut write = RowWrite::default();
        for &(key, row) in chunk {
            let copy = (RowReaders::Managers, row.fields.clone());
            set(
                &mut write,
                rows,
                copy_key(network.name.as_str(), key),
                Some(copy),
            );
        }
        writes.push(write);
    }
    writes
}

/// Returns the writes that move the copies with a network's name to that network. A row that the
/// network already has takes precedence over its copy.
pub fn restore(log: &ClusterState, vni: Vni) -> Vec<RowWrite> {
    let Ok(network) = log.networks().get(vni) else {
        return Vec::new();
    };
    let rows = log.rows();
    let mut writes = Vec::new();
    for chunk in copies(rows, Some(network.name.as_str())).chunks(ROWS_PER_WRITE) {
        let mut write = RowWrite::default();
        for &(copy, row) in chunk {
            if let Some((_, key)) = original_key(copy, RowSubject::Network(vni)) {
                // The copy must survive if a pending removal of the network is committed first.
                if let Some(original) = rows.get(&key) {
                    write.expected_versions.insert(key, original.version);
                } else {
                    let original = (RowReaders::Nodes, row.fields.clone());
                    set(&mut write, rows, key, Some(original));
                }
            }
            set(&mut write, rows, copy.clone(), None);
        }
        writes.push(write);
    }
    writes
}

fn set(write: &mut RowWrite, rows: &Rows, key: RowKey, row: Option<(RowReaders, RowFields)>) {
    let version = rows.get(&key).map_or(0, |it| it.version);
    write.expected_versions.insert(key.clone(), version);
    write.rows.insert(key, row);
}
