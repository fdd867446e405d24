//! Tests of the reconciler against a simulated kernel, including crashes and failing steps.

use overlay_ebpf::abi::{self, NetworkFlags};
use proptest::prelude::*;

use super::*;
use crate::{
    compile::compile,
    desired::{Direction, Keying, NetnsRef},
    endpoint_name::gateway_name,
    objects::{GRO_DEVICE, Program, SHARED_GRO_DEVICE, StateMode},
    routing::Gateway,
    testing::{large::AcceptingKernel, *},
    underlay::SharedPort,
};

fn apply(kernel: &mut SimulatedKernel, desired: &DataPlane) -> ReconcileReport {
    expect_ready(reconcile(kernel, desired, || false)).unwrap()
}

/// Applies `desired`, but simulates a crash of the agent after `steps` steps.
fn apply_until(kernel: &mut SimulatedKernel, desired: &DataPlane, steps: usize) -> ReconcileReport {
    // Use the simulated kernel's `killed_at` instead of `should_stop`, so that the crash can happen
    // inside a batch.
    kernel.killed_at = kernel.executed + steps;
    let report = apply(kernel, desired);
    kernel.killed_at = usize::MAX;
    report
}

/// A kernel in which other software removes the firewall as soon as it is set.
struct ContestedKernel(SimulatedKernel);

impl Kernel for ContestedKernel {
    type Error = <SimulatedKernel as Kernel>::Error;

    async fn underlay_state(&mut self, desired: &DataPlane) -> Result<UnderlayState, Self::Error> {
        self.0.underlay_state(desired).await
    }

    async fn observe(&mut self) -> Result<Objects, Self::Error> {
        self.0.objects.firewall = None;
        self.0.observe().await
    }

    fn used_keys(&mut self) -> Result<SharedSet<KeyId>, Self::Error> {
        self.0.used_keys()
    }

    async fn execute(&mut self, step: &Step) -> Result<(), Self::Error> {
        self.0.execute(step).await
    }
}

#[test]
fn kernel_change_that_is_reverted_on_every_pass_is_reported_as_unsettled() {
    let mut kernel = ContestedKernel(SimulatedKernel::default());
    let report = expect_ready(reconcile(&mut kernel, &example(), || false)).unwrap();
    let firewall = |step: &&Step| matches!(step, Step::Firewall(_));
    assert_eq!(report.done.iter().filter(firewall).count(), MAX_PASSES);
    assert_eq!(report.unsettled.iter().filter(firewall).count(), 1);
    assert!(!report.is_complete());
}

/// A kernel in which the container runtime has released the endpoint with the given host-side
/// device.
struct ReleasingKernel(SimulatedKernel, String);

impl Kernel for ReleasingKernel {
    type Error = <SimulatedKernel as Kernel>::Error;

    async fn underlay_state(&mut self, desired: &DataPlane) -> Result<UnderlayState, Self::Error> {
        self.0.underlay_state(desired).await
    }

    async fn observe(&mut self) -> Result<Objects, Self::Error> {
        self.0.observe().await
    }

    fn used_keys(&mut self) -> Result<SharedSet<KeyId>, Self::Error> {
        self.0.used_keys()
    }

    fn is_endpoint_released(&self, device: &str) -> bool {
        device == self.1
    }

    async fn execute(&mut self, step: &Step) -> Result<(), Self::Error> {
        self.0.execute(step).await
    }
}

#[test]
fn endpoint_released_by_runtime_is_not_recreated() {
    let desired = example();
    let mut baseline = SimulatedKernel::default();
    apply(&mut baseline, &desired);
    let released = baseline.objects.endpoints.keys().next().unwrap().clone();
    let others = baseline.objects.endpoints.len() - 1;

    let mut kernel = ReleasingKernel(SimulatedKernel::default(), released.clone());
    let report = expect_ready(reconcile(&mut kernel, &desired, || false)).unwrap();
    assert_eq!(report.failed, []);
    assert!(report.interrupted && !report.is_complete());
    let ReleasingKernel(mut kernel, _) = kernel;
    assert!(!kernel.objects.endpoints.contains_key(&released));
    assert_eq!(kernel.objects.endpoints.len(), others);
    assert!(others > 0);

    assert!(apply(&mut kernel, &desired).is_complete());
    assert_eq!(installed_objects(&kernel), installed_objects(&baseline));
}

