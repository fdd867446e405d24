//! Turns the changes that workloads have made into warnings.

use std::collections::BTreeMap;

use overlay_primitives::diagnostic::ProblemCode;

use super::WorkloadChange;
use crate::{
    desired::{DataPlane, LocalEndpoint},
    endpoint_name::host_device_name,
    objects::Objects,
    problem::{Problem, ProblemSubject},
};

/// Maximum number of endpoints in one warning, and of changes per endpoint.
const MAX_LISTED: usize = 3;

/// Describes the changes of one interface, or returns `None` if there are none.
pub fn describe(interface: &str, changes: &[WorkloadChange]) -> Option<String> {
    let listed = Vec::from_iter(changes.iter().take(MAX_LISTED).map(ToString::to_string));
    (!listed.is_empty()).then(|| format!("{interface} {}", listed.join(" and ")))
}

/// Returns one warning for each network in which containers have changed their interfaces. A host
/// with many virtual machines would otherwise have a warning for each of them.
pub fn problems(desired: &DataPlane, observed: &Objects) -> Vec<Problem> {
    let mut links = observed.endpoints.values();
    if links.all(|it| it.workload_changes.is_empty()) {
        return Vec::new();
    }
    let mut by_network = BTreeMap::<_, Vec<_>>::new();
    for endpoint in &desired.local_endpoints {
        let link = (observed.endpoints).get(&host_device_name(endpoint.vni, endpoint.mac));
        if let Some(text) = link.and_then(|it| describe(&it.interface, &it.workload_changes)) {
            let changed = by_network.entry(endpoint.vni).or_default();
            changed.push(format!("in {}, {text}", endpoint.name));
        }
    }
    let problems = by_network.into_iter().filter_map(|(vni, mut changed)| {
        if changed.len() > MAX_LISTED {
            let more = changed.split_off(MAX_LISTED).len();
            changed.push(format!("`overlay dataplane show` lists {more} more"));
        }
        Some(Problem::warning(
            ProblemCode::ENDPOINT_INTERFACE_CHANGED,
            ProblemSubject::Network(vni, desired.networks.get(&vni)?.name.clone()),
            format!(
                "the agent does not undo the changes that containers have made to their \
                 interfaces ({})",
                changed.join("; ")
            ),
        ))
    });
    problems.collect()
}

/// Returns the warning for an endpoint whose pair was deleted while its container runs.
pub fn deletion_problem(desired: &DataPlane, endpoint: &LocalEndpoint) -> Problem {
    Problem::warning(
        ProblemCode::ENDPOINT_INTERFACE_DELETED,
        ProblemSubject::endpoint(desired, endpoint),
        format!(
            "its interface {} was deleted, and the agent does not recreate it, because the \
             container may have deleted it on purpose",
            endpoint.interface
        ),
    )
}
