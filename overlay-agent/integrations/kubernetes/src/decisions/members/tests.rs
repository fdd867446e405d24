//! Tests for choosing managers and evictions from the Kubernetes Nodes.

use proptest::prelude::*;

use super::*;

/// A set of members and Nodes. Each is described by a string of flags: `c` control plane, `m`
/// manager, `d` down, `l` leaving, `g` Node deleted, `j` not joined yet, `a` labelled as a manager
/// by the administrator, `n` behind NAT, `f` failed the leader's TCP check.
#[derive(Debug, Clone)]
struct MembershipFixture {
    members: Vec<MemberInfo>,
    nodes: BTreeMap<String, KubernetesNode>,
}

impl MembershipFixture {
    fn new(letters: &[impl AsRef<str>]) -> Self {
        let (mut members, mut nodes) = (Vec::new(), BTreeMap::new());
        for (number, letters) in (0..).zip(letters) {
            let has = |letter| letters.as_ref().contains(letter);
            members.extend((!has('j')).then(|| MemberInfo {
                id: NodeId::from_bytes([number; 16]),
                node: number.to_string(),
                status: if has('d') {
                    MemberStatus::Down
                } else {
                    MemberStatus::Ready
                },
                is_manager: has('m'),
                is_voter: has('m'),
                is_behind_nat: has('n'),
                failed_checks: has('f').into(),
            }));
            let kube_node = KubernetesNode {
                is_control_plane: has('c'),
                role: has('a').then_some(Role::Manager),
                is_ready: !has('d'),
                is_leaving: has('l'),
                ..KubernetesNode::default()
            };
            nodes.extend((!has('g')).then_some((number.to_string(), kube_node)));
        }
        Self { members, nodes }
    }

    /// Simulates the agents that have the managers' token writing their ID to their Node.
    fn prove_agents(&mut self) {
        for member in self.members.iter().filter(|it| it.is_up()) {
            let kube_node = self.nodes.get_mut(&member.node);
            if let Some(kube_node) = kube_node.filter(|it| it.is_manager_eligible()) {
                kube_node.agent = Some(member.id);
            }
        }
    }

    /// Applies one plan. Returns whether the plan had any change.
    fn step(&mut self) -> bool {
        let before = self.clone();
        let nodes = before.nodes.iter().map(|(name, it)| (name.as_str(), it));
        let plan = plan(&before.members, &nodes.collect());
        if let Some((changed, role)) = plan.changes.role_change {
            let member = self.members.iter_mut().find(|it| it.id == changed.id);
            let member = member.unwrap();
            (member.is_manager, member.is_voter) = (role == Role::Manager, role == Role::Manager);
        }
        self.members
            .retain(|it| !plan.changes.evictions.contains(&it));
        for (name, role) in &plan.labels {
            self.nodes.get_mut(*name).unwrap().role = Some(*role);
        }
        plan != MembershipPlan::default()
    }

    fn settle(&mut self) {
        for _ in 0..40 {
            self.prove_agents();
            let had_quorum = self.has_quorum();
            if !self.step() {
                return;
            }
            assert!(self.has_quorum() || !had_quorum, "{self:?}");
        }
        panic!("{self:?} does not settle");
    }

    fn has_quorum(&self) -> bool {
        let managers = || self.members.iter().filter(|it| it.is_manager);
        managers().filter(|it| it.is_up()).count() * 2 > managers().count()
    }

    fn managers(&self) -> Vec<&str> {
        let managers = self.members.iter().filter(|it| it.is_manager);
        managers.map(|it| it.node.as_str()).collect()
    }
}