/// Returns the objects that the kernel should hold, without key material.
fn desired_objects(kernel: &SimulatedKernel, desired: &DataPlane) -> Objects {
    let mut objects = plan(
        desired,
        &underlay_state(desired),
        &kernel.objects,
        &kernel.used_keys,
    )
    .unwrap()
    .desired;
    for state in objects.states.values_mut() {
        state.keying = Keying::Adopted;
    }
    objects
}

fn installed_objects(kernel: &SimulatedKernel) -> Objects {
    let mut objects = kernel.objects.clone();
    for state in objects.states.values_mut() {
        state.keying = Keying::Adopted;
    }
    objects
}

fn position(kernel: &SimulatedKernel, predicate: impl Fn(&Step) -> bool) -> usize {
    kernel
        .log
        .iter()
        .position(predicate)
        .expect("the step was executed")
}

fn opens_peer(step: &Step) -> bool {
    matches!(step, Step::Peer(Change::Set(_, entry)) if entry.tx.lanes > 0)
}

#[test]
fn applying_the_same_desired_state_twice_changes_nothing() {
    let mut kernel = SimulatedKernel::default();
    let first = apply(&mut kernel, &example());
    assert!(first.is_complete(), "{first:?}");
    assert!(!first.done.is_empty());
    let second = apply(&mut kernel, &example());
    assert_eq!(second, ReconcileReport::default());
}

/// Each step costs at least one system call, so the number of steps for an attach must not grow
/// with the number of endpoints.
#[test]
fn attach_and_detach_steps_do_not_depend_on_endpoint_count() {
    let step_texts = |others: u8| {
        let mut desired = example();
        for host in 100..100 + others {
            desired.local_endpoints.push(local(4096, host));
            desired.remote_endpoints.insert(remote(4097, 3, host));
        }
        let mut kernel = SimulatedKernel::default();
        apply(&mut kernel, &desired);
        let mut known = KernelSnapshot {
            objects: kernel.objects.clone(),
            underlay: underlay_state(&desired),
        };
        let mut planner = Planner::default();
        let mut apply_changes = |desired: &DataPlane| -> Vec<String> {
            let report =
                apply_incremental(&mut kernel, desired, &mut known, &mut planner, || false);
            let done = expect_ready(report).unwrap().done;
            done.iter().map(ToString::to_string).collect()
        };
        let before = desired.clone();
        desired.local_endpoints.push(local(4096, 90));
        (apply_changes(&desired), apply_changes(&before))
    };
    let (attach, detach) = step_texts(0);
    assert!(!attach.is_empty() && attach.len() < 10, "{attach:?}");
    assert!(!detach.is_empty() && detach.len() < 10, "{detach:?}");
    assert_eq!(step_texts(100), (attach, detach));
}

#[test]
fn block_policy_audit_program_and_sas_are_installed_before_peers_open() {
    let mut kernel = SimulatedKernel::default();
    apply(&mut kernel, &example());
    let open = position(&kernel, opens_peer);
    let block = position(
        &kernel,
        |step| matches!(step, Step::Policy(Change::Set(_, policy)) if policy.action == crate::objects::PolicyAction::Block),
    );
    let audit = position(
        &kernel,
        |step| matches!(step, Step::Attachment(Change::Set(a, ())) if a.program == Program::UnderlayAudit),
    );
    let inbound = position(
        &kernel,
        |step| matches!(step, Step::State(Change::Set(_, state)) if state.mode != StateMode::Transport),
    );
    let outbound = position(
        &kernel,
        |step| matches!(step, Step::State(Change::Set(_, state)) if state.mode == StateMode::Transport),
    );
    let port = position(&kernel, |step| {
        matches!(step, Step::LocalPort(Change::Set(..)))
    });
    assert!(block < audit && audit < inbound && inbound < outbound && outbound < open);
    assert!(open < port);
    assert_eq!(kernel.violations, Vec::<String>::new());
}

