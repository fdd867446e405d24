//! Tests of the identities of this node's endpoints.

use overlay_cluster::{
    names::Labels,
    rows::{NodeRow, RowKey},
};
use overlay_dataplane::desired::{Exposure, LocalEndpoint, NetnsRef};
use overlay_endpoint::{
    attach::EndpointRequest,
    identity_row::{Assembly, IdentityRowError},
};
use overlay_gossip::record::RecordKey;
use overlay_policy::EndpointIdentity;

use super::*;
use crate::local_endpoints::{endpoint_record, identity::IdentityPublishError};

impl Fixture {
    fn attach(&mut self, name: &str, identity: EndpointIdentity) -> LocalEndpoint {
        let request = EndpointRequest {
            network: format!("net-{BLUE}"),
            name: name.into(),
            netns: NetnsRef::Name(name.into()),
            interface: "eth0".into(),
            mac: None,
            addresses: Vec::new(),
            all_addresses: false,
            routes: Vec::new(),
            labels: endpoint().labels,
            exposed: Exposure {
                identity,
                ..Exposure::default()
            },
            managed: true,
        };
        let attached = self.node.attach(request, true, self.now, &mut self.rng);
        self.take_data_plane();
        attached.unwrap()
    }

    fn detach(&mut self, name: &str) {
        let network = format!("net-{BLUE}");
        self.node
            .detach(&network, name, self.now, &mut self.rng)
            .unwrap();
        self.take_data_plane();
    }

    fn set_identity(&mut self, name: &str, identity: Identity) -> bool {
        let (now, rng) = (self.now, &mut self.rng);
        let has_changed = self.node.set_identity(vni(BLUE), name, identity, now, rng);
        self.take_data_plane();
        has_changed
    }

    fn own_row(&self, key: &RowKey) -> Option<NodeRow> {
        let (store, key) = (self.node.shared.gossip.store(), RecordKey::Row(key.hash()));
        match store.get(self.node.shared.view.node, &key)? {
            RecordBody::Row(row) => Some(row),
            _ => None,
        }
    }

    /// Returns the identity that other nodes read for a local endpoint.
    fn published(&self, endpoint: &LocalEndpoint) -> Assembly {
        identity_row::assemble(&endpoint_record(endpoint), |key| self.own_row(&key))
    }

    fn identity_row_count(&self) -> usize {
        let rows = self.node.shared.rows_of(self.node.shared.view.node);
        let subjects = rows
            .iter()
            .filter_map(|it| identity_row::subject_of(&it.key));
        subjects.count()
    }
}

/// Returns an identity with 60 labels of the maximum length in Kubernetes.
fn largest_pod() -> Identity {
    Identity::from_labels((0..60).map(|n| (format!("{n:0317}"), "v".repeat(63))))
}

#[test]
fn known_identity_is_in_the_data_plane_and_in_gossip_from_attach_to_detach() {
    let mut fixture = Fixture::with_policies(1);
    let pod = fixture.attach("pod", EndpointIdentity::Known(identity("db", 8)));
    assert_eq!(fixture.app(pod.mac), Some("db"));
    assert_eq!(
        fixture.published(&pod),
        Assembly::Complete(identity("db", 8))
    );
    assert_eq!(fixture.identity_row_count(), 3);
    fixture.detach("pod");
    assert_eq!(fixture.app(pod.mac), None);
    assert_eq!(fixture.identity_row_count(), 1);
}

#[test]
fn pending_endpoint_has_no_identity_until_one_is_set() {
    let mut fixture = Fixture::with_policies(1);
    let container = fixture.attach("db", EndpointIdentity::Pending);
    assert_eq!(
        fixture.node.lookup().identity(container.vni, container.mac),
        None
    );
    assert_eq!(fixture.published(&container), Assembly::Missing);
    assert!(fixture.set_identity("db", identity("old", 8)));
    assert!(fixture.set_identity("db", identity("db", 0)));
    assert!(!fixture.set_identity("db", identity("db", 0)));
    assert!(!fixture.set_identity("missing", identity("db", 0)));
    assert_eq!(fixture.app(container.mac), Some("db"));
    assert_eq!(
        fixture.published(&container),
        Assembly::Complete(identity("db", 0))
    );
    assert_eq!(
        fixture.identity_row_count(),
        2,
        "the surplus row is withdrawn"
    );
}