/// Applies plans until nothing changes, and returns each member's resulting flags. An evicted
/// member is shown as `-`.
fn settled(before: &[&str]) -> Vec<String> {
    let mut fixture = MembershipFixture::new(before);
    fixture.settle();
    let letters = |(number, letters): (usize, &&str)| {
        let node = number.to_string();
        match fixture.members.iter().find(|it| it.node == node) {
            Some(it) if it.is_manager => letters.replace('m', "") + "m",
            None if !letters.contains('j') => "-".into(),
            _ => letters.replace('m', ""),
        }
    };
    before.iter().enumerate().map(letters).collect()
}

#[test]
fn only_eligible_nodes_without_a_running_manager_are_on_standby() {
    let mut fixture = MembershipFixture::new(&["cm", "c", "cj", "cmd", "a", "am", "", "cm", ""]);
    for name in ["4", "7", "8"] {
        fixture.nodes.get_mut(name).unwrap().is_standby = true;
    }
    let nodes = fixture.nodes.iter().map(|(name, it)| (name.as_str(), it));
    assert_eq!(
        standby_changes(&fixture.members, &nodes.collect()),
        [
            ("1", true),
            ("2", true),
            ("3", true),
            ("7", false),
            ("8", false)
        ]
    );
}

#[test]
fn control_plane_nodes_become_managers_and_workers_are_added_to_reach_three() {
    for (before, after) in [
        (&["m", "c", ""][..], &["", "cm", ""][..]),
        (&["cm", "c", "", ""], &["cm", "cm", "m", ""]),
        (&["cm", "cm", "m", "c"], &["cm", "cm", "", "cm"]),
        (&["m", "", "", ""], &["m", "m", "m", ""]),
        (&["lm", "m", "dm", "", ""], &["l", "m", "d", "m", "m"]),
        (&["clm", "cm"], &["cl", "cm"]),
        (&["lm", "lm", "m"], &["l", "l", "m"]),
        (&["clm", "cm", "cm"], &["clm", "cm", "cm"]),
        (&["cm", "cd", ""], &["cm", "cd", ""]),
    ] {
        assert_eq!(settled(before), after);
    }
}

#[test]
fn worker_behind_nat_is_promoted_only_if_the_administrator_chose_it() {
    for (before, after) in [
        (&["m", "n", "n"][..], &["m", "n", "n"][..]),
        (&["m", "n", "", ""], &["m", "n", "m", "m"]),
        (&["cm", "cn", "n", ""], &["cm", "cnm", "n", "m"]),
        (&["m", "n", "an", "an"], &["m", "n", "anm", "anm"]),
    ] {
        assert_eq!(settled(before), after);
    }
}

#[test]
fn worker_that_failed_the_tcp_check_is_chosen_last() {
    assert_eq!(settled(&["m", "f", "", ""]), ["m", "f", "m", "m"]);
    assert_eq!(settled(&["m", "f", ""]), ["m", "fm", "m"]);
}

#[test]
fn no_worker_is_promoted_while_a_designated_manager_has_yet_to_join() {
    for (before, after) in [
        (&["cm", "c", "", "cj"][..], &["cm", "cm", "", "cj"][..]),
        (&["am", "", "a", "aj"], &["am", "", "am", "aj"]),
        (&["am", "", "a", "a"], &["am", "", "am", "am"]),
    ] {
        assert_eq!(settled(before), after);
    }
}

#[test]
fn members_without_a_kubernetes_node_are_evicted_and_down_members_stay() {
    for (before, after) in [
        (&["cm", "d", "dg", "g"][..], &["cm", "d", "-", "-"][..]),
        (&["cm", "cm", "cdm", ""], &["cm", "cm", "cdm", ""]),
        (&["cdgm", "cm", "m"], &["-", "cm", ""]),
        (&["m", "cm", "cdgm"], &["", "cm", "-"]),
        (&["cgm", "c"], &["-", "cm"]),
        (&["cgm"], &["cgm"]),
    ] {
        assert_eq!(settled(before), after);
    }
}