#[test]
fn peer_switches_key_slot_in_one_write_before_old_slot_is_removed() {
    let mut kernel = SimulatedKernel::default();
    apply(&mut kernel, &example());
    kernel.log.clear();
    let mut rotated = example();
    rotated.peers.insert(index(2), peer(2, &[1], 2, Some(1)));
    let report = apply(&mut kernel, &rotated);
    assert!(report.is_complete());
    let writes: Vec<&Step> = kernel
        .log
        .iter()
        .filter(|step| matches!(step, Step::Peer(_)))
        .collect();
    assert_eq!(writes.len(), 1);
    let switch = position(&kernel, opens_peer);
    for (at, step) in kernel.log.iter().enumerate() {
        match step {
            Step::State(Change::Set(..)) | Step::Policy(Change::Set(..)) => {
                assert!(at < switch, "{step}")
            }
            Step::State(_) | Step::Policy(_) => assert!(at > switch, "{step}"),
            _ => {}
        }
    }
}

#[test]
fn peer_that_moves_is_closed_until_its_new_address_is_ready() {
    let mut kernel = SimulatedKernel::default();
    apply(&mut kernel, &example());
    kernel.log.clear();
    let mut moved = example();
    let mut peer = peer(2, &[1], 2, Some(1));
    peer.vtep = "192.0.2.102".parse().unwrap();
    moved.peers.insert(index(2), peer);
    assert!(apply(&mut kernel, &moved).is_complete());
    // A peer entry is too large to be updated atomically, so a BPF program could read the new
    // address with the old key slot. The peer must be closed first.
    let lanes: Vec<u8> = kernel
        .log
        .iter()
        .filter_map(|step| match step {
            Step::Peer(Change::Set(_, entry)) => Some(entry.tx.lanes),
            _ => None,
        })
        .collect();
    assert_eq!(lanes, [0, 2]);
    assert!(matches!(kernel.log[0], Step::Peer(_)));
}

#[test]
fn underlay_device_keeps_its_audit_bpf_program_while_its_link_layer_changes() {
    let mut desired = example();
    desired.networks.remove(&vni(4097));
    desired
        .local_endpoints
        .retain(|endpoint| endpoint.vni == vni(4096));
    desired
        .remote_endpoints
        .retain(|endpoint| endpoint.vni == vni(4096));
    let mut kernel = SimulatedKernel::default();
    apply(&mut kernel, &desired);
    kernel.log.clear();
    let mut underlay = underlay_state(&desired);
    underlay.layer3.insert("eth0".into());
    kernel.underlay = Some(underlay);
    let report = apply(&mut kernel, &desired);
    assert!(report.is_complete(), "{report:?}");
    let attach = position(
        &kernel,
        |step| matches!(step, Step::Attachment(Change::Set(a, ())) if a.program == Program::UnderlayAuditL3),
    );
    let detach = position(
        &kernel,
        |step| matches!(step, Step::Attachment(Change::Remove(a)) if a.program == Program::UnderlayAudit),
    );
    assert!(attach < detach);
    assert!(
        !kernel.log.iter().any(opens_peer),
        "the peer must stay open"
    );
    assert_eq!(kernel.violations, Vec::<String>::new());
}

