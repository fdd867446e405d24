use overlay_cluster::{
    names::Labels,
    network::{
        networks::{NetworkRequest, Networks},
        origin::SWARM_LABEL,
    },
};
use overlay_service::row::{SWARM_SERVICE_LABEL, ServiceAttributes};
use serde_json::{Value, from_value, json};

use super::*;
use crate::reservations::swarm_request;

/// A cluster and a swarm, in which applying a plan always succeeds.
struct World {
    snapshot: Snapshot,
    networks: Networks,
}

fn id(name: &str) -> String {
    format!("{name:0<25}")
}

impl World {
    fn new() -> Self {
        let snapshot = Snapshot {
            cluster_id: "cluster".into(),
            serves_services: true,
            swarm: from_value(json!({"ID": "swarm"})).unwrap(),
            ..Snapshot::default()
        };
        let networks = Networks::default();
        Self { snapshot, networks }
    }

    fn create(&mut self, request: NetworkCreate) {
        let vnis = (Vni::new(Vni::MIN).unwrap(), Vni::new(Vni::MAX).unwrap());
        let request = NetworkRequest::from(request);
        let vni = self
            .networks
            .create(overlay_environment::clock::now().0, request, [], vnis);
        let network = self.networks.get(vni.unwrap()).unwrap().clone();
        self.snapshot.known.networks.insert(network.vni, network);
    }

    fn cluster_network(&mut self, name: &str, subnet: &str, labels: Value) {
        let request = json!({"name": name, "subnets": [{"subnet": subnet}], "labels": labels});
        self.create(from_value(request).unwrap());
    }

    fn swarm_network(&mut self, key: &str, name: &str, subnet: &str, options: Value) {
        let network = json!({
            "Id": id(key), "Name": name, "Driver": "ovl:latest", "Scope": "swarm",
            "IPAM": {"Config": [{"Subnet": subnet}]}, "Options": options,
        });
        (self.snapshot.swarm_networks).push(from_value(network).unwrap());
    }

    fn orchestrator_service(&mut self, name: &str, addresses: &[(&str, &str)], ports: &[u16]) {
        let addresses = addresses.iter();
        let networks = addresses.clone().map(|(key, _)| json!({"Target": id(key)}));
        let spec = json!({"Name": name, "TaskTemplate": {"Networks": Vec::from_iter(networks)}});
        let addresses = addresses.map(|(key, it)| json!({"NetworkID": id(key), "Addr": it}));
        let ports = ports.iter().map(|port| {
            json!({"Protocol": "tcp", "TargetPort": 80, "PublishedPort": port, "PublishMode": "ingress"})
        });
        let service = json!({
            "ID": id(name), "Spec": spec,
            "Endpoint": {"VirtualIPs": Vec::from_iter(addresses), "Ports": Vec::from_iter(ports)},
        });
        let all = &mut self.snapshot.swarm_services;
        all.retain(|it| it.spec.name != name);
        all.push(from_value(service).unwrap());
    }

