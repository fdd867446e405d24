//! Tests the endpoints of a network whose addresses an orchestrator assigns.

use overlay_cluster::{names::SoftwareVersion, network::origin::SWARM_LABEL};
use overlay_endpoint::{
    assigned::absence::{ABSENCE_DELAY, RECHECK_INTERVAL},
    attach::{
        Allocation, EndpointError,
        leases::{address_of_another_node, lacks_lease},
    },
};

use super::*;
use crate::NodeAttachError;

impl Fixture {
    /// Returns a node for which an orchestrator assigns the addresses of `BLUE`.
    fn orchestrated(restored: &[Sample]) -> Self {
        let mut fixture = Self::new(&[]);
        fixture.edit_view(|view| {
            let labels = Labels::new([(SWARM_LABEL.into(), "true".into())].into()).unwrap();
            view.networks.get_mut(&vni(BLUE)).unwrap().labels = labels;
        });
        let restored = restored.iter().map(|it| (id(it.node), it.record()));
        (fixture.node).restore_remote_endpoints(restored.collect(), fixture.now);
        fixture.apply(Event::ToggleLocal, Sample::honest(1, BLUE));
        fixture
    }

    fn edit_view(&mut self, edit: impl FnOnce(&mut ClusterView)) {
        let mut view = self.node.shared.view.clone();
        view.version.revision += 1;
        edit(&mut view);
        let update = ViewUpdate::Full(Box::new(view));
        (self.node.update_view(update, self.now, &mut self.rng)).unwrap();
    }

    /// Records two connections to `node`, which are enough to make it absent.
    fn connect(&mut self, node: u8, has_answered: bool) {
        for delay in [Duration::ZERO, ABSENCE_DELAY] {
            self.now = self.now + delay;
            (self.node).record_connection(id(node), has_answered, self.now, &mut self.rng);
        }
    }

    fn is_due(&self, node: u8) -> bool {
        let suspects = self.node.lookup().absence_suspects(self.now);
        suspects.iter().any(|(it, _)| *it == id(node))
    }

    fn announce(&mut self, sample: Sample) -> Option<NodeId> {
        self.gossip(sample, RecordKind::Endpoint, true);
        self.user_of(sample)
    }

    /// Returns the node whose endpoint is accepted at the address of `sample`.
    fn user_of(&mut self, sample: Sample) -> Option<NodeId> {
        let (accepted, record) = (self.settle().accepted, sample.record());
        let user = accepted.by_address(record.vni, record.ips[0]);
        user.map(|(node, _)| *node)
    }

    fn attach_task(
        &mut self,
        sample: Sample,
        managed: bool,
    ) -> Result<LocalEndpoint, NodeAttachError> {
        let request = EndpointRequest {
            network: format!("net-{}", sample.network),
            name: format!("task-{}", sample.node),
            netns: NetnsRef::Name(format!("task-{}", sample.node)),
            interface: "eth0".into(),
            mac: Some(sample.mac),
            addresses: sample.record().ips.to_vec(),
            all_addresses: true,
            routes: Vec::new(),
            labels: Labels::default(),
            exposed: Default::default(),
            managed,
        };
        (self.node).attach_with(request, Allocation::Unleased, self.now, &mut self.rng)
    }

    /// Asserts that no rejection is reported, even after its grace period.
    fn assert_no_report(&mut self) {
        self.now = self.now + Duration::from_secs(20);
        self.settle();
        assert_eq!(self.node.remote().rejected().next(), None);
    }
}

/// A task of `node` at the first address of the block of node `block`. Block 9 is not leased.
fn task(node: u8, block: u8) -> Sample {
    Sample {
        block,
        mac: MacAddr([6, node, 10, 0, block, 1]),
        ..Sample::honest(node, BLUE)
    }
}

fn needs_lease(result: &Result<LocalEndpoint, NodeAttachError>) -> bool {
    matches!(
        result,
        Err(NodeAttachError::Endpoint(EndpointError::LeaseNeeded { .. }))
    )
}

