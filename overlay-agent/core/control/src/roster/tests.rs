//! Tests with a list that never makes a worker eligible. The Kubernetes crate tests the additional
//! managers.

use super::*;

fn member(number: u8, is_manager: bool) -> MemberInfo {
    MemberInfo {
        id: NodeId::from_bytes([number; 16]),
        node: number.to_string(),
        status: MemberStatus::Ready,
        is_manager,
        is_voter: is_manager,
        is_behind_nat: false,
        failed_checks: 0,
    }
}

fn listing(member: &MemberInfo, is_control_plane: bool) -> (&str, ListedNode) {
    let node = ListedNode {
        is_control_plane,
        is_manager_eligible: is_control_plane,
        agent: Some(member.id),
        is_ready: true,
        is_leaving: false,
    };
    (&member.node, node)
}

fn next<'a>(members: &'a [MemberInfo], nodes: &NodeList<'_>) -> RosterChanges<'a> {
    changes(members, nodes, &desired_managers(members, nodes))
}

#[test]
fn successor_is_promoted_and_votes_before_a_manager_is_demoted() {
    let before = [member(1, true), member(2, false)];
    let nodes = NodeList::from([listing(&before[0], false), listing(&before[1], true)]);
    assert_eq!(
        next(&before, &nodes).role_change,
        Some((&before[1], Role::Manager))
    );
    let mut after = [member(1, true), member(2, true)];
    assert_eq!(
        next(&after, &nodes).role_change,
        Some((&after[0], Role::Worker))
    );
    after[1].is_voter = false;
    assert_eq!(next(&after, &nodes).role_change, None);
}

#[test]
fn member_is_promoted_only_if_the_list_names_it_as_the_agent() {
    let members = [member(1, true), member(2, false)];
    for agent in [None, Some(members[0].id)] {
        let mut nodes = NodeList::from([listing(&members[0], false), listing(&members[1], true)]);
        nodes.get_mut("2").unwrap().agent = agent;
        assert_eq!(next(&members, &nodes), RosterChanges::default());
    }
}

#[test]
fn unlisted_workers_are_evicted_and_unlisted_managers_are_demoted_first() {
    let members = [member(1, true), member(2, true), member(3, false)];
    let next = next(&members, &[listing(&members[0], true)].into());
    assert_eq!(next.evictions, [&members[2]]);
    assert_eq!(next.role_change, Some((&members[1], Role::Worker)));
}
