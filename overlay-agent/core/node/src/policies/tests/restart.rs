//! Tests of a restart from a view that is older than the applied policies.

use super::*;

fn add(fixture: &mut Fixture, name: &str) {
    let id = policy_id(name, PolicySource::Cluster);
    fixture.store(|write| {
        write.set_policy(&id, &NetworkPolicy::default()).unwrap();
    });
}

fn restart(view: ClusterView, applied: &PolicySet) -> Fixture {
    let mut fixture = Fixture::starting();
    fixture.node = machine(view);
    fixture.node.adopt_endpoints(vec![endpoint()], NOW).unwrap();
    fixture.node.policies.restore(applied.clone());
    fixture.wait(Duration::ZERO);
    fixture
}

#[test]
fn restored_policies_and_modes_stay_until_the_view_is_as_new_as_they_are() {
    let mut before = Fixture::starting();
    let stored_view = before.node.shared.view.clone();
    add(&mut before, "applied");
    before.store(|write| {
        write.set_mode(None, None, Some(PolicyMode::Audit));
    });
    let mut fixture = restart(stored_view, &before.applied);
    assert_eq!(fixture.applied, before.applied);
    add(&mut fixture, "from-a-lagging-manager");
    assert_eq!(fixture.applied, before.applied);
    add(&mut fixture, "current");
    assert_eq!(fixture.applied.policies.len(), 2);
    assert_eq!(fixture.applied.modes, PolicyModes::default());
}

#[test]
fn removed_policy_does_not_return_from_an_older_view() {
    let mut before = Fixture::starting();
    add(&mut before, "removed");
    let stored_view = before.node.shared.view.clone();
    before.store(|write| {
        write.remove_policy(&policy_id("removed", PolicySource::Cluster));
    });
    assert_eq!(
        restart(stored_view, &before.applied).applied,
        before.applied
    );
}
