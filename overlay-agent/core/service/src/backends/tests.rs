use overlay_cluster::{
    member::Availability,
    rows::log,
    testing::{self, BLUE, id, ip, vni},
};
use overlay_dataplane::routing::DesiredService;
use proptest::prelude::*;

use super::*;
use crate::{
    drain::{Drain, DrainKey},
    row::ServiceAttributes,
};

fn labels(pairs: &[(&str, &str)]) -> Labels {
    let pairs = pairs
        .iter()
        .map(|(key, value)| (key.to_string(), value.to_string()));
    Labels::new(pairs.collect()).unwrap()
}

fn write(view: &mut ClusterView, name: &str, number: u8, selector: &[(&str, &str)]) {
    let service = ClusterService {
        network: vni(BLUE),
        name: name.into(),
        attributes: ServiceAttributes {
            addresses: vec![ip(BLUE, 200, number)],
            selector: labels(selector),
            ..ServiceAttributes::default()
        },
    };
    let write = service.to_row_write(&view.rows);
    log::write(&mut view.rows, 1, write, |_| true).unwrap();
}

/// Returns a candidate for the single endpoint of `node`.
fn candidate(node: u8, name: &str) -> BackendCandidate<'static> {
    BackendCandidate {
        network: vni(BLUE),
        backend: Backend {
            node: id(node),
            mac: MacAddr([node; 6]),
            readiness: None,
            name: name.into(),
            addresses: [ip(BLUE, node, 9)].into_iter().collect(),
        },
        aliases: Vec::new(),
        labels: Labels::default(),
        pending: (false, false),
    }
}

/// Returns, for each service, the nodes whose backends receive new connections.
fn nodes(services: &mut ServiceBackends, view: &ClusterView) -> Vec<Vec<u8>> {
    let node = |address: &IpAddr| (1..=5).find(|node| ip(BLUE, *node, 9) == *address).unwrap();
    services.update_desired(view, &[vni(BLUE)].into());
    let backend_nodes = |it: &DesiredService| it.backends.iter().map(node).collect();
    services.desired().iter().map(backend_nodes).collect()
}

#[test]
fn service_selects_endpoints_by_name_or_all_selector_labels() {
    let mut view = testing::view();
    write(&mut view, "api", 1, &[("app", "api"), ("tier", "front")]);
    write(&mut view, "web", 2, &[]);
    let mut services = ServiceBackends::default();
    assert!(services.sync_with_view(&view) && !services.sync_with_view(&view));
    let with = |node, name, pairs: &[_]| BackendCandidate {
        labels: labels(pairs),
        ..candidate(node, name)
    };
    let candidates = [
        with(2, "Web", &[("app", "api")]),
        with(3, "api", &[]),
        with(4, "x", &[("app", "api"), ("a", "b"), ("tier", "front")]),
        BackendCandidate {
            aliases: vec!["web", "api"],
            ..candidate(5, "web")
        },
    ];
    select(&mut services, candidates);
    assert_eq!(nodes(&mut services, &view), [vec![4], vec![2, 5]]);
}

#[test]
fn deferred_backends_wait_for_a_power_of_four_a_removal_or_their_release() {
    let mut view = testing::view();
    write(&mut view, "web", 1, &[]);
    let mut services = ServiceBackends::default();
    services.sync_with_view(&view);
    services.defer_additions(true);
    for (node, expected) in [(1, 1), (2, 1), (3, 1), (4, 4), (5, 4)] {
        services.select_on(id(node), [candidate(node, "web")].into_iter());
        assert_eq!(sorted_nodes(&mut services, &view).len(), expected);
    }
    services.select_on(id(2), std::iter::empty());
    assert_eq!(sorted_nodes(&mut services, &view), [1, 3, 4, 5]);
    assert!(!services.has_deferred());

    services.select_on(id(2), [candidate(2, "web")].into_iter());
    assert!(services.has_deferred());
    services.release_expired(1);
    assert_eq!(sorted_nodes(&mut services, &view), [1, 3, 4, 5]);
    services.expire_deferred();
    assert!(services.has_deferred());
    services.release_expired(1);
    assert_eq!(sorted_nodes(&mut services, &view), [1, 2, 3, 4, 5]);
    assert!(!services.has_deferred());
}

