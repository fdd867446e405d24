//! Owned subnets, for which an endpoint acts as the router. The managers grant each subnet to one
//! container or to [several hosts](super::owned_standby), and store each grant in a row of the
//! endpoint's node.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_cluster::{
    id::NodeId,
    network::networks::ClusterNetwork,
    replicated::{
        row_error::{MAX_OWNED_SUBNETS, OwnedSubnetError, RowWriteError},
        state::ClusterState,
        view::ClusterView,
    },
    rows::{
        RowFields, RowKey, RowReaders, RowSubject, RowValue,
        log::{self, RowWrite, Rows},
    },
};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_gossip::record::is_dns_label;
use overlay_primitives::address::{family::nets_overlap, subnet::special_use};
use serde::{Deserialize, Serialize};

use super::{
    attach::LocalEndpoints,
    gateway::gateway_mac,
    host::HostAssignment,
    owned_blocks,
    owned_limits::{HostNetworks, check_claim},
    owned_standby,
};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubnetGrant {
    pub network: Vni,
    pub subnet: IpNet,
    pub mac: MacAddr,
    pub endpoint: String,
    /// The position among the routers of the same LAN. Members prefer the lowest rank.
    #[serde(default)]
    pub rank: u32,
    /// Whether the machines in the LAN see a sender's overlay address.
    #[serde(default)]
    pub without_snat: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnedSubnetAttributes {
    grant: Option<SubnetGrant>,
}

impl RowValue for OwnedSubnetAttributes {
    const KIND: &'static str = "owned subnet";
}

/// Checks that an endpoint may own `subnet`, without considering other grants.
///
/// The subnet must not overlap any of `networks`. Otherwise, in a container that is attached to two
/// networks, the route to the subnet would divert traffic from one network into the other.
pub fn check_subnet<'a>(
    subnet: IpNet,
    networks: impl IntoIterator<Item = &'a ClusterNetwork>,
) -> Result<(), OwnedSubnetError> {
    if subnet != subnet.trunc() {
        return Err(OwnedSubnetError::HostBits(subnet));
    }
    if special_use(&subnet).is_some() {
        return Err(OwnedSubnetError::Special(subnet));
    }
    for network in networks {
        if let Some(other) = network.prefixes().find(|own| nets_overlap(own, &subnet)) {
            let owner = format!("network {}", network.name);
            return Err(OwnedSubnetError::Taken {
                subnet,
                other,
                owner,
            });
        }
    }
    Ok(())
}

/// Returns the node that holds the grant in a row, or `None` if the row is of another kind.
pub fn grant_node(key: &RowKey) -> Option<NodeId> {
    match key.of {
        RowSubject::Node(node) if key.kind == OwnedSubnetAttributes::KIND => Some(node),
        _ => None,
    }
}

fn read_grant(key: &RowKey, fields: &RowFields) -> Option<(NodeId, SubnetGrant)> {
    Some((
        grant_node(key)?,
        fields.read::<OwnedSubnetAttributes>().grant?,
    ))
}

pub fn grants(rows: &Rows) -> impl Iterator<Item = (NodeId, SubnetGrant)> {
    rows.iter()
        .filter_map(|(key, row)| read_grant(key, &row.fields))
}

/// Whether the owner is the host of `node`, and not a container.
pub(super) fn is_lan(log: &ClusterState, node: &NodeId, grant: &SubnetGrant) -> bool {
    (log.member_list().get(node)).is_some_and(|it| gateway_mac(it.index) == grant.mac)
}

/// Iterates over the grants of hosts in `rows`.
pub(super) fn lan_grants<'a>(
    log: &ClusterState,
    rows: &'a Rows,
) -> impl Iterator<Item = (&'a RowKey, NodeId, SubnetGrant)> {
    rows.iter().filter_map(|(key, row)| {
        let (node, grant) = read_grant(key, &row.fields)?;
        is_lan(log, &node, &grant).then_some((key, node, grant))
    })
}

/// Returns the node whose subnet grants are changed by `write`. Returns `None` if the write touches
/// any other row, including the grants of a second node.
pub fn affected_node(write: &RowWrite) -> Option<NodeId> {
    let mut nodes = write
        .rows
        .keys()
        .chain(write.expected_versions.keys())
        .map(grant_node);
    let first = nodes.next()??;
    nodes.all(|node| node == Some(first)).then_some(first)
}

/// Returns the write that brings this node's subnet grants in line with its endpoints, or `None` if
/// they already match.
pub fn pending_write<'a>(
    view: &ClusterView,
    local: impl Iterator<Item = &'a LocalEndpoint>,
) -> Option<RowWrite> {
    let own = RowSubject::Node(view.node);
    let granted = log::for_subject(&view.rows, own).filter(|(key, _)| grant_node(key).is_some());
    let mut rows: BTreeMap<_, _> = granted.map(|(key, _)| (key.clone(), None)).collect();
    for endpoint in local.filter(|it| view.networks.contains_key(&it.vni)) {
        for &subnet in &endpoint.exposed.owns {
            let key =
                RowKey::new::<OwnedSubnetAttributes>(own, &format!("{subnet} in {}", endpoint.vni));
            let row = view.rows.get(&key);
            let stored = row.and_then(|it| it.fields.read::<OwnedSubnetAttributes>().grant);
            let grant = Some(SubnetGrant {
                network: endpoint.vni,
                subnet,
                mac: endpoint.mac,
                endpoint: endpoint.name.clone(),
                // The leader decides the rank.
                rank: stored.as_ref().map_or(0, |it| it.rank),
                without_snat: endpoint.exposed.without_snat,
            });
            match stored == grant {
                true => rows.remove(&key),
                false => rows.insert(
                    key,
                    Some((
                        RowReaders::Nodes,
                        RowFields::from_value(&OwnedSubnetAttributes { grant }),
                    )),
                ),
            };
        }
    }
    let version = |key: &RowKey| (key.clone(), view.rows.get(key).map_or(0, |row| row.version));
    let expected_versions = rows.keys().map(version).collect();
    (!rows.is_empty()).then_some(RowWrite {
        expected_versions,
        rows,
    })
}

