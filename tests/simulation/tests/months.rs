//! Simulates months of cluster operation. Hosts join, leave, lose power, are partitioned and are
//! evicted, while containers start and stop.
//!
//! To repeat the run of one seed, use `OVERLAY_SEED=7 cargo test -p overlay-simulation months`.

use std::collections::BTreeSet;

use overlay_cluster::replicated::command::Command;
use overlay_ebpf::abi::Vni;
use overlay_simulation::{
    FrameVerdict, NetworkConditions, Simulation, container_request, ms, seconds,
};
use rand::RngExt as _;

use crate::sized;

/// Every run lasts until each of these events has happened and [`MIN_DAYS`] have passed.
const REQUIRED_EVENTS: [&str; 8] = [
    "crash",
    "power loss",
    "partition",
    "leave",
    "eviction",
    "removal",
    "join",
    "reservation",
];
const MIN_DAYS: u64 = 60;
const MAX_EVENTS: u32 = 10_000;

/// A simulated cluster under random churn, with statistics of the run.
struct ChurnScenario {
    sim: Simulation,
    vni: Vni,
    /// Numbers of the hosts that are currently cluster members.
    members: BTreeSet<usize>,
    containers_started: u32,
    hours_skipped: u64,
    missing_events: BTreeSet<&'static str>,
}

impl ChurnScenario {
    /// Creates three managers and two workers, with a network so small that their containers nearly
    /// fill it.
    fn new(seed: u64) -> Self {
        let conditions = NetworkConditions {
            loss: 0.02,
            duplicated: 0.02,
            replayed: 0.01,
            ..NetworkConditions::default()
        };
        let mut sim = Simulation::new(seed, 5, 3, conditions, "10.9.0.0/26", true);
        sim.start_all();
        sim.run(seconds(5));
        let vni = sim.first_network();
        Self {
            vni,
            sim,
            members: (0..5).collect(),
            containers_started: 0,
            hours_skipped: 0,
            missing_events: REQUIRED_EVENTS.into(),
        }
    }

    fn random_member(&mut self) -> usize {
        let members: Vec<_> = self.members.iter().copied().collect();
        members[self.sim.rng.random_range(0..members.len())]
    }

    /// Returns whether the managers would still have a quorum if host `without` failed.
    fn has_quorum_without(&self, without: usize) -> bool {
        let managers = (0..3).filter(|host| *host != without);
        let up = managers.filter(|host| {
            let host = &self.sim.hosts[*host];
            host.machine.is_some() && host.partition == 0
        });
        up.count() >= 2
    }

    /// Starts between one and seven containers simultaneously, as a deployment would.
    fn start_containers(&mut self, host: usize) {
        for _ in 0..self.sim.rng.random_range(1..8) {
            self.containers_started += 1;
            let name = format!("c{}", self.containers_started);
            self.sim.attach(host, container_request(name));
        }
    }

    fn stop_random_container(&mut self, host: usize) {
        let containers = &self.sim.hosts[host].containers;
        let nth = match containers.len() {
            0 => return,
            all => self.sim.rng.random_range(0..all),
        };
        let (vni, name) = containers
            .iter()
            .nth(nth)
            .cloned()
            .expect("the index is in range");
        self.sim.stop_container(host, vni, &name);
    }

    /// Applies one event. With `is_rare`, the event neither starts nor stops single containers.
    fn apply_random_event(&mut self, is_rare: bool) {
        let host = self.random_member();
        let up = self.sim.hosts[host].machine.is_some();
        let worker = host >= 3;
        let choices = if is_rare { 175..195 } else { 0..200 };
        let kind = match self.sim.rng.random_range(choices) {
            0..=59 if up => return self.start_containers(host),
            60..=174 => return (0..4).for_each(|_| self.stop_random_container(host)),
            175..=181 if !up => return self.sim.start(host),
            175..=178 if self.has_quorum_without(host) => {
                self.sim.kill(host);
                "crash"
            }
            179..=181 if self.has_quorum_without(host) => {
                self.sim.lose_power(host);
                "power loss"
            }
            182..=184 if self.sim.hosts[host].partition == 0 && self.has_quorum_without(host) => {
                self.sim.set_partition(host, 1);
                "partition"
            }
            182..=184 => return self.sim.set_partition(host, 0),
            185 if worker && up && self.has_quorum_without(host) => {
                self.leave(host);
                "leave"
            }
            186 if worker && self.has_quorum_without(host) => {
                self.members.remove(&host);
                self.sim.evict(host);
                "eviction"
            }
            187 if worker && !up && self.has_quorum_without(host) => {
                self.members.remove(&host);
                let node = self.sim.hosts[host].id;
                self.sim.commit(Command::Remove { node, down: true });
                "removal"
            }
            188..=190 if self.members.len() < 8 && self.has_quorum_without(host) => {
                let new = self.sim.join(false);
                self.sim.start(new);
                self.members.insert(new);
                "join"
            }
            191 => {
                self.sim.reserve(host, None, "somebody");
                "reservation"
            }
            // A crash of the leader can cost the quorum. After a week without one, the cluster
            // would need an operator to confirm the time.
            192..=194 if self.has_quorum_without(host) => {
                let hours = self.sim.rng.random_range(6..120);
                self.hours_skipped += hours;
                return self.sim.skip_time(seconds(hours * 3600));
            }
            _ => return,
        };
        self.missing_events.remove(kind);
    }

