//! Tests that a network can use all of its addresses, however the containers are distributed over
//! the hosts.

use std::net::IpAddr;

use overlay_cluster::replicated::command::Command;
use overlay_ebpf::abi::Vni;
use overlay_endpoint::attach::EndpointRequest;
use overlay_simulation::{NetworkConditions, Simulation, container_request, ms, seconds};
use rand::RngExt as _;

use crate::sized;

fn start_cluster(hosts: usize, subnet: &str) -> (Simulation, Vni) {
    let mut sim = Simulation::new(1, hosts, 1, NetworkConditions::default(), subnet, false);
    sim.start_all();
    sim.run(seconds(20));
    let vni = sim.first_network();
    (sim, vni)
}

fn count_containers(sim: &Simulation) -> usize {
    sim.hosts.iter().map(|host| host.containers.len()).sum()
}

/// Starts a container and returns the time that it waited for its address.
fn start_container(
    sim: &mut Simulation,
    host: usize,
    request: EndpointRequest,
) -> std::time::Duration {
    let (before, started_at) = (count_containers(sim), sim.now);
    sim.attach(host, request);
    let attached = sim.run_until(seconds(25), ms(10), |sim| count_containers(sim) > before);
    assert!(
        attached,
        "attach failed with {before} containers running: {:?}",
        sim.failed_allocations
    );
    sim.now.since(started_at)
}

#[test]
fn subnet_serves_almost_as_many_hosts_as_it_has_addresses() {
    let (hosts, subnet) = sized((58, "10.9.0.0/26"), (250, "10.9.0.0/24"));
    let (mut sim, _) = start_cluster(hosts, subnet);
    sim.attach_everywhere();
    assert_eq!(sim.failed_allocations, []);
    sim.wait_for_convergence(seconds(60));
}

/// Containers move between random hosts while the network has only one free address. Each host must
/// obtain that address, whichever host holds it.
#[test]
fn last_free_address_moves_to_any_requesting_host() {
    // All addresses are usable except the network, broadcast and gateway addresses.
    let (hosts, subnet, usable) = sized((8, "10.9.0.0/26", 61), (20, "10.9.0.0/24", 253));
    let (mut sim, vni) = start_cluster(hosts, subnet);
    let mut names: Vec<(usize, String)> = Vec::new();
    for number in 0..usable {
        // Skew the distribution, so that a few hosts get most containers.
        let host = sim.rng.random_range(0..hosts) * sim.rng.random_range(0..hosts) / hosts;
        let name = format!("c{number}");
        start_container(&mut sim, host, container_request(&name));
        names.push((host, name));
    }
    sim.attach(7, container_request("one-too-many"));
    sim.run(seconds(30));
    let [(7, _, reason)] = &sim.failed_allocations[..] else {
        panic!("{:?}", sim.failed_allocations);
    };
    assert!(reason.contains("no address is free"), "{reason}");
    let mut waited = Vec::new();
    for round in 0..100 {
        let (host, name) = names.swap_remove(sim.rng.random_range(0..names.len()));
        sim.stop_container(host, vni, &name);
        sim.run(seconds(4));
        let (host, name) = (sim.rng.random_range(0..hosts), format!("m{round}"));
        waited.push(start_container(&mut sim, host, container_request(&name)));
        names.push((host, name));
    }
    waited.sort();
    assert!(
        waited[50] < seconds(3) && waited[99] < seconds(6),
        "{waited:?}"
    );
    sim.wait_for_convergence(seconds(60));
}

/// A host may be searching for an address while it hands over another address.
#[test]
fn two_hosts_allocate_last_two_addresses_concurrently() {
    let conditions = NetworkConditions {
        delay: (ms(1), ms(200)),
        ..NetworkConditions::default()
    };
    let mut sim = Simulation::new(1, 3, 1, conditions, "10.9.0.0/29", false);
    sim.start_all();
    sim.run(seconds(20));
    let vni = sim.first_network();
    sim.attach_everywhere();
    for round in 0..sized(150, 500) {
        let pair = [(round + 1) % 3, round % 3];
        let pause = ms(sim.rng.random_range(0..1500));
        for (name, host) in ["one", "other"].into_iter().zip(pair) {
            sim.attach(host, container_request(name));
            sim.run(pause);
        }
        let attached = sim.run_until(seconds(25), ms(10), |sim| count_containers(sim) == 5);
        assert!(attached, "round {round}: {:?}", sim.failed_allocations);
        for (name, host) in ["one", "other"].into_iter().zip(pair) {
            sim.stop_container(host, vni, name);
        }
        sim.run(seconds(8));
    }
}

#[test]
fn a_fixed_address_moves_from_host_to_host() {
    let (mut sim, vni) = start_cluster(3, "10.9.0.0/24");
    let address: IpAddr = [10, 9, 0, 77].into();
    for host in [0, 1, 2, 1, 0] {
        let request = EndpointRequest {
            addresses: vec![address],
            ..container_request("db")
        };
        start_container(&mut sim, host, request);
        sim.run(seconds(1));
        sim.stop_container(host, vni, "db");
        sim.run(seconds(4));
    }
}

#[test]
fn addresses_of_removed_hosts_are_reusable_within_two_minutes() {
    let (mut sim, _) = start_cluster(2, "10.9.0.0/28");
    for _ in 0..30 {
        let host = sim.join(false);
        sim.start(host);
        sim.run(seconds(20));
        sim.attach(host, container_request("web"));
        let attached = sim.run_until(seconds(120), seconds(1), |sim| {
            let waits = sim.hosts[host].containers.is_empty();
            // Retry after a failure. A user would do the same, because the error says that a key
            // rotation will free addresses.
            if waits && !sim.failed_allocations.is_empty() {
                sim.failed_allocations.clear();
                sim.attach(host, container_request("web"));
            }
            !waits
        });
        assert!(attached, "{:?}", sim.failed_allocations);
        sim.lose_power(host);
        let node = sim.hosts[host].id;
        sim.commit(Command::Remove { node, down: true });
    }
    assert!(sim.cluster().epochs().current().number > 1);
}

#[test]
fn address_reservation_survives_power_loss() {
    let (mut sim, vni) = start_cluster(2, "10.9.0.0/29");
    sim.reserve(0, None, "db");
    sim.run(seconds(1));
    let reserved = sim.hosts[0].disk.reservations[0].address;
    for number in 0..4 {
        start_container(&mut sim, 1, container_request(format!("c{number}")));
    }
    sim.attach(1, container_request("one-too-many"));
    sim.run(seconds(30));
    assert_eq!(
        sim.failed_allocations.len(),
        1,
        "the fifth address is reserved"
    );
    sim.lose_power(0);
    sim.run(seconds(60));
    sim.start(0);
    let request = EndpointRequest {
        addresses: vec![reserved],
        ..container_request("db")
    };
    start_container(&mut sim, 0, request);
    let has = sim.addresses(vni).any(|has| has == (0, reserved));
    assert!(has);
}
