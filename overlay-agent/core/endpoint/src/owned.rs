//! Owned subnets, for which an endpoint acts as the router. The managers grant each subnet to one
//! endpoint in the cluster, and store the grant in a row of the endpoint's node.

use std::collections::BTreeMap;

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
    owned_limits::{HostNetworks, check_claim},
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
            let grant = Some(SubnetGrant {
                network: endpoint.vni,
                subnet,
                mac: endpoint.mac,
                endpoint: endpoint.name.clone(),
                rank: 0,
                without_snat: false,
            });
            match view.rows.get(&key) {
                Some(row) if row.fields.read::<OwnedSubnetAttributes>().grant == grant => {
                    rows.remove(&key)
                }
                _ => rows.insert(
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
    // A wider or narrower subnet replaces the grant in the same write, because grants cannot overlap.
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
        let is_host = member(node).is_some_and(|it| gateway_mac(it.index) == new.mac);
        check_claim(log, hosts, node, new.subnet, is_host)?;
        if let Some((holder, held)) = granted
            .iter()
            .find(|(_, it)| nets_overlap(&it.subnet, &new.subnet))
        {
            let holder =
                member(*holder).map_or_else(|| holder.to_string(), |it| it.name.to_string());
            let owner = format!("endpoint {} on {holder}", held.endpoint);
            return Err(OwnedSubnetError::Taken {
                subnet: new.subnet,
                other: held.subnet,
                owner,
            }
            .into());
        }
        if granted.iter().filter(|(holder, _)| *holder == node).count() >= MAX_OWNED_SUBNETS {
            return Err(OwnedSubnetError::TooMany.into());
        }
        granted.push((node, new));
    }
    Ok(())
}
