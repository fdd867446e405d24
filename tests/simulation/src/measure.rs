//! Measurements for one cluster size: gossip with an unencrypted network, and key rotation and
//! eviction with an encrypted network.

use std::time::Duration;

use overlay_cluster::key::epochs::RotationPhase;
use overlay_ebpf::abi::Vni;
use overlay_key_rotation::schedule::{self, RotationStep};
use overlay_primitives::time::Instant;
use rand::{RngExt as _, seq::SliceRandom as _};

use crate::{
    conditions::{NetworkConditions, ms, seconds},
    host::Traffic,
    leases::container_request,
    report::{GossipReport, RotationReport},
    simulation::Simulation,
};

const POLL_INTERVAL: Duration = ms(20);
/// Simulated time after which a measurement counts as failed.
const TIMEOUT: Duration = seconds(600);
const CHANGE_COUNT: usize = 20;
const CRASH_COUNT: usize = 3;
const PARTITION_DURATION: Duration = seconds(120);
const IDLE_DURATION: Duration = seconds(120);

fn new_simulation(hosts: usize, seed: u64, loss: f64, encrypted: bool) -> Simulation {
    Simulation::new(
        seed,
        hosts,
        1,
        NetworkConditions::lossy(loss),
        "10.0.0.0/14",
        encrypted,
    )
}

/// Measures gossip among `hosts` hosts during a cold start, an idle period, endpoint changes,
/// crashes and a partition.
///
/// # Panics
///
/// Panics if a phase times out or an invariant is violated.
pub fn measure_gossip(hosts: usize, seed: u64, loss: f64) -> GossipReport {
    let mut sim = new_simulation(hosts, seed, loss, false);
    let vni = sim.first_network();
    let (cold_start, cold) = measure_cold_start(&mut sim);
    sim.run(seconds(60));
    let before_idle = sim.traffic();
    sim.run(IDLE_DURATION);
    let after = sim.traffic();
    let rate = |bytes: u64| bytes as f64 / hosts as f64 / IDLE_DURATION.as_secs_f64();
    let idle_datagrams = rate(after.datagram_bytes - before_idle.datagram_bytes);
    let idle_sync = rate(after.sync_bytes - before_idle.sync_bytes);
    let mut changes = measure_propagation(&mut sim, vni);
    changes.sort();
    let (crash_first, crash_all) = measure_crash_detection(&mut sim);
    let (heal_records, heal_members) = measure_partition_recovery(&mut sim);
    GossipReport {
        nodes: hosts,
        cold_start,
        cold_kib: (cold.datagram_bytes + cold.sync_bytes) as f64 / hosts as f64 / 1024.0,
        idle_datagrams,
        idle_sync,
        change_median: changes[changes.len() / 2],
        change_worst: changes[changes.len() - 1],
        crash_first,
        crash_all,
        heal_records,
        heal_members,
    }
}

/// Counts the remote endpoints that each running host knows, summed over all hosts.
fn count_remote_endpoints(sim: &Simulation) -> usize {
    let machines = sim.hosts.iter().filter_map(|host| host.machine.as_ref());
    machines
        .map(|machine| machine.remote().accepted().len())
        .sum()
}

fn all_are_up(sim: &Simulation) -> bool {
    let up = sim.running_hosts().count();
    let mut machines = sim.hosts.iter().filter_map(|host| host.machine.as_ref());
    machines.all(|machine| machine.gossip().membership().up().len() + 1 == up)
}

/// Starts all hosts within one second, each with one container. Returns the time and the traffic
/// until every host knows all other hosts and their endpoints.
fn measure_cold_start(sim: &mut Simulation) -> (Duration, Traffic) {
    let hosts = sim.hosts.len();
    let mut starts: Vec<_> = (0..hosts)
        .map(|host| (sim.rng.random_range(0..1000), host))
        .collect();
    starts.sort_unstable();
    for (at, host) in starts {
        sim.run(ms(at).saturating_sub(sim.now.since_start()));
        sim.start(host);
        sim.attach(host, container_request("web"));
    }
    let all = |sim: &mut Simulation| {
        count_remote_endpoints(sim) == hosts * (hosts - 1) && all_are_up(sim)
    };
    assert!(
        sim.run_until(TIMEOUT, POLL_INTERVAL, all),
        "the cold start did not converge: {:?}",
        sim.failed_allocations
    );
    (sim.now.since_start(), sim.traffic())
}

