//! Compiles the desired data plane and the observed underlay state into the kernel objects that
//! must exist.
//!
//! Compilation has no side effects. If this host cannot provide a part of the data plane, that part
//! is omitted, so its traffic stays blocked, and a problem is reported.

mod backend_list;
pub mod host;
mod host_policy;
mod ipsec;
mod maps;
pub mod owned_egress;
mod plan;
mod published;
mod replies;
mod return_paths;
pub mod routing;
pub mod services;
pub mod shaping;

pub use ipsec::REPLAY_WINDOW;
pub use maps::TX_CLOSED;

use std::borrow::Cow;

use overlay_ebpf::abi::ConfigFlags;

use super::{
    desired::{DataPlane, XdpMode},
    endpoint_name::host_device_name,
    objects::{ConfigEntry, Objects},
    problem::{Problem, ProblemSubject},
    underlay::UnderlayState,
    validate::{self, ValidationError},
};
use crate::{diagnostic::ProblemCode, shared_map::SharedMap};

/// The kernel objects that implement a desired data plane, and the problems found while deriving
/// them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Compiled {
    pub objects: Objects,
    /// Warnings, and the reasons why parts of the desired data plane were omitted.
    pub problems: Vec<Problem>,
}

/// Derives the desired kernel objects. Returns errors and no objects if the input is inconsistent
/// or does not fit in the BPF maps.
pub fn compile(
    desired: &DataPlane,
    underlay: &UnderlayState,
) -> Result<Compiled, Vec<ValidationError>> {
    compile_reusing(desired, underlay, &Objects::default())
}

/// Like [`compile`], but saves memory: a table that grows with the cluster shares the allocation of
/// its counterpart in `observed` if the two are equal.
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
    owned_egress::compile(&plan, &mut objects, &mut problems);
    services::compile(
        &desired.routing,
        &underlay.local_addresses,
        &mut objects.maps,
        &mut problems,
    );
    published::compile(desired, &mut objects.maps, &mut problems);
    problems.extend(host_policy::problems(desired, underlay));
    objects.maps.config = Some(config_entry(desired, underlay, &objects));
    let errors = maps::capacity_errors(&objects.maps, &desired.settings.map_sizes);
    if errors.is_empty() {
        Ok(Compiled { objects, problems })
    } else {
        Err(errors)
    }
}

/// Collects `entries` into a map, or returns a shared reference to `observed` if it has exactly
/// those entries. The keys must be distinct. `size_hint` is the approximate number of entries.
fn reuse_if_equal<K: Ord, V: PartialEq, I: Iterator<Item = (K, V)>>(
    observed: &SharedMap<K, V>,
    size_hint: usize,
    entries: impl Fn() -> I,
) -> SharedMap<K, V> {
    let mut count = 0;
    let is_unchanged = |(key, value)| {
        count += 1;
        observed.get(&key) == Some(&value)
    };
    if entries().all(is_unchanged) && count == observed.len() {
        return observed.clone();
    }
    let mut all = Vec::with_capacity(size_hint);
    all.extend(entries());
    all.into_iter().collect()
}

/// Returns the data plane without the endpoints whose network namespace has been deleted, so that
/// their kernel objects are removed. Reports a problem for each such endpoint.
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
