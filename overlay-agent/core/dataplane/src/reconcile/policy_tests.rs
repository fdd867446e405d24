//! Tests of the order of the steps for network policies, also when steps fail.

use std::collections::BTreeSet;

use overlay_ebpf::abi::{
    self, AddressKey, EndpointKey, NetworkFlags, NetworkKey, PolicyClassKey, PolicyPeer,
    PolicyRule, PolicyRuleKey, PolicyTarget, PrefixKey,
};
use proptest::{collection, prelude::*};

use super::*;
use crate::{
    audit::CheckScope, compile::compile, drift, objects::EndpointEntry, step::to_mapped_bytes,
    testing::*,
};

const VNI: u32 = 4097;
/// The key of `local(VNI, 9)`.
const ENDPOINT: EndpointKey = EndpointKey {
    vni: VNI,
    mac: [2, 0x42, 10, 0, 0, 9],
    reserved: [0; 2],
};

fn address(octets: [u8; 4]) -> AddressKey {
    AddressKey {
        vni: VNI,
        address: to_mapped_bytes(octets.into()),
    }
}

fn prefix(octets: [u8; 4], length: u32) -> PrefixKey {
    PrefixKey {
        length: PrefixKey::WHOLE - 32 + length,
        first: address(octets),
    }
}

fn compiled(change: impl FnOnce(&mut DataPlane)) -> Objects {
    let mut desired = example();
    desired.networks.get_mut(&vni(VNI)).unwrap().replicate = true;
    change(&mut desired);
    let mut objects = compile(&desired, &underlay_state(&desired))
        .unwrap()
        .objects;
    for state in objects.states.values_mut() {
        state.keying = crate::desired::Keying::Adopted;
    }
    objects
}

/// Returns the objects with [`ENDPOINT`] and one entry in each policy map. `id` is the ID of the rule
/// set, the class and the selector.
fn isolated(id: u64) -> Objects {
    let mut objects = compiled(|it| it.local_endpoints.push(local(VNI, 9)));
    let network = objects.maps.networks.get_mut(&NetworkKey { vni: VNI });
    network.unwrap().flags |= NetworkFlags::POLICIES;
    let policy = &mut objects.maps.policy;
    let target = PolicyTarget {
        ingress: id,
        egress: PolicyTarget::NOT_ISOLATED,
        flags: 0,
    };
    policy.targets.insert(ENDPOINT, target);
    let (class, position, flags) = (id, 0, 0);
    (policy.peers).insert(address([10, 0, 1, 2]), PolicyPeer { class, flags });
    policy.blocks.insert(prefix([192, 0, 2, 0], 24), class);
    (policy.classes).insert(PolicyClassKey { class, position }, id);
    let key = PolicyRuleKey {
        length: PolicyRuleKey::WHOLE,
        rule_set: PolicyRuleKey::id(id),
        selector: PolicyRuleKey::id(id),
        reserved: 0,
        protocol: 6,
        port: 80_u16.to_be_bytes(),
    };
    let (order, action) = (0, PolicyRule::ALLOW);
    policy.rules.insert(key, PolicyRule { order, action });
    objects
}

/// Returns the first word of each step and the name of its map, without adjacent repetitions.
fn outline(steps: &[Step]) -> Vec<String> {
    let texts = steps.iter().map(ToString::to_string);
    let mut names: Vec<String> = texts
        .filter_map(|text| Some(text.split_once('[')?.0.to_owned()))
        .collect();
    names.dedup();
    names
}

/// Runs one pass from `old` to `new`. The first planned step that `fails` matches is rejected.
fn pass(old: &Objects, new: &Objects, fails: impl Fn(&Step) -> bool) -> (Objects, ReconcileReport) {
    let failing = diff(new, old).iter().position(fails).into_iter().collect();
    let (kernel, report) = run(old, new, failing, usize::MAX);
    (kernel.objects, report)
}

/// Runs one pass, and interrupts it after `batches` batches.
fn run(
    old: &Objects,
    new: &Objects,
    failing: BTreeSet<usize>,
    batches: usize,
) -> (SimulatedKernel, ReconcileReport) {
    let mut kernel = SimulatedKernel {
        objects: old.clone(),
        failing,
        ..Default::default()
    };
    let plan = ReconcilePlan {
        steps: diff(new, old),
        desired: new.clone(),
        problems: Vec::new(),
    };
    let (mut current, mut report, mut started) = (old.clone(), ReconcileReport::default(), 0);
    let mut should_stop = || {
        started += 1;
        started > batches
    };
    let mut planner = Planner::default();
    expect_ready(planner.execute(
        &mut kernel,
        &mut current,
        plan,
        &mut report,
        &mut should_stop,
    ));
    assert_eq!(current.maps, kernel.objects.maps);
    (kernel, report)
}

fn is_revision(step: &Step) -> bool {
    matches!(step, Step::PolicyRevision(_))
}

