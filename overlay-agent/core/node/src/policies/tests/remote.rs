//! Tests of the identities of other nodes' endpoints.

use overlay_endpoint::row::EndpointAttributes;
use overlay_gossip::{envelope::BootNonce, record::NodeRecord};
use overlay_primitives::shared_map::VISITS;

use super::*;

#[test]
fn identities_are_decoded_only_while_a_policy_exists() {
    let mut fixture = Fixture::with_policies(0);
    let (one, two) = (remote(2, 1, "web-1"), remote(3, 1, "web-2"));
    let unhosted = EndpointRecord {
        vni: vni(GREEN),
        mac: MacAddr([2, 0x42, 10, 1, 2, 1]),
        ips: [ip(GREEN, 2, 1)].into(),
        name: "other".into(),
    };
    for (node, record) in [(2, &one), (3, &two), (2, &unhosted)] {
        fixture.publish_both(node, record, &identity("web", 8));
        let found = fixture.node.lookup().identity(record.vni, record.mac);
        assert_eq!(found.as_deref(), Some(&identity("web", 8)));
    }
    assert!(fixture.node.policies().set().identities.is_empty());

    fixture.set_policies(1);
    let identities = &fixture.applied.identities;
    assert_eq!(identities.len(), 3, "one local and two remote endpoints");
    let [first, second] = [&one, &two].map(|it| identities.get(&(it.vni, it.mac)).unwrap());
    assert!(Arc::ptr_eq(first, second));

    fixture.set_policies(0);
    assert!(fixture.node.policies().set().identities.is_empty());
}

#[test]
fn previous_identity_stays_until_all_rows_of_the_next_have_arrived() {
    let mut fixture = Fixture::with_policies(1);
    let record = remote(2, 1, "web");
    let [old, new] = ["old", "new"].map(|app| rows(&identity(app, 8), &record));
    fixture.publish_endpoint(2, &record);
    fixture.publish(2, &old[..1]);
    assert_eq!(fixture.app(record.mac), None);
    fixture.publish(2, &old[1..]);
    assert_eq!(fixture.app(record.mac), Some("old"));
    fixture.publish(2, &new[1..]);
    assert_eq!(fixture.app(record.mac), Some("old"));
    fixture.publish(2, &new[..1]);
    assert_eq!(fixture.app(record.mac), Some("new"));
    fixture.withdraw(2, &new[0]);
    assert_eq!(fixture.app(record.mac), None);
}

#[test]
fn endpoint_that_reuses_an_address_never_has_the_identity_of_its_predecessor() {
    let (old, new) = (remote(2, 1, "admin"), remote(2, 1, "guest"));
    let mut records = rows(&identity("guest", 8), &new);
    records.push(RecordBody::Endpoint(new.clone()));
    for order in [
        [0, 1, 2],
        [0, 2, 1],
        [1, 0, 2],
        [1, 2, 0],
        [2, 0, 1],
        [2, 1, 0],
    ] {
        let mut fixture = Fixture::with_policies(1);
        fixture.publish_both(2, &old, &identity("admin", 8));
        let mut expected = Some("admin");
        for (step, index) in order.into_iter().enumerate() {
            fixture.publish(2, &records[index..=index]);
            if step == 2 {
                expected = Some("guest");
            } else if index == 2 {
                expected = None;
            }
            assert_eq!(fixture.app(new.mac), expected, "{order:?} {step}");
        }
    }
}

#[test]
fn only_the_node_of_the_accepted_endpoint_can_give_it_an_identity() {
    let mut fixture = Fixture::with_policies(1);
    let record = remote(2, 1, "web");
    fixture.publish_endpoint(2, &record);
    fixture.publish_both(3, &record, &identity("admin", 0));
    assert_eq!(fixture.app(record.mac), None);
    fixture.publish(2, &rows(&identity("web", 0), &record));
    assert_eq!(fixture.app(record.mac), Some("web"));
    fixture.withdraw(2, &RecordBody::Endpoint(record.clone()));
    assert_eq!(fixture.app(record.mac), None);
}

#[test]
fn gateway_has_the_identity_that_its_node_publishes() {
    let mut fixture = Fixture::with_policies(1);
    let [first, second] = overlay_ebpf::abi::GATEWAY_MAC;
    let gateway = EndpointRecord {
        mac: MacAddr([first, second, 0, 0, 0, 2]),
        ..remote(2, 1, "node-2")
    };
    fixture.publish_both(2, &gateway, &identity("admin", 0));
    let found = fixture
        .node
        .lookup()
        .endpoint_by_address(vni(BLUE), gateway.ips[0]);
    let found = found.unwrap();
    assert!(found.is_gateway);
    assert_eq!(found.identity.as_deref(), Some(&identity("admin", 0)));
}