#[test]
fn service_without_a_reachable_backend_defers_no_addition() {
    let mut view = testing::view();
    write(&mut view, "web", 1, &[]);
    let mut services = ServiceBackends::default();
    services.sync_with_view(&view);
    select(&mut services, [2, 3].map(|node| candidate(node, "web")));
    let paths = [2, 3].map(|node| path_to(&view, vni(BLUE), id(node)).unwrap());
    services.set_unreachable(&view, paths.into());
    assert!(sorted_nodes(&mut services, &view).is_empty());
    services.defer_additions(true);
    services.select_on(id(4), [candidate(4, "web")].into_iter());
    assert_eq!(sorted_nodes(&mut services, &view), [4]);
}

#[test]
fn drained_backends_are_last_resort_and_unreachable_ones_unused() {
    let mut view = testing::view();
    write(&mut view, "web", 1, &[]);
    let mut services = ServiceBackends::default();
    services.sync_with_view(&view);
    let candidates = || [2, 3].map(|node| candidate(node, "web"));
    select(&mut services, candidates());
    let paths = candidates().map(|it| path_to(&view, it.network, it.backend.node).unwrap());
    view.peers.get_mut(&id(2)).unwrap().availability = Availability::Drain;
    assert_eq!(nodes(&mut services, &view), [[3]]);
    assert!(services.set_unreachable(&view, [paths[1]].into()));
    assert_eq!(nodes(&mut services, &view), [[2]]);
    assert!(
        services.set_unreachable(&view, paths.into())
            && !services.set_unreachable(&view, paths.into())
    );
    assert_eq!(nodes(&mut services, &view), [[0; 0]]);
}

#[test]
fn drain_applies_to_one_service_and_one_instance_of_an_endpoint() {
    let mut view = testing::view();
    write(&mut view, "api", 1, &[]);
    write(&mut view, "web", 2, &[]);
    let candidates = |instance| {
        let readiness = Arc::new(EndpointReadiness {
            instance,
            ..EndpointReadiness::default()
        });
        let mut both = [2, 3].map(|node| BackendCandidate {
            aliases: vec!["api"],
            ..candidate(node, "web")
        });
        both[0].backend.readiness = Some(readiness);
        both
    };
    let drained = &candidates(7)[0].backend;
    let key = DrainKey {
        network: vni(BLUE),
        mac: drained.mac,
        service: "web".into(),
    };
    let mut change = log::RowWrite::default();
    key.add_to_write(Some(Drain::of(drained)), &view.rows, &mut change);
    log::write(&mut view.rows, 2, change, |_| true).unwrap();
    let mut services = ServiceBackends::default();
    services.sync_with_view(&view);
    select(&mut services, candidates(7));
    assert_eq!(nodes(&mut services, &view), [vec![2, 3], vec![3]]);
    select(&mut services, candidates(8));
    assert_eq!(nodes(&mut services, &view), [[2, 3], [2, 3]]);
}

/// Returns the restored entry that links the endpoint of `node` to service number 1.
fn restored(node: u8, is_active: bool) -> ((Vni, IpAddr), Vec<RestoredService>) {
    let address = ip(BLUE, 200, 1);
    let service = RestoredService { address, is_active };
    ((vni(BLUE), ip(BLUE, node, 9)), vec![service])
}

fn site(name: &str) -> RemoteSite {
    RemoteSite::Named(name.into())
}

fn set_preference(view: &mut ClusterView, name: &str, prefer: Preference) {
    if let Some(mut service) = ClusterService::by_name(&view.rows, vni(BLUE), name) {
        service.attributes.prefer = prefer;
        let write = service.to_row_write(&view.rows);
        log::write(&mut view.rows, 1, write, |_| true).unwrap();
    }
}