/// Starts and stops containers one at a time. Returns the time that each change took to reach all
/// hosts.
fn measure_propagation(sim: &mut Simulation, vni: Vni) -> Vec<Duration> {
    let mut took = Vec::new();
    let hosts = sim.hosts.len();
    for change in 0..CHANGE_COUNT {
        let host = sim.rng.random_range(0..hosts);
        let before = count_remote_endpoints(sim);
        let name = format!("more-{change}");
        let started_at = sim.now;
        sim.attach(host, container_request(&name));
        let propagated = sim.run_until(TIMEOUT, ms(5), |sim| {
            count_remote_endpoints(sim) == before + hosts - 1
        });
        assert!(
            propagated,
            "a new endpoint did not propagate: {:?}",
            sim.failed_allocations
        );
        if change % 2 == 0 {
            took.push(sim.now.since(started_at));
            continue;
        }
        sim.run(seconds(1));
        let started_at = sim.now;
        sim.hosts[host].containers.remove(&(vni, name.clone()));
        sim.handle_container_exit(host, vni, &name);
        let propagated = sim.run_until(TIMEOUT, ms(5), |sim| count_remote_endpoints(sim) == before);
        assert!(propagated, "a container's exit did not propagate");
        took.push(sim.now.since(started_at));
        sim.run(seconds(1));
    }
    took
}

/// Crashes several agents, one at a time. Returns the mean times until the first and the last of
/// the other hosts detect a crash.
fn measure_crash_detection(sim: &mut Simulation) -> (Duration, Duration) {
    let (mut first, mut all) = (Duration::ZERO, Duration::ZERO);
    for _ in 0..CRASH_COUNT {
        // Never crash host 0, which is the only manager.
        let host = sim.rng.random_range(1..sim.hosts.len());
        let id = sim.hosts[host].id;
        let crashed = sim.now;
        sim.kill(host);
        let mut noticed = None;
        let known = sim.run_until(TIMEOUT, POLL_INTERVAL, |sim| {
            let machines = sim.hosts.iter().filter_map(|host| host.machine.as_ref());
            let knows = machines.filter(|machine| !machine.gossip().membership().is_up(id));
            let (knows, now) = (knows.count(), sim.now);
            if knows > 0 {
                noticed.get_or_insert(now);
            }
            knows == sim.running_hosts().count()
        });
        assert!(known, "the crash was not detected");
        all += sim.now.since(crashed);
        first += noticed.map_or(Duration::ZERO, |noticed| noticed.since(crashed));
        sim.start(host);
        sim.run_until(TIMEOUT, seconds(1), |sim| all_are_up(sim));
    }
    (first / CRASH_COUNT as u32, all / CRASH_COUNT as u32)
}

/// Partitions the cluster into halves, starts containers in both, and heals the partition. Returns
/// the times until all hosts have all records, and until all hosts see each other as up.
fn measure_partition_recovery(sim: &mut Simulation) -> (Duration, Duration) {
    let hosts = sim.hosts.len();
    let mut order: Vec<_> = (0..hosts).collect();
    order.shuffle(&mut sim.rng);
    for host in &order[..hosts / 2] {
        sim.hosts[*host].partition = 1;
    }
    let before = count_remote_endpoints(sim);
    let started = |sim: &Simulation| {
        sim.hosts
            .iter()
            .map(|it| it.containers.len())
            .sum::<usize>()
    };
    let containers = started(sim);
    for number in 0..CHANGE_COUNT {
        let host = sim.rng.random_range(0..hosts);
        sim.attach(host, container_request(format!("parted-{number}")));
        sim.run(PARTITION_DURATION / CHANGE_COUNT as u32);
    }
    let new = started(sim) - containers;
    for host in &mut sim.hosts {
        host.partition = 0;
    }
    let (healed, mut members) = (sim.now, None);
    let mut records = None;
    let all = sim.run_until(TIMEOUT, POLL_INTERVAL, |sim| {
        if all_are_up(sim) {
            members.get_or_insert(sim.now);
        }
        if count_remote_endpoints(sim) == before + new * (hosts - 1) {
            records.get_or_insert(sim.now);
        }
        members.is_some() && records.is_some()
    });
    assert!(all, "the partition did not heal");
    let took = |at: Option<Instant>| at.map_or(TIMEOUT, |at| at.since(healed));
    (took(records), took(members))
}