fn is_enforced(maps: &MapEntries, key: &EndpointKey) -> bool {
    let network = maps.networks.get(&NetworkKey { vni: key.vni });
    maps.policy.targets.contains_key(key)
        && network.is_none_or(|it| it.flags & NetworkFlags::POLICIES != 0)
}

/// Whether any map entry lets frames reach or leave the local endpoint.
fn is_open(maps: &MapEntries, key: &EndpointKey) -> bool {
    let device = crate::endpoint_name::host_device_name(vni(key.vni), abi::MacAddr(key.mac));
    let is_own = |entry: &EndpointEntry| matches!(entry, EndpointEntry::Local { device: it } if **it == device);
    maps.local_ports.contains_key(&device)
        || maps.endpoints.get(key).is_some_and(is_own)
        || maps.flood_lists.values().any(is_own)
}

#[test]
fn policies_are_written_before_an_endpoint_and_removed_after_it() {
    let (without, with) = (compiled(|_| ()), isolated(7));
    let attach = diff(&with, &without);
    assert_eq!(
        outline(&attach),
        [
            "write policy_classes",
            "write policy_rules",
            "write policy_blocks",
            "write policy_peers",
            "write policy_targets",
            "write networks",
            "write endpoints",
            "write addresses",
            "write flood_lists",
            "write local_ports",
        ]
    );
    assert!(is_revision(attach.last().unwrap()));
    let detach = outline(&diff(&without, &with));
    assert_eq!(
        detach[detach.len() - 7..],
        [
            "delete endpoints",
            "delete policy_targets",
            "write networks",
            "delete policy_peers",
            "delete policy_blocks",
            "delete policy_classes",
            "delete policy_rules",
        ]
    );
}

#[test]
fn endpoint_stays_closed_if_any_step_for_its_policies_fails() {
    let (old, new) = (compiled(|_| ()), isolated(7));
    let mut needed = diff(&new, &old);
    needed.retain(|it| it.changes_network_policies() || matches!(it, Step::Network(_)));
    assert_eq!(needed.len(), 6);
    for step in needed {
        let (objects, report) = pass(&old, &new, |it| *it == step);
        assert!(!is_open(&objects.maps, &ENDPOINT), "{step}");
        let mut failed = report.failed.iter();
        assert!(
            failed.any(|it| it.step.endpoint_device().is_some()),
            "{step}"
        );
        assert_eq!(pass(&objects, &new, |_| false).0, new, "{step}");
    }
}

#[test]
fn endpoint_with_incomplete_rules_denies_all_and_releases_its_old_rules() {
    let is_rule = |it: &Step| matches!(it, Step::PolicyRule(_));
    let (objects, _) = pass(&isolated(7), &isolated(8), is_rule);
    let target = objects.maps.policy.targets[&ENDPOINT];
    assert_eq!(
        (target.ingress, target.egress),
        (PolicyTarget::DENY_ALL, PolicyTarget::NOT_ISOLATED)
    );
    assert!(objects.maps.policy.rules.is_empty());
    assert_eq!(objects.maps.stale_revision, None);
}

#[test]
fn rules_stay_while_a_target_still_uses_them() {
    let is_target = |it: &Step| matches!(it, Step::PolicyTarget(_));
    let (objects, _) = pass(&isolated(7), &isolated(8), is_target);
    assert_eq!(objects.maps.policy.targets[&ENDPOINT].ingress, 7);
    assert_eq!(objects.maps.policy.rules.len(), 2);
}

#[test]
fn endpoint_stays_isolated_if_its_entries_cannot_be_removed() {
    let (old, new) = (isolated(7), compiled(|_| ()));
    let failures: [fn(&Step) -> bool; 2] = [
        |it| matches!(it, Step::LocalPort(_)),
        |it| matches!(it, Step::Endpoint(_)),
    ];
    for fails in failures {
        let (objects, _) = pass(&old, &new, fails);
        assert!(is_open(&objects.maps, &ENDPOINT) && is_enforced(&objects.maps, &ENDPOINT));
    }
}

#[test]
fn new_owner_of_an_address_never_has_the_previous_owners_class() {
    let key = address([10, 0, 1, 2]);
    let owner = EndpointKey {
        mac: [2, 0x42, 10, 0, 1, 2],
        ..ENDPOINT
    };
    let mut unclassified = isolated(7);
    unclassified.maps.policy.peers.clear();
    let (mut other_mac, mut other_node) = (unclassified.clone(), unclassified);
    other_mac.maps.addresses.get_mut(&key).unwrap().mac = [2, 0x42, 10, 0, 1, 3];
    (other_node.maps.endpoints).insert(owner, EndpointEntry::Remote { peer: 3 });
    let old = isolated(7);
    for (new, map) in [
        (other_mac, "write addresses"),
        (other_node, "write endpoints"),
    ] {
        assert_eq!(outline(&diff(&new, &old)), ["delete policy_peers", map]);
        let (objects, _) = pass(&old, &new, |it| matches!(it, Step::PolicyPeer(_)));
        assert_eq!(objects.maps, old.maps);
    }
}

