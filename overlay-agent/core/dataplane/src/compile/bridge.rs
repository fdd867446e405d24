//! Compiles the objects that apply network policies to the containers' ports on Docker's bridge.
//!
//! Docker creates a port after its last call to the network driver, so the container may run before
//! the agent sees the port. Each start of a container therefore begins a [hold](BridgePort).
//! The hold also covers the time until a container has the routing rules for its routes.

use std::collections::{BTreeMap, BTreeSet};

use bytemuck::Zeroable as _;
use overlay_ebpf::abi::{BridgePort, LocalPortKey, PolicyTarget};
use overlay_primitives::diagnostic::ProblemCode;

use super::{maps::endpoint_key, route_selection::routes_of};
use crate::{
    desired::{DataPlane, LocalEndpoint, NetnsRef},
    endpoint_name::host_device_name,
    engine_bridge::{ENGINE_BRIDGE, EngineBridge},
    objects::{Attachment, Objects, Program},
    problem::{Problem, ProblemSubject},
};

/// The hold while Docker starts a container. It limits how long an agent that exits in the meantime
/// blocks the new containers of other networks.
const STARTING_HOLD_SECONDS: u16 = 60;
/// The hold after the last start. Docker may add the port later than the overlay interface, and
/// changes can defer the check that finds the port by 10 seconds.
const FINAL_HOLD_SECONDS: u16 = 15;

/// Adds nothing unless an endpoint that may use the bridge has a route, or a policy target in `objects`.
pub fn compile(
    desired: &DataPlane,
    bridge: &EngineBridge,
    objects: &mut Objects,
    problems: &mut Vec<Problem>,
) {
    let targets = &objects.maps.policy.targets;
    let mut isolated = BTreeMap::new();
    let unrouted = starting(desired).filter(|it| routes_of(&desired.routing, it).next().is_some());
    let unrouted = BTreeSet::from_iter(unrouted.map(|it| host_device_name(it.vni, it.mac)));
    let mut is_needed = !unrouted.is_empty();
    for endpoint in &desired.local_endpoints {
        if let Some(target) = targets.get(&endpoint_key(endpoint.vni, endpoint.mac)) {
            isolated.insert(host_device_name(endpoint.vni, endpoint.mac), target.flags);
            is_needed |= matches!(endpoint.netns, NetnsRef::Runtime(_) | NetnsRef::Path(_));
        }
    }
    // `overlay endpoint attach` can also refer to a Docker container by its process.
    let containers = bridge.ports.values().filter_map(|it| it.endpoints.as_ref());
    let bridged = containers.flat_map(|it| it.keys());
    let flags = Vec::from_iter(bridged.filter_map(|it| isolated.get(it).copied()));
    if !is_needed && flags.is_empty() {
        return;
    }
    if (flags.iter()).any(|it| it & (PolicyTarget::AUDIT | PolicyTarget::ENFORCE_HOST) == 0) {
        let reason = "network policies are only audited on docker_gwbridge, which release 0.5 did \
                      not filter";
        let remedy = "check the denials with `overlay events --filter event=audit`, and then run \
                      `overlay policy mode enforce --host-paths` on a manager";
        let problem = Problem::warning(
            ProblemCode::POLICY_HOST_PATHS_AUDITED,
            ProblemSubject::Node,
            reason,
        );
        problems.push(problem.with_remedy(remedy));
    }
    let mut attach = |program, device: &str| {
        objects.attachments.insert(Attachment {
            program,
            device: device.to_owned(),
        });
    };
    let entries = &mut objects.maps.bridge_ports;
    for (name, port) in &bridge.ports {
        let Some(endpoints) = &port.endpoints else {
            continue;
        };
        let selected = endpoints.iter().filter(|it| isolated.contains_key(it.0));
        let devices = Vec::from_iter(selected.map(|it| *it.1));
        attach(Program::BridgeTx, name);
        if !devices.is_empty() {
            attach(Program::BridgeRx, name);
        }
        if endpoints.keys().any(|it| unrouted.contains(it)) {
            continue;
        }
        let ifindex = port.ifindex;
        entries.insert(LocalPortKey { ifindex }, port_entry(bridge, &devices));
    }
    attach(Program::BridgeTx, ENGINE_BRIDGE);
    let ifindex = bridge.ifindex;
    entries.insert(LocalPortKey { ifindex }, hold_entry(desired));
}

