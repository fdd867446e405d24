//! Publishes the labels, aliases and published ports of this node's endpoints through gossip, and
//! reads those of other nodes.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::{
    id::NodeId,
    names::Labels,
    rows::{NodeRow, RowSubject},
};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::{
    aliases::{Alias, RemoteAliases, is_valid_alias},
    row::EndpointAttributes,
};
use overlay_gossip::{
    engine::PublishError,
    record::{EndpointRecord, RecordBody, RecordKey},
};
use overlay_primitives::{
    address::{coalesce::coalesce, list::Addresses, port::PublishedPort},
    time::Instant,
};
use rand::CryptoRng;

use super::NodeMachine;

/// The row group for an endpoint's labels. Labels and aliases are in separate groups, because
/// labels are known when the agent starts, whereas aliases are known only after the container
/// runtime has reported them.
pub(super) const LABELS_GROUP: &str = "labels";
pub(super) const NAMES_GROUP: &str = "names";
const PORTS_GROUP: &str = "ports";
/// Maximum number of port ranges that gossip carries for one endpoint.
const MAX_PORT_RANGES: usize = 256;

impl NodeMachine {
    /// Replaces an endpoint's DNS aliases and publishes the change.
    pub fn set_aliases(
        &mut self,
        vni: Vni,
        endpoint: &str,
        names: &BTreeSet<String>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), PublishError> {
        self.publish_aliases(vni, endpoint, names, now)?;
        self.recompute(now, rng);
        Ok(())
    }

    /// Replaces an endpoint's labels and publishes the change. The network's label constraints are
    /// not checked again.
    pub fn relabel(
        &mut self,
        vni: Vni,
        endpoint: &str,
        labels: Labels,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), PublishError> {
        if let Some(endpoint) = self.endpoints.relabel(vni, endpoint, labels).cloned() {
            self.on_local_identity_changed(&endpoint);
            self.publish_attributes(&endpoint, now)?;
            self.backends_changed = true;
            self.recompute(now, rng);
        }
        Ok(())
    }

    pub(super) fn publish_aliases(
        &mut self,
        vni: Vni,
        endpoint: &str,
        names: &BTreeSet<String>,
        now: Instant,
    ) -> Result<(), PublishError> {
        let is_target = |candidate: &&LocalEndpoint| {
            (candidate.vni, candidate.name.as_str()) == (vni, endpoint)
        };
        let known = self.endpoints.iter().find(is_target).cloned();
        let addresses: Addresses = known
            .iter()
            .flat_map(|known| known.addresses.iter().map(|(ip, _)| *ip))
            .collect();
        let none = BTreeSet::new();
        // A detached endpoint has no aliases.
        let names = if known.is_none() { &none } else { names };
        self.aliases.set(vni, endpoint, &addresses, names);
        self.backends_changed = true;
        match known {
            Some(endpoint) => self.publish_attributes(&endpoint, now),
            None => Ok(()),
        }
    }

    /// Publishes an endpoint's identity, labels, aliases, ports and readiness as rows.
    pub(super) fn publish_attributes(
        &mut self,
        endpoint: &LocalEndpoint,
        now: Instant,
    ) -> Result<(), PublishError> {
        self.publish_identity(endpoint, now);
        let labels = EndpointAttributes::new(endpoint.labels.clone(), BTreeSet::new());
        let names = self.aliases.for_endpoint(endpoint.vni, &endpoint.name);
        let names = EndpointAttributes::new(Labels::default(), names);
        let ports = coalesce(endpoint.exposed.ports.clone()).into_iter();
        let ports = EndpointAttributes::with_ports(ports.take(MAX_PORT_RANGES));
        for (group, attributes) in [
            (LABELS_GROUP, labels),
            (NAMES_GROUP, names),
            (PORTS_GROUP, ports),
        ] {
            let rows = attributes.into_rows(endpoint.vni, endpoint.mac, group);
            let row_count = rows.len();
            for row in rows {
                let actions = self.gossip.publish(now, RecordBody::Row(row))?;
                self.handle_gossip_actions(actions, now);
            }
            self.withdraw_rows(endpoint, group, row_count, now)?;
        }
        self.publish_readiness((endpoint.vni, endpoint.mac), now)
    }

    pub(super) fn withdraw_attributes(
        &mut self,
        endpoint: &LocalEndpoint,
        now: Instant,
    ) -> Result<(), PublishError> {
        [LABELS_GROUP, NAMES_GROUP, PORTS_GROUP]
            .into_iter()
            .try_for_each(|group| self.withdraw_rows(endpoint, group, 0, now))
    }