/// Returns the view of node 1 in the site `east`, and the service `web`, which prefers that site.
/// The nodes 2 and 3 are in `east`, node 4 is in `west`, and node 5 has no site.
fn service_in_sites(backend_nodes: &[u8]) -> (ClusterView, ServiceBackends) {
    let mut view = testing::view();
    view.labels = labels(&[("site", "east")]);
    write(&mut view, "web", 1, &[]);
    set_preference(&mut view, "web", Preference::Site);
    let mut services = ServiceBackends::default();
    services.sync_with_view(&view);
    select(
        &mut services,
        backend_nodes.iter().map(|it| candidate(*it, "web")),
    );
    for (node, name) in [(2, "east"), (3, "east"), (4, "west")] {
        services.set_site(id(node), Some(site(name)));
    }
    (view, services)
}

/// Returns the sorted nodes whose backends receive new connections to the first service.
fn sorted_nodes(services: &mut ServiceBackends, view: &ClusterView) -> Vec<u8> {
    let mut nodes = nodes(services, view).remove(0);
    nodes.sort_unstable();
    nodes
}

#[test]
fn other_sites_are_used_only_while_the_local_site_has_no_ready_backend() {
    let (mut view, mut services) = service_in_sites(&[2, 3, 4, 5]);
    let on_standby = |services: &ServiceBackends, view: &ClusterView| {
        let (service, backends) = services.iter().next().unwrap();
        let statuses = selection::statuses(service, &services.assess(view, service, backends));
        let ready = statuses.iter().filter(|it| it.reason.is_none());
        ready.filter(|it| it.message.is_some()).count()
    };
    assert_eq!(sorted_nodes(&mut services, &view), [2, 3]);
    assert_eq!(on_standby(&services, &view), 2);
    let readiness = &services.desired().iter().next().unwrap().readiness;
    assert_eq!(
        readiness.draining.len(),
        2,
        "other sites keep their UDP flows"
    );

    view.peers.get_mut(&id(2)).unwrap().availability = Availability::Drain;
    assert_eq!(sorted_nodes(&mut services, &view), [3]);
    let path = path_to(&view, vni(BLUE), id(3)).unwrap();
    services.set_unreachable(&view, [path].into());
    assert_eq!(sorted_nodes(&mut services, &view), [4, 5]);
    assert_eq!(on_standby(&services, &view), 0);
}

#[test]
fn preferred_backends_follow_the_site_labels() {
    let (mut view, mut services) = service_in_sites(&[1, 2, 4, 5]);
    assert_eq!(sorted_nodes(&mut services, &view), [1, 2]);
    services.set_site(id(5), Some(site("east")));
    services.set_site(id(2), None);
    assert_eq!(sorted_nodes(&mut services, &view), [1, 5]);
    view.labels = labels(&[("site", "west")]);
    assert_eq!(sorted_nodes(&mut services, &view), [1, 4]);
    view.labels = Labels::default();
    assert_eq!(sorted_nodes(&mut services, &view), [1, 2, 4, 5]);
}

#[test]
fn restart_keeps_the_preferred_backends_until_the_sites_arrive() {
    let (view, mut services) = service_in_sites(&[1, 2, 4]);
    services.restore([restored(2, true), restored(4, false)].into());
    for node in [2, 4] {
        services.set_site(id(node), Some(RemoteSite::Pending));
    }
    assert_eq!(sorted_nodes(&mut services, &view), [1, 2]);
    services.set_site(id(4), Some(site("east")));
    assert_eq!(sorted_nodes(&mut services, &view), [1, 2, 4]);
}

#[test]
fn restored_service_backend_is_kept_until_its_endpoint_attributes_arrive() {
    let mut view = testing::view();
    write(&mut view, "web", 1, &[]);
    let mut services = ServiceBackends::default();
    services.sync_with_view(&view);
    services.restore([2, 3].map(|node| restored(node, true)).into());
    let pending = |node| BackendCandidate {
        pending: (true, true),
        ..candidate(node, "")
    };
    let candidates = || [pending(2), candidate(3, "db"), pending(4)].into_iter();
    select(&mut services, candidates());
    assert_eq!(nodes(&mut services, &view), [[2]]);
    write(&mut view, "web", 1, &[("app", "web")]);
    services.sync_with_view(&view);
    select(&mut services, candidates());
    assert_eq!(nodes(&mut services, &view), [[0; 0]]);
}