/// Like [`pending_write`], but keeps the grants of a host whose gateway has yet to be restored after a
/// reboot. The other hosts would otherwise send the LAN's traffic along their default routes.
pub fn pending_write_of(view: &ClusterView, local: &LocalEndpoints) -> Option<RowWrite> {
    let mut write = pending_write(view, local.iter())?;
    // A wider or narrower subnet replaces the grant in the same write, because a node's grants cannot
    // overlap.
    let added = write.rows.iter();
    let added = added.filter_map(|(key, row)| read_grant(key, &row.as_ref()?.1));
    let added = Vec::from_iter(added.map(|(_, grant)| grant));
    let is_replaced = |old: &SubnetGrant| {
        (added.iter()).any(|new| {
            (new.network, new.mac) == (old.network, old.mac)
                && nets_overlap(&new.subnet, &old.subnet)
        })
    };
    let is_awaited = |key: &RowKey| {
        let grant = view
            .rows
            .get(key)
            .and_then(|it| read_grant(key, &it.fields));
        grant.is_some_and(|(_, it)| {
            let options = local.host_options(it.network);
            options.is_some_and(|options| options.owns.contains(&it.subnet)) && !is_replaced(&it)
        })
    };
    (write.rows).retain(|key, row| row.is_some() || !is_awaited(key));
    (write.expected_versions).retain(|key, _| write.rows.contains_key(key));
    (!write.rows.is_empty()).then_some(write)
}

/// Validates the subnet grants in a write. The leader must check them, because nodes propose their
/// own grants.
pub fn check_write(
    log: &ClusterState,
    hosts: &HostNetworks,
    write: &RowWrite,
) -> Result<(), RowWriteError> {
    let unchanged = log
        .rows()
        .iter()
        .filter(|(key, _)| !write.rows.contains_key(key));
    let mut granted: Vec<_> = unchanged
        .filter_map(|(key, row)| read_grant(key, &row.fields))
        .collect();
    let member = |node| {
        log.member_list()
            .iter()
            .find(|(id, _)| **id == node)
            .map(|(_, it)| it)
    };
    for (key, row) in write
        .rows
        .iter()
        .filter(|(key, _)| grant_node(key).is_some())
    {
        let Some((_, fields)) = row else { continue };
        let valid = read_grant(key, fields).filter(|(_, new)| is_dns_label(&new.endpoint, b"-"));
        let (node, new) = valid.ok_or_else(|| RowWriteError::Malformed(Box::new(key.clone())))?;
        let network = log.networks().get(new.network).ok();
        let hosted = network
            .filter(|it| member(node).is_some_and(|member| it.may_host(&member.labels).is_ok()));
        hosted.ok_or(RowWriteError::Subject(RowSubject::Network(new.network)))?;
        check_subnet(new.subnet, log.networks().iter())?;
        let is_standby = owned_standby::check_overlaps(log, hosts, &granted, node, &new)?;
        check_claim(log, hosts, node, &new, is_standby)?;
        if granted.iter().filter(|(holder, _)| *holder == node).count() >= MAX_OWNED_SUBNETS {
            return Err(OwnedSubnetError::TooMany.into());
        }
        granted.push((node, new));
    }
    Ok(())
}

/// Adds the leader's own changes to a write that [`check_write`] has accepted: the order of the routers,
/// and the records of their LANs.
pub fn complete_write(log: &ClusterState, mut write: RowWrite) -> RowWrite {
    let writers = write.rows.keys().filter_map(|key| match key.of {
        RowSubject::Node(node) if key.kind == HostAssignment::KIND => Some(node),
        _ => grant_node(key),
    });
    let writers = BTreeSet::from_iter(writers);
    if writers.is_empty() {
        return write;
    }
    let (holder, mut after) = (affected_node(&write), log.rows().clone());
    if log::write(&mut after, u64::MAX, write.clone(), |_| true).is_err() {
        // The state machine rejects the write for the same reason.
        return write;
    }
    for (key, grant) in owned_standby::reranked(log, &after, &writers) {
        let version = log.rows().get(&key).map_or(0, |it| it.version);
        let fields = RowFields::from_value(&OwnedSubnetAttributes { grant: Some(grant) });
        write.expected_versions.insert(key.clone(), version);
        write.rows.insert(key, Some((RowReaders::Nodes, fields)));
    }
    if let Some(node) = holder {
        owned_blocks::add_records(log, &after, node, &mut write);
    }
    write
}

pub(super) fn delete_row(write: &mut RowWrite, rows: &Rows, key: RowKey) {
    let version = rows.get(&key).map_or(0, |it| it.version);
    write.expected_versions.insert(key.clone(), version);
    write.rows.insert(key, None);
}