#[test]
fn revision_advances_once_after_the_last_write_even_if_the_pass_is_cut_short() {
    let (old, new) = (isolated(7), isolated(8));
    let planned = diff(&new, &old).len();
    let interrupted = (1..planned).map(|batches| run(&old, &new, BTreeSet::new(), batches));
    let failed = (0..planned - 1).map(|step| run(&old, &new, [step].into(), usize::MAX));
    for (kernel, _) in interrupted.chain(failed) {
        let first = kernel.log.iter().position(is_revision);
        assert_eq!(first, Some(kernel.log.len() - 1), "{:?}", kernel.log);
    }
    let (objects, _) = pass(&old, &new, is_revision);
    assert_eq!(
        diff(&new, &objects),
        [Step::PolicyRevision(Change::Remove(()))]
    );
    assert_eq!(diff(&new, &new), []);
}

#[test]
fn removed_class_advances_the_revision_without_a_check_of_the_host() {
    let (old, mut new) = (isolated(7), isolated(7));
    new.maps.policy.peers.clear();
    let steps = diff(&new, &old);
    assert!(steps.len() == 2 && is_revision(&steps[1]), "{steps:?}");
    assert!(steps.iter().all(|it| CheckScope::of_step(it).maps));
}

#[test]
fn drift_in_each_policy_map_raises_an_alarm() {
    let (expected, mut observed) = (isolated(7), isolated(7));
    observed.maps.policy = Default::default();
    let id = "0x0000000000000007";
    let entries = [
        "policy_targets[4097 02:42:0a:00:00:09]".to_owned(),
        "policy_peers[4097 10.0.1.2]".to_owned(),
        "policy_blocks[4097 192.0.2.0/24]".to_owned(),
        format!("policy_classes[{id} 0]"),
        format!("policy_rules[{id} selector {id} protocol 6 ports 80-80]"),
    ];
    assert_eq!(
        drift::alarms(&expected, &observed, &underlay_state(&example())),
        entries.map(|it| format!("map entry {it} was removed"))
    );
}

/// Returns objects whose blocks have prefixes of the last three bits of 10.0.0.0/29.
fn any_blocks() -> impl Strategy<Value = Objects> {
    collection::vec((0_u8..8, 0_u32..4, 0_u64..4), 0..8).prop_map(|blocks| {
        let mut objects = Objects::default();
        for (host, free_bits, class) in blocks {
            let key = prefix([10, 0, 0, (host >> free_bits) << free_bits], 32 - free_bits);
            objects.maps.policy.blocks.insert(key, class);
        }
        objects
    })
}

/// Looks up 10.0.0.`host` like the trie `policy_blocks`.
fn block_class(objects: &Objects, host: u8) -> Option<u64> {
    (0..4_u32).find_map(|free_bits| {
        let key = prefix([10, 0, 0, (host >> free_bits) << free_bits], 32 - free_bits);
        objects.maps.policy.blocks.get(&key).copied()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, ..ProptestConfig::default() })]

    #[test]
    fn address_always_has_its_old_or_its_new_block_class(
        old in any_blocks(),
        new in any_blocks(),
        failing in collection::btree_set(0_usize..16, 0..2),
    ) {
        let (kernel, _) = run(&old, &new, failing, usize::MAX);
        let mut objects = old.clone();
        for step in &kernel.log {
            objects.apply(step);
            for host in 0..8 {
                let allowed = [block_class(&old, host), block_class(&new, host)];
                prop_assert!(allowed.contains(&block_class(&objects, host)), "{}", step);
            }
        }
    }

    /// An endpoint is exempt only if the old or the new data plane has it open without isolation.
    #[test]
    fn isolated_endpoint_is_never_open_without_its_policies(
        a in any_data_plane(),
        b in any_data_plane(),
        failing in collection::btree_set(0_usize..100, 0..8),
    ) {
        let mut kernel = SimulatedKernel::default();
        expect_ready(reconcile(&mut kernel, &a, || false)).unwrap();
        let old = kernel.objects.clone();
        let new = compile(&b, &underlay_state(&b)).unwrap().objects;
        let mut isolated: Vec<_> = old.maps.policy.targets.keys().collect();
        isolated.extend(new.maps.policy.targets.keys());
        isolated.retain(|key| {
            [&old.maps, &new.maps].iter().all(|maps| !is_open(maps, key) || maps.policy.targets.contains_key(*key))
        });
        kernel.log.clear();
        kernel.failing = failing.iter().map(|it| it + kernel.executed).collect();
        expect_ready(reconcile(&mut kernel, &b, || false)).unwrap();
        let mut objects = old.clone();
        for step in &kernel.log {
            objects.apply(step);
            for key in &isolated {
                prop_assert!(!is_open(&objects.maps, key) || is_enforced(&objects.maps, key), "{}", step);
            }
        }
    }
}
