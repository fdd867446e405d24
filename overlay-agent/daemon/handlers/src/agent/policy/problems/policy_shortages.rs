//! Reports that the connection table of the network policies was full, and who fills it.

use std::path::PathBuf;

use overlay_api::status::{Drop, Problem};
use overlay_ebpf::abi::{DropReason, EndpointKey};
use overlay_kernel::bpf::{BpfError, PolicyUsage};
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::diagnostic::{Finding, ProblemCode, Subject};
use tokio::task::spawn_blocking;

use crate::agent::{
    service::problems::connection_shortages::endpoint_names, status::drop_history::recent_packets,
};

/// Returns a problem that names the table's largest user, if the table is under pressure.
pub(crate) async fn largest_user(
    runtime: &NodeRuntime,
    pins: PathBuf,
) -> Result<Option<Problem>, BpfError> {
    // The task fails only if the agent is shutting down.
    let Ok(usage) = spawn_blocking(move || PolicyUsage::sample(&pins)).await else {
        return Ok(None);
    };
    Ok(describe_usage(&usage?, |key| endpoint_names(runtime, key)))
}

fn describe_usage(
    usage: &PolicyUsage,
    names: impl Fn(EndpointKey) -> Option<(String, String)>,
) -> Option<Problem> {
    let (total, capacity) = (usage.total, usage.capacity);
    // Buckets fill unevenly, and the first ones are full when about half of the table is.
    if total <= capacity / 2 {
        return None;
    }
    let (endpoint, held) = usage.by_endpoint.iter().max_by_key(|(_, held)| **held)?;
    let (network, name) = names(*endpoint)?;
    let finding = Finding::new(
        ProblemCode::POLICY_CONNECTIONS_HIGH,
        format_args!(
            "about {total} of this node's {capacity} entries for connections under network \
             policies are in use, and endpoint {name} in network {network} holds the most (about \
             {held}), so its connections may be evicted or dropped"
        ),
    );
    let subject = Subject::endpoint(network, name);
    Some(finding.with_subjects([subject]).into())
}

/// Returns a problem if a full table caused drops in the last hour. Denials are intended, so they
/// are never a problem.
pub(crate) fn problem(drops: &[Drop]) -> Option<Problem> {
    let packets = recent_packets(drops, DropReason::PolicyTableFull);
    if packets == 0 {
        return None;
    }
    // The table may have room again, so this is only a warning.
    let finding = Finding::new(
        ProblemCode::POLICY_CONNECTIONS_FULL,
        format_args!(
            "the BPF map `policy_conns` was full, so new connections that the network policies \
             allow were dropped (packets in the last hour: {packets})"
        ),
    );
    Some(finding.into())
}

#[cfg(test)]
mod tests {
    use overlay_api::status::Layer;

    use super::*;

    fn dropped(reason: DropReason, lately: u64) -> Drop {
        Drop {
            layer: Layer::Program,
            reason: reason.name().into(),
            direction: "FromEndpoint".into(),
            packets: 1000,
            lately: Some(lately),
            bytes: None,
            text: reason.text().into(),
        }
    }

    #[test]
    fn largest_user_of_the_policy_table_is_named_only_under_pressure() {
        let key = |vni| EndpointKey {
            vni,
            mac: [0; 6],
            reserved: [0; 2],
        };
        let describe = |held: u64| {
            let usage = PolicyUsage {
                capacity: 1000,
                total: held + 30,
                by_endpoint: [(key(1), 10), (key(2), held), (key(3), 20)].into(),
            };
            describe_usage(&usage, |it| Some(("blue".into(), format!("e{}", it.vni))))
        };
        assert_eq!(describe(400), None);
        let found = describe(900).unwrap();
        assert!(found.message.contains("endpoint e2 "), "{found:?}");
    }

    #[test]
    fn only_recent_drops_of_a_full_policy_table_are_a_problem() {
        let mut drops = vec![
            dropped(DropReason::PolicyIngress, 500),
            dropped(DropReason::PolicyEgress, 500),
            dropped(DropReason::PolicyTableFull, 0),
        ];
        assert_eq!(problem(&drops), None);
        drops.push(dropped(DropReason::PolicyTableFull, 7));
        let found = problem(&drops).unwrap();
        assert!(found.message.contains("last hour: 7"), "{found:?}");
        assert!(found.remedy.contains("map_sizes.policy_connections"));
    }
}