#[test]
fn task_without_a_lease_gets_its_route_alias_and_service() {
    for block in [3, 9] {
        let (mut fixture, task) = (Fixture::orchestrated(&[]), task(2, block));
        fixture.apply(Event::FinishSync, task);
        fixture.apply(Event::ToggleService, Sample::honest(2, BLUE));
        fixture.gossip(task, RecordKind::Attributes, true);
        assert_eq!(fixture.announce(task), Some(id(2)));
        let derived = fixture.settle();
        assert_eq!(derived.aliases.items_of(&id(2)).len(), 1);
        assert_eq!(derived.backends[0].1.len(), 1);
        assert_eq!(derived.data_plane.unwrap().peers.len(), 1);
        fixture.assert_no_report();
    }
}

#[test]
fn other_networks_and_excluded_nodes_still_need_a_lease() {
    let mut fixture = Fixture::orchestrated(&[]);
    let plain = Sample {
        network: GREEN,
        ..task(2, 9)
    };
    assert_eq!(fixture.announce(plain), None);
    assert!(needs_lease(&fixture.attach_task(plain, true)));
    assert!(needs_lease(&fixture.attach_task(task(1, 9), false)));

    fixture.edit_view(|view| {
        let rule = "node.zone==a".parse().unwrap();
        view.networks.get_mut(&vni(BLUE)).unwrap().rules = vec![rule];
        view.leases.remove(&id(2));
    });
    assert_eq!(fixture.announce(task(2, 9)), None);
    assert_eq!(fixture.announce(task(3, 9)), Some(id(3)));
}

#[test]
fn task_gets_no_service_floating_or_gateway_address() {
    let mut fixture = Fixture::orchestrated(&[]);
    let at_service = Sample {
        host: 2,
        ..task(2, 201)
    };
    assert_eq!(fixture.announce(at_service), Some(id(2)));
    fixture.apply(Event::ToggleService, Sample::honest(2, BLUE));
    fixture.apply(Event::ToggleFloating, Sample::honest(2, BLUE));
    for taken in [at_service, task(3, 200), task(4, 0)] {
        assert_eq!(fixture.announce(taken), None);
        assert!(fixture.attach_task(taken, true).is_err());
    }

    let view = ClusterView {
        node: id(5),
        ..fixture.node.shared.view.clone()
    };
    let request = LocalEndpoints::default().gateway_request(&view, &view.networks[&vni(BLUE)]);
    let gateway = Sample {
        mac: request.unwrap().mac.unwrap(),
        ..task(5, 5)
    };
    fixture.announce(gateway);
    fixture.announce(task(2, 5));
    fixture.connect(5, false);
    assert_eq!(fixture.user_of(task(2, 5)), Some(id(5)));
    assert!(needs_lease(&fixture.attach_task(task(1, 5), true)));
}

#[test]
fn leased_address_passes_to_another_node_only_while_its_holder_is_absent() {
    let (old, new) = (task(3, 3), task(2, 3));
    let same_mac = Sample {
        mac: old.mac,
        ..new
    };
    for order in [[old, new], [new, old], [same_mac, old]] {
        let mut fixture = Fixture::orchestrated(&[]);
        fixture.announce(order[0]);
        // Gossip reports both nodes as down, as it would after a forged report.
        assert_eq!(fixture.announce(order[1]), Some(id(3)));
        assert!(fixture.is_due(3));
        fixture.connect(3, true);
        assert_eq!(fixture.user_of(old), Some(id(3)));
        fixture.connect(3, false);
        assert_eq!(fixture.user_of(old), Some(id(2)));
        fixture.assert_no_report();
        fixture.connect(3, true);
        assert_eq!(fixture.user_of(old), Some(id(3)));
        fixture.gossip(old, RecordKind::Endpoint, false);
        assert_eq!(fixture.user_of(old), Some(id(2)));
    }
}

#[test]
fn unleased_address_stays_with_its_first_user_until_that_node_is_absent() {
    let mut fixture = Fixture::orchestrated(&[]);
    fixture.announce(task(4, 9));
    assert_eq!(fixture.announce(task(2, 9)), Some(id(4)));
    fixture.connect(4, false);
    assert_eq!(fixture.user_of(task(2, 9)), Some(id(2)));
}

