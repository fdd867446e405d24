use overlay_cluster::identity::Role;
use overlay_control::roster::MemberStatus;

use super::*;
use crate::follow::{progress::describe, rows::Announcement};

fn id(number: u8) -> NodeId {
    NodeId::from_bytes([number; 16])
}

fn address(number: u8) -> IpAddr {
    IpAddr::from([192, 0, 2, number])
}

/// Builds a swarm and its cluster with one letter per host: `M` is a manager of both, `W` is a
/// worker of both, `S` manages only the swarm, and `C` manages only the cluster.
fn hosts(letters: &str) -> (Cluster, Swarm) {
    let mut cluster = Cluster {
        id: ClusterId::from_bytes([1; 16]),
        incarnation: 0,
        own: id(1),
        has_lost_managers: false,
        is_current: true,
        followed: Followed {
            swarm: "swarm".into(),
            former: Vec::new(),
        },
        bindings: Bindings::new(),
        members: BTreeMap::new(),
    };
    let mut swarm = Swarm {
        id: "swarm".into(),
        own: "1".into(),
        key: SwarmKey::new(&"token".to_owned().into()),
        has_autolock: false,
        nodes: BTreeMap::new(),
    };
    for (number, letter) in (1..).zip(letters.chars()) {
        let node = SwarmNode {
            id: format!("{number}"),
            is_manager: "MS".contains(letter),
            is_reachable: "MS".contains(letter),
            is_leader: number == 1,
            is_ready: true,
            is_active: true,
            ..SwarmNode::default()
        };
        let member = Member {
            name: NodeName::new(format!("n{number}")).unwrap(),
            addresses: vec![address(number)],
            port: 7790,
            is_manager: "MC".contains(letter),
            is_up: true,
        };
        cluster
            .bindings
            .insert(id(number), Binding::new("swarm", &node.id));
        cluster.members.insert(id(number), member);
        swarm.nodes.insert(node.id.clone(), node);
    }
    (cluster, swarm)
}

fn lose(cluster: &mut Cluster, swarm: &mut Swarm, number: u8) {
    cluster.members.get_mut(&id(number)).unwrap().is_up = false;
    let node = swarm.nodes.get_mut(&number.to_string()).unwrap();
    (node.is_ready, node.is_reachable) = (false, false);
}

/// Applies the plans until nothing changes, and returns the roles of the remaining members.
fn settle(cluster: &mut Cluster, swarm: &Swarm) -> String {
    for _ in 0..20 {
        let members = Vec::from_iter(cluster.members.iter().filter_map(|(id, it)| {
            Some(MemberInfo {
                id: *id,
                node: cluster.node_of(*id)?.to_owned(),
                status: if it.is_up {
                    MemberStatus::Ready
                } else {
                    MemberStatus::Down
                },
                is_manager: it.is_manager,
                is_voter: it.is_manager,
                is_behind_nat: false,
                failed_checks: 0,
            })
        }));
        let changes = roster_changes(&members, swarm);
        if let Some((member, role)) = changes.role_change {
            cluster.members.get_mut(&member.id).unwrap().is_manager = role == Role::Manager;
        }
        for member in changes.evictions {
            cluster.members.remove(&member.id);
        }
        assert!(cluster.managers().next().is_some());
    }
    let roles = cluster.members.values();
    roles
        .map(|it| if it.is_manager { 'M' } else { 'W' })
        .collect()
}

#[test]
fn managers_are_exactly_those_of_the_swarm() {
    for (before, after) in [
        ("MSW", "MMW"),
        ("CSWW", "WMWW"),
        ("MSSC", "MMMW"),
        ("MW", "MW"),
    ] {
        let (mut cluster, swarm) = hosts(before);
        assert_eq!(settle(&mut cluster, &swarm), after, "{before}");
    }
}

#[test]
fn only_members_of_removed_nodes_are_evicted() {
    let (mut cluster, mut swarm) = hosts("MMMWWW");
    lose(&mut cluster, &mut swarm, 3);
    assert_eq!(settle(&mut cluster, &swarm), "MMMWWW");
    cluster.bindings.remove(&id(5));
    cluster
        .bindings
        .insert(id(6), Binding::new("dissolved", "6"));
    swarm.nodes.retain(|node, _| node.as_str() < "3");
    assert_eq!(settle(&mut cluster, &swarm), "MMWW");
    assert!(cluster.members.keys().eq(&[1, 2, 5, 6].map(id)));
}

#[test]
fn coordinator_manages_both_and_is_preferably_the_leader() {
    let (mut cluster, mut swarm) = hosts("CSMM");
    assert_eq!(coordinator(&cluster, &swarm, Some(id(1))), Some(id(3)));
    assert_eq!(coordinator(&cluster, &swarm, Some(id(4))), Some(id(4)));
    lose(&mut cluster, &mut swarm, 3);
    lose(&mut cluster, &mut swarm, 4);
    assert_eq!(coordinator(&cluster, &swarm, Some(id(1))), None);
}