#[test]
fn relabeling_changes_only_an_identity_that_comes_from_labels() {
    let mut fixture = Fixture::with_policies(1);
    let pod = fixture.attach("pod", EndpointIdentity::Known(identity("db", 0)));
    let labels = Labels::new([("app".to_owned(), "new".to_owned())].into()).unwrap();
    for (target, expected) in [(endpoint(), "new"), (pod, "db")] {
        let (now, rng) = (fixture.now, &mut fixture.rng);
        let relabeled = fixture
            .node
            .relabel(target.vni, &target.name, labels.clone(), now, rng);
        relabeled.unwrap();
        fixture.take_data_plane();
        assert_eq!(fixture.app(target.mac), Some(expected));
        assert_eq!(
            fixture.published(&target),
            Assembly::Complete(identity(expected, 0))
        );
    }
}

#[test]
fn renamed_endpoint_keeps_its_identity() {
    let mut fixture = Fixture::with_policies(1);
    let mut container = fixture.attach("old", EndpointIdentity::Known(identity("db", 0)));
    let (now, rng) = (fixture.now, &mut fixture.rng);
    let renamed = fixture
        .node
        .rename_endpoint(vni(BLUE), "old", "new", now, rng);
    assert_eq!(renamed, Ok(true));
    container.name = "new".into();
    assert_eq!(
        fixture.published(&container),
        Assembly::Complete(identity("db", 0))
    );
}

#[test]
fn adopted_identity_is_published() {
    let fixture = Fixture::with_policies(0);
    let expected = Assembly::Complete(Identity::from_labels([("tier", "web")]));
    assert_eq!(fixture.published(&endpoint()), expected);
}

#[test]
fn oversized_identity_applies_locally_and_is_withdrawn_and_reported() {
    let mut fixture = Fixture::with_policies(1);
    let pod = fixture.attach("pod", EndpointIdentity::Known(identity("old", 0)));
    fixture.set_identity("pod", identity("large", 500));
    assert_eq!(fixture.app(pod.mac), Some("large"));
    assert_eq!(fixture.published(&pod), Assembly::Missing);
    let (reported, error) = fixture
        .node
        .local()
        .unpublished_identities()
        .next()
        .unwrap();
    assert_eq!(reported.name, "pod");
    assert!(matches!(
        error,
        IdentityPublishError::Rows(IdentityRowError::TooLarge(_))
    ));
    fixture.set_identity("pod", identity("small", 0));
    assert_eq!(fixture.node.local().unpublished_identities().count(), 0);
}

#[test]
fn gossip_holds_250_pods_with_60_longest_labels_and_publishes_more_once_there_is_room() {
    let mut fixture = Fixture::with_policies(0);
    for n in 0..250 {
        fixture.attach(&format!("pod-{n}"), EndpointIdentity::Known(largest_pod()));
    }
    assert_eq!(fixture.node.local().unpublished_identities().count(), 0);

    let large = identity("large", 400);
    let extra =
        ["x", "y", "z"].map(|it| fixture.attach(it, EndpointIdentity::Known(large.clone())));
    let (reported, error) = fixture
        .node
        .local()
        .unpublished_identities()
        .next()
        .unwrap();
    assert_eq!(
        (reported.name.as_str(), error),
        ("z", &IdentityPublishError::NoRoom)
    );
    assert_eq!(fixture.published(&extra[2]), Assembly::Missing);

    fixture.detach("x");
    // The first retry starts a compaction, which frees the tombstones 30 s later.
    for _ in 0..8 {
        fixture.wait(Duration::from_secs(5));
    }
    assert_eq!(fixture.published(&extra[2]), Assembly::Complete(large));
    assert_eq!(fixture.node.local().unpublished_identities().count(), 0);
}

#[test]
fn mac_is_derived_only_if_no_node_can_know_an_earlier_endpoint_with_it() {
    let mac_of = |fixture: &mut Fixture, derived| {
        (fixture.node)
            .lookup()
            .mac_for_new_endpoint(vni(BLUE), derived, &mut fixture.rng)
    };
    let mut fixture = Fixture::with_policies(0);
    let old = fixture.attach("old", EndpointIdentity::FromLabels).mac;
    fixture.detach("old");
    assert_eq!(mac_of(&mut fixture, old), old, "there is no policy");

    fixture.set_policies(1);
    let unused = MacAddr::from_ipv4([10, 0, 1, 99]);
    assert_ne!(mac_of(&mut fixture, unused), unused, "members are down");
    let new = fixture.attach("new", EndpointIdentity::FromLabels);
    assert_ne!(new.mac.0[0], 2);
    assert!(fixture.node.local.endpoints.iter().any(|it| *it == new));

    let macs = std::collections::BTreeSet::from_iter((0..200).map(|_| mac_of(&mut fixture, old)));
    assert!(macs.len() > 190 && !macs.contains(&old));
    for mac in macs {
        assert!(mac.is_for_endpoints() && mac.0[2..] == old.0[2..], "{mac}");
    }
}