#[test]
fn work_for_a_label_change_does_not_grow_with_the_number_of_endpoints() {
    let visits = |endpoints: u8| {
        let mut fixture = Fixture::with_policies(1);
        for host in 1..=endpoints {
            fixture.publish_both(2, &remote(2, host, "web"), &identity("old", 0));
        }
        let record = remote(2, 1, "web");
        fixture.receive(
            2,
            RecordContent::Live(rows(&identity("new", 0), &record).remove(0)),
        );
        // The later time is not passed to the timers of gossip, whose work is unrelated.
        let (later, before) = (fixture.now + Duration::from_millis(50), VISITS.get());
        fixture.node.recompute(later, &mut fixture.rng);
        let visits = VISITS.get() - before;
        fixture.take_data_plane();
        assert_eq!(fixture.app(record.mac), Some("new"));
        visits
    };
    let (few, many) = (visits(10), visits(200));
    assert!(many <= few + 20, "{few} and {many}");
}

#[test]
fn endpoints_are_found_by_address_name_and_alias() {
    let mut fixture = Fixture::with_policies(0);
    let (local, record) = (endpoint(), remote(2, 1, "web-2"));
    let names = std::collections::BTreeSet::from(["web".to_owned()]);
    let (now, rng) = (fixture.now, &mut fixture.rng);
    let aliased = fixture
        .node
        .set_aliases(local.vni, &local.name, &names, now, rng);
    aliased.unwrap();
    let attributes = EndpointAttributes::new(Default::default(), names);
    let row = attributes
        .into_rows(record.vni, record.mac, "names")
        .remove(0);
    fixture.publish(2, &[RecordBody::Row(row)]);
    fixture.publish_both(2, &record, &identity("web", 0));

    let node = &fixture.node;
    let own = node
        .lookup()
        .endpoint_by_address(local.vni, local.addresses[0].0);
    let other = node.lookup().endpoint_by_address(record.vni, record.ips[0]);
    let (own, other) = (own.unwrap(), other.unwrap());
    assert_eq!((own.node, own.name.as_str()), (id(1), "web-1"));
    assert_eq!(
        own.identity.as_ref().unwrap().labels.get("tier"),
        Some("web")
    );
    assert_eq!((other.node, other.name.as_str()), (id(2), "web-2"));
    assert_eq!(other.identity.as_deref(), Some(&identity("web", 0)));
    let both = [own, other];
    assert_eq!(
        node.lookup().endpoints_by_name(vni(BLUE), "web-1"),
        both[..1]
    );
    assert_eq!(
        node.lookup().endpoints_by_name(vni(BLUE), "WEB-2"),
        both[1..]
    );
    assert_eq!(node.lookup().endpoints_by_name(vni(BLUE), "web"), both);
    assert!(
        node.lookup()
            .endpoints_by_name(vni(GREEN), "web")
            .is_empty()
    );
    assert_eq!(
        node.lookup().endpoint_by_address(vni(GREEN), record.ips[0]),
        None
    );
}

/// Returns a node that has restarted while node 2 had `record` with the label `app=old`, and the
/// policy set from before the restart.
fn restarted(record: &EndpointRecord) -> (Fixture, PolicySet) {
    let mut before = Fixture::with_policies(1);
    before.publish_both(2, record, &identity("old", 8));
    let mut fixture = Fixture::starting();
    let nameless = EndpointRecord {
        name: Default::default(),
        ..record.clone()
    };
    let node = &mut fixture.node;
    node.restore_remote_endpoints(vec![(id(2), nameless)], NOW);
    node.policies.restore(before.applied.clone());
    fixture.wait(Duration::ZERO);
    (fixture, before.applied)
}

#[test]
fn restart_leaves_the_policy_set_unchanged_if_gossip_confirms_it() {
    let record = remote(2, 1, "web");
    let (mut fixture, before) = restarted(&record);
    assert_eq!(fixture.applied, before);
    for row in rows(&identity("old", 8), &record) {
        fixture.publish(2, &[row]);
        assert_eq!(fixture.applied, before);
    }
    fixture.publish_endpoint(2, &record);
    assert_eq!(fixture.applied, before);
    fixture.wait(Duration::from_secs(120));
    assert_eq!(fixture.app(record.mac), Some("old"));
    assert_eq!(fixture.applied.policies, before.policies);
    assert_eq!(fixture.applied.namespaces, before.namespaces);
    fixture.set_policies(0);
    assert_eq!(fixture.applied, PolicySet::default());
}