#[test]
fn network_stays_open_only_through_the_mixed_stages_of_an_encryption() {
    let writes = |stages: &[(bool, bool)]| {
        let mut kernel = SimulatedKernel::default();
        for &(encrypted, mixed) in stages {
            let (mut desired, mut network) = (example(), network(4096, encrypted));
            network.mixed = mixed;
            desired.networks.insert(network.vni, network);
            apply(&mut kernel, &desired);
        }
        assert_eq!(kernel.violations, Vec::<String>::new());
        let writes = kernel.log.iter().filter_map(|step| match step {
            Step::Network(change) if change.key().vni == 4096 => {
                Some(change.value().map(|it| (it.flags, it.mtu)))
            }
            _ => None,
        });
        Vec::from_iter(writes)
    };
    let (esp, mixed) = (NetworkFlags::ENCRYPTED, NetworkFlags::MIXED);
    assert_eq!(
        writes(&[(false, false), (false, true), (true, true), (true, false)]),
        [(0, 1450), (mixed, 1450), (esp | mixed, 1416), (esp, 1416)].map(Some)
    );
    assert_eq!(
        writes(&[(false, true), (true, false)]),
        [Some((mixed, 1450)), None, Some((esp, 1416))]
    );
}

#[test]
fn interface_never_has_a_larger_mtu_than_its_network() {
    let mut kernel = SimulatedKernel::default();
    for (mtu, is_network_first) in [(1350, false), (1300, false), (1400, true)] {
        let (mut desired, mut network) = (example(), network(4096, true));
        network.mtu = Some(mtu);
        desired.networks.insert(network.vni, network);
        kernel.log.clear();
        apply(&mut kernel, &desired);
        let first =
            (kernel.log.iter()).find(|it| matches!(it, Step::Network(_) | Step::EndpointLink(_)));
        assert_eq!(matches!(first, Some(Step::Network(_))), is_network_first);
    }
    assert_eq!(kernel.violations, Vec::<String>::new());
}

#[test]
fn network_is_closed_while_its_encryption_is_turned_off() {
    let mut kernel = SimulatedKernel::default();
    apply(&mut kernel, &example());
    kernel.log.clear();
    let mut plain = example();
    plain.networks.insert(vni(4096), network(4096, false));
    apply(&mut kernel, &plain);
    let writes: Vec<Option<u32>> = kernel
        .log
        .iter()
        .filter_map(|step| match step {
            Step::Network(change) if change.key().vni == 4096 => Some(
                change
                    .value()
                    .map(|value| value.flags & NetworkFlags::ENCRYPTED),
            ),
            _ => None,
        })
        .collect();
    assert_eq!(writes, [None, Some(0)]);
    assert_eq!(kernel.violations, Vec::<String>::new());
}

#[test]
fn previously_installed_sa_key_is_rejected_after_reboot() {
    let mut kernel = SimulatedKernel::default();
    apply(&mut kernel, &example());
    kernel.reboot();
    let report = apply(&mut kernel, &example());
    assert!(!report.is_complete());
    assert!(
        report
            .problems
            .iter()
            .any(|problem| problem.closes && problem.reason.contains("reuse nonces")),
        "{:?}",
        report.problems
    );
    let entry = &kernel.objects.maps.peers[&abi::PeerKey { peer: 2 }];
    assert_eq!(entry.tx.lanes, 0);
    assert!(kernel.objects.states.is_empty(), "no SA may be reinstalled");
    assert!(kernel.installed.values().all(|&times| times == 1));
    // New keys in a new key slot restore encrypted traffic to the peer.
    let mut renewed = example();
    renewed.peers.insert(index(2), peer(2, &[1], 2, Some(1)));
    assert!(apply(&mut kernel, &renewed).is_complete());
}

#[test]
fn different_key_for_installed_sa_is_rejected_and_closes_peer() {
    let mut kernel = SimulatedKernel::default();
    apply(&mut kernel, &example());
    let before = installed_objects(&kernel);
    kernel.log.clear();
    let mut other = example();
    for sa in &mut other.peers.get_mut(&index(2)).unwrap().sas {
        sa.keying = Keying::Keyed(key(sa.direction, 2, 0, sa.lane.get(), 9));
    }
    let report = apply(&mut kernel, &other);
    assert!(!report.is_complete());
    assert!(report.problems[0].reason.contains("a different key"));
    assert_eq!(kernel.objects.states.len(), before.states.len());
    assert_eq!(installed_objects(&kernel).maps.sas, before.maps.sas);
    assert!(!kernel.log.iter().any(|step| matches!(step, Step::State(_))));
    assert_eq!(
        kernel.objects.maps.peers[&abi::PeerKey { peer: 2 }]
            .tx
            .lanes,
        0
    );
}