#[test]
fn terms_of_replaced_endpoints_do_not_accumulate() {
    let mut view = testing::view();
    write(&mut view, "web", 1, &[]);
    let mut services = ServiceBackends::default();
    services.sync_with_view(&view);
    select(&mut services, [candidate(2, "web")]);
    let covered = BTreeSet::from([(vni(BLUE), MacAddr([2; 6]))]);
    let mut full_selections = 0;
    for number in 0..100 {
        let renamed = || candidate(2, &format!("web-{number}"));
        services.select_among(id(2), Some(&covered), std::iter::once(renamed()));
        if services.take_stale_nodes().contains(&id(2)) {
            select(&mut services, [renamed()]);
            full_selections += 1;
        }
        assert!(services.nodes[&id(2)].terms.len() <= 1 + MIN_SPARE_TERMS);
    }
    assert_eq!(full_selections, 100 / (1 + MIN_SPARE_TERMS));
}

#[test]
fn changed_endpoint_does_not_look_up_every_service_of_its_node() {
    use overlay_primitives::shared_map::VISITS;

    let name = |number: u8| format!("web-{number}");
    let endpoint = |number: u8, service: u8| {
        let mut endpoint = candidate(2, &name(service));
        endpoint.backend.mac = MacAddr([2, 0, 0, 0, 0, number]);
        endpoint
    };
    let mut view = testing::view();
    for number in 1..=64 {
        write(&mut view, &name(number), number, &[]);
    }
    let mut services = ServiceBackends::default();
    services.sync_with_view(&view);
    services.select_on(id(2), (1..=64).map(|it| endpoint(it, it)));
    let covered = BTreeSet::from([(vni(BLUE), endpoint(7, 7).backend.mac)]);
    // The endpoint leaves, returns, and then joins the service of another endpoint.
    for (service, max_visits) in [(None, 32), (Some(7), 32), (Some(8), 128)] {
        let (changed, visits) = (service.map(|it| endpoint(7, it)), VISITS.get());
        services.select_among(id(2), Some(&covered), changed.into_iter());
        assert!(VISITS.get() - visits < max_visits);
        let backends = services.backends_on(id(2)).count();
        assert_eq!(backends, 63 + usize::from(service.is_some()));
    }
}

/// Selects the backends of nodes that have one endpoint each.
fn select(
    services: &mut ServiceBackends,
    candidates: impl IntoIterator<Item = BackendCandidate<'static>>,
) {
    for candidate in candidates {
        services.select_on(candidate.backend.node, std::iter::once(candidate));
    }
}

const NAMES: [&str; 3] = ["api", "db", "web"];
const LABELS: [&[(&str, &str)]; 4] = [&[], &[("a", "1")], &[("a", "1"), ("b", "1")], &[("b", "1")]];

/// The indexes of an endpoint's name and labels, and whether it is healthy.
type EndpointSpec = (usize, usize, bool);

#[derive(Debug, Clone)]
enum Event {
    /// Sets a service's selector, or removes the service.
    Service(usize, Option<usize>),
    Endpoints(u8, Vec<EndpointSpec>),
    ToggleDrain(usize, u8),
    ToggleNodeDrain(u8),
    TogglePath(u8),
    ToggleHosted,
    PreferSite(usize),
    /// Sets or removes the site of a node.
    Site(u8, Option<&'static str>),
}

/// The inputs of the selection.
struct World {
    view: ClusterView,
    endpoints: BTreeMap<u8, Vec<EndpointSpec>>,
    unreachable: BTreeSet<PathId>,
    hosted: BTreeSet<Vni>,
    sites: BTreeMap<u8, Option<RemoteSite>>,
}

impl World {
    fn new() -> Self {
        Self {
            view: testing::view(),
            endpoints: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            hosted: [vni(BLUE)].into(),
            sites: BTreeMap::new(),
        }
    }

