//! Measures the work for single changes in a large cluster.

use std::sync::Arc;

use overlay_policy::LabelSet;
use overlay_primitives::shared_map::VISITS;

use super::*;

/// Returns the number of map entries that differ.
fn changed_entries(old: &PolicyEntries, new: &PolicyEntries) -> usize {
    let targets = new.targets.iter();
    targets
        .filter(|(key, it)| old.targets.get(*key) != Some(*it))
        .count()
        + old.peers.diff(&new.peers).count()
        + old.blocks.diff(&new.blocks).count()
        + old.classes.diff(&new.classes).count()
        + old.rules.diff(&new.rules).count()
}

#[test]
fn single_changes_touch_few_policy_entries() {
    let (endpoints, namespaces, local) = (10_000, 50, 25);
    let mut desired = large_cluster(endpoints, namespaces, local);
    let mut compiler = PolicyCompiler::default();
    let (mut entries, problems) = run(&mut compiler, &desired);
    assert_eq!((entries.targets.len(), problems.len()), (local as usize, 0));

    // Returns the number of changed entries, and the number of table accesses.
    let mut apply = |name: &str, desired: &DataPlane| {
        let visits = VISITS.get();
        let (new, _) = run(&mut compiler, desired);
        let visits = VISITS.get() - visits;
        let changed = changed_entries(&entries, &new);
        println!("{name}: {changed} entries, {visits} table accesses");
        entries = new;
        (changed, visits)
    };
    // The accesses may depend on the local endpoints and their selectors, but not on the cluster.
    let max_visits = 500 + 10 * local as usize;
    let is_small =
        |(changed, visits): (usize, usize)| (1..=12).contains(&changed) && visits < max_visits;
    let pod = Pod::new(endpoints + 1);
    pod.add_remote(&mut desired, Some(app("ns1", "app0")));
    assert!(is_small(apply("remote endpoint arrives", &desired)));
    pod.set_identity(&mut desired, Some(app("ns1", "app2")));
    assert!(is_small(apply("remote labels change", &desired)));
    pod.remove(&mut desired);
    assert!(is_small(apply("remote endpoint leaves", &desired)));

    // These changes concern the addresses of one namespace, each of which takes several accesses.
    let members = (endpoints / namespaces) as usize;
    let is_local = |(changed, visits): (usize, usize)| {
        (1..members).contains(&changed) && visits < 2 * max_visits + 10 * members
    };
    let identity = Identity {
        labels: LabelSet::new([("app", "app5")]),
        ..large_identity(1, namespaces)
    };
    Pod::new(1).set_identity(&mut desired, Some(identity));
    assert!(is_local(apply("local labels change", &desired)));
    let rule = tcp_rule([app_peer("app9")], [9]);
    isolate(&mut desired, ("ns1", "app5"), Some(vec![rule]), None);
    assert!(is_local(apply("policy changes", &desired)));
    (desired.policies.namespaces).insert("ns1".into(), Arc::default());
    assert!(is_local(apply("namespace labels change", &desired)));
    assert!(entries == compile_policies(&desired));
}