#[test]
fn sas_left_by_previous_agent_are_not_modified() {
    let mut kernel = SimulatedKernel::default();
    apply(&mut kernel, &example());
    kernel.log.clear();
    let mut adopted = example();
    for sa in &mut adopted.peers.get_mut(&index(2)).unwrap().sas {
        sa.keying = Keying::Adopted;
    }
    assert_eq!(apply(&mut kernel, &adopted), ReconcileReport::default());
    kernel.reboot();
    let report = apply(&mut kernel, &adopted);
    assert!(
        report
            .problems
            .iter()
            .any(|p| p.reason.contains("missing from the kernel"))
    );
    assert!(kernel.objects.states.is_empty());
}

#[test]
fn changing_esp_in_udp_requires_a_new_key_slot() {
    let outbound = |kernel: &SimulatedKernel| -> Vec<bool> {
        let states = kernel.objects.states.values();
        states
            .filter(|state| state.mode == StateMode::Transport)
            .map(|state| state.encap.is_some())
            .collect()
    };
    let mut kernel = SimulatedKernel::default();
    let plain = example();
    apply(&mut kernel, &plain);
    assert_eq!(outbound(&kernel), [false, false]);

    // The node can receive ESP in UDP, but keeps its SAs and continues to send native ESP.
    let mut udp = example();
    udp.settings.esp_in_udp_port = Some(4500);
    let report = apply(&mut kernel, &udp);
    assert!(
        report.is_complete() && report.problems.is_empty(),
        "{report:?}"
    );
    assert_eq!(outbound(&kernel), [false, false]);
    assert_eq!(
        kernel.objects.maps.config.as_ref().unwrap().esp_in_udp_port,
        4500
    );
    assert_eq!(apply(&mut kernel, &udp), ReconcileReport::default());

    let mut kernel = SimulatedKernel::default();
    apply(&mut kernel, &udp);
    assert_eq!(outbound(&kernel), [true, true]);
    for port in [None, Some(4501)] {
        udp.settings.esp_in_udp_port = port;
        let report = apply(&mut kernel, &udp);
        assert!(
            report
                .problems
                .iter()
                .any(|p| p.closes && p.reason.contains("esp_in_udp_port")),
            "{report:?}"
        );
        let entry = &kernel.objects.maps.peers[&abi::PeerKey { peer: 2 }];
        assert_eq!(entry.tx.lanes, 0);
    }
    assert_eq!(kernel.violations, Vec::<String>::new());
}

#[test]
fn blocked_gateway_reports_why_the_kernel_rejected_its_table() {
    let mut desired = example();
    let endpoint = &mut desired.local_endpoints[0];
    endpoint.netns = NetnsRef::Host;
    endpoint.interface = gateway_name(endpoint.vni);
    desired.routing.gateways = vec![Gateway {
        lans: Default::default(),
        resolves_names: false,
        has_routes: false,
        vni: endpoint.vni,
        mac: endpoint.mac,
        addresses: Vec::new(),
        egress: false,
        ports: Vec::new(),
        kept_sockets: Default::default(),
        host_forwarding: Default::default(),
        granted: Default::default(),
        ingress: Default::default(),
    }];
    let mut baseline = SimulatedKernel::default();
    apply(&mut baseline, &desired);
    let table = position(&baseline, |step| matches!(step, Step::GatewayTable(_)));

    let mut kernel = SimulatedKernel::default();
    kernel.failing.insert(table);
    let failed = apply(&mut kernel, &desired).failed;
    let reason = failed.iter().find_map(|it| match (&it.step, &it.cause) {
        (Step::EndpointLink(_), FailureCause::Blocked(reason)) => Some(reason.to_string()),
        _ => None,
    });
    let reason = reason.expect("the gateway is blocked");
    assert!(reason.ends_with(": injected failure"), "{reason}");
}