    fn apply(&mut self, step: Step) {
        let snapshot = &mut self.snapshot;
        let mut networks = snapshot.known.networks.values();
        let vni = networks
            .find(|it| it.name.as_str() == step.network)
            .map(|it| it.vni);
        let is_named = |it: &ClusterService, name: &str| Some(it.network) == vni && it.name == name;
        match step.action {
            Action::CreateNetwork(_, request) => self.create(request),
            Action::BindNetwork(id, vni) => snapshot.known.recorded.push((id, vni)),
            Action::RetainEncryption(row) => {
                (snapshot.retained_encryption).insert(step.network.clone(), row);
            }
            Action::RemoveNetwork(_) => {
                self.networks.remove(vni.unwrap(), false, 0);
                snapshot.known.networks.remove(&vni.unwrap());
                snapshot.known.recorded.retain(|(_, it)| Some(*it) != vni);
            }
            Action::Reserve(subnet, owner) => {
                assert!(
                    !snapshot
                        .swarm_networks
                        .iter()
                        .any(|it| it.overlaps(&subnet))
                );
                let mut network = swarm_request(subnet, &owner);
                network["Id"] = id(&subnet.to_string().replace(['.', '/'], "x")).into();
                snapshot.swarm_networks.push(from_value(network).unwrap());
            }
            Action::RemoveReservation(id) => snapshot.swarm_networks.retain(|it| it.id != id),
            Action::CreateService {
                vni,
                name,
                orchestrator_service,
                address,
            } => {
                let selector = [(SWARM_SERVICE_LABEL.to_owned(), orchestrator_service)];
                let attributes = ServiceAttributes {
                    addresses: vec![address],
                    selector: Labels::new(selector.into()).unwrap(),
                    ..ServiceAttributes::default()
                };
                assert!(!snapshot.services.iter().any(|it| is_named(it, &name)));
                snapshot.services.push(ClusterService {
                    network: vni,
                    name,
                    attributes,
                });
            }
            Action::SetPorts(name, ports) => {
                for service in &mut snapshot.services {
                    if is_named(service, &name) {
                        service.attributes.published = ports.clone();
                    } else {
                        assert!(service.attributes.published.is_disjoint(&ports));
                    }
                }
            }
            Action::SetAliases(name, aliases) => {
                let service = snapshot.services.iter_mut().find(|it| is_named(it, &name));
                service.unwrap().attributes.aliases = aliases;
            }
            Action::MoveService(name, avoided) => {
                let service = snapshot.services.iter_mut().find(|it| is_named(it, &name));
                let mut all = (2..255).map(|host| IpAddr::from([10, 0, 1, host]));
                let free = all.find(|it| !avoided.contains(it));
                service.unwrap().attributes.addresses = Vec::from_iter(free);
            }
            Action::RemoveService(name) => snapshot.services.retain(|it| !is_named(it, &name)),
            Action::Refuse(_) | Action::Wait(_) => {}
        }
    }

    /// Applies plans until nothing changes. Returns the messages of the blocked steps.
    fn converge(&mut self) -> Vec<String> {
        for _ in 0..5 {
            plan(&self.snapshot)
                .into_iter()
                .for_each(|it| self.apply(it));
        }
        let blocked = plan(&self.snapshot).into_iter().map(|it| match it.action {
            Action::Refuse(error) | Action::Wait(error) => error.message,
            other => panic!("the plan does not converge: {other:?}"),
        });
        blocked.collect()
    }

    fn networks(&self) -> Vec<(&str, Option<&str>)> {
        let known = &self.snapshot.known;
        let all = known.networks.values();
        all.map(|it| (it.name.as_str(), known.owners(it).next()))
            .collect()
    }

    /// Describes each service as `NETWORK/NAME ADDRESS PORTS`.
    fn services(&self) -> BTreeSet<String> {
        let describe = |it: &ClusterService| {
            let network = &self.snapshot.known.networks[&it.network].name;
            let ports = Vec::from_iter(it.attributes.published.iter().map(|it| it.host));
            format!(
                "{network}/{} {:?} {ports:?}",
                it.name, it.attributes.addresses
            )
        };
        self.snapshot.services.iter().map(describe).collect()
    }
}

#[test]
fn swarm_network_neither_joins_nor_removes_a_network_with_its_name_or_subnet() {
    for (name, subnet, message) in [
        ("blog", "10.0.1.0/24", "overlaps cluster network payroll"),
        ("blog", "10.0.0.0/16", "overlaps cluster network payroll"),
        ("payroll", "10.0.1.0/24", "another network with that name"),
        ("payroll", "10.0.2.0/24", "another network with that name"),
    ] {
        let mut world = World::new();
        world.cluster_network("payroll", "10.0.1.0/24", json!({}));
        // Release 0.5 recorded such a binding.
        let binding = (id("a").try_into().unwrap(), Vni::new(Vni::MIN).unwrap());
        world.snapshot.known.recorded.push(binding);
        world.swarm_network("a", name, subnet, json!({}));
        let blocked = world.converge();
        assert!(
            blocked.len() == 1 && blocked[0].contains(message),
            "{blocked:?}"
        );
        world.snapshot.swarm_networks.clear();
        assert!(world.converge().is_empty());
        assert_eq!(world.networks(), [("payroll", None)]);
    }
}

