//! Changes routers, addresses and names at random. If a working path exists and one side can know
//! its address, the pair must find it in time. In half of the runs, every other pair must find a relay.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use overlay_cluster::replicated::command::Command;
use overlay_paths::traversal::{
    HostPort, Relays, RouteReason,
    internet::{Internet, Nat, Router},
};
use overlay_simulation::{NetworkConditions, Simulation, ms, seconds};
use rand::RngExt as _;

use crate::sized;

/// The site of each host. Host 0 is the manager.
const SITES: [u8; 7] = [0, 0, 1, 1, 2, 3, 4];

/// The address of each public NIC.
const UPLINK: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 255, 1));

fn internet(sim: &mut Simulation) -> &mut Internet {
    sim.internet.as_mut().unwrap()
}

fn router(sim: &mut Simulation, site: u8) -> &mut Router {
    internet(sim).routers.get_mut(&site).unwrap()
}

/// Every host joins through the manager's name. A host that accepts unsolicited datagrams announces
/// its own name.
fn start(seed: u64) -> Simulation {
    let conditions = NetworkConditions {
        delay: (ms(1), ms(40)),
        ..NetworkConditions::default()
    };
    let mut sim = Simulation::new(seed, SITES.len(), 1, conditions, "10.9.0.0/16", true);
    let mut internet = Internet::default();
    let kinds = [
        Nat::OneToOne,
        Nat::Preserving,
        Nat::Preserving,
        Nat::Symmetric,
    ];
    for (number, site) in SITES.into_iter().enumerate() {
        let nat = kinds[sim.rng.random_range(0..kinds.len()) * usize::from(site > 0)];
        let nat = internet.routers.entry(site).or_insert(Router::new(nat)).nat;
        let host = &mut sim.hosts[number];
        internet.hosts.insert(number, (site, host.address.ip()));
        let name = |of| HostPort::Name(Internet::name_of(of), 0);
        host.disk.routes.add_join_hosts(&[name(0)]);
        // The address is never on the simulated wire, so it need not follow the router's.
        host.uplink = (nat == Nat::OneToOne && number % 2 == 1).then_some(UPLINK);
        if nat == Nat::OneToOne && number > 0 {
            host.settings.public_addresses.push(name(number));
        }
    }
    sim.internet = Some(internet);
    sim.start_all();
    sim
}

fn can_connect(internet: &Internet, one: usize, other: usize) -> bool {
    let routers = [one, other].map(|it| &internet.routers[&SITES[it]]);
    let nats = routers.map(|it| it.nat);
    internet.are_joined(SITES[one], SITES[other])
        || (routers.iter().all(|it| it.is_online)
            && (nats.contains(&Nat::OneToOne) || !nats.contains(&Nat::Symmetric)))
}

/// Returns the pairs that could exchange encrypted traffic, and do not.
fn missing_pairs(sim: &Simulation) -> Vec<(usize, usize, &'static str)> {
    let is_translated = |from: usize, to: usize| {
        let route = sim.hosts[from]
            .machine
            .as_ref()?
            .reachability()
            .peer_route(&sim.hosts[to].id)?;
        Some(route.reason == RouteReason::Nat)
    };
    let mut missing = sim.broken_pairs();
    for from in 0..SITES.len() {
        for to in (0..SITES.len()).filter(|it| *it != from) {
            if !sim.route_works(from, to) {
                missing.push((from, to, "no route"));
            } else if is_translated(from, to) != is_translated(to, from) {
                missing.push((from, to, "different transports"));
            }
        }
    }
    let internet = sim.internet.as_ref().unwrap();
    let relays = Relays::from_rows(sim.cluster().rows()).nodes;
    let relays = (0..SITES.len()).filter(|it| relays.contains(&sim.hosts[*it].id));
    missing.retain(|&(from, to, why)| {
        let can_relay = |relay| {
            [from, to]
                .iter()
                .all(|it| can_connect(internet, *it, relay))
        };
        let is_relayed = why == "no route" && sim.relayed_route_works(from, to) == Some(true);
        can_connect(internet, from, to)
            || (sim.share_encrypted_network(from, to)
                && relays.clone().any(can_relay)
                && !is_relayed)
    });
    missing
}

/// Checks that the hosts with a public NIC use it exactly for the peers outside their private network,
/// and that no pair with a direct path uses a relay.
fn check_choices(sim: &Simulation, context: &str) {
    for (from, to) in (0..SITES.len()).flat_map(|a| (0..SITES.len()).map(move |b| (a, b))) {
        let machine = sim.hosts[from].machine.as_ref().unwrap();
        let route = machine
            .reachability()
            .peer_route(&sim.hosts[to].id)
            .unwrap();
        if from == to || !sim.route_works(from, to) {
            continue;
        }
        assert_eq!(
            sim.relayed_route_works(from, to),
            None,
            "{from} to {to}: {context}"
        );
        if let Some(address) = route.translated_address() {
            let expected = sim.avoids_uplink(from, address.ip());
            assert_eq!(route.avoids_uplink, expected, "{from} to {to}: {context}");
        }
        let has_uplink = sim.hosts[from]
            .underlay
            .as_ref()
            .unwrap()
            .0
            .vteps
            .contains(&UPLINK);
        assert_eq!(has_uplink, sim.hosts[from].uplink.is_some(), "{context}");
    }
}