#[test]
fn lo_has_the_flowtable_and_forwards_only_while_its_program_is_attached() {
    use crate::{
        loopback::LoopbackState,
        objects::{AcceptedTraffic, Attachment, ChainFamily, ForeignChain},
    };

    let desired = example();
    let accept = ForeignChain {
        family: ChainFamily::Ip,
        table: "filter".into(),
        chain: "FORWARD".into(),
        traffic: AcceptedTraffic::ReenteredOnLoopback,
    };
    // Returns the steps that put the flowtable on `lo` and remove the flowtable, while one step fails.
    let switch_on_and_off = |failing: Option<usize>| {
        let mut kernel = SimulatedKernel::default();
        apply(&mut kernel, &desired);
        let (mut objects, start) = (kernel.objects.clone(), kernel.log.len());
        kernel
            .failing
            .extend(failing.map(|it| kernel.executed + it));
        for loopback in [LoopbackState::InUse, LoopbackState::Unused] {
            kernel.underlay = Some(UnderlayState {
                loopback,
                loopback_accepts: [accept.clone()].into(),
                flow_table_rejected: true,
                ..underlay_state(&desired)
            });
            apply(&mut kernel, &desired);
        }
        for step in &kernel.log[start..] {
            assert!(
                step.may_concern_loopback() || matches!(step, Step::Neighbour(_)),
                "{step}"
            );
            objects.apply(step);
            let is_guarded = objects.attachments.contains(&Attachment::loopback_guard());
            let forwards = objects.sysctls.keys().any(|it| it.contains("/lo/"));
            assert!(
                is_guarded || !(forwards || objects.has_flow_table_on_loopback()),
                "{step}"
            );
            let flags = objects.maps.config.as_ref().unwrap().flags;
            let is_accepted = objects.firewall.as_ref().unwrap().accepts.contains(&accept);
            let is_used = flags & abi::ConfigFlags::VIA_LOOPBACK != 0;
            assert!(failing.is_some() || is_accepted || !is_used, "{step}");
        }
        kernel.log.len() - start
    };
    let steps = switch_on_and_off(None);
    assert!(steps >= 10, "{steps}");
    for failing in 0..steps {
        switch_on_and_off(Some(failing));
    }
}

#[test]
fn failed_sa_keeps_peer_closed_while_other_steps_continue() {
    let mut kernel = SimulatedKernel::default();
    let steps = plan(
        &example(),
        &underlay_state(&example()),
        &Objects::default(),
        &SharedSet::default(),
    )
    .unwrap()
    .steps;
    let fails = steps
        .iter()
        .position(
            |step| matches!(step, Step::State(Change::Set(_, s)) if s.mode == StateMode::Transport),
        )
        .unwrap();
    kernel.failing.insert(fails);
    let report = apply(&mut kernel, &example());
    assert!(!report.is_complete());
    assert!(
        report
            .failed
            .iter()
            .any(|f| matches!(f.cause, FailureCause::Rejected(_)))
    );
    assert!(
        report
            .failed
            .iter()
            .any(|f| matches!(f.cause, FailureCause::Blocked(_)))
    );
    // The peer's entry blocks encrypted traffic, but exists so that unencrypted traffic still
    // works.
    let entry = &kernel.objects.maps.peers[&abi::PeerKey { peer: 2 }];
    assert_eq!(entry.tx.lanes, 0);
    assert!(
        kernel
            .objects
            .maps
            .peers
            .contains_key(&abi::PeerKey { peer: 3 })
    );
    assert_eq!(kernel.violations, Vec::<String>::new());
}