#[test]
fn recreated_network_waits_for_its_predecessor_and_gets_its_own_options() {
    for labels in [None, Some(json!({SWARM_LABEL: "true"}))] {
        let mut world = World::new();
        if let Some(labels) = labels {
            world.cluster_network("shop", "10.0.1.0/24", labels);
        }
        world.swarm_network("a", "shop", "10.0.1.0/24", json!({}));
        assert!(world.converge().is_empty());
        assert_eq!(world.networks(), [("shop", Some(id("a").as_str()))]);
        world.snapshot.swarm_networks.clear();
        world.swarm_network("b", "shop", "10.0.1.0/24", json!({"encrypted": ""}));
        let actions = Vec::from_iter(plan(&world.snapshot).into_iter().map(|it| it.action));
        assert!(matches!(
            actions[..],
            [Action::RemoveNetwork(_), Action::Wait(_)]
        ));
        assert!(world.converge().is_empty());
        assert!(world.snapshot.known.by_id(&id("b")).unwrap().encrypted);
    }
}

#[test]
fn networks_and_services_of_another_swarm_are_left_alone() {
    let mut world = World::new();
    world.swarm_network("a", "shop", "10.0.1.0/24", json!({}));
    world.orchestrator_service("web", &[("a", "10.0.1.2/24")], &[]);
    world.converge();
    world.snapshot.swarm.id = "other".into();
    world.snapshot.swarm_networks.clear();
    world.snapshot.swarm_services.clear();
    assert!(world.converge().is_empty());
    assert_eq!((world.networks().len(), world.services().len()), (1, 1));
    assert_eq!(
        world.snapshot.swarm_networks[0].name,
        "ovl-reserved-10-0-1-0-24"
    );
}

#[test]
fn networks_of_a_former_swarm_make_room_for_those_of_the_new_one() {
    let mut world = World::new();
    world.swarm_network("a", "shop", "10.0.1.0/24", json!({}));
    world.swarm_network("b", "blog", "10.0.2.0/24", json!({}));
    world.orchestrator_service("web", &[("a", "10.0.1.2/24")], &[8000]);
    world.converge();
    world.snapshot.swarm.id = "other".into();
    world.snapshot.former_swarms.insert("swarm".into());
    world.snapshot.swarm_networks.clear();
    world.snapshot.swarm_services.clear();
    world.swarm_network("c", "shop", "10.0.1.0/24", json!({}));
    // The cluster removes a network's services with the network, which this model does not.
    let steps = plan(&world.snapshot);
    assert!(
        steps
            .iter()
            .any(|it| it.action == Action::RemoveService("web".into()))
    );
    world.snapshot.services.clear();
    assert!(world.converge().is_empty());
    assert_eq!(world.networks(), [("shop", Some(id("c").as_str()))]);
    assert_eq!(world.snapshot.swarm_networks.len(), 1);
}

#[test]
fn only_the_users_networks_of_dockers_driver_are_listed() {
    let mut world = World::new();
    world.cluster_network("reserved", "10.0.1.0/24", json!({}));
    world.swarm_network("a", "ours", "10.0.2.0/24", json!({}));
    world.converge();
    for (name, is_ingress) in [("ingress", true), ("old", false)] {
        let network =
            json!({"Id": id(name), "Name": name, "Driver": "overlay", "Ingress": is_ingress});
        (world.snapshot.swarm_networks).push(from_value(network).unwrap());
    }
    let listed = builtin_networks(&world.snapshot).map(|it| it.name.as_str());
    assert_eq!(Vec::from_iter(listed), ["old"]);
}

#[test]
fn only_subnets_that_the_swarm_could_allocate_are_reserved() {
    let mut world = World::new();
    world.cluster_network("inside", "10.0.1.0/24", json!({}));
    world.cluster_network("outside", "192.168.7.0/24", json!({}));
    world.converge();
    assert_eq!(world.snapshot.swarm_networks.len(), 1);
    world.snapshot.known.networks.clear();
    world.converge();
    assert_eq!(world.snapshot.swarm_networks, []);
}