#[test]
fn member_named_like_a_control_plane_node_needs_identity_proof_for_promotion() {
    for agent in [None, Some(NodeId::from_bytes([9; 16]))] {
        let mut fixture = MembershipFixture::new(&["cm", "c"]);
        fixture.nodes.get_mut("1").unwrap().agent = agent;
        fixture.step();
        assert_eq!(fixture.managers(), ["0"]);
    }
}

#[test]
fn manager_gets_its_label_back_only_on_a_node_with_the_known_uid() {
    for (was_seen, uid, expected) in [(true, "", true), (true, "new", false), (false, "", false)] {
        let mut fixture = MembershipFixture::new(&["am", "am", "am"]);
        fixture.prove_agents();
        let mut known = ManagerNodes::default();
        let mut is_labelled = |fixture: &MembershipFixture| {
            let nodes = fixture.nodes.iter().map(|(name, it)| (name.as_str(), it));
            let verified = known.verify(&fixture.members, &nodes.collect());
            let labels = plan(&fixture.members, &verified).labels;
            labels.contains(&("2", Role::Manager))
        };
        if was_seen {
            assert!(!is_labelled(&fixture));
        }
        // The Node keeps the member ID, which a kubelet can copy.
        let node = fixture.nodes.get_mut("2").unwrap();
        (node.role, node.uid) = (None, uid.into());
        for _ in 0..2 {
            assert_eq!(is_labelled(&fixture), expected, "{was_seen} {uid}");
        }
    }
}

#[test]
fn member_cannot_claim_another_kubernetes_node_through_a_label() {
    let labelled =
        |node: &str| Labels::new([(NODE_NAME_LABEL.into(), node.into())].into()).unwrap();
    let (plain, dotted) = (member_name("a").unwrap(), member_name("a.east").unwrap());
    assert_eq!(kubernetes_node_name(&plain, &Labels::default()), "a");
    assert_eq!(kubernetes_node_name(&plain, &labelled("b")), "a");
    assert_eq!(kubernetes_node_name(&dotted, &labelled("a.east")), "a.east");
    assert_eq!(
        kubernetes_node_name(&dotted, &labelled("a.west")),
        dotted.as_str()
    );
}

#[test]
fn distinct_nodes_get_distinct_member_names() {
    assert_eq!(member_name("node-1").unwrap().as_str(), "node-1");
    let long = "n".repeat(100);
    let names = ["a.east", "a.west", &long, &long[1..]].map(|it| member_name(it).unwrap());
    assert!(names[0].as_str().starts_with("a-"));
    assert_eq!(std::collections::BTreeSet::from(names).len(), 4);
}

proptest! {
    /// A kubelet can write its own Node's annotations, conditions, addresses and `unschedulable`.
    #[test]
    fn a_worker_that_edits_its_own_node_does_not_change_the_managers(
        others in proptest::collection::vec("c?m?d?l?g?", 0..7),
        (is_ready, is_leaving, is_unavailable) in any::<[bool; 3]>().prop_map(|[a, b, c]| (a, b, c)),
        agent in proptest::option::of(0..8u8),
    ) {
        let mut fixture = MembershipFixture::new(&[&["m".into()], &others[..], &[String::new()]].concat());
        prop_assume!(fixture.has_quorum());
        fixture.settle();
        let worker = (others.len() + 1).to_string();
        if fixture.nodes[&worker].is_manager_eligible() {
            return Ok(());
        }
        let before = fixture.clone();
        let kube_node = fixture.nodes.get_mut(&worker).unwrap();
        kube_node.agent = agent.map(|it| NodeId::from_bytes([it; 16]));
        (kube_node.is_ready, kube_node.is_leaving) = (is_ready, is_leaving);
        kube_node.network.is_unavailable = is_unavailable;
        for _ in 0..10 {
            fixture.prove_agents();
            fixture.step();
        }
        prop_assert_eq!(fixture.managers(), before.managers());
        prop_assert!(!fixture.nodes[&worker].is_manager_eligible());
    }
}