    fn candidates(&self, node: u8) -> impl Iterator<Item = BackendCandidate<'static>> {
        let endpoints = self.endpoints.get(&node).into_iter().flatten();
        (0..)
            .zip(endpoints)
            .map(move |(number, &(name, pairs, is_healthy))| {
                let mut candidate = candidate(node, NAMES[name]);
                candidate.labels = labels(LABELS[pairs]);
                candidate.backend.addresses = [ip(BLUE, node, 9 + number)].into_iter().collect();
                candidate.backend.readiness = (!is_healthy).then(|| {
                    Arc::new(EndpointReadiness {
                        runtime: crate::readiness::RuntimeHealth::Unhealthy,
                        ..EndpointReadiness::default()
                    })
                });
                candidate
            })
    }

    /// Applies an event, and passes it on like the node does. Returns the number of nodes whose
    /// backends were selected again.
    fn apply(&mut self, event: Event, services: &mut ServiceBackends) -> usize {
        let view = &mut self.view;
        match event {
            Event::Service(name, Some(pairs)) => {
                write(view, NAMES[name], name as u8, LABELS[pairs])
            }
            Event::Service(name, None) => {
                view.rows
                    .remove(&ClusterService::key(vni(BLUE), NAMES[name]));
            }
            Event::Endpoints(node, endpoints) => {
                self.endpoints.insert(node, endpoints);
                services.select_on(id(node), self.candidates(node));
            }
            Event::ToggleDrain(name, node) => {
                let backend = candidate(node, "").backend;
                let key = DrainKey {
                    network: vni(BLUE),
                    mac: backend.mac,
                    service: NAMES[name].into(),
                };
                let drain = (!view.rows.contains_key(&key.row_key())).then(|| Drain::of(&backend));
                let mut change = log::RowWrite::default();
                key.add_to_write(drain, &view.rows, &mut change);
                log::write(&mut view.rows, 2, change, |_| true).unwrap();
            }
            Event::ToggleNodeDrain(node) => {
                let peer = view.peers.get_mut(&id(node)).unwrap();
                peer.availability = match peer.availability {
                    Availability::Drain => Availability::Active,
                    _ => Availability::Drain,
                };
            }
            Event::TogglePath(node) => {
                let path = path_to(view, vni(BLUE), id(node)).into_iter().collect();
                self.unreachable = &self.unreachable ^ &path;
                services.set_unreachable(view, self.unreachable.clone());
            }
            Event::PreferSite(name) => set_preference(view, NAMES[name], Preference::Site),
            Event::Site(1, name) => view.labels = labels(name.map(|it| ("site", it)).as_slice()),
            Event::Site(node, name) => {
                self.sites.insert(node, name.map(site));
                services.set_site(id(node), name.map(site));
            }
            Event::ToggleHosted => self.hosted = &self.hosted ^ &BTreeSet::from([vni(BLUE)]),
        }
        services.sync_with_view(&self.view);
        let stale = services.take_stale_nodes();
        for node in (1..=3).filter(|it| stale.contains(&id(*it))) {
            services.select_on(id(node), self.candidates(node));
        }
        services.update_desired(&self.view, &self.hosted);
        stale.len()
    }