#[test]
fn ports_use_the_encrypted_network_and_can_be_swapped() {
    let mut world = World::new();
    world.swarm_network("a", "plain", "10.0.1.0/24", json!({}));
    world.swarm_network("b", "secret", "10.0.2.0/24", json!({"encrypted": ""}));
    let web = [
        ("ingress", "10.0.0.5/24"),
        ("a", "10.0.1.2/24"),
        ("b", "10.0.2.2/24"),
    ];
    for (web_port, api_port) in [(81, 82), (82, 81)] {
        world.orchestrator_service("Web", &web, &[web_port]);
        world.orchestrator_service("api", &[("a", "10.0.1.3/24")], &[api_port]);
        assert!(world.converge().is_empty());
        let expected = [
            format!("plain/api [10.0.1.3] [{api_port}]"),
            "plain/web [10.0.1.2] []".to_owned(),
            format!("secret/web [10.0.2.2] [{web_port}]"),
        ];
        assert_eq!(world.services(), expected.into());
    }
    world.snapshot.swarm_services.clear();
    world.converge();
    assert!(world.services().is_empty());
}

#[test]
fn service_of_a_user_keeps_its_name() {
    let mut world = World::new();
    world.swarm_network("a", "shop", "10.0.1.0/24", json!({}));
    world.converge();
    world.snapshot.services.push(ClusterService {
        network: Vni::new(Vni::MIN).unwrap(),
        name: "web".into(),
        attributes: ServiceAttributes::default(),
    });
    for address in ["10.0.1.2", "10.0.1.9"] {
        world.orchestrator_service("web", &[("a", &format!("{address}/24"))], &[]);
        world.converge();
        let own = format!("shop/swarm-{} [{address}] []", id("web"));
        assert_eq!(world.services(), [own, "shop/web [] []".into()].into());
    }
}

#[test]
fn invalid_options_are_refused_with_their_name() {
    for option in ["encryptd", "gateway"] {
        let mut world = World::new();
        world.swarm_network("a", "shop", "10.0.1.0/24", json!({option: ""}));
        assert!(world.converge()[0].contains(option));
        assert_eq!(world.networks(), []);
    }
}

#[test]
fn ingress_network_conflicts_with_a_vni_only_while_docker_uses_it() {
    let mut world = World::new();
    world.swarm_network("a", "shop", "10.0.1.0/24", json!({}));
    world.converge();
    let ingress = json!({
        "Id": id("ingress"), "Name": "ingress", "Driver": "overlay", "Ingress": true,
        "Options": {"com.docker.network.driver.overlay.vxlanid_list": "4096"},
    });
    (world.snapshot.swarm_networks).push(from_value(ingress).unwrap());
    world.orchestrator_service("ours", &[("a", "10.0.1.2/24")], &[81]);
    assert_eq!(vni_conflicts(&world.snapshot), []);
    world.orchestrator_service("dockers", &[("ingress", "10.0.0.5/24")], &[82]);
    assert_eq!(vni_conflicts(&world.snapshot).len(), 1);
}

#[test]
fn services_wait_for_the_upgrade_of_all_nodes() {
    let mut world = World::new();
    world.snapshot.serves_services = false;
    world.swarm_network("a", "shop", "10.0.1.0/24", json!({}));
    world.orchestrator_service("web", &[("a", "10.0.1.2/24")], &[81]);
    assert!(world.converge()[0].contains("before 0.6"));
    assert!(world.services().is_empty());
}

#[test]
fn service_keeps_its_second_address_in_a_dual_stack_network() {
    let mut world = World::new();
    world.swarm_network("a", "shop", "10.0.1.0/24", json!({}));
    world.orchestrator_service("web", &[("a", "10.0.1.2/24")], &[]);
    world.converge();
    let addresses = &mut world.snapshot.services[0].attributes.addresses;
    addresses.push("fd00::1".parse().unwrap());
    assert_eq!(plan(&world.snapshot), []);
}

#[test]
fn network_of_an_earlier_release_stays_while_any_recorded_id_exists() {
    let mut world = World::new();
    world.cluster_network("shop", "10.0.1.0/24", json!({SWARM_LABEL: "true"}));
    let record = |key| (id(key).try_into().unwrap(), Vni::new(Vni::MIN).unwrap());
    world.snapshot.known.recorded = ["a", "b", "c"].map(record).into();
    world.swarm_network("b", "shop", "10.0.1.0/24", json!({}));
    assert_eq!(plan(&world.snapshot), []);
}

