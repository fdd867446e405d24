//! Observes Docker's bridge `docker_gwbridge`, and finds the overlay endpoints behind its ports.

use std::collections::BTreeMap;

use overlay_dataplane::{
    endpoint_name::ENDPOINT_PREFIX,
    engine_bridge::{ENGINE_BRIDGE, EngineBridge, Port},
};

use super::links::{self, LinkDevice, LinkError};
use crate::rtnl::Handle;

type Devices = BTreeMap<String, LinkDevice>;

/// Finds the bridge and its ports in `devices`. Returns `None` if the bridge does not exist.
///
/// Docker moves a container's endpoints before its port, but a listing is not atomic and can show
/// only the port as moved. A second listing then supplies the endpoints.
pub async fn read(handle: &Handle, devices: &Devices) -> Result<Option<EngineBridge>, LinkError> {
    let is_unmoved = |it: &LinkDevice| is_endpoint(it) && it.peer_netns_id.is_none();
    let later = match devices.contains_key(ENGINE_BRIDGE) && devices.values().any(is_unmoved) {
        true => links::list(handle).await?,
        false => Devices::new(),
    };
    Ok(observe(devices, &later))
}

fn is_endpoint(device: &LinkDevice) -> bool {
    device.name.starts_with(ENDPOINT_PREFIX) && device.kind.is_pair()
}

/// Takes the ports from `devices`, and the endpoints from both listings. A port and an endpoint
/// belong to the same container if their peers are in the same network namespace.
fn observe(devices: &Devices, later: &Devices) -> Option<EngineBridge> {
    let bridge = devices.get(ENGINE_BRIDGE)?;
    let mut containers: BTreeMap<i32, BTreeMap<String, u32>> = BTreeMap::new();
    for device in devices.values().chain(later.values()) {
        if is_endpoint(device)
            && let Some(netns) = device.peer_netns_id
        {
            let endpoints = containers.entry(netns).or_default();
            endpoints.insert(device.name.clone(), device.index);
        }
    }
    let endpoints_in = |netns: i32| containers.get(&netns).cloned().unwrap_or_default();
    let to_port = |device: &LinkDevice| Port {
        ifindex: device.index,
        endpoints: match device.kind.is_pair() {
            true => device.peer_netns_id.map(endpoints_in),
            false => Some(BTreeMap::new()),
        },
    };
    let ports = devices
        .values()
        .filter(|it| it.master == Some(bridge.index));
    Some(EngineBridge {
        ifindex: bridge.index,
        mac: bridge.mac?,
        ports: ports.map(|it| (it.name.clone(), to_port(it))).collect(),
    })
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::MacAddr;
    use rtnetlink::packet_route::link::LinkMessage;

    use super::*;
    use crate::devices::links::LinkKind;

    #[test]
    fn bridge_ports_are_matched_with_the_endpoints_of_their_namespace() {
        let devices = [
            (ENGINE_BRIDGE, 1, None, None),
            ("ovle1", 2, None, Some(7)),
            ("ovle2", 3, None, None),
            ("veth-db", 4, Some(1), Some(7)),
            ("veth-foreign", 5, Some(1), Some(8)),
            ("veth-new", 6, Some(1), None),
            ("veth-other-bridge", 7, Some(9), Some(7)),
        ];
        let devices = devices.map(|(name, index, master, peer_netns_id)| {
            let device = LinkDevice {
                index,
                name: name.to_owned(),
                kind: LinkKind::Veth { peer: None },
                mac: Some(MacAddr([2; 6])),
                master,
                peer_netns_id,
                ..LinkDevice::from_message(&LinkMessage::default())
            };
            (name.to_owned(), device)
        });
        let devices = Devices::from(devices);
        let ports = observe(&devices, &Devices::new()).unwrap().ports;
        let found = Vec::from_iter(ports.into_values().map(|it| (it.ifindex, it.endpoints)));
        let db = BTreeMap::from([("ovle1".to_owned(), 2)]);
        assert_eq!(
            found,
            [(4, Some(db)), (5, Some(BTreeMap::new())), (6, None)]
        );

        // Docker has moved `ovle2` during the first listing, and `veth-new` only after it.
        let mut later = devices.clone();
        later.get_mut("ovle2").unwrap().peer_netns_id = Some(8);
        later.get_mut("veth-new").unwrap().peer_netns_id = Some(9);
        let ports = observe(&devices, &later).unwrap().ports;
        let moved = BTreeMap::from([("ovle2".to_owned(), 3)]);
        assert_eq!(ports["veth-foreign"].endpoints, Some(moved));
        assert_eq!(ports["veth-new"].endpoints, None);
    }
}