    /// Withdraws an endpoint's rows in `group`, starting at part number `first_part`.
    fn withdraw_rows(
        &mut self,
        endpoint: &LocalEndpoint,
        group: &str,
        first_part: usize,
        now: Instant,
    ) -> Result<(), PublishError> {
        for part in first_part.. {
            let key = EndpointAttributes::key(endpoint.vni, endpoint.mac, group, part);
            let key = RecordKey::Row(key.hash());
            if self.gossip.store().get(self.view.node, &key).is_none() {
                break;
            }
            let actions = self.gossip.withdraw(now, key)?;
            self.handle_gossip_actions(actions, now);
        }
        Ok(())
    }

    /// Returns the gossiped labels and aliases of the endpoints of all nodes. If `network` is
    /// given, the result is limited to that network.
    pub fn endpoint_attributes(
        &self,
        network: Option<Vni>,
    ) -> BTreeMap<(NodeId, Vni, MacAddr), EndpointAttributes> {
        let mut all: BTreeMap<_, EndpointAttributes> = BTreeMap::new();
        for (owner, body) in self.gossip.store().live_records() {
            if let RecordBody::Row(row) = body
                && let RowSubject::Endpoint { vni, .. } = row.key.of
                && network.is_none_or(|network| network == vni)
                && let Some((vni, mac, attributes)) = attributes_from_row(&row)
            {
                let known = all.entry((owner, vni, mac)).or_default();
                *known = std::mem::take(known).merge(attributes);
            }
        }
        all
    }

    /// Returns the labels and aliases that `owner` has gossiped for one of its endpoints.
    pub(super) fn gossiped_attributes(
        &self,
        owner: NodeId,
        vni: Vni,
        mac: MacAddr,
    ) -> EndpointAttributes {
        self.read_groups(owner, (vni, mac), &[LABELS_GROUP, NAMES_GROUP])
    }

    /// Iterates over the ports that the endpoints of another node publish.
    pub fn published_ports_of(
        &self,
        owner: NodeId,
    ) -> impl Iterator<Item = (&EndpointRecord, PublishedPort)> {
        let endpoints = self.accepted.items_of(&owner).iter();
        endpoints.flat_map(move |it| {
            let ports = self
                .read_groups(owner, (it.vni, it.mac), &[PORTS_GROUP])
                .ports;
            ports.into_iter().map(move |port| (it, port))
        })
    }

    fn read_groups(
        &self,
        owner: NodeId,
        (vni, mac): (Vni, MacAddr),
        groups: &[&str],
    ) -> EndpointAttributes {
        let parts = groups.iter().flat_map(|group| {
            (0..).map_while(move |part| {
                let key = RecordKey::Row(EndpointAttributes::key(vni, mac, group, part).hash());
                match self.gossip.store().get(owner, &key)? {
                    RecordBody::Row(row) => row.read::<EndpointAttributes>(),
                    _ => None,
                }
            })
        });
        parts.fold(EndpointAttributes::default(), EndpointAttributes::merge)
    }

    /// Iterates over the DNS aliases of this node's endpoints.
    pub fn local_aliases(&self) -> impl Iterator<Item = &Alias> {
        self.aliases.iter()
    }

    pub const fn remote_aliases(&self) -> &RemoteAliases {
        &self.remote_aliases
    }
}

pub(super) fn attributes_from_row(row: &NodeRow) -> Option<(Vni, MacAddr, EndpointAttributes)> {
    match row.key.of {
        RowSubject::Endpoint { vni, mac } => Some((vni, mac, row.read()?)),
        _ => None,
    }
}

/// Returns the valid aliases among an endpoint's gossiped attributes.
pub(super) fn aliases_from_attributes(
    endpoint: &EndpointRecord,
    attributes: &EndpointAttributes,
) -> impl Iterator<Item = Alias> {
    let names = attributes.names.iter().filter(|name| is_valid_alias(name));
    names.map(|name| Alias {
        vni: endpoint.vni,
        name: name.into(),
        addresses: endpoint.ips.clone(),
    })
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing;
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::testing::{NOW, endpoint, machine};

    #[test]
    fn labels_and_aliases_are_published_as_rows_until_the_endpoint_is_detached() {
        let (mut member, rng) = (machine(testing::view()), &mut StdRng::seed_from_u64(2));
        let endpoint = endpoint();
        let (vni, name) = (endpoint.vni, endpoint.name.clone());
        assert_eq!(member.adopt_endpoints(vec![endpoint], NOW), Ok(Vec::new()));
        for alias in ["web", "front"] {
            let names = [alias.to_owned()].into();
            member.set_aliases(vni, &name, &names, NOW, rng).unwrap();
            let (_, attributes) = member.endpoint_attributes(None).pop_first().unwrap();
            assert_eq!(attributes.names, names);
            assert_eq!(attributes.labels().get("tier"), Some("web"));
        }

        let network = member.view.networks[&vni].name.to_string();
        member.detach(&network, &name, NOW, rng).unwrap();
        let mut bodies = member.gossip.store().live_records();
        assert!(bodies.all(|(_, body)| matches!(body, RecordBody::Node(_))));
    }
}