fn allow_relays(sim: &mut Simulation, hosts: &[usize]) {
    let nodes = hosts.iter().map(|it| sim.hosts[*it].id).collect();
    let write = Relays { nodes }.to_row_write(sim.cluster().rows());
    sim.commit(Command::WriteRows(write));
}

#[track_caller]
fn expect_paths(sim: &mut Simulation, limit: Duration, context: &str) {
    sim.run_until(limit, ms(500), |sim| missing_pairs(sim).is_empty());
    assert_eq!(missing_pairs(sim), [], "{context}");
}

/// Gives a host one of the `addresses` that is free in its site, as a DHCP server would.
fn change_private_address(sim: &mut Simulation, number: usize, mut addresses: Vec<IpAddr>) {
    let hosts = &internet(sim).hosts;
    addresses.retain(|address| !hosts.values().any(|it| *it == (SITES[number], *address)));
    if !addresses.is_empty() {
        let address = addresses[sim.rng.random_range(0..addresses.len())];
        internet(sim).set_private_address(number, address);
    }
}

/// Applies a random change, and returns its description.
fn change(sim: &mut Simulation) -> String {
    let number = sim.rng.random_range(0..SITES.len());
    let site = SITES[number];
    let what = match sim.rng.random_range(0..8) {
        0 => {
            router(sim, site).forget_connections();
            "the router restarts"
        }
        1 => {
            router(sim, site).change_address();
            "new public address"
        }
        2 => {
            router(sim, site).is_online = false;
            let outage = seconds(sim.rng.random_range(1..90));
            sim.run(outage);
            router(sim, site).change_address();
            router(sim, site).is_online = true;
            "the line returns with another address"
        }
        3 => {
            let other = (site + sim.rng.random_range(1..5)) % 5;
            internet(sim)
                .vpns
                .insert((site.min(other), site.max(other)));
            sim.run(seconds(90));
            internet(sim).vpns.clear();
            "a VPN ends"
        }
        4 => {
            sim.kill(number);
            router(sim, site).change_address();
            sim.run(seconds(20));
            sim.start(number);
            "the agent starts behind a new address"
        }
        5 => {
            let unused = (1..=u8::MAX).map(|it| IpAddr::from([172, 16, 1, it]));
            change_private_address(sim, number, unused.collect());
            "new private address"
        }
        6 => {
            let used = internet(sim).hosts.values().map(|it| it.1).collect();
            change_private_address(sim, number, used);
            "new private address that another site uses"
        }
        _ => {
            sim.kill(number);
            router(sim, 0).change_address();
            sim.run(seconds(20));
            sim.start(number);
            "the agent starts after the manager has moved"
        }
    };
    format!("host {number}: {what}")
}

#[test]
fn pairs_find_every_working_path_in_time() {
    let seeds = match std::env::var("OVERLAY_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => (0..sized(8, 500)).collect(),
    };
    for seed in seeds {
        let mut sim = start(seed);
        let mut history = format!("OVERLAY_SEED={seed}");
        expect_paths(&mut sim, seconds(10), &history);
        sim.attach_everywhere();
        if seed % 2 == 1 {
            allow_relays(&mut sim, &[0, 1]);
        }
        sim.run(seconds(10));
        expect_paths(&mut sim, seconds(0), &history);
        for _ in 0..10 {
            history += &format!("\n{}", change(&mut sim));
            expect_paths(&mut sim, seconds(15), &history);
            let pause = ms(sim.rng.random_range(5_000..15_000));
            sim.run(pause);
            check_choices(&sim, &history);
        }
        let knows_all = |sim: &mut Simulation| {
            let mut machines = sim.hosts.iter().filter_map(|it| it.machine.as_ref());
            machines.all(|it| it.gossip().membership().up().len() == SITES.len() - 1)
        };
        let is_known = sim.run_until(seconds(15), ms(500), knows_all);
        assert!(is_known, "a running node is considered down: {history}");
    }
}

#[test]
fn worker_does_not_miss_a_worker_to_which_it_needs_no_path() {
    let mut sim = start(0);
    for site in [SITES[5], SITES[6]] {
        router(&mut sim, site).nat = Nat::Symmetric;
    }
    sim.run(seconds(30));
    sim.kill(5);
    sim.run(seconds(30));
    let misses_host_5 = |number: usize| {
        let machine = sim.hosts[number].machine.as_ref().unwrap();
        machine
            .reachability()
            .absent_members()
            .contains_key(&sim.hosts[5].id)
    };
    assert!(misses_host_5(0));
    assert!(!misses_host_5(6));
}

#[test]
fn relayed_pair_exchanges_its_keys_as_soon_as_the_relay_returns() {
    let relay = 4;
    for outage in [10, 40, 70] {
        let mut sim = start(0);
        router(&mut sim, SITES[relay]).nat = Nat::OneToOne;
        for site in [SITES[5], SITES[6]] {
            router(&mut sim, site).nat = Nat::Symmetric;
        }
        sim.run(seconds(10));
        sim.attach_everywhere();
        allow_relays(&mut sim, &[relay]);
        expect_paths(&mut sim, seconds(30), "before the outage");

        router(&mut sim, SITES[relay]).is_online = false;
        sim.rotate();
        sim.run(seconds(outage));
        router(&mut sim, SITES[relay]).is_online = true;
        expect_paths(
            &mut sim,
            seconds(15),
            &format!("{outage} s after a rotation"),
        );
    }
}