/// Measures a key rotation and an eviction among `hosts` hosts that all share an encrypted network.
///
/// # Panics
///
/// Panics if a phase times out or an invariant is violated.
pub fn measure_rotation(hosts: usize, seed: u64, loss: f64) -> RotationReport {
    let mut sim = new_simulation(hosts, seed, loss, true);
    sim.start_all();
    sim.attach_everywhere();
    sim.wait_for_convergence(TIMEOUT);
    sim.run(seconds(30));
    sim.lost.clear();
    let before = sim.traffic();
    let start = sim.clock();
    sim.rotate();
    let stable = |sim: &mut Simulation| {
        let live = sim
            .cluster()
            .member_list()
            .iter()
            .map(|(_, member)| member.index)
            .collect();
        let input = schedule::ScheduleInput {
            epochs: sim.cluster().epochs(),
            now: sim.clock(),
            live: &live,
            digests: &sim.managers.digests,
        };
        schedule::count_old_sa_holders(&input) == 0
    };
    let removed = sim.run_until(TIMEOUT, ms(100), stable);
    assert!(removed, "the old epoch was not removed");
    sim.wait_for_convergence(TIMEOUT);
    let end = sim.clock();
    let traffic = sim.traffic();
    let step = |is: fn(&RotationStep) -> bool| {
        let mut steps = sim.rotation_steps.iter();
        let found = steps.find(|(at, step)| *at >= start && is(step));
        found.expect("the rotation has finished").0
    };
    let staged = step(|step| matches!(step, RotationStep::Stage(..)));
    let activated = step(|step| matches!(step, RotationStep::Activate(..)));
    let per = |after: u64, before: u64| (after - before) / hosts as u64;
    let lost = sim.lost.len();
    RotationReport {
        nodes: hosts,
        staged: activated.since(staged),
        removed: end.since(staged),
        acknowledgements: per(traffic.acknowledgements, before.acknowledgements),
        acknowledgement_bytes: per(traffic.acknowledgement_bytes, before.acknowledgement_bytes),
        digest_bytes: per(traffic.digest_bytes, before.digest_bytes),
        evicted: measure_eviction(&mut sim),
        lost: lost + sim.lost.len(),
    }
}

/// Evicts the last host, which ignores its removal. Returns the time until no other host has an SA
/// for it.
fn measure_eviction(sim: &mut Simulation) -> Duration {
    sim.lost.clear();
    let victim = sim.hosts.len() - 1;
    let index = sim.hosts[victim].index.expect("the host has joined");
    let known = sim.cluster().epochs().newest();
    let started_at = sim.now;
    sim.evict(victim);
    let closed = sim.run_until(TIMEOUT, ms(10), |sim| {
        let mut others = sim.hosts[..victim].iter();
        others.all(|host| !host.kernel.peers.contains_key(&index))
    });
    assert!(closed, "the evicted node was not cut off");
    let took = sim.now.since(started_at);
    let rotated = sim.run_until(TIMEOUT, ms(100), |sim| {
        let epochs = sim.cluster().epochs();
        epochs.phase() == RotationPhase::Stable && epochs.current().number > known
    });
    assert!(rotated, "no rotation followed the eviction");
    took
}