#[test]
fn virtual_ip_displaces_only_a_service_that_the_network_declares() {
    let mut world = World::new();
    world.swarm_network("a", "shop", "10.0.1.0/24", json!({"service": "web"}));
    world.converge();
    for (name, address) in [("web", "10.0.1.2"), ("own", "10.0.1.3")] {
        world.snapshot.services.push(ClusterService {
            network: Vni::new(Vni::MIN).unwrap(),
            name: name.into(),
            attributes: from_value(json!({"addresses": [address]})).unwrap(),
        });
    }
    world.orchestrator_service("api", &[("a", "10.0.1.2/24")], &[]);
    world.orchestrator_service("db", &[("a", "10.0.1.3/24")], &[]);
    let refusal = "Docker Swarm has given it the address 10.0.1.3 of overlay service own";
    assert_eq!(world.converge(), [refusal]);
    let expected = [
        "shop/api [10.0.1.2] []",
        "shop/own [10.0.1.3] []",
        "shop/web [10.0.1.4] []",
    ];
    assert_eq!(world.services(), expected.map(String::from).into());
}

#[test]
fn cluster_allocates_outside_the_address_range_of_the_swarm() {
    for (driver, range, expected) in [
        ("default", "10.0.1.64/26", "10.0.1.128/25"),
        ("default", "10.0.1.128/25", "10.0.1.0/25"),
        ("default", "10.0.1.0/24", "10.0.1.0/24"),
        ("ovl:latest", "10.0.1.64/26", "10.0.1.64/26"),
    ] {
        let mut world = World::new();
        world.swarm_network("a", "shop", "10.0.1.0/24", json!({}));
        let ipam = &mut world.snapshot.swarm_networks[0].ipam;
        ipam.driver = driver.into();
        ipam.config[0].range = range.parse().ok();
        world.converge();
        let subnets = &world.snapshot.known.by_id(&id("a")).unwrap().subnets;
        let ranges = Vec::from_iter(subnets.values().map(|it| it.range().to_string()));
        assert_eq!(ranges, [expected], "{driver} {range}");
    }
}

#[test]
fn alias_stays_with_docker_unless_the_cluster_has_all_its_services() {
    let long = "x".repeat(2000);
    for (network, address, extra, expected) in [
        ("a", Some("10.0.1.3/24"), "other", &["db", "web"][..]),
        ("a", None, "other", &["web"]),
        ("a", Some("10.0.1.3/24"), &long, &["web"]),
        ("dockers", Some("10.0.2.3/24"), "other", &["web"]),
    ] {
        let service = |name: &str, network: &str, address: Option<&str>, aliases: [&str; 2]| {
            let networks = json!([{"Target": id(network), "Aliases": aliases}]);
            let addresses = address.map(|it| json!([{"NetworkID": id(network), "Addr": it}]));
            from_value(json!({
                "ID": id(name), "Spec": {"Name": name, "TaskTemplate": {"Networks": networks}},
                "Endpoint": {"VirtualIPs": addresses},
            }))
            .unwrap()
        };
        let mut world = World::new();
        world.swarm_network("a", "shop", "10.0.1.0/24", json!({}));
        world.snapshot.swarm_services = vec![
            service("first", "a", Some("10.0.1.2/24"), ["Web", "db"]),
            service("second", network, address, ["DB", extra]),
        ];
        assert!(world.converge().is_empty());
        let aliases = &world.snapshot.services[0].attributes.aliases;
        assert_eq!(Vec::from_iter(aliases), expected);
    }
}

