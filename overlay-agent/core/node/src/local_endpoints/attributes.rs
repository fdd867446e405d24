//! Publishes the labels, aliases and published ports of this node's endpoints through gossip, and
//! reads those of other nodes.

use std::collections::BTreeSet;

use overlay_cluster::{
    id::NodeId,
    names::Labels,
    rows::{NodeRow, RowKey, RowSubject},
};
use overlay_dataplane::desired::LocalEndpoint;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::{
    aliases::{Alias, is_valid_alias},
    row::EndpointAttributes,
};
use overlay_gossip::{engine::PublishError, record::EndpointRecord};
use overlay_primitives::{
    address::{coalesce::coalesce, list::Addresses},
    time::Instant,
};

use crate::{local_endpoints::OwnEndpoints, shared::SharedState};

/// The row group for an endpoint's labels. Labels and aliases are in separate groups, because
/// labels are known when the agent starts, whereas aliases are known only after the container
/// runtime has reported them.
pub(crate) const LABELS_GROUP: &str = "labels";
pub(crate) const NAMES_GROUP: &str = "names";
pub(crate) const PORTS_GROUP: &str = "ports";
/// Maximum number of port ranges that gossip carries for one endpoint.
const MAX_PORT_RANGES: usize = 256;

impl OwnEndpoints {
    pub(crate) fn publish_aliases(
        &mut self,
        shared: &mut SharedState,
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

        match known {
            Some(endpoint) => self.publish_attributes(shared, &endpoint, now),
            None => Ok(()),
        }
    }

    /// Publishes an endpoint's identity, labels, aliases, ports and readiness as rows.
    pub(crate) fn publish_attributes(
        &mut self,
        shared: &mut SharedState,
        endpoint: &LocalEndpoint,
        now: Instant,
    ) -> Result<(), PublishError> {
        self.publish_identity(shared, endpoint, now);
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
            shared.replace_rows(rows, |part| row_key(endpoint, group, part), now)?;
        }
        self.publish_readiness(shared, (endpoint.vni, endpoint.mac), now)
    }
}

pub(crate) fn withdraw_attributes(
    shared: &mut SharedState,
    endpoint: &LocalEndpoint,
    now: Instant,
) -> Result<(), PublishError> {
    for group in [LABELS_GROUP, NAMES_GROUP, PORTS_GROUP] {
        shared.replace_rows(Vec::new(), |part| row_key(endpoint, group, part), now)?;
    }
    Ok(())
}

fn row_key(endpoint: &LocalEndpoint, group: &str, part: usize) -> RowKey {
    EndpointAttributes::key(endpoint.vni, endpoint.mac, group, part)
}

impl SharedState {
    /// Returns the labels and aliases that `owner` has gossiped for one of its endpoints.
    pub(crate) fn gossiped_attributes(
        &self,
        owner: NodeId,
        vni: Vni,
        mac: MacAddr,
    ) -> EndpointAttributes {
        self.read_groups(owner, (vni, mac), &[LABELS_GROUP, NAMES_GROUP])
    }

    pub fn read_groups(
        &self,
        owner: NodeId,
        (vni, mac): (Vni, MacAddr),
        groups: &[&str],
    ) -> EndpointAttributes {
        let parts = groups.iter().flat_map(|group| {
            (0..).map_while(move |part| {
                let key = EndpointAttributes::key(vni, mac, group, part);
                self.row(owner, &key)?.read::<EndpointAttributes>()
            })
        });
        parts.fold(EndpointAttributes::default(), EndpointAttributes::merge)
    }
}

pub(crate) fn attributes_from_row(row: &NodeRow) -> Option<(Vni, MacAddr, EndpointAttributes)> {
    match row.key.of {
        RowSubject::Endpoint { vni, mac } => Some((vni, mac, row.read()?)),
        _ => None,
    }
}

/// Returns the valid aliases among an endpoint's gossiped attributes.
pub(crate) fn aliases_from_attributes(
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
    use overlay_gossip::record::RecordBody;
    use rand::{SeedableRng as _, rngs::StdRng};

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
            let (_, attributes) = member
                .lookup()
                .endpoint_attributes(None)
                .pop_first()
                .unwrap();
            assert_eq!(attributes.names, names);
            assert_eq!(attributes.labels().get("tier"), Some("web"));
        }

        let network = member.shared.view.networks[&vni].name.to_string();
        member.detach(&network, &name, NOW, rng).unwrap();
        let mut bodies = member.shared.gossip.store().live_records();
        assert!(bodies.all(|(_, body)| matches!(body, RecordBody::Node(_))));
    }
}
