//! Runs the plans between random valid states on a model of the managers.
//!
//! The model panics on a request that the managers reject. It allocates the very subnets, VNIs and
//! addresses that the files specify, so a wrong order fails.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_api::{
    network::{Network, NetworkCreate},
    service::{Service, ServiceCreate},
};
use overlay_api_server::testing::{network, service};
use overlay_cluster::log::settings::ClusterSettings;
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::{
    family::{Family, address_from_u128, bounds},
    subnet::{Subnet, SubnetRequest, find_free_subnet},
};
use overlay_protocols::cluster_file::parse;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde_json::{Value, json};

use super::plan::{Cluster, Request, plan};

/// Returns the addresses of `net` in the order in which the model allocates them.
fn addresses(net: IpNet) -> impl Iterator<Item = IpAddr> {
    let ((first, last), family) = (bounds(&net), Family::from_address(net.addr()));
    let numbers = (first..last).rev();
    numbers.map(move |it| address_from_u128(family, it))
}

fn create_network(cluster: &mut Cluster, request: &NetworkCreate, avoided: &[Vni]) {
    let others = &cluster.networks;
    let taken = others.iter().flat_map(|it| &it.subnets);
    let taken = Vec::from_iter(taken.map(|it| it.subnet));
    let mut nets = Vec::from_iter(request.subnets.iter().map(|it| it.subnet));
    if nets.is_empty() {
        let pool = cluster.allocations.subnet_pools[0];
        nets.extend(find_free_subnet(&pool.net, pool.prefix, &taken));
    }
    let is_free = |vni: &Vni| others.iter().all(|it| it.vni != *vni);
    let mut vnis = (Vni::MIN..Vni::MAX).map(|it| Vni::new(it).unwrap());
    let allocated = vnis.find(|it| is_free(it) && !avoided.contains(it));
    let vni = request.vni.or(allocated).unwrap();
    assert!(is_free(&vni), "{request:?}");
    assert!(nets.iter().all(|it| !taken.contains(it)), "{request:?}");
    let subnets = nets.into_iter().map(|net| {
        let request = SubnetRequest {
            net,
            gateway: None,
            range: None,
            block_prefix: None,
        };
        overlay_api::network::Subnet::from(&Subnet::new(&request).unwrap())
    });
    cluster.networks.push(Network {
        attachable: true,
        subnets: subnets.collect(),
        rules: Vec::new(),
        labels: request.labels.clone(),
        ..network(request.name.as_str(), vni.get(), true)
    });
}

fn is_held(cluster: &Cluster, address: &IpAddr) -> bool {
    (cluster.services.iter()).any(|it| it.addresses.contains(address))
}

fn create_service(cluster: &mut Cluster, request: ServiceCreate) {
    let mut networks = cluster.networks.iter();
    let network = networks.find(|it| it.name.as_str() == request.network);
    let mut chosen = request.addresses;
    assert!(!chosen.iter().any(|it| is_held(cluster, it)), "{chosen:?}");
    for subnet in &network.unwrap().subnets {
        if !chosen.iter().any(|it| subnet.subnet.contains(it)) {
            chosen.extend(addresses(subnet.subnet).find(|it| !is_held(cluster, it)));
        }
    }
    cluster.services.push(Service {
        name: request.name,
        network: request.network,
        addresses: chosen,
        ports: request.ports,
        published: request.published,
        publish_on: request.publish_on,
        ..service()
    });
}

fn zones_meet(one: Option<&str>, other: Option<&str>) -> bool {
    one.is_none() || other.is_none() || one == other
}

