//! Months of a cluster: hosts join, leave, lose power, are cut off and evicted; containers come and go by the thousand.
//!
//! `OVERLAY_SEED=7 cargo test -p overlay-simulation months` repeats the run of one seed.

use std::collections::BTreeSet;

use overlay_core::replicated::command::Command;
use overlay_ebpf::abi::Vni;
use overlay_simulation::{
    FrameVerdict, NetworkConditions, Simulation, container_request, ms, seconds,
};
use rand::RngExt as _;

/// A cluster and what has happened to it.
struct Life {
    world: Simulation,
    vni: Vni,
    /// Hosts that are members.
    members: BTreeSet<usize>,
    started: u32,
    hours: u64,
}

impl Life {
    /// Three managers and two workers, with a network that their containers nearly fill.
    fn new(seed: u64) -> Self {
        let weather = NetworkConditions {
            loss: 0.02,
            duplicated: 0.02,
            replayed: 0.01,
            ..NetworkConditions::default()
        };
        let mut world = Simulation::new(seed, 5, 3, weather, "10.9.0.0/26", true);
        world.start_all();
        world.run(seconds(5));
        let vni = world.first_network();
        Self {
            vni,
            world,
            members: (0..5).collect(),
            started: 0,
            hours: 0,
        }
    }

    fn any(&mut self) -> usize {
        let members: Vec<_> = self.members.iter().copied().collect();
        members[self.world.rng.random_range(0..members.len())]
    }

    /// More than half of the managers run and reach each other.
    fn can_decide(&self, without: usize) -> bool {
        let managers = (0..3).filter(|host| *host != without);
        let up = managers.filter(|host| {
            let host = &self.world.hosts[*host];
            host.machine.is_some() && host.partition == 0
        });
        up.count() >= 2
    }

    /// Some containers at once, as a deployment has them.
    fn start_containers(&mut self, host: usize) {
        for _ in 0..self.world.rng.random_range(1..8) {
            self.started += 1;
            let name = format!("c{}", self.started);
            self.world.attach(host, container_request(name));
        }
    }

    fn end_container(&mut self, host: usize) {
        let containers = &self.world.hosts[host].containers;
        let nth = match containers.len() {
            0 => return,
            all => self.world.rng.random_range(0..all),
        };
        let (vni, name) = containers.iter().nth(nth).cloned().expect("so many");
        self.world.stop_container(host, vni, &name);
    }

    fn happen(&mut self) {
        let host = self.any();
        let up = self.world.hosts[host].machine.is_some();
        let worker = host >= 3;
        match self.world.rng.random_range(0..200) {
            0..=59 if up => self.start_containers(host),
            60..=174 => (0..4).for_each(|_| self.end_container(host)),
            175..=181 if !up => self.world.start(host),
            175..=178 if self.can_decide(host) => self.world.kill(host),
            179..=181 if self.can_decide(host) => self.world.lose_power(host),
            182..=184 => {
                let side = u8::from(self.world.hosts[host].partition == 0 && self.can_decide(host));
                self.world.set_partition(host, side);
            }
            185 if worker && up && self.can_decide(host) => self.leave(host),
            186 if worker && self.can_decide(host) => {
                self.members.remove(&host);
                self.world.evict(host);
            }
            187 if worker && !up && self.can_decide(host) => {
                self.members.remove(&host);
                let node = self.world.hosts[host].id;
                self.world.commit(Command::Remove { node, down: true });
            }
            188..=190 if self.members.len() < 8 && self.can_decide(host) => {
                let new = self.world.join(false);
                self.world.start(new);
                self.members.insert(new);
            }
            191 => self.world.reserve(host, None, "somebody"),
            192..=194 => {
                let hours = self.world.rng.random_range(6..120);
                self.world.skip_time(seconds(hours * 3600));
                self.hours += hours;
            }
            _ => {}
        }
    }

    /// A host leaves in order: its containers end, and its addresses are free at once.
    fn leave(&mut self, host: usize) {
        self.members.remove(&host);
        self.world.leave(host);
    }

    /// Whether containers reach the addresses of others: each frame arrives or is dropped, and none leaves in clear.
    fn send(&self) -> (usize, usize) {
        let (mut arrived, mut dropped) = (0, 0);
        let addresses: Vec<_> = self.world.addresses(self.vni).collect();
        let of_members = addresses
            .iter()
            .filter(|(host, _)| self.members.contains(host));
        for &(_, address) in of_members {
            for &from in &self.members {
                if self.world.hosts[from].containers.is_empty() {
                    continue;
                }
                match self.world.trace_frame(from, self.vni, address) {
                    FrameVerdict::Delivered => arrived += 1,
                    FrameVerdict::Dropped(_) => dropped += 1,
                }
            }
        }
        (arrived, dropped)
    }

    /// Everybody comes back, and all is as it should be.
    fn rest(&mut self) {
        for host in self.members.clone() {
            self.world.set_partition(host, 0);
            if self.world.hosts[host].machine.is_none() {
                self.world.start(host);
            }
        }
        self.world.run(seconds(60));
        self.world.wait_for_convergence(seconds(180));
        let (arrived, dropped) = self.send();
        assert_eq!(dropped, 0, "{arrived} frames arrive");
    }
}

fn live(seed: u64, events: u32) {
    let mut life = Life::new(seed);
    for event in 0..events {
        life.happen();
        let pause = life.world.rng.random_range(0..1500);
        life.world.run(ms(pause));
        if event % 50 == 0 {
            life.send();
        }
        if event % 400 == 399 {
            life.rest();
        }
    }
    life.rest();
    for host in life.members.clone() {
        life.world.release_reservations(host);
    }
    life.world.assert_no_address_leaks(life.vni);
    println!(
        "seed {seed}: {} days, {} containers, {} hosts, epoch {}, {} without an address",
        life.hours / 24,
        life.started,
        life.world.hosts.len(),
        life.world.cluster().epochs().current().number,
        life.world.failed_allocations.len(),
    );
}

#[test]
fn no_address_is_given_twice_or_lost_in_months() {
    let seeds = match std::env::var("OVERLAY_SEED") {
        Ok(seed) => vec![seed.parse().expect("a number")],
        Err(_) => (0..8).collect::<Vec<u64>>(),
    };
    for seed in seeds {
        let lived = std::panic::catch_unwind(|| live(seed, 2000));
        assert!(
            lived.is_ok(),
            "repeat it: OVERLAY_SEED={seed} cargo test -p overlay-simulation months"
        );
    }
}
