//! Runs the plans for random files on the leader's checks and the managers' state machine.
//!
//! The files specify the very subnets, VNIs and addresses that the managers allocate first, so a
//! wrong order fails.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_api::{
    dry_run::ChangeCall,
    network::{Network, NetworkCreate, SubnetSpec},
    routing::RouteDetail,
    service::{Service, ServiceCreate},
};
use overlay_cluster::{
    id::NodeId,
    network::{blocks::AddressBlocks, networks::ClusterNetwork},
    replicated::{
        command::Command,
        fixtures::{apply, initial_state, now},
        state::{ClusterState, LogState},
    },
};
use overlay_control::prepare::{GossipObservations, PreparedCommand, prepare};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::route::Route;
use overlay_handlers::agent::cluster::dry_run::StateCopy;
use overlay_primitives::address::subnet::{Subnet, SubnetRequest, find_free_subnet};
use overlay_service::{
    admission::allocate_addresses,
    index::ServiceIndex,
    row::{ClusterService, ServiceAttributes, all_services},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde_json::{Value, json};

use super::{
    format::{ClusterFile, parse},
    plan::{Cluster, Step, accept, dry_run, plan},
};

/// Returns the address that service number `number` of an empty network gets in `net`.
fn allocated_address(net: IpNet, number: usize) -> IpAddr {
    let request = SubnetRequest {
        net,
        gateway: None,
        range: None,
        block_prefix: None,
    };
    let (subnet, blocks) = (Subnet::new(&request).unwrap(), AddressBlocks::default());
    let choose = |used: &BTreeSet<IpAddr>| {
        let address = blocks.choose_service_address(Vni::PLAIN_PROBES, &subnet, used, &[]);
        address.unwrap()
    };
    let mut used = BTreeSet::new();
    for _ in 0..number {
        let address = choose(&used);
        used.insert(address);
    }
    choose(&used)
}

/// Returns the objects that the agent of a manager reports.
pub(super) fn observe(state: &LogState) -> Cluster {
    let log = state.cluster().unwrap();
    let services = all_services(log.rows());
    let services = services.map(|it| Service::of(&it, log.networks().get(it.network).unwrap()));
    let node_name = |id: &NodeId| Some(log.member_list().get(id)?.name.to_string());
    let mut routes = Route::retained(log.rows(), None);
    for network in log.networks().iter() {
        let stored = Route::in_network(log.rows(), network.vni);
        routes.extend(stored.map(|it| (network.name.to_string(), it)));
    }
    let routes = routes.iter();
    Cluster {
        routes: Vec::from_iter(
            routes.map(|(network, it)| RouteDetail::new(network, it, node_name)),
        ),
        networks: log.networks().iter().map(Network::from).collect(),
        services: services.collect(),
        ..Cluster::default()
    }
}

fn find_network<'a>(log: &'a ClusterState, name: &str) -> &'a ClusterNetwork {
    log.networks().by_name(&name.parse().unwrap()).unwrap()
}

fn find_service(log: &ClusterState, network: &str, name: &str) -> ClusterService {
    ClusterService::by_name(log.rows(), find_network(log, network).vni, name).unwrap()
}

fn create_network(log: &ClusterState, mut request: NetworkCreate) -> Command {
    if request.subnets.is_empty() {
        let taken = Vec::from_iter(log.networks().subnets().map(|(_, it)| it.net()));
        let pool = log.settings().subnet_pools[0];
        request.subnets.push(SubnetSpec {
            subnet: find_free_subnet(&pool.net, pool.prefix, &taken).unwrap(),
            gateway: None,
            ip_range: None,
            block_prefix: None,
        });
    }
    Command::CreateNetwork(request.into())
}

fn create_service(log: &ClusterState, request: ServiceCreate) -> Command {
    let network = find_network(log, &request.network);
    assert!(ClusterService::by_name(log.rows(), network.vni, &request.name).is_none());
    let index = ServiceIndex::default().for_rows(log.rows());
    let addresses = allocate_addresses(log, &index, network, &request.addresses, BTreeSet::new());
    let service = ClusterService {
        network: network.vni,
        name: request.name,
        attributes: ServiceAttributes {
            addresses: addresses.unwrap(),
            selector: request.selector,
            published: request.published.into_iter().collect(),
            publish_on: request.publish_on,
            ..ServiceAttributes::default()
        },
    };
    Command::WriteRows(service.to_row_write(log.rows()))
}