#[test]
fn free_parts_of_subnets_and_routes_are_reserved_by_their_owners() {
    let mut world = World::new();
    let reserved = |world: &mut World| {
        assert!(world.converge().is_empty());
        let all = world.snapshot.swarm_networks.iter();
        let names = all.filter_map(|it| it.name.strip_prefix("ovl-reserved-10-"));
        Vec::from_iter(BTreeSet::from_iter(names)).join(" ")
    };
    world.cluster_network("payroll", "10.0.0.0/22", json!({}));
    world.swarm_network("a", "ingress", "10.0.0.0/24", json!({}));
    world.snapshot.swarm_networks[0].driver = "overlay".into();
    let routes = [
        "10.5.0.0/16",
        "10.5.1.0/24",
        "10.6.0.53/32",
        "10.0.0.0/8",
        "192.168.0.0/24",
    ];
    world.snapshot.host_routes = routes.map(|it| it.parse().unwrap()).into();
    let all = "0-1-0-24 0-2-0-23 5-0-0-16 6-0-0-24";
    assert_eq!(reserved(&mut world), all);
    world.snapshot.host_routes.clear();
    world.snapshot.node_id = "other".into();
    assert_eq!(reserved(&mut world), all);
    world.snapshot.node_id.clear();
    assert_eq!(reserved(&mut world), "0-1-0-24 0-2-0-23");
}

#[test]
fn network_inside_a_route_is_refused() {
    let mut world = World::new();
    world.snapshot.host_routes = vec!["10.0.0.0/8".parse().unwrap()];
    world.swarm_network("a", "shop", "10.0.1.0/24", json!({}));
    assert!(world.converge()[0].contains("route to 10.0.0.0/8"));
}

#[test]
fn ports_move_only_to_an_encrypted_network_that_has_a_task() {
    let mut world = World::new();
    world.swarm_network("a", "front", "10.0.1.0/24", json!({}));
    world.swarm_network("b", "back", "10.0.2.0/24", json!({}));
    world.swarm_network("c", "secret", "10.0.3.0/24", json!({"encrypted": "Yes"}));
    let addresses = [
        ("a", "10.0.1.2/24"),
        ("b", "10.0.2.2/24"),
        ("c", "10.0.3.2/24"),
    ];
    for (count, awaited, expected) in [
        (1, "a", None),
        (1, "", Some("front")),
        (2, "", Some("front")),
        (3, "c", Some("front")),
        (3, "", Some("secret")),
    ] {
        world.orchestrator_service("web", &addresses[..count], &[81]);
        world.snapshot.awaited_networks = [(id("web"), id(awaited))].into();
        assert!(world.converge().is_empty());
        let services = world.services();
        let carrier = services.iter().find(|it| it.ends_with("[81]"));
        assert_eq!(carrier.and_then(|it| it.split('/').next()), expected);
    }
    // A rollback changes the networks before the addresses.
    world.snapshot.swarm_services[0].spec = from_value(json!({"Name": "web"})).unwrap();
    assert!(world.converge().is_empty());
    assert!(world.services().iter().all(|it| it.ends_with("[]")));
}

#[test]
fn extending_a_port_range_closes_no_port() {
    let mut world = World::new();
    world.swarm_network("a", "shop", "10.0.1.0/24", json!({}));
    let mut publish = |ports: &[u16]| {
        let ports = ports.iter().map(|it| {
            json!({"Protocol": "udp", "TargetPort": it, "PublishedPort": it, "PublishMode": "ingress"})
        });
        let addresses = json!([{"NetworkID": id("a"), "Addr": "10.0.1.2/24"}]);
        let endpoint = json!({"VirtualIPs": addresses, "Ports": Vec::from_iter(ports)});
        let spec = json!({"Name": "web", "Networks": [{"Target": id("a")}]});
        let service = json!({"ID": id("web"), "Spec": spec, "Endpoint": endpoint});
        world.snapshot.swarm_services = vec![from_value(service).unwrap()];
        let steps = plan(&world.snapshot)
            .into_iter()
            .filter_map(|it| match it.action {
                Action::SetPorts(_, ports) => Some(ports.iter().map(ToString::to_string).collect()),
                _ => None,
            });
        let steps: Vec<String> = steps.collect();
        assert!(world.converge().is_empty());
        steps
    };
    publish(&[80, 81]);
    assert_eq!(publish(&[80, 81, 82]), ["80-82:80-82/udp"]);
    assert_eq!(
        publish(&[81, 82, 83]),
        ["81-82:81-82/udp", "81-83:81-83/udp"]
    );
}
