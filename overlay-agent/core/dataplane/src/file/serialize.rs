//! Serializes a desired data plane in the format of the data-plane file. SAs are omitted.

use std::{borrow::Cow, collections::BTreeMap, net::IpAddr};

use overlay_ebpf::abi::{PeerIndex, Vni};
use serde::{Serialize, Serializer, ser::SerializeStruct as _};

use super::schema::{
    Destination, EndpointSection, Mac, Mark, Netns, NetworkSection, NodeSection, PeerSection,
    Prefix, Route, SettingsSection,
};
use crate::desired::{self, DataPlane};

/// Serializes a data plane like the equivalent [`super::File`], but converts one entry at a time,
/// because there can be tens of thousands of entries.
#[derive(Debug, Clone, Copy)]
pub struct DataPlaneAsFile<'a>(pub &'a DataPlane);

impl Serialize for DataPlaneAsFile<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(desired) = self;
        let name = |vni: &Vni| network_name(&desired.networks, *vni).into_owned();
        let node = NodeSection {
            index: desired.node.index,
            name: desired.node.name.clone(),
            vteps: desired.node.vteps.clone(),
            udp_port: desired.node.udp_port,
        };
        let peers = desired.peers.values().map(|peer| PeerSection {
            index: peer.index,
            name: peer.name.clone(),
            vtep: peer.vtep,
            udp_address: peer.udp.map(|udp| udp.address),
            udp_spreads_lanes: peer.udp.is_some_and(|udp| udp.spreads_lanes),
            udp_nat: peer.udp.is_some_and(|udp| udp.is_translated),
            networks: peer.networks.iter().map(name).collect(),
            transmit: peer.transmit,
        });
        let endpoints = desired
            .local_endpoints
            .iter()
            .map(|endpoint| EndpointSection {
                network: name(&endpoint.vni),
                name: endpoint.name.clone(),
                netns: Netns(endpoint.netns.clone()),
                interface: endpoint.interface.clone(),
                mac: Some(Mac(endpoint.mac)),
                addresses: endpoint.addresses.iter().copied().map(prefix).collect(),
                routes: endpoint.routes.iter().copied().map(Into::into).collect(),
            });
        let remote_endpoints = desired
            .remote_endpoints
            .iter()
            .map(|endpoint| RemoteEndpointRef {
                network: network_name(&desired.networks, endpoint.vni),
                peer: endpoint.peer,
                mac: Mac(endpoint.mac),
                addresses: &endpoint.addresses,
            });
        let mut file = serializer.serialize_struct("File", 6)?;
        file.serialize_field("node", &node)?;
        file.serialize_field("settings", &SettingsSection::from(&desired.settings))?;
        let networks = desired.networks.values().map(|network| NetworkSection {
            name: network.name.clone(),
            vni: network.vni,
            encrypted: network.encrypted,
            mixed: network.mixed,
            replicate: network.replicate,
            mtu: network.mtu,
            mtu_at_most: network.mtu_at_most,
            subnets: (!desired.policies.policies.is_empty()).then(|| network.subnets.clone()),
        });
        file.serialize_field("networks", &LazySeq(networks))?;
        file.serialize_field("peers", &LazySeq(peers))?;
        file.serialize_field("endpoints", &LazySeq(endpoints))?;
        file.serialize_field("remote_endpoints", &LazySeq(remote_endpoints))?;
        super::policies::serialize(&desired.policies, &mut file)?;
        file.end()
    }
}

/// A borrowed [`RemoteEndpoint`](super::schema::RemoteEndpoint).
#[derive(Serialize)]
struct RemoteEndpointRef<'a> {
    network: Cow<'a, str>,
    peer: PeerIndex,
    mac: Mac,
    addresses: &'a [IpAddr],
}

/// Serializes an iterator as a sequence without collecting it first.
pub struct LazySeq<I>(pub I);

impl<I: Iterator<Item: Serialize> + Clone> Serialize for LazySeq<I> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.clone())
    }
}

/// Returns the network's name. An unknown network is written as its VNI, which is rejected when the
/// file is read.
fn network_name(networks: &BTreeMap<Vni, desired::DesiredNetwork>, vni: Vni) -> Cow<'_, str> {
    match networks.get(&vni) {
        Some(network) => Cow::Borrowed(network.name.as_str()),
        None => Cow::Owned(vni.to_string()),
    }
}

pub fn prefix((ip, prefix_length): (IpAddr, u8)) -> Prefix {
    Prefix { ip, prefix_length }
}

impl From<desired::Route> for Route {
    fn from(route: desired::Route) -> Self {
        Self {
            to: Destination::Network(prefix(route.to)),
            via: route.via,
            kind: route.kind,
        }
    }
}

impl From<&desired::DataPlaneSettings> for SettingsSection {
    fn from(settings: &desired::DataPlaneSettings) -> Self {
        Self {
            port: settings.port,
            esp_in_udp_port: settings.esp_in_udp_port.unwrap_or(0),
            mark: Mark {
                value: settings.mark.value,
                mask: settings.mark.mask,
                shift: settings.mark.shift,
            },
            if_id: settings.if_id,
            reqid: settings.reqid,
            policy_priority: settings.policy_priority,
            block_priority: settings.block_priority,
            hard_byte_limit: settings.hard_byte_limit.unwrap_or(0),
            hard_age_limit: settings.hard_age_limit,
            xdp: settings.xdp,
            loopback_flowtable: settings.loopback_flowtable,
            event_sample: settings.event_sample,
            map_sizes: settings.map_sizes,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{file::File, testing::any_data_plane};

    proptest! {
        #[test]
        fn mac_address_is_serialized_as_it_is_displayed(bytes: [u8; 6]) {
            let mac = overlay_ebpf::abi::MacAddr(bytes);
            prop_assert_eq!(serde_json::to_value(Mac(mac)).unwrap(), mac.to_string());
        }

        #[test]
        fn data_plane_round_trips_through_file_except_sas(desired in any_data_plane()) {
            let text = serde_json::to_string(&DataPlaneAsFile(&desired)).unwrap();
            let file: File = serde_json::from_str(&text).unwrap();
            prop_assert_eq!(&serde_json::to_string(&file).unwrap(), &text);
            let back = file.to_data_plane(&[]).unwrap();
            // The file omits the probe settings, which the agent manages itself.
            let mut without = DataPlane {
                probes: BTreeMap::new(),
                path_mtus: BTreeMap::new(),
                ..desired
            };
            for peer in without.peers.values_mut() {
                peer.sas.clear();
            }
            prop_assert_eq!(back, without);
        }
    }
}