#[test]
fn absent_node_is_checked_rarely_and_only_while_an_address_depends_on_it() {
    let mut fixture = Fixture::orchestrated(&[]);
    let (old, new) = (task(3, 3), task(2, 3));
    fixture.announce(old);
    fixture.announce(new);
    for _ in 0..3 {
        assert!(fixture.is_due(3) && !fixture.is_due(4));
        fixture.connect(3, false);
        assert_eq!(fixture.user_of(old), Some(id(2)));
        assert!(!fixture.is_due(3));
        fixture.now = fixture.now + RECHECK_INTERVAL;
    }
    fixture.gossip(new, RecordKind::Endpoint, false);
    assert_eq!(fixture.user_of(old), Some(id(3)));
    fixture.connect(3, false);
    assert_eq!(fixture.node.remote.absences.suspects().count(), 0);
    assert!(!fixture.is_due(3));
}

#[test]
fn missing_lease_is_a_problem_only_while_a_member_runs_an_older_release() {
    let mut fixture = Fixture::orchestrated(&[]);
    let local = fixture.attach_task(task(1, 3), true).unwrap();
    let mut view = fixture.node.view().clone();
    for (version, is_problem) in [("0.7.0", false), ("0.6.0", true)] {
        for node in fixture.node.view().peers.keys() {
            let mut peer = view.peers.get(node).unwrap().clone();
            let version = if *node == id(2) { version } else { "0.7.0" };
            peer.contact.software = SoftwareVersion::new(version).unwrap();
            view.peers.insert(*node, peer);
        }
        assert_eq!(lacks_lease(&view, &local), is_problem);
        assert_eq!(address_of_another_node(&view, &local).is_some(), is_problem);
    }
}

#[test]
fn restarted_agent_keeps_a_task_at_the_address_of_an_absent_node() {
    let mut fixture = Fixture::orchestrated(&[task(2, 3)]);
    assert_eq!(fixture.announce(task(3, 3)), Some(id(2)));
    fixture.connect(3, true);
    assert_eq!(fixture.user_of(task(3, 3)), Some(id(3)));
}

#[test]
fn local_task_replaces_the_task_of_a_dead_node_without_a_problem() {
    let mut fixture = Fixture::orchestrated(&[]);
    fixture.announce(task(3, 3));
    fixture.attach_task(task(1, 3), true).unwrap();
    assert!(fixture.attach_task(task(2, 3), true).is_err());
    assert_eq!(fixture.user_of(task(3, 3)), None);
    let address = ip(BLUE, 3, 1);
    let wanted = fixture.node.lookup().addresses_to_take_over();
    assert_eq!(wanted, [(vni(BLUE), address, id(3))]);

    let absent_for = |fixture: &Fixture, node| {
        let used = fixture.node.lookup().address_use();
        Vec::from_iter(used.absent_nodes_for(id(node), vni(BLUE), address))
    };
    assert_eq!(absent_for(&fixture, 1), []);
    fixture.connect(3, false);
    assert_eq!(absent_for(&fixture, 1), [id(3)]);
    assert_eq!(absent_for(&fixture, 2), []);
    fixture.assert_no_report();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// [`Fixture::settle`] also checks that the data plane has no address twice.
    #[test]
    fn contested_addresses_always_give_a_valid_data_plane(
        steps in prop::collection::vec(
            (any_sample(), 2..=5_u8, prop::bool::weighted(0.7), 0..8_u8),
            1..30,
        ),
    ) {
        let mut fixture = Fixture::orchestrated(&[]);
        for (sample, block, is_live, event) in steps {
            let sample = Sample { block, ..sample };
            fixture.gossip(sample, RecordKind::Endpoint, is_live);
            match event {
                0 | 1 => fixture.connect(block, event == 0),
                2 => fixture.apply(Event::TakeLeases, sample),
                _ => {}
            }
            let accepted = fixture.settle().accepted;
            let all = accepted.endpoints().map(|(_, it)| (it.vni, it.ips[0]));
            prop_assert_eq!(all.collect::<BTreeSet<_>>().len(), accepted.len());
        }
    }
}