fn execute(cluster: &mut Cluster, request: Request) {
    match request {
        Request::CreateNetwork(request, avoided) => create_network(cluster, &request, &avoided),
        Request::RemoveNetwork(name) => {
            cluster.networks.retain(|it| it.name.as_str() != name);
            cluster.services.retain(|it| it.network != name);
        }
        Request::CreateService(request) => create_service(cluster, request),
        Request::UpdateService(network, name, update) => {
            let mut services = cluster.services.iter_mut();
            let service = services.find(|it| it.network == network && it.name == name);
            let service = service.unwrap();
            service.published = update.published.unwrap();
            if let Some(labels) = update.publish_on {
                service.publish_on = labels;
            }
        }
        Request::RemoveService(network, name) => {
            (cluster.services).retain(|it| it.network != network || it.name != name);
        }
        other => panic!("{other:?}"),
    }
    for (at, one) in cluster.services.iter().enumerate() {
        for other in &cluster.services[..at] {
            let shares_port = one.published.iter().any(|it| other.published.contains(it));
            let shares_node = zones_meet(one.publish_on.get("zone"), other.publish_on.get("zone"));
            assert!(!(shares_port && shares_node), "{one:?}\n{other:?}");
        }
    }
}

/// Returns a file with a random valid state, in random order. Subnets, VNIs and addresses cannot be
/// changed, so an object whose values may differ from the last file has `round` in its name.
fn random_file(cluster: &Cluster, round: u32, rng: &mut StdRng) -> Value {
    let (mut networks, mut services) = (Vec::<Value>::new(), Vec::<Value>::new());
    let mut ports = Vec::<(u16, Option<&str>)>::new();
    for slot in 0..3_u32 {
        let (has_subnets, has_vni) = (rng.random_bool(0.7), rng.random_bool(0.7));
        let network = match has_subnets && has_vni {
            true => format!("net{slot}"),
            false => format!("net{slot}-{round}"),
        };
        let nets = [format!("10.0.{slot}.0/24"), format!("fd00:1:{slot}::/64")];
        let nets = Vec::from_iter(nets.iter().filter(|_| has_subnets));
        let options = Vec::from_iter(has_vni.then(|| format!("vni={}", Vni::MIN + slot)));
        networks.push(json!({"name": network, "subnets": nets, "options": options}));
        for number in 0..3_usize {
            let wanted = nets.iter().filter(|_| rng.random_bool(0.3));
            let wanted = wanted.filter_map(|it| addresses(it.parse().unwrap()).nth(number));
            let may_stay = |address: &IpAddr| {
                let mut kept = cluster.services.iter().filter(|it| !it.name.contains('-'));
                kept.any(|it| it.addresses.contains(address))
            };
            let wanted = Vec::from_iter(wanted.filter(|it| !may_stay(it)));
            let name = match wanted.is_empty() {
                true => format!("web{number}"),
                false => format!("web{number}-{round}"),
            };
            let mut service = json!({"name": name, "network": network, "addresses": wanted});
            let port = rng.random_range(8000..8004_u16);
            let zone = [None, Some("a"), Some("b")][rng.random_range(0..3_usize)];
            if !(ports.iter()).any(|&(other, held)| other == port && zones_meet(zone, held)) {
                ports.push((port, zone));
                service["published"] = json!([format!("{port}:80")]);
                service["publish_on"] = zone.map_or_else(|| json!({}), |it| json!({"zone": it}));
            }
            services.push(service);
        }
    }
    for old in &cluster.networks {
        if networks.iter().all(|it| it["name"] != old.name.as_str()) {
            networks.push(json!({"name": old.name, "state": "absent"}));
        }
    }
    for old in &cluster.services {
        let is_listed = |it: &Value| it["name"] == old.name && it["network"] == old.network;
        if !services.iter().any(is_listed) {
            services.push(json!({"name": old.name, "network": old.network, "state": "absent"}));
        }
    }
    networks.shuffle(rng);
    services.shuffle(rng);
    json!({"networks": networks, "services": services})
}

#[test]
fn cluster_file_leads_from_any_valid_state_to_any_other() {
    for seed in 0..40 {
        let (mut rng, mut cluster) = (StdRng::seed_from_u64(seed), Cluster::default());
        cluster.allocations.subnet_pools = ClusterSettings::default().subnet_pools;
        for round in 0..6 {
            let text = random_file(&cluster, round, &mut rng).to_string();
            println!("seed {seed}, round {round}: {text}");
            let file = parse(&text).unwrap();
            for step in plan(&file, &cluster).unwrap() {
                execute(&mut cluster, step.request);
            }
            let left = plan(&file, &cluster).unwrap();
            assert!(left.is_empty(), "{left:?}");
        }
    }
}
