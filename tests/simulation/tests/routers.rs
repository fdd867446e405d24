//! Tests the choice of a route's router with real gossip. Host 0 is the only manager, the hosts 1 and
//! 2 are the routers, and host 3 has a container that uses the route.

use std::net::IpAddr;

use overlay_cluster::{
    names::Labels, network::connectivity::ConnectivityOptions, replicated::command::Command,
};
use overlay_dataplane::routing::routers::{Destinations, NextHop};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{
    gateway::gateway_mac,
    route::{ROUTE_LABEL, Route, Router},
};
use overlay_simulation::{
    NetworkConditions, Simulation, container_request, ms, network_request, seconds,
};

use crate::{shared_secrets::machine, sized};

const NETWORK: &str = "green";
const SENDER: usize = 3;
const FIXED: [u8; 4] = [198, 18, 0, 1];

fn network(sim: &Simulation) -> Vni {
    let mut networks = sim.cluster().networks().iter();
    let found = networks.find(|it| it.name.as_str() == NETWORK);
    found.expect("the network exists").vni
}

fn attach_gateway(sim: &mut Simulation, host: usize) {
    let (view, local) = (machine(sim, host).view(), machine(sim, host).endpoints());
    let request = local.gateway_request(view, &view.networks[&network(sim)]);
    sim.attach(host, request.expect("a member"));
}

fn start(seed: u64) -> Simulation {
    let conditions = NetworkConditions::default();
    let mut sim = Simulation::new(seed, 4, 1, conditions, "10.9.0.0/16", true);
    let options = ConnectivityOptions {
        gateway: true,
        ..ConnectivityOptions::default()
    };
    let mut request = network_request(NETWORK, "10.10.0.0/16", true);
    request.labels = options.add_to_labels(Labels::default()).unwrap();
    sim.commit(Command::CreateNetwork(request));
    let router = |host: usize| Router {
        node: sim.hosts[host].id,
        addresses: vec![FIXED.into()],
    };
    let route = Route {
        name: "partner".into(),
        destinations: Destinations {
            included: ["198.19.0.0/16".parse().unwrap()].into(),
            ..Destinations::default()
        },
        routers: vec![router(1), router(2)],
        ..Route::default()
    };
    let write = route.to_row_write(sim.cluster().rows(), network(&sim));
    sim.commit(Command::WriteRows(write));
    sim.start_all();
    sim.run(seconds(5));
    // As in the agent, the gateway comes first. A concurrent container could take its address.
    attach_gateway(&mut sim, SENDER);
    sim.run(seconds(1));
    let mut container = container_request("client");
    container.network = NETWORK.into();
    container.labels = Labels::new([(ROUTE_LABEL.into(), route.name)].into()).unwrap();
    sim.attach(SENDER, container);
    sim.run(seconds(1));
    // The standby's gateway is the first that the sender learns of.
    for host in [2, 1] {
        attach_gateway(&mut sim, host);
        sim.run(seconds(1));
    }
    sim.run(seconds(20));
    sim
}

fn router_in_use(sim: &Simulation) -> Option<usize> {
    let plan = sim.hosts[SENDER].kernel.plan.as_ref()?;
    let NextHop::Remote { mac, .. } = plan.routing.routers.steered.first()?.next_hop else {
        return None;
    };
    (sim.hosts.iter()).position(|it| it.index.map(gateway_mac) == Some(mac))
}

/// Asserts that the sender uses `router` throughout the next 90 seconds.
#[track_caller]
fn expect_to_stay(sim: &mut Simulation, router: usize) {
    let has_left = sim.run_until(seconds(90), ms(20), |it| router_in_use(it) != Some(router));
    assert!(!has_left, "the sender uses {:?}", router_in_use(sim));
}

fn set_has_address(sim: &mut Simulation, host: usize, has_address: bool) {
    let links = Vec::from_iter(has_address.then(|| (IpAddr::from(FIXED).into(), true)));
    let machine = sim.hosts[host].machine.as_mut().expect("a running agent");
    machine.set_host_links(&links, true, sim.now, &mut sim.rng);
    sim.process_actions(host);
}

#[test]
fn sender_follows_the_fixed_address_without_a_manager_and_ignores_agent_restarts() {
    for seed in 0..sized(2, 20) {
        let mut sim = start(seed);
        assert_eq!(router_in_use(&sim), Some(1), "seed {seed}");
        sim.lose_power(0);
        sim.kill(1);
        expect_to_stay(&mut sim, 1);
        sim.start(1);
        expect_to_stay(&mut sim, 1);

        set_has_address(&mut sim, 1, false);
        let has_moved = sim.run_until(seconds(2), ms(50), |it| router_in_use(it) == Some(2));
        assert!(has_moved, "seed {seed}");
        set_has_address(&mut sim, 1, true);
        for host in [SENDER, 2] {
            sim.run(seconds(5));
            sim.kill(host);
            sim.start(host);
            expect_to_stay(&mut sim, 2);
        }
    }
}