#[test]
fn peer_is_closed_before_missing_block_policy_is_reinstalled() {
    let mut kernel = SimulatedKernel::default();
    apply(&mut kernel, &example());
    kernel.log.clear();
    kernel
        .objects
        .policies
        .retain(|_, policy| policy.action != crate::objects::PolicyAction::Block);
    let report = apply(&mut kernel, &example());
    assert!(report.is_complete());
    assert!(matches!(
        kernel.log[0],
        Step::Peer(Change::Set(_, ref entry)) if entry.tx.lanes == 0
    ));
    assert_eq!(apply(&mut kernel, &example()), ReconcileReport::default());
}

#[test]
fn data_plane_teardown_removes_peers_first_and_block_policies_last() {
    let mut kernel = SimulatedKernel::default();
    apply(&mut kernel, &example());
    kernel.log.clear();
    let report = expect_ready(clear(&mut kernel, || false)).unwrap();
    assert!(report.is_complete());
    assert_eq!(kernel.objects, Objects::default());
    assert!(matches!(kernel.log[0], Step::Peer(Change::Remove(_))));
    let last: Vec<&Step> = kernel.log.iter().rev().take(2).collect();
    assert!(matches!(last[0], Step::Programs(Change::Remove(()))));
    assert!(matches!(last[1], Step::Policy(Change::Remove(_))));
    assert_eq!(kernel.violations, Vec::<String>::new());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn apply_converges_after_crash_at_any_step(
        a in any_data_plane(),
        b in any_data_plane(),
        kill_a in 0_usize..120,
        kill_b in 0_usize..120,
    ) {
        let mut kernel = SimulatedKernel::default();
        apply_until(&mut kernel, &a, kill_a);
        apply_until(&mut kernel, &b, kill_b);
        let report = apply(&mut kernel, &b);
        prop_assert!(report.failed.is_empty(), "{:?}", report.failed);
        prop_assert_eq!(&kernel.violations, &Vec::<String>::new());
        prop_assert_eq!(violations(&kernel.objects), Vec::<String>::new());
        prop_assert_eq!(installed_objects(&kernel), desired_objects(&kernel, &b));
        prop_assert!(apply(&mut kernel, &b).done.is_empty());
        prop_assert!(kernel.installed.values().all(|&times| times == 1));
    }

    #[test]
    fn failed_reconcile_steps_never_allow_plaintext_leaks_or_key_reuse(
        a in any_data_plane(),
        b in any_data_plane(),
        failing in proptest::collection::btree_set(0_usize..200, 0..40),
    ) {
        let mut kernel = SimulatedKernel { failing, ..Default::default() };
        apply(&mut kernel, &a);
        apply(&mut kernel, &b);
        prop_assert_eq!(&kernel.violations, &Vec::<String>::new());
        prop_assert_eq!(violations(&kernel.objects), Vec::<String>::new());
        prop_assert!(kernel.installed.values().all(|&times| times == 1));
    }

    #[test]
    fn kernel_converges_to_compiled_objects_without_key_conflicts(
        desired in any_data_plane(),
        kill in 0_usize..120,
    ) {
        let mut kernel = SimulatedKernel::default();
        apply_until(&mut kernel, &desired, kill);
        apply(&mut kernel, &desired);
        let mut compiled = compile(&desired, &underlay_state(&desired)).unwrap().objects;
        for state in compiled.states.values_mut() {
            state.keying = Keying::Adopted;
        }
        prop_assert_eq!(installed_objects(&kernel), compiled);
    }

    #[test]
    fn clear_removes_all_kernel_objects(a in any_data_plane(), kill in 0_usize..120) {
        let mut kernel = SimulatedKernel::default();
        apply(&mut kernel, &a);
        let mut left = kill;
        expect_ready(clear(&mut kernel, || {
            let stop = left == 0;
            left = left.saturating_sub(1);
            stop
        })).unwrap();
        expect_ready(clear(&mut kernel, || false)).unwrap();
        prop_assert_eq!(&kernel.violations, &Vec::<String>::new());
        prop_assert_eq!(&kernel.objects, &Objects::default());
    }
}

