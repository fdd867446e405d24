//! From the desired data plane and the underlay facts to the kernel objects that must exist.
//!
//! Pure. What this host cannot realise is left out, so that it stays closed, and reported.

pub mod host;
mod host_policy;
mod ipsec;
mod maps;
mod plan;
pub mod routing;
pub mod services;

pub use ipsec::REPLAY_WINDOW;
pub use maps::TX_CLOSED;

use std::{borrow::Cow, collections::BTreeMap};

use overlay_ebpf::abi::ConfigFlags;

use super::{
    copy_on_write::CopyOnWrite,
    desired::{DataPlane, XdpMode},
    endpoint_name::host_device_name,
    objects::{ConfigEntry, Objects},
    problem::{Problem, ProblemSubject},
    underlay::UnderlayState,
    validate::{self, ValidationError},
};
use crate::diagnostic::ProblemCode;

/// What a desired data plane asks of the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Compiled {
    pub objects: Objects,
    /// What is left out and why.
    pub problems: Vec<Problem>,
}

/// Derives the wanted objects. Errors are contradictions in the input; then nothing is wanted.
pub fn compile(
    desired: &DataPlane,
    underlay: &UnderlayState,
) -> Result<Compiled, Vec<ValidationError>> {
    compile_reusing(desired, underlay, &Objects::default())
}

/// As [`compile`]: the same objects, but what grows with the cluster and comes out as it is in `known` is not made anew.
pub fn compile_reusing(
    desired: &DataPlane,
    underlay: &UnderlayState,
    observed: &Objects,
) -> Result<Compiled, Vec<ValidationError>> {
    validate::validate(desired)?;
    let mut problems = validate::mark_warnings(&desired.settings);
    let present = without_missing_endpoints(desired, underlay, &mut problems);
    let desired = present.as_ref();
    let plan = plan::Plan::new(desired, underlay, &mut problems);
    let mut objects = Objects {
        programs: Some(desired.settings.map_sizes),
        ..Objects::default()
    };
    host::compile(&plan, observed, &mut objects, &mut problems);
    ipsec::compile(&plan, observed, &mut objects, &mut problems);
    maps::compile(&plan, &observed.maps, &mut objects);
    routing::compile(&plan, &mut objects);
    services::compile(&desired.routing, &mut objects.maps, &mut problems);
    problems.extend(host_policy::problems(desired, underlay));
    objects.maps.config = Some(config_entry(desired, underlay, &objects));
    let errors = maps::capacity_errors(&objects.maps, &desired.settings.map_sizes);
    if errors.is_empty() {
        Ok(Compiled { objects, problems })
    } else {
        Err(errors)
    }
}

/// The map of these entries, about so many, whose keys differ: `known` if it is that, else a new one.
fn reuse_if_equal<K: Ord, V: PartialEq, I: Iterator<Item = (K, V)>>(
    observed: &CopyOnWrite<BTreeMap<K, V>>,
    size_hint: usize,
    entries: impl Fn() -> I,
) -> CopyOnWrite<BTreeMap<K, V>> {
    let mut count = 0;
    let is_unchanged = |(key, value)| {
        count += 1;
        observed.get(&key) == Some(&value)
    };
    if entries().all(is_unchanged) && count == observed.len() {
        return observed.clone();
    }
    // Made at once, the tree is full; made entry by entry, it is half empty.
    let mut all = Vec::with_capacity(size_hint);
    all.extend(entries());
    all.into_iter().collect()
}

/// The data plane without the endpoints whose namespace is gone: nothing of theirs shall be in the kernel.
fn without_missing_endpoints<'a>(
    desired: &'a DataPlane,
    underlay: &UnderlayState,
    problems: &mut Vec<Problem>,
) -> Cow<'a, DataPlane> {
    if underlay.missing_endpoints.is_empty() {
        return Cow::Borrowed(desired);
    }
    let mut present = desired.clone();
    present.local_endpoints.retain(|endpoint| {
        let is_missing = underlay
            .missing_endpoints
            .contains(&host_device_name(endpoint.vni, endpoint.mac));
        if is_missing {
            problems.push(Problem::closing(
                ProblemCode::ENDPOINT_NETNS_MISSING,
                ProblemSubject::endpoint(desired, endpoint),
                "its network namespace does not exist, so the endpoint is not configured in the \
                 kernel",
                "create the namespace and apply again, or remove the endpoint",
            ));
        }
        !is_missing
    });
    Cow::Owned(present)
}

fn config_entry(desired: &DataPlane, underlay: &UnderlayState, objects: &Objects) -> ConfigEntry {
    let settings = &desired.settings;
    let native = objects
        .attachments
        .iter()
        .any(|a| a.program == super::objects::Program::UnderlayRxXdpNative);
    let mut flags = 0;
    if underlay.features.redirect_peer {
        flags |= ConfigFlags::REDIRECT_PEER;
    }
    if underlay.features.decap_l3 {
        flags |= ConfigFlags::DECAP_L3;
    }
    let only_steers = settings.xdp == XdpMode::Auto && underlay.steering.cpus > 0;
    if underlay.features.netkit {
        flags |= ConfigFlags::NETKIT;
    } else if native && !only_steers {
        flags |= ConfigFlags::XDP_DECAP;
    }
    if underlay.shared_port.is_some() {
        flags |= ConfigFlags::SHARED_PORT;
    }
    ConfigEntry {
        node: desired.node.index.get(),
        flags,
        event_sample: settings.event_sample,
        mark: settings.mark,
        port: settings.port,
        esp_in_udp_port: settings.esp_in_udp_port.unwrap_or(0),
        steering_cpus: if native { underlay.steering.cpus } else { 0 },
    }
}

#[cfg(test)]
mod tests;