#[test]
fn restart_leaves_the_policy_set_unchanged_if_a_record_arrives_before_its_rows() {
    let record = remote(2, 1, "web");
    let (mut fixture, before) = restarted(&record);
    fixture.publish_endpoint(2, &record);
    assert_eq!(fixture.applied, before);
    for row in rows(&identity("old", 8), &record) {
        fixture.publish(2, &[row]);
        assert_eq!(fixture.applied, before);
    }
}

#[test]
fn restored_identity_does_not_extend_to_another_address() {
    let mut record = remote(2, 1, "web");
    let (mut fixture, _) = restarted(&record);
    record.ips = remote(2, 2, "web").ips;
    fixture.publish_endpoint(2, &record);
    assert_eq!(fixture.app(record.mac), None);
}

/// Delivers the node record of node 2, and ends the first anti-entropy exchange.
fn finish_first_sync(fixture: &mut Fixture) {
    let contact = &fixture.node.shared.view.peers[&id(2)].contact;
    let record = RecordBody::Node(NodeRecord {
        vteps: contact.vteps.iter().collect(),
        control: contact.control,
        software: contact.software.to_string(),
        boot: BootNonce::from_bytes([2; 16]),
    });
    fixture
        .node
        .remote
        .set_has_synced(&fixture.node.shared, fixture.now);
    fixture.publish(2, &[record]);
}

#[test]
fn restored_identity_stays_until_its_node_withdraws_it() {
    let record = remote(2, 1, "web");
    let (mut fixture, _) = restarted(&record);
    fixture.wait(Duration::from_secs(60));
    assert_eq!(fixture.app(record.mac), Some("old"), "the node is down");

    let (mut fixture, _) = restarted(&record);
    fixture.withdraw(2, &rows(&identity("old", 8), &record)[0]);
    fixture.publish_endpoint(2, &record);
    assert_eq!(fixture.app(record.mac), None, "the rows were withdrawn");
}

#[test]
fn stored_policy_that_was_deleted_during_a_restart_is_not_restored() {
    let mut fixture = Fixture::starting();
    let deleted = policy_id("deleted", PolicySource::Cluster);
    let restored = PolicySet {
        policies: [(deleted, Arc::default())].into(),
        ..PolicySet::default()
    };
    fixture.node.policies.restore(restored);
    fixture.wait(Duration::ZERO);
    assert!(fixture.node.policies().set().policies.is_empty());
}

#[test]
fn restored_identity_does_not_pass_to_the_next_owner_of_the_address() {
    let (old, new) = (remote(2, 1, "admin"), remote(2, 1, "guest"));
    let mut records = rows(&identity("guest", 8), &new);
    records.push(RecordBody::Endpoint(new.clone()));
    // The first row has only labels that both identities share, so it does not show the change.
    let expected = [Some("old"), None, None];
    assert_eq!(records.len(), expected.len());
    for (first, expected) in records.iter().zip(expected) {
        let (mut fixture, _) = restarted(&old);
        fixture.publish(2, std::slice::from_ref(first));
        if matches!(first, RecordBody::Endpoint(_)) {
            finish_first_sync(&mut fixture);
        }
        assert_eq!(fixture.app(new.mac), expected, "{first:?}");
        fixture.publish(2, &records);
        assert_eq!(fixture.app(new.mac), Some("guest"));
    }
}

#[test]
fn validation_reads_only_the_identities_that_have_changed() {
    let mut fixture = Fixture::with_policies(1);
    for host in 1..=5 {
        fixture.publish_both(2, &remote(2, host, "web"), &identity("web", 0));
    }
    let before = fixture.node.policies.identities.reads;
    fixture
        .node
        .remote
        .request_validation(&fixture.node.shared.view);
    fixture.wait(Duration::from_secs(1));
    assert_eq!(fixture.node.policies.identities.reads, before);
    let record = remote(2, 1, "web");
    fixture.withdraw(2, &rows(&identity("web", 0), &record)[0]);
    assert_eq!(fixture.app(record.mac), None);
    assert_eq!(fixture.node.policies.identities.reads, before + 1);
}
