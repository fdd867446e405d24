//! Decides how frames enter and leave an endpoint whose host-side device has qdiscs of other
//! software, such as the CNI plugin `bandwidth`.
//!
//! That plugin sends the container's frames through an ifb device. The kernel then returns them to
//! the host-side device, but skips all of its TC programs. A shaped endpoint therefore gets an
//! *upper device*: a macvlan on the host-side device, which receives every frame after shaping.
//! `endpoint_tx` runs on the upper device, and the BPF maps refer to it.

use overlay_primitives::diagnostic::ProblemCode;

use super::plan::Plan;
use crate::{
    desired::{DataPlane, LocalEndpoint},
    endpoint_name::{host_device_name, upper_device_name},
    objects::EndpointEntry,
    problem::{Problem, ProblemSubject},
    underlay::UnderlayState,
};

/// Whether an endpoint's frames must pass an `ingress` qdisc before `endpoint_tx`, now or soon.
pub fn needs_upper_device(
    desired: &DataPlane,
    underlay: &UnderlayState,
    endpoint: &LocalEndpoint,
) -> bool {
    let chained = desired.routing.chained_plugins(endpoint);
    let is_shaped = || {
        !underlay.shaping.is_empty() && {
            let device = host_device_name(endpoint.vni, endpoint.mac);
            let shaping = underlay.shaping.get(&device);
            shaping.is_some_and(|it| it.from_container)
        }
    };
    // Without TCX, `endpoint_tx` needs a clsact qdisc, which would prevent the plugin from adding
    // its `ingress` qdisc.
    let is_expected = chained.egress_limit || (chained.bandwidth && !underlay.features.tcx);
    !endpoint.is_gateway() && (is_expected || is_shaped())
}

pub(super) fn has_upper_device(plan: &Plan<'_>, endpoint: &LocalEndpoint) -> bool {
    // Without the firewall, multicast frames would also reach the host's IP stack.
    let is_possible = plan.underlay.features.nft && !plan.underlay.lacks_macvlan;
    is_possible && needs_upper_device(plan.desired, plan.underlay, endpoint)
}

/// Returns the device on which `endpoint_tx` receives the endpoint's frames.
pub(super) fn port_device(plan: &Plan<'_>, endpoint: &LocalEndpoint) -> String {
    let device = host_device_name(endpoint.vni, endpoint.mac);
    match has_upper_device(plan, endpoint) {
        true => upper_device_name(&device),
        false => device,
    }
}

/// Returns the endpoint's entry in the `endpoints` map. A shaped endpoint gets its frames as a
/// gateway does, through the transmit path, because `bpf_redirect_peer` bypasses the qdisc.
pub(super) fn endpoint_entry(plan: &Plan<'_>, endpoint: &LocalEndpoint) -> EndpointEntry {
    let device = port_device(plan, endpoint);
    let has_qdisc = (plan.underlay.shaping.get(&device)).is_some_and(|it| it.to_container);
    let device = device.into();
    match endpoint.is_gateway() || has_qdisc || has_upper_device(plan, endpoint) {
        true => EndpointEntry::Gateway { device },
        false => EndpointEntry::Local { device },
    }
}

/// Returns a warning if the endpoint needs an upper device and cannot have one.
pub(super) fn problem(plan: &Plan<'_>, endpoint: &LocalEndpoint) -> Option<Problem> {
    let is_missing = !has_upper_device(plan, endpoint)
        && needs_upper_device(plan.desired, plan.underlay, endpoint);
    is_missing.then(|| {
        Problem::warning(
            ProblemCode::ENDPOINT_SHAPING_UNAVAILABLE,
            ProblemSubject::endpoint(plan.desired, endpoint),
            "the rate at which the endpoint sends cannot be limited, because this host lacks the \
             kernel module macvlan or nf_tables",
        )
    })
}
