//! Reports that the connection table of the network policies was full.

use overlay_api::status::{Drop, Problem};
use overlay_ebpf::abi::DropReason;
use overlay_primitives::diagnostic::{ProblemCode, REMEDY};
use overlay_program::finding::Finding;

use super::drop_history::recent_packets;

/// Returns a problem if a full table caused drops in the last hour. Denials are intended, so they
/// are never a problem.
pub(super) fn problem(drops: &[Drop]) -> Option<Problem> {
    let packets = recent_packets(drops, DropReason::PolicyTableFull);
    if packets == 0 {
        return None;
    }
    // The table may have room again, so this is only a warning.
    let finding = Finding::warning(
        ProblemCode::POLICY_CONNECTIONS_FULL,
        format_args!(
            "the BPF map `policy_conns` was full, so new connections that the network policies \
             allow were dropped (packets in the last hour: {packets}){REMEDY}increase \
             `data_plane.map_sizes.policy_connections`, or make clients reuse their connections"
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