/// Whether a container may have got a port since `bridge` was observed, so that the next pass must
/// not wait for a check. `known` has the objects of the previous pass.
pub fn may_be_outdated(
    desired: &DataPlane,
    bridge: Option<&EngineBridge>,
    known: &Objects,
) -> bool {
    let entries = &known.maps.bridge_ports;
    let is_incomplete = |it: &EngineBridge| it.ports.values().any(|it| it.endpoints.is_none());
    !(desired.policies.policies.is_empty() && desired.routing.routers.steered.is_empty())
        && (starting(desired).next().is_some()
            || entries.values().any(|it| it.starting != 0)
            || bridge.is_some_and(is_incomplete))
}

/// Whether `known` describes an earlier bridge. Attachments refer to a device by its name, so only a
/// check notices that the new bridge lacks its program.
pub fn is_recreated(bridge: Option<&EngineBridge>, known: &Objects) -> bool {
    let mut entries = known.maps.bridge_ports.iter();
    bridge.is_some_and(|bridge| {
        entries.any(|(key, entry)| entry.hold_seconds != 0 && key.ifindex != bridge.ifindex)
    })
}

/// Returns the endpoints that Docker is about to add to a container or to remove from it. Both can
/// give the container a port.
fn starting(desired: &DataPlane) -> impl Iterator<Item = &LocalEndpoint> {
    let endpoints = desired.local_endpoints.iter();
    endpoints.filter(|it| matches!(it.netns, NetnsRef::Runtime(_)))
}

fn port_entry(bridge: &EngineBridge, devices: &[u32]) -> BridgePort {
    let mut entry = BridgePort {
        bridge_mac: bytemuck::cast(bridge.mac.0),
        ..BridgePort::zeroed()
    };
    match entry.devices.get_mut(..devices.len()) {
        Some(slots) => slots.copy_from_slice(devices),
        None => entry.devices[0] = BridgePort::NO_DEVICE,
    }
    entry
}