/// Returns the command that the agent proposes for `request`.
fn to_command(log: &ClusterState, request: ChangeCall) -> Command {
    match request {
        ChangeCall::CreateNetwork(request) => create_network(log, request),
        ChangeCall::RemoveNetwork(name) => Command::RemoveNetwork {
            vni: find_network(log, &name).vni,
            endpoints: 0,
            discard: 0,
        },
        ChangeCall::CreateService(request) => create_service(log, request),
        ChangeCall::UpdateService(network, name, update) => {
            let mut service = find_service(log, &network, &name);
            service.attributes.published = update.published.unwrap().into_iter().collect();
            if let Some(labels) = update.selector {
                service.attributes.selector = labels;
            }
            if let Some(labels) = update.publish_on {
                service.attributes.publish_on = labels;
            }
            Command::WriteRows(service.to_row_write(log.rows()))
        }
        ChangeCall::RemoveService(network, name) => {
            Command::WriteRows(find_service(log, &network, &name).to_row_removal(log.rows()))
        }
        other => panic!("{other:?}"),
    }
}

pub(super) fn copy_of(state: &LogState) -> StateCopy {
    StateCopy {
        state: state.clone(),
        now: now(0),
        routes: Vec::new(),
        avoided_subnets: Vec::new(),
        endpoints: BTreeMap::new(),
    }
}

/// Returns the steps after the manager's dry run.
pub(super) fn checked_steps(
    file: &ClusterFile,
    cluster: &Cluster,
    copy: StateCopy,
) -> anyhow::Result<Vec<Step>> {
    let mut steps = plan(file, cluster)?;
    let outcome = copy.run(dry_run(&steps).calls);
    accept(&mut steps, outcome)?;
    Ok(steps)
}

/// Applies a file, and fails if the dry run rejects it. Panics if the managers reject a step that the
/// dry run has accepted, or if the result differs from the file.
fn apply_file(state: &mut LogState, file: &Value) -> anyhow::Result<()> {
    println!("{file}");
    let file = parse(&file.to_string())?;
    for step in checked_steps(&file, &observe(state), copy_of(state))? {
        let log = state.cluster().unwrap();
        let command = to_command(log, step.request);
        let prepared = prepare(log, command, &GossipObservations::default());
        let PreparedCommand::Write(commands) = prepared.unwrap() else {
            panic!("{:?} changes nothing", step.changes);
        };
        for command in commands {
            apply(state, 0, command);
        }
    }
    let left = plan(&file, &observe(state)).unwrap();
    assert!(left.is_empty(), "{left:?}");
    Ok(())
}

fn zones_meet(one: Option<&str>, other: Option<&str>) -> bool {
    one.is_none() || other.is_none() || one == other
}

/// Returns a file with a random valid state, in random order. An object keeps its allocated values.
/// The object's name therefore contains `round` if a later file may specify those values.
fn random_file(cluster: &Cluster, round: usize, rng: &mut StdRng) -> Value {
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
            let wanted = nets.iter().filter(|_| rng.random_bool(0.5));
            // The services of a network swap their addresses in each round.
            let position = (number + round) % 3;
            let wanted = wanted.map(|it| allocated_address(it.parse().unwrap(), position));
            let may_stay = |address: &IpAddr| {
                let mut kept = cluster.services.iter().filter(|it| !it.name.contains('-'));
                kept.any(|it| it.addresses.contains(address))
            };
            let wanted = Vec::from_iter(wanted.filter(|it| !may_stay(it)));
            let name = match wanted.len() {
                0 => format!("web{number}"),
                1 => format!("web{number}-{round}"),
                _ => format!("web{number}-fixed"),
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
        let (mut rng, mut state) = (StdRng::seed_from_u64(seed), initial_state());
        for round in 0..6 {
            let file = random_file(&observe(&state), round, &mut rng);
            apply_file(&mut state, &file).unwrap();
        }
    }
}

#[test]
fn managers_accept_every_cluster_file_that_the_dry_run_accepts() {
    let labels = (0..32).map(|it| (format!("key{it}"), "x".repeat(128)));
    let changes = [
        ("networks", "subnets", json!(["10.0.0.0/23"])),
        ("networks", "subnets", json!(["192.0.2.0/24"])),
        ("networks", "options", json!(["vni=4097"])),
        ("networks", "options", json!(["mtu=60"])),
        ("services", "addresses", json!(["10.0.1.1"])),
        ("services", "addresses", json!(["10.0.1.254"])),
        ("services", "published", json!(["8000:80"])),
        ("services", "published", json!(["7946:80"])),
        ("services", "published", json!(["4789:80/udp"])),
        ("services", "selector", json!(BTreeMap::from_iter(labels))),
    ];
    let mut outcomes = BTreeSet::new();
    for seed in 0..10 {
        let (mut rng, mut state) = (StdRng::seed_from_u64(seed), initial_state());
        for round in 0..2 {
            let file = random_file(&observe(&state), round, &mut rng);
            for (list, field, value) in &changes {
                let mut changed = file.clone();
                changed[*list][0][*field] = value.clone();
                outcomes.insert(apply_file(&mut state.clone(), &changed).is_ok());
            }
            apply_file(&mut state, &file).unwrap();
        }
    }
    assert_eq!(Vec::from_iter(outcomes), [false, true]);
}
