//! Finds the devices on which the kernel cannot skip the encryption of an ESP packet. The BPF module
//! `detour` describes the kernel bug, and protects all other devices.

use std::{collections::BTreeSet, fs};

use overlay_ebpf::abi::QueuedDevices;

use super::links::LinkDevice;

/// The kernel's limit for stacked devices (`MAX_NEST_DEV`).
const MAX_DEPTH: u8 = 8;

/// `noqueue` has the devices on which at least one transmit queue lacks a qdisc.
pub(crate) fn find(devices: &[&LinkDevice], noqueue: &BTreeSet<u32>) -> QueuedDevices {
    let algorithms = fs::read_to_string("/proc/crypto").ok();
    select(devices, noqueue, algorithms.as_deref())
}

/// `algorithms` is the content of /proc/crypto, if it is readable.
fn select(
    devices: &[&LinkDevice],
    noqueue: &BTreeSet<u32>,
    algorithms: Option<&str>,
) -> QueuedDevices {
    // Only an asynchronous cipher can fill the backlog. The list covers all network namespaces, and
    // includes the algorithms from which other software could build its next SA.
    let is_async = |line: &str| line.starts_with("async") && line.ends_with("yes");
    if algorithms.is_some_and(|text| !text.lines().any(is_async)) {
        return QueuedDevices::ALL;
    }
    let queued = devices
        .iter()
        .filter(|it| is_queued(it, devices, noqueue, 0));
    let mut ifindexes: Vec<_> = queued.map(|it| it.index).collect();
    // The host's NICs are usually the oldest devices, so they keep their slots.
    ifindexes.sort_unstable();
    let mut found = QueuedDevices::default();
    for ifindex in ifindexes {
        found.insert(ifindex);
    }
    found
}

/// Whether a packet reaches a qdisc while it still has its SA.
///
/// VLAN devices and bonds pass the SA on. Veth devices, tunnels and ipvlan discard it. Bridges and
/// macvlan can copy a packet, or deliver it to a container.
fn is_queued(device: &LinkDevice, all: &[&LinkDevice], noqueue: &BTreeSet<u32>, depth: u8) -> bool {
    if !matches!(device.qdisc.as_deref(), None | Some("noqueue" | "noop")) {
        // With `net.core.default_qdisc=noqueue`, the queues below `mq` have no qdisc.
        return !noqueue.contains(&device.index);
    }
    let is_lower_queued =
        |lower: &&LinkDevice| depth < MAX_DEPTH && is_queued(lower, all, noqueue, depth + 1);
    if device.has_kind("vlan") && device.peer_netns_id.is_none() {
        let parent = all.iter().find(|it| Some(it.index) == device.link);
        return parent.is_some_and(is_lower_queued);
    }
    let mut ports = all
        .iter()
        .filter(|it| it.up && it.master == Some(device.index));
    device.has_kind("bond") && ports.all(is_lower_queued)
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::link::LinkMessage;

    use super::*;
    use crate::devices::links::LinkKind;

    #[test]
    fn asynchronous_cipher_leaves_only_devices_that_lead_to_a_qdisc() {
        let devices = [
            (2, "nic", "mq", None, Some(3)),
            (3, "bond", "noqueue", None, None),
            (4, "vlan", "noqueue", Some(3), None),
            (5, "veth", "noqueue", None, Some(6)),
            (6, "bond", "noqueue", None, None),
            (7, "vlan", "noqueue", Some(6), None),
            (8, "veth", "tbf", None, None),
            (9, "veth", "noop", None, None),
            (10, "bridge", "noqueue", None, None),
            (11, "ipvlan", "noqueue", Some(2), None),
            (12, "wireguard", "noqueue", None, None),
            // This device has `noqueue` below its root.
            (13, "nic", "mq", None, None),
            (14, "vlan", "noqueue", Some(13), None),
            // This device has the same slot as the NIC.
            (66, "vxlan", "noqueue", Some(2), None),
        ];
        let devices = devices.map(|(index, kind, qdisc, link, master)| LinkDevice {
            index,
            kind: LinkKind::Other(kind.to_owned()),
            qdisc: Some(qdisc.to_owned()),
            up: true,
            link,
            master,
            ..LinkDevice::from_message(&LinkMessage::default())
        });
        let trusted = |algorithms: Option<&str>| {
            let found = select(&devices.each_ref(), &[13].into(), algorithms);
            let ifindexes = devices.iter().map(|it| it.index);
            Vec::from_iter(ifindexes.filter(|it| found.contains(*it)))
        };
        let mixed = "async        : no\n\nasync        : yes\n";
        assert_eq!(trusted(Some(mixed)), [2, 3, 4, 8]);
        assert_eq!(trusted(None), [2, 3, 4, 8]);
        let synchronous = "internal     : yes\nasync        : no\n";
        assert_eq!(trusted(Some(synchronous)).len(), devices.len());
    }
}