    /// Makes a host leave gracefully, which stops its containers and frees its addresses
    /// immediately.
    fn leave(&mut self, host: usize) {
        self.members.remove(&host);
        self.sim.leave(host);
    }

    /// Traces a frame from every member with containers to every container address. Returns the
    /// numbers of delivered and dropped frames. Panics if a frame would leave unencrypted.
    fn trace_all_frames(&self) -> (usize, usize) {
        let (mut arrived, mut dropped) = (0, 0);
        let addresses: Vec<_> = self.sim.addresses(self.vni).collect();
        let of_members = addresses
            .iter()
            .filter(|(host, _)| self.members.contains(host));
        for &(_, address) in of_members {
            for &from in &self.members {
                if self.sim.hosts[from].containers.is_empty() {
                    continue;
                }
                match self.sim.trace_frame(from, self.vni, address) {
                    FrameVerdict::Delivered => arrived += 1,
                    FrameVerdict::Dropped(_) => dropped += 1,
                }
            }
        }
        (arrived, dropped)
    }

    /// Heals all partitions, restarts all stopped agents, and checks that the cluster converges and
    /// delivers every frame.
    fn heal_and_verify(&mut self) {
        for host in self.members.clone() {
            self.sim.set_partition(host, 0);
            if self.sim.hosts[host].machine.is_none() {
                self.sim.start(host);
            }
        }
        self.sim.run(seconds(60));
        self.sim.wait_for_convergence(seconds(180));
        let (arrived, dropped) = self.trace_all_frames();
        assert_eq!(dropped, 0, "{arrived} frames arrive");
        assert_eq!(self.sim.lost, []);
        assert!(self.sim.cluster().outdated().is_none());
    }
}

fn run_scenario(seed: u64, min_events: u32) {
    let mut scenario = ChurnScenario::new(seed);
    for event in 0..=MAX_EVENTS {
        let (is_extra, missing) = (event >= min_events, &scenario.missing_events);
        if is_extra && missing.is_empty() && scenario.hours_skipped >= MIN_DAYS * 24 {
            break;
        }
        assert!(
            event < MAX_EVENTS,
            "these events never happened: {missing:?}"
        );
        scenario.apply_random_event(is_extra && event % 2 == 0);
        let pause = scenario.sim.rng.random_range(0..1500);
        scenario.sim.run(ms(pause));
        if event % 50 == 0 {
            scenario.trace_all_frames();
        }
        if event % 400 == 399 {
            scenario.heal_and_verify();
        }
    }
    scenario.heal_and_verify();
    for host in scenario.members.clone() {
        scenario.sim.release_reservations(host);
    }
    // The blocks of a removed host become free when its last key epoch retires.
    scenario.sim.rotate();
    scenario.sim.assert_no_address_leaks(scenario.vni);
    println!(
        "seed {seed}: {} days, {} containers, {} hosts, epoch {}, {} without an address",
        scenario.hours_skipped / 24,
        scenario.containers_started,
        scenario.sim.hosts.len(),
        scenario.sim.cluster().epochs().current().number,
        scenario.sim.failed_allocations.len(),
    );
}

#[test]
fn no_address_is_duplicated_or_leaked_over_months() {
    let seeds = match std::env::var("OVERLAY_SEED") {
        Ok(seed) => vec![seed.parse().expect("a number")],
        Err(_) => Vec::from_iter(0..sized(1, 8)),
    };
    for seed in seeds {
        let result = std::panic::catch_unwind(|| run_scenario(seed, sized(400, 2000)));
        assert!(
            result.is_ok(),
            "repeat it: {}OVERLAY_SEED={seed} cargo test -p overlay-simulation months",
            sized("", "OVERLAY_FULL_SIZE=1 ")
        );
    }
}
