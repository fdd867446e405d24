//! A network serves as many containers as it has addresses, on whichever hosts they are.

use std::net::IpAddr;

use overlay_core::{endpoint::attach::EndpointRequest, replicated::command::Command};
use overlay_ebpf::abi::Vni;
use overlay_simulation::{NetworkConditions, Simulation, container_request, ms, seconds};
use rand::RngExt as _;

/// Addresses of a /24 for containers: all but those of the network, its broadcast and its gateway.
const ALL: usize = 253;

fn world(hosts: usize, subnet: &str) -> (Simulation, Vni) {
    let mut world = Simulation::new(1, hosts, 1, NetworkConditions::default(), subnet, false);
    world.start_all();
    world.run(seconds(20));
    let vni = world.first_network();
    (world, vni)
}

fn containers(world: &Simulation) -> usize {
    world.hosts.iter().map(|host| host.containers.len()).sum()
}

/// Starts a container, and says how long it waited for its address.
fn start(world: &mut Simulation, host: usize, request: EndpointRequest) -> std::time::Duration {
    let (before, begun) = (containers(world), world.now);
    world.attach(host, request);
    let attached = world.run_until(seconds(25), ms(10), |world| containers(world) > before);
    assert!(
        attached,
        "{before} containers are there: {:?}",
        world.failed_allocations
    );
    world.now.since(begun)
}

#[test]
fn a_default_network_serves_250_containers_on_as_many_hosts() {
    let (mut world, _) = world(250, "10.9.0.0/24");
    world.attach_everywhere();
    assert_eq!(world.failed_allocations, []);
    world.wait_for_convergence(seconds(60));
}

/// Wherever the free addresses are, each host gets them all: containers move about in a network that is full but for one.
#[test]
fn the_last_address_goes_wherever_it_is_wanted() {
    let (mut world, vni) = world(20, "10.9.0.0/24");
    let mut names: Vec<(usize, String)> = Vec::new();
    for number in 0..ALL {
        // Most of them on a few hosts.
        let host = world.rng.random_range(0..20) * world.rng.random_range(0..20) / 20;
        let name = format!("c{number}");
        start(&mut world, host, container_request(&name));
        names.push((host, name));
    }
    world.attach(7, container_request("one-too-many"));
    world.run(seconds(30));
    let [(7, _, why)] = &world.failed_allocations[..] else {
        panic!("{:?}", world.failed_allocations);
    };
    assert!(why.contains("no address is free"), "{why}");
    let mut waited = Vec::new();
    for round in 0..100 {
        let (host, name) = names.swap_remove(world.rng.random_range(0..names.len()));
        world.stop_container(host, vni, &name);
        world.run(seconds(4));
        let (host, name) = (world.rng.random_range(0..20), format!("m{round}"));
        waited.push(start(&mut world, host, container_request(&name)));
        names.push((host, name));
    }
    waited.sort();
    assert!(
        waited[50] < seconds(3) && waited[99] < seconds(6),
        "{waited:?}"
    );
    world.wait_for_convergence(seconds(60));
}

/// A host may look for an address while it gives one up.
#[test]
fn two_hosts_find_the_last_two_addresses_at_the_same_time() {
    let weather = NetworkConditions {
        delay: (ms(1), ms(200)),
        ..NetworkConditions::default()
    };
    let mut world = Simulation::new(1, 3, 1, weather, "10.9.0.0/29", false);
    world.start_all();
    world.run(seconds(20));
    let vni = world.first_network();
    world.attach_everywhere();
    for round in 0..500 {
        let pair = [(round + 1) % 3, round % 3];
        let pause = ms(world.rng.random_range(0..1500));
        for (name, host) in ["one", "other"].into_iter().zip(pair) {
            world.attach(host, container_request(name));
            world.run(pause);
        }
        let attached = world.run_until(seconds(25), ms(10), |world| containers(world) == 5);
        assert!(attached, "round {round}: {:?}", world.failed_allocations);
        for (name, host) in ["one", "other"].into_iter().zip(pair) {
            world.stop_container(host, vni, name);
        }
        world.run(seconds(8));
    }
}

#[test]
fn a_fixed_address_moves_from_host_to_host() {
    let (mut world, vni) = world(3, "10.9.0.0/24");
    let address: IpAddr = [10, 9, 0, 77].into();
    for host in [0, 1, 2, 1, 0] {
        let request = EndpointRequest {
            addresses: vec![address],
            ..container_request("db")
        };
        start(&mut world, host, request);
        world.run(seconds(1));
        world.stop_container(host, vni, "db");
        world.run(seconds(4));
    }
}

#[test]
fn replaced_hosts_leave_room_for_the_next_within_two_minutes() {
    let (mut world, _) = world(2, "10.9.0.0/28");
    for _ in 0..30 {
        let host = world.join(false);
        world.start(host);
        world.run(seconds(20));
        world.attach(host, container_request("web"));
        let attached = world.run_until(seconds(120), seconds(1), |world| {
            let waits = world.hosts[host].containers.is_empty();
            // Whoever is told that a rotation frees addresses tries again.
            if waits && !world.failed_allocations.is_empty() {
                world.failed_allocations.clear();
                world.attach(host, container_request("web"));
            }
            !waits
        });
        assert!(attached, "{:?}", world.failed_allocations);
        world.lose_power(host);
        let node = world.hosts[host].id;
        world.commit(Command::Remove { node, down: true });
    }
    assert!(world.cluster().epochs().current().number > 1);
}

#[test]
fn a_reservation_outlives_container_and_power() {
    let (mut world, vni) = world(2, "10.9.0.0/29");
    world.reserve(0, None, "db");
    world.run(seconds(1));
    let kept = world.hosts[0].disk.reservations[0].address;
    for number in 0..4 {
        start(&mut world, 1, container_request(format!("c{number}")));
    }
    world.attach(1, container_request("one-too-many"));
    world.run(seconds(30));
    assert_eq!(
        world.failed_allocations.len(),
        1,
        "the fifth address is kept"
    );
    world.lose_power(0);
    world.run(seconds(60));
    world.start(0);
    let request = EndpointRequest {
        addresses: vec![kept],
        ..container_request("db")
    };
    start(&mut world, 0, request);
    let has = world.addresses(vni).any(|has| has == (0, kept));
    assert!(has);
}