#[test]
fn cluster_is_restored_only_if_the_swarm_has_lost_its_managers() {
    let (mut cluster, mut swarm) = hosts("MMM");
    let (managers, none) = (cluster.manager_nodes(), BTreeSet::new());
    assert_eq!(restorer(&managers, &swarm, &[id(1)].into()), None);
    assert_eq!(
        restorer(&managers, &swarm, &[id(1), id(2)].into()),
        Some("3")
    );
    assert_eq!(
        restorer(&managers, &swarm, &[1, 2, 3].map(id).into()),
        Some("1")
    );
    // A new leader of the swarm has not heard from any node yet.
    swarm.nodes.values_mut().for_each(|it| it.is_ready = false);
    assert_eq!(restorer(&managers, &swarm, &none), None);
    lose(&mut cluster, &mut swarm, 2);
    assert_eq!(restorer(&managers, &swarm, &none), None);
    swarm.nodes.remove("3");
    assert_eq!(restorer(&managers, &swarm, &none), Some("1"));
    assert_eq!(restorer(&[(id(9), None)].into(), &swarm, &none), None);
}

#[test]
fn host_replaces_only_a_member_that_is_down() {
    let (mut cluster, mut swarm) = hosts("MWW");
    let decide = |cluster: &Cluster, swarm: &Swarm, node, from| {
        admit(cluster, swarm, (id(9), node), &[address(from)])
    };
    assert_eq!(decide(&cluster, &swarm, "new", 9), Admission::Admit);
    assert_eq!(decide(&cluster, &swarm, "2", 9), Admission::NodeTaken);

    // Another node cannot use a restart of the agent to evict its member.
    cluster.members.get_mut(&id(2)).unwrap().is_up = false;
    assert_eq!(decide(&cluster, &swarm, "new", 2), Admission::Admit);
    assert!(matches!(
        decide(&cluster, &swarm, "2", 9),
        Admission::Replace(..)
    ));
    assert_eq!(replaced_members(&cluster), []);

    lose(&mut cluster, &mut swarm, 2);
    let Admission::Replace(member, marked) = decide(&cluster, &swarm, "new", 2) else {
        panic!("a reinstalled host cannot take its address");
    };
    cluster.bindings.insert(member, marked);
    assert_eq!(replaced_members(&cluster), [id(2)]);

    // A failed join leaves a binding, which does not delay the next attempt with a new key.
    cluster.members.remove(&id(3));
    assert_eq!(decide(&cluster, &swarm, "3", 9), Admission::Admit);
    assert_eq!(
        admit(&cluster, &swarm, (id(3), "3"), &[]),
        Admission::NodeTaken
    );
    cluster
        .bindings
        .extend((100..120).map(|it| (id(it), Binding::new("swarm", "3"))));
    assert_eq!(decide(&cluster, &swarm, "3", 9), Admission::NodeTaken);
}

#[test]
fn member_changes_clusters_only_if_a_followed_one_has_lost_its_managers() {
    let (mut cluster, swarm) = hosts("WM");
    let mut invitation = Invitation {
        cluster: cluster.id,
        incarnation: 0,
        token: String::new().into(),
        managers: Vec::new(),
        evicted: Vec::new(),
        secret: swarm.key.node_secret("1", ""),
    };
    assert_eq!(respond(&cluster, "1", &invitation), Response::Discard);
    assert_eq!(respond(&cluster, "new", &invitation), Response::Prove);
    invitation.incarnation = 1;
    assert_eq!(respond(&cluster, "1", &invitation), Response::Rejoin);

    invitation.evicted.push(cluster.own);
    assert_eq!(respond(&cluster, "1", &invitation), Response::Leave);

    invitation.cluster = ClusterId::from_bytes([2; 16]);
    assert_eq!(respond(&cluster, "new", &invitation), Response::Refuse);
    cluster.has_lost_managers = true;
    assert_eq!(respond(&cluster, "new", &invitation), Response::Leave);
    // An election must not cost a manager its state.
    cluster.own = id(2);
    assert_eq!(respond(&cluster, "new", &invitation), Response::Refuse);
    cluster.own = id(1);
    cluster.bindings.clear();
    assert_eq!(respond(&cluster, "new", &invitation), Response::Refuse);
}

#[test]
fn member_that_is_still_joining_is_not_reported_as_down() {
    let (mut cluster, swarm) = hosts("W");
    cluster.members.get_mut(&id(1)).unwrap().is_up = false;
    let joined_and_down = |node: &str| {
        let following = describe(&cluster, &swarm, |_| Announcement {
            node: node.to_owned(),
            ..Announcement::default()
        });
        (following.joined.len(), following.down.len())
    };
    assert_eq!(joined_and_down(""), (1, 0));
    assert_eq!(joined_and_down("1"), (0, 1));
}