fn hold_entry(desired: &DataPlane) -> BridgePort {
    const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;
    let names = starting(desired).map(|it| host_device_name(it.vni, it.mac));
    let hash = (names.flat_map(String::into_bytes)).fold(0_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME)
    });
    BridgePort {
        starting: hash,
        hold_seconds: match hash {
            0 => FINAL_HOLD_SECONDS,
            _ => STARTING_HOLD_SECONDS,
        },
        ..BridgePort::zeroed()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use overlay_ebpf::abi::MacAddr;

    use super::*;
    use crate::{
        diff::diff,
        engine_bridge::Port,
        step::Step,
        testing::{
            example,
            policies::{identity, policy},
            underlay_state,
        },
    };

    const BRIDGE: LocalPortKey = LocalPortKey { ifindex: 5 };

    /// Returns a data plane of two Docker endpoints, of which a policy selects the first.
    fn isolated() -> DataPlane {
        let mut desired = example();
        let (id, policy) = policy(0, 0);
        desired.policies.policies.insert(id, Arc::new(policy));
        for (endpoint, number) in desired.local_endpoints.iter_mut().zip(0..) {
            endpoint.netns = NetnsRef::Path(format!("/run/docker/netns/{number}").into());
            let key = (endpoint.vni, endpoint.mac);
            (desired.policies.identities).insert(key, Arc::new(identity(number)));
        }
        desired
    }

    /// Returns a bridge whose port `both` belongs to the container of both endpoints.
    fn bridge() -> EngineBridge {
        let endpoints = example().local_endpoints.into_iter();
        let names = endpoints.map(|it| host_device_name(it.vni, it.mac));
        let both: BTreeMap<String, u32> = names.zip(20..).collect();
        let ports = [
            ("both", 10, Some(both)),
            ("foreign", 11, Some(BTreeMap::new())),
            ("new", 12, None),
        ];
        let ports =
            ports.map(|(name, ifindex, endpoints)| (name.to_owned(), Port { ifindex, endpoints }));
        EngineBridge {
            ifindex: BRIDGE.ifindex,
            mac: MacAddr([2, 0, 0, 0, 0, 1]),
            ports: ports.into(),
        }
    }

    fn compiled(desired: &DataPlane) -> Objects {
        let mut underlay = underlay_state(desired);
        underlay.engine_bridge = Some(bridge());
        crate::compile::compile(desired, &underlay).unwrap().objects
    }

    fn attached(objects: &Objects) -> Vec<String> {
        let all = objects.attachments.iter();
        let bridged = all.filter(|it| it.program.is_bridge());
        Vec::from_iter(bridged.map(|it| format!("{} {}", it.program, it.device)))
    }

    #[test]
    fn bridge_port_gets_the_policies_of_its_containers_isolated_endpoints() {
        let objects = compiled(&isolated());
        let expected = [
            "bridge_tx both",
            "bridge_tx docker_gwbridge",
            "bridge_tx foreign",
            "bridge_rx both",
        ];
        assert_eq!(attached(&objects), expected);
        let entries = objects.maps.bridge_ports.iter();
        let found =
            Vec::from_iter(entries.map(|(key, it)| (key.ifindex, it.devices[0], it.devices[1])));
        assert_eq!(found, [(5, 0, 0), (10, 20, 0), (11, 0, 0)]);
    }

    #[test]
    fn bridge_is_untouched_unless_a_policy_selects_an_endpoint() {
        let mut desired = isolated();
        let first = &desired.local_endpoints[0];
        let key = (first.vni, first.mac);
        (desired.policies.identities).insert(key, Arc::new(identity(1)));
        let objects = compiled(&desired);
        assert!(attached(&objects).is_empty() && objects.maps.bridge_ports.is_empty());
    }

    #[test]
    fn bridge_is_reported_until_the_host_paths_are_enforced() {
        let mut desired = isolated();
        let mut underlay = underlay_state(&desired);
        underlay.engine_bridge = Some(bridge());
        for is_enforced in [false, true] {
            desired.policies.modes.enforces_host_paths = is_enforced;
            let compiled = crate::compile::compile(&desired, &underlay).unwrap();
            let mut problems = compiled.problems.iter();
            let is_reported = problems.any(|it| it.code == ProblemCode::POLICY_HOST_PATHS_AUDITED);
            assert_eq!(is_reported, !is_enforced);
        }
    }

    #[test]
    fn bridge_port_with_too_many_endpoints_denies_all() {
        let entry = port_entry(&bridge(), &[7; BridgePort::MAX_DEVICES + 1]);
        assert_eq!(entry.devices[0], BridgePort::NO_DEVICE);
    }

    #[test]
    fn bridge_hold_restarts_whenever_the_starting_containers_change() {
        let mut desired = isolated();
        let mut holds = vec![compiled(&desired).maps.bridge_ports[&BRIDGE]];
        assert!(!may_be_outdated(&desired, None, &compiled(&desired)));
        for index in 0..2 {
            let endpoint = &mut desired.local_endpoints[index];
            endpoint.netns = NetnsRef::Runtime(endpoint.mac);
            let hold = compiled(&desired).maps.bridge_ports[&BRIDGE];
            assert!(!holds.contains(&hold) && hold.hold_seconds == STARTING_HOLD_SECONDS);
            holds.push(hold);
        }
        assert!(may_be_outdated(&desired, None, &Objects::default()));
        assert!(may_be_outdated(&isolated(), None, &compiled(&desired)));
    }

    #[test]
    fn bridge_hold_begins_after_the_ports_are_known_and_ends_first() {
        let (with, without) = (compiled(&isolated()), compiled(&example()));
        let order = |steps: Vec<Step>| {
            Vec::from_iter(steps.into_iter().filter_map(|step| match step {
                Step::BridgePort(change) => Some(change.key().ifindex),
                _ => None,
            }))
        };
        assert_eq!(order(diff(&with, &without)), [10, 11, 5]);
        assert_eq!(order(diff(&without, &with)), [5, 10, 11]);
    }

    #[test]
    fn bridge_with_another_ifindex_is_recreated() {
        let known = compiled(&isolated());
        let new = EngineBridge {
            ifindex: 99,
            ..bridge()
        };
        assert!(is_recreated(Some(&new), &known));
        assert!(!is_recreated(Some(&bridge()), &known));
        assert!(!is_recreated(Some(&new), &Objects::default()));
    }
}
