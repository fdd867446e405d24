use std::collections::BTreeSet;

use overlay_ebpf::abi::MacAddr;
use overlay_primitives::diagnostic::ProblemCode;

use super::*;
use crate::{
    desired::{NetnsRef, Route},
    drift,
    reconcile::reconcile,
    testing::{SimulatedKernel, example, expect_ready, underlay_state},
};

const PAIR: PairIdentity = PairIdentity {
    host_index: 7,
    netns_cookie: 1,
};

fn default_via(last: u8) -> Route {
    Route::unicast(([0; 4].into(), 0), Some([10, 0, 9, last].into()))
}

fn config(implied: &[Route]) -> InterfaceConfig {
    InterfaceConfig {
        interface: "eth0".into(),
        mac: MacAddr([2; 6]),
        mtu: 1450,
        is_tuned: false,
        addresses: [([10, 0, 9, 2].into(), 24)].into(),
        routes: BTreeSet::new(),
        implied_routes: implied.iter().copied().collect(),
        reply_routes: BTreeSet::new(),
        route_selection: Default::default(),
    }
}

fn found(routes: &[Route]) -> FoundInterface {
    FoundInterface {
        name: "eth0".into(),
        is_up: true,
        is_enslaved: false,
        mac: MacAddr([2; 6]),
        mtu: 1450,
        has_own_offloads: true,
        addresses: [[10, 0, 9, 2].into()].into(),
        connected: [([10, 0, 9, 0].into(), 24)].into(),
        routes: routes.iter().copied().collect(),
        reply_routes: Some(BTreeSet::new()),
        is_sandboxed: false,
    }
}

fn attached(desired: InterfaceConfig) -> InterfaceRecord {
    let mut record = InterfaceRecord::new(PAIR, &desired, &found(&[]));
    record.finish_update(desired);
    record
}

/// Runs an update to the implied routes `desired`, and returns those that the agent may add.
fn update(record: &mut InterfaceRecord, desired: &[Route], present: &[Route]) -> Vec<Route> {
    let allowed = record.start_update(&config(desired), &found(present));
    record.finish_update(config(desired));
    Vec::from_iter(allowed.implied_routes)
}

#[test]
fn deleted_default_route_returns_with_no_change_of_the_network() {
    let [old, new] = [1, 7].map(default_via);
    let mut untouched = attached(config(&[old]));
    assert_eq!(update(&mut untouched, &[new], &[old]), [new]);
    assert_eq!(update(&mut untouched, &[], &[new]), []);
    assert_eq!(update(&mut untouched, &[old], &[]), [old]);

    let mut record = attached(config(&[old]));
    for desired in [&[old][..], &[new], &[], &[old]] {
        assert_eq!(update(&mut record, desired, &[]), [], "{desired:?}");
    }
}

#[test]
fn interrupted_update_is_not_mistaken_for_a_change_of_the_workload() {
    let [old, new] = [1, 7].map(default_via);
    let mut record = attached(config(&[old]));
    record.start_update(&config(&[new]), &found(&[old]));
    let stored = serde_json::to_string(&record).unwrap();
    let mut record: InterfaceRecord = serde_json::from_str(&stored).unwrap();
    assert_eq!(update(&mut record, &[new], &[]), [new]);
}

#[test]
fn default_route_is_left_to_the_runtime_that_assigned_the_address() {
    let route = [default_via(1)];
    let mut record = InterfaceRecord::from_runtime(PAIR, &config(&route), &found(&[]));
    assert_eq!(update(&mut record, &route, &[]), []);
    assert_eq!(record.changes(Some(&found(&[]))), []);

    let mut unassigned = found(&[]);
    unassigned.addresses.clear();
    let mut record = InterfaceRecord::from_runtime(PAIR, &config(&route), &unassigned);
    assert_eq!(update(&mut record, &route, &[]), route);
}

#[test]
fn upgrade_adds_new_subnets_but_no_default_route() {
    let subnet = Route::unicast(([10, 20, 0, 0].into(), 24), Some([10, 0, 9, 3].into()));
    let routes = [default_via(1), subnet];
    let mut record =
        InterfaceRecord::from_earlier_release(PAIR, &config(&routes), &found(&[]), 1450);
    assert_eq!(update(&mut record, &routes, &[]), [subnet]);
}

#[test]
fn mtu_follows_the_network_unless_the_workload_has_set_it() {
    for (is_tuned, is_enslaved, current, desired, expected) in [
        (false, false, 1450, 1400, Some(1400)),
        (false, false, 1450, 1500, Some(1500)),
        (false, false, 1420, 1400, None),
        (false, true, 1450, 1400, None),
        (true, false, 1420, 1500, None),
        (true, false, 1420, 1400, Some(1400)),
        (true, false, 1480, 1400, None),
    ] {
        let with_mtu = |mtu| InterfaceConfig {
            mtu,
            is_tuned,
            ..config(&[])
        };
        let interface = FoundInterface {
            mtu: current,
            is_enslaved,
            ..found(&[])
        };
        let next = attached(with_mtu(1450)).next_mtu(&with_mtu(desired), &interface);
        assert_eq!(next.map(|it| it.1), expected, "{interface:?} to {desired}");
    }
}

#[test]
fn changes_of_workloads_cause_one_warning_per_network_and_no_step_or_alarm() {
    let (mut kernel, desired) = (SimulatedKernel::default(), example());
    expect_ready(reconcile(&mut kernel, &desired, || false)).unwrap();
    let expected = kernel.objects.clone();
    assert_eq!(problems(&desired, &expected), []);
    for link in kernel.objects.endpoints.values_mut() {
        link.workload_changes = vec![WorkloadChange::Renamed("vm\n".into())];
    }
    let alarms = drift::alarms(&expected, &kernel.objects, &underlay_state(&desired));
    assert_eq!(alarms, [""; 0]);
    let report = expect_ready(reconcile(&mut kernel, &desired, || false)).unwrap();
    assert_eq!(report.done, []);
    let networks = BTreeSet::from_iter(desired.local_endpoints.iter().map(|it| it.vni));
    let reported = problems(&desired, &kernel.objects);
    assert_eq!(reported.len(), networks.len());
    for problem in reported {
        assert_eq!(problem.code, ProblemCode::ENDPOINT_INTERFACE_CHANGED);
        assert!(!problem.closes && problem.reason.contains(r"renamed to vm\n"));
    }
}

#[test]
fn pair_is_kept_when_a_process_replaces_the_lost_reference_to_its_namespace() {
    let mut kernel = SimulatedKernel::default();
    expect_ready(reconcile(&mut kernel, &example(), || false)).unwrap();
    let mut desired = kernel.objects.endpoints.values().next().unwrap().clone();
    desired.netns = NetnsRef::Pid(8);
    for netns in [
        NetnsRef::Name("web".into()),
        NetnsRef::Path("/run/web".into()),
        NetnsRef::Pid(7),
    ] {
        let mut current = desired.clone();
        current.netns = netns;
        assert!(desired.replaces(&current), "{current:?}");
        current.altered = Some("cannot open the namespace".to_owned());
        assert!(!desired.replaces(&current), "{current:?}");
    }
}