    /// Compares every service with every endpoint.
    fn expected_backends(&self) -> Vec<(ClusterService, Vec<Backend>)> {
        let select = |service: ClusterService| {
            let selector = &service.attributes.selector;
            let candidates = (1..=3).flat_map(|node| self.candidates(node));
            let matching = candidates.filter(|it| match selector.is_empty() {
                true => it.backend.name == service.name,
                false => (selector.iter()).all(|(key, value)| it.labels.get(key) == Some(value)),
            });
            let mut backends: Vec<_> = matching.map(|it| it.backend).collect();
            backends.sort_by_key(|it| it.node);
            (service, backends)
        };
        crate::row::all_services(&self.view.rows)
            .map(select)
            .collect()
    }
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let endpoints = prop::collection::vec((0..3_usize, 0..4_usize, any::<bool>()), 0..4);
    let event = prop_oneof![
        4 => (0..3_usize, prop::option::weighted(0.7, 0..4_usize)).prop_map(|(name, pairs)| Event::Service(name, pairs)),
        4 => (1..=3_u8, endpoints).prop_map(|(node, all)| Event::Endpoints(node, all)),
        1 => (0..3_usize, 1..=3_u8).prop_map(|(name, node)| Event::ToggleDrain(name, node)),
        1 => (1..=3_u8).prop_map(Event::ToggleNodeDrain),
        1 => (1..=3_u8).prop_map(Event::TogglePath),
        1 => Just(Event::ToggleHosted),
        3 => (0..3_usize).prop_map(Event::PreferSite),
        3 => (1..=3_u8, prop::sample::select(vec![None, Some("east"), Some("west")])).prop_map(|(node, name)| Event::Site(node, name)),
    ];
    prop::collection::vec(event, 1..30)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn incremental_backend_selection_equals_a_full_one(events in events()) {
        let (mut world, mut services) = (World::new(), ServiceBackends::default());
        for event in events {
            let (snapshot, desired) = (services.selected.clone(), services.desired().clone());
            world.apply(event, &mut services);
            let expected = world.expected_backends();
            let found = services.iter().map(|(it, backends)| (it.clone(), backends.as_slice().to_vec()));
            prop_assert_eq!(&found.collect::<Vec<_>>(), &expected);

            let mut full = ServiceBackends::default();
            full.sync_with_view(&world.view);
            full.set_unreachable(&world.view, world.unreachable.clone());
            for (node, site) in &world.sites {
                full.set_site(id(*node), site.clone());
            }
            let hosted = || expected.iter().filter(|_| !world.hosted.is_empty());
            let parts = hosted().flat_map(|(service, backends)| {
                selection::desired_services(service, &full.assess(&world.view, service, backends))
            });
            prop_assert_eq!(services.desired(), &parts.collect::<ServiceTable>());
            let backends = hosted().flat_map(|(_, backends)| backends);
            let paths = backends.filter_map(|it| path_to(&world.view, vni(BLUE), it.node));
            let found = BTreeSet::from_iter(services.paths(&world.view, &world.hosted));
            prop_assert_eq!(found, BTreeSet::from_iter(paths));
            for changed in desired.changed(services.desired()) {
                prop_assert!(snapshot.changed(&services).any(|it| it == changed));
            }
        }
    }
}

#[test]
fn one_change_affects_only_its_nodes_and_services() {
    let (mut world, mut services) = (World::new(), ServiceBackends::default());
    for event in [
        Event::Service(0, Some(0)),
        Event::Endpoints(2, vec![(0, 0, true), (1, 0, true)]),
        Event::Endpoints(3, vec![(0, 0, true), (2, 1, true)]),
    ] {
        world.apply(event, &mut services);
    }
    for (event, nodes, changed) in [
        (Event::Service(1, Some(0)), 1, &["db"][..]),
        (Event::Service(2, Some(1)), 1, &["web"]),
        (
            Event::Endpoints(2, vec![(0, 0, true), (1, 0, false)]),
            0,
            &["db"],
        ),
        (Event::TogglePath(3), 0, &["api", "web"]),
        (Event::ToggleDrain(1, 2), 0, &["db"]),
        (Event::PreferSite(1), 1, &["db"]),
        (Event::Site(1, Some("east")), 0, &["db"]),
        (Event::Site(2, Some("east")), 0, &["db"]),
        (Event::Site(2, Some("east")), 0, &[]),
        (Event::Site(3, Some("east")), 0, &[]),
    ] {
        let before = services.selected.clone();
        assert_eq!(world.apply(event, &mut services), nodes);
        let names = before.changed(&services).map(|id| id.1.as_str());
        assert_eq!(names.collect::<Vec<_>>(), changed);
    }
}