#[test]
fn printed_reconcile_plan_contains_no_key_material() {
    let material = key(Direction::Out, 2, 0, 0, 0);
    let hex: String = material
        .expose()
        .iter()
        .map(|b| format!("{b:02x}"))
        .collect();
    let plan = plan(
        &example(),
        &underlay_state(&example()),
        &Objects::default(),
        &SharedSet::default(),
    )
    .unwrap();
    let printed = format!(
        "{plan:?} {}",
        plan.steps
            .iter()
            .map(ToString::to_string)
            .collect::<String>()
    );
    assert!(!printed.contains(&hex) && !printed.contains("[1, 0, 2, 0"));
}

/// Peers and networks stay open while other software starts or stops sharing the VXLAN port,
/// although the barriers against unencrypted leaks are replaced each time.
#[test]
fn foreign_vxlan_on_the_port_never_closes_peers() {
    let mut kernel = SimulatedKernel::default();
    let desired = example();
    let alone = underlay_state(&desired);
    let mut shared = alone.clone();
    shared.shared_port = Some(SharedPort {
        devices: [("flannel.1".to_owned(), Some(1))].into(),
    });
    for underlay in [&alone, &shared, &alone, &shared] {
        kernel.underlay = Some(underlay.clone());
        let report = expect_ready(reconcile(&mut kernel, &desired, || false)).unwrap();
        assert!(report.is_complete(), "{report:?}");
        assert_eq!(kernel.violations, [""; 0]);
        assert!(kernel.objects.maps.peers.values().any(|p| p.tx.lanes > 0));
        let links = &kernel.objects.links;
        let is_shared = underlay.shared_port.is_some();
        assert_eq!(links.contains_key(SHARED_GRO_DEVICE), is_shared);
        assert_eq!(links.contains_key(GRO_DEVICE), !is_shared);
    }
    let closed = |step: &&Step| step.to_string() == "write peers[2]: no encrypted transmission";
    assert_eq!(kernel.log.iter().find(closed), None);
}

#[test]
fn report_lists_the_completed_steps_in_the_memory_of_the_plan() {
    for allowed_batches in [0, 7, usize::MAX] {
        let (mut kernel, desired) = (SimulatedKernel::default(), example());
        let (mut current, mut report) = (Objects::default(), ReconcileReport::default());
        let plan = plan(
            &desired,
            &underlay_state(&desired),
            &current,
            &kernel.used_keys,
        )
        .unwrap();
        let (memory, mut batches) = (plan.steps.as_ptr(), 0);
        let mut should_stop = || {
            batches += 1;
            batches > allowed_batches
        };
        let mut planner = Planner::default();
        expect_ready(planner.execute(
            &mut kernel,
            &mut current,
            plan,
            &mut report,
            &mut should_stop,
        ));
        assert_eq!(report.interrupted, allowed_batches != usize::MAX);
        assert_eq!(report.done, kernel.log);
        assert_eq!(report.done.as_ptr(), memory);
        assert_eq!(current.maps, kernel.objects.maps);
    }
}

#[test]
fn successful_pass_does_not_apply_forwarding_entries_to_a_second_copy() {
    let (mut kernel, mut current) = (AcceptingKernel, Objects::default());
    let mut desired = Objects::default();
    for position in 0..500 {
        let key = abi::BackendKey { list: 1, position };
        (desired.maps.backends).insert(key, abi::Ip { bytes: [1; 16] });
    }
    let plan = ReconcilePlan {
        steps: diff(&desired, &current),
        desired: desired.clone(),
        problems: Vec::new(),
    };
    let (mut planner, mut report) = (Planner::default(), ReconcileReport::default());
    let before = overlay_primitives::shared_map::VISITS.get();
    expect_ready(planner.execute(&mut kernel, &mut current, plan, &mut report, &mut || false));
    assert!(overlay_primitives::shared_map::VISITS.get() - before < 100);
    assert_eq!((report.done.len(), current), (500, desired));
}
