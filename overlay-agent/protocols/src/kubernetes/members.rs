//! Who is a member of the overlay's cluster, and who a manager, by the Nodes of Kubernetes.

use std::{collections::BTreeMap, time::Duration};

use overlay_core::cluster::{
    id::NodeId,
    log::names::{NodeName, TextError},
};
use sha2::{Digest as _, Sha256};

use crate::api::node::NodeStatus;

/// Label of a member with the name of its Node. Members without it are the operator's.
pub const NODE: &str = "kubernetes.node";
/// A member that is not known to be down is evicted so long after its Node has gone. A kubelet that registers it anew
/// within that time keeps its pods.
pub const PATIENCE: Duration = Duration::from_secs(60);
const MOST_MANAGERS: usize = 7;

/// What matters of a Node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Machine {
    pub is_control_plane: bool,
    pub is_ready: bool,
    /// Cordoned, or about to be taken away.
    pub is_leaving: bool,
    /// Its agent is no member, and the managers have refused it.
    pub is_refused: bool,
}

/// A member that has a label [`NODE`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: NodeId,
    pub node: String,
    pub status: NodeStatus,
    pub is_manager: bool,
    pub has_vote: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Remove,
    /// If it has been due for [`PATIENCE`].
    Evict,
    Promote,
    Demote,
}

/// The name of a Node's member. Names of Nodes may have dots, and be longer.
pub fn name(node: &str) -> Result<NodeName, TextError> {
    NodeName::new(node).or_else(|_| {
        let hash = data_encoding::HEXLOWER.encode(&Sha256::digest(node)[..4]);
        let first = node.split('.').next().unwrap_or_default();
        NodeName::new(format!("{first:.54}-{hash}"))
    })
}

/// What the leader does next. Roles change one by one, and a manager goes only when those who stay have a vote.
pub fn steps<'a>(
    members: &'a [Member],
    nodes: &BTreeMap<&str, Machine>,
) -> Vec<(Step, &'a Member)> {
    let (mut steps, mut present, mut gone) = (Vec::new(), Vec::new(), Vec::new());
    for member in members {
        let machine = nodes.get(member.node.as_str());
        match machine.filter(|it| !member.is_former(it)) {
            Some(machine) => present.push((member, *machine)),
            None if matches!(member.status, NodeStatus::Down | NodeStatus::Left) => {
                steps.push((Step::Remove, member));
            }
            None => gone.push(member),
        }
    }
    let wanted = managers(&present);
    let up = || wanted.iter().filter(|it| it.is_up());
    let all = present.iter().map(|(member, _)| member).chain(&gone);
    let mut surplus = all.filter(|it| it.is_manager && !wanted.contains(it));
    let change = match up().find(|it| !it.is_manager) {
        Some(member) => Some((Step::Promote, *member)),
        None if up().count() * 2 > wanted.len() && up().all(|it| it.has_vote) => {
            surplus.next().map(|member| (Step::Demote, *member))
        }
        None => None,
    };
    let evicted = gone.iter().filter(|it| !it.is_manager);
    steps.extend(evicted.map(|member| (Step::Evict, *member)));
    steps.extend(change);
    steps
}

/// The nodes of the control plane. Others make up for them where there are none, or two, of which none could be lost.
fn managers<'a>(present: &[(&'a Member, Machine)]) -> Vec<&'a Member> {
    let mut able = present.to_vec();
    // One that is only away keeps its role.
    able.retain(|(member, machine)| {
        member.is_up() || (member.is_manager && (machine.is_control_plane || machine.is_ready))
    });
    able.sort_by_key(|(member, it)| (!it.is_control_plane, it.is_leaving, !member.is_manager));
    let of_control_plane = able.iter().filter(|(_, it)| it.is_control_plane).count();
    able.truncate(match of_control_plane {
        0 | 2 => 3,
        count => count.min(MOST_MANAGERS),
    });
    // Those who leave must not take the majority with them.
    let staying = || able.iter().filter(|(_, it)| !it.is_leaving);
    let is_fit = |(_, it): &(_, Machine)| it.is_control_plane || of_control_plane == 0;
    if staying().count() * 2 <= able.len() && staying().any(is_fit) {
        able.retain(|(_, it)| !it.is_leaving);
    }
    able.into_iter().map(|(member, _)| member).collect()
}

impl Member {
    /// Whether its Node's agent is another by now: it has left, or lost its state, or the machine was replaced.
    pub fn is_former(&self, machine: &Machine) -> bool {
        self.status == NodeStatus::Left || (machine.is_refused && !self.is_up())
    }

    fn is_up(&self) -> bool {
        self.status == NodeStatus::Ready
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members by letters: `c`ontrol plane, `m`anager, `d`own, `l`eaving, `r`efused, Node `g`one. The same after all steps.
    fn settled(before: &[&str]) -> Vec<String> {
        let names: Vec<_> = (0..before.len()).map(|it| it.to_string()).collect();
        let (mut members, mut nodes) = (Vec::new(), BTreeMap::new());
        for ((number, letters), name) in (0..).zip(before).zip(&names) {
            let has = |letter| letters.contains(letter);
            members.push(Member {
                id: NodeId::from_bytes([number; 16]),
                node: name.clone(),
                status: if has('d') {
                    NodeStatus::Down
                } else {
                    NodeStatus::Ready
                },
                is_manager: has('m'),
                has_vote: has('m'),
            });
            let machine = Machine {
                is_control_plane: has('c'),
                is_ready: !has('d'),
                is_leaving: has('l'),
                is_refused: has('r'),
            };
            nodes.extend((!has('g')).then_some((name.as_str(), machine)));
        }
        for _ in 0..20 {
            let Some(&(step, Member { id, .. })) = steps(&members, &nodes).first() else {
                let letters =
                    |(name, letters): (_, &&str)| match members.iter().find(|it| it.node == name) {
                        Some(it) if it.is_manager => letters.replace('m', "") + "m",
                        Some(_) => letters.replace('m', ""),
                        None => "-".into(),
                    };
                return names.clone().into_iter().zip(before).map(letters).collect();
            };
            let at = members.iter().position(|it| it.id == *id).unwrap();
            match step {
                Step::Remove | Step::Evict => drop(members.remove(at)),
                Step::Promote | Step::Demote => {
                    members[at].is_manager = step == Step::Promote;
                    members[at].has_vote = step == Step::Promote;
                }
            }
            assert!(members.iter().any(|it| it.is_manager), "{before:?}");
        }
        panic!("{before:?} does not settle");
    }

    #[test]
    fn managers_are_the_control_plane_and_never_two_where_a_third_is() {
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
    fn who_is_deleted_or_replaced_goes_and_who_is_away_stays() {
        for (before, after) in [
            (&["cm", "d", "dg", "g"][..], &["cm", "d", "-", "-"][..]),
            (&["cm", "cm", "cdm", ""], &["cm", "cm", "cdm", ""]),
            (&["cdgm", "cm", "m"], &["-", "cm", ""]),
            (&["cgm", "c"], &["-", "cm"]),
            (&["cm", "dr", "r"], &["cm", "-", "r"]),
            (&["cgm"], &["cgm"]),
        ] {
            assert_eq!(settled(before), after);
        }
    }

    #[test]
    fn each_node_has_a_name_of_its_own() {
        assert_eq!(name("node-1").unwrap().as_str(), "node-1");
        let long = "n".repeat(100);
        let names = ["a.east", "a.west", &long, &long[1..]].map(|it| name(it).unwrap());
        assert!(names[0].as_str().starts_with("a-"));
        assert_eq!(std::collections::BTreeSet::from(names).len(), 4);
    }
}
