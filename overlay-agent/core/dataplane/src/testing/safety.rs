//! Checks a whole kernel state, or a single step, against the [safety rules](crate::guard).

use std::slice;

use overlay_ebpf::abi::NetworkFlags;

use crate::{
    guard::{StepGuard, encrypted_network_block_reason, has_outbound_sa, peer_block_reason},
    objects::{Objects, PolicyAction},
    step::Step,
};

/// Returns a message for each safety rule that `objects` violate. The list must be empty after
/// every step.
pub fn violations(objects: &Objects) -> Vec<String> {
    let mut broken: Vec<String> = objects
        .maps
        .peers
        .iter()
        .filter_map(|(key, entry)| {
            peer_block_reason(objects, entry)
                .map(|reason| format!("peer {} is open but {reason}", key.peer))
        })
        .collect();
    let encrypted = objects
        .maps
        .networks
        .values()
        .any(|network| network.flags & NetworkFlags::ENCRYPTED != 0);
    if encrypted && let Some(reason) = encrypted_network_block_reason(objects) {
        broken.push(format!("an encrypted network is open but {reason}"));
    }
    for (key, policy) in &objects.policies {
        if let (PolicyAction::Encrypt { spi, .. }, Some(destination)) =
            (policy.action, key.destination)
            && !has_outbound_sa(objects, key.source, destination, spi)
        {
            broken.push(format!("policy {key} refers to SA {spi}, which is missing"));
        }
    }
    broken
}

/// Returns why `step` is unsafe given the kernel state `objects`, or `None` if it may be executed.
pub fn step_block_reason(objects: &Objects, step: &Step) -> Option<String> {
    StepGuard::new(objects, slice::from_ref(step)).block_reason(step)
}
