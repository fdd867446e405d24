//! The figures of one size: gossip in a plain network, and a rotation and an eviction in an encrypted one.

use std::time::Duration;

use overlay_core::{
    key::{
        epochs::RotationPhase,
        rotation::schedule::{self, RotationStep},
    },
    time::Instant,
};
use overlay_ebpf::abi::Vni;
use rand::{RngExt as _, seq::SliceRandom as _};

use crate::{
    host::Traffic,
    leases::container,
    report::{GossipReport, RotationReport},
    weather::{Weather, ms, seconds},
    world::World,
};

const STEP: Duration = ms(20);
/// What takes longer did not happen.
const LIMIT: Duration = seconds(600);
const CHANGES: usize = 20;
const CRASHES: usize = 3;
const PARTED: Duration = seconds(120);
const IDLE: Duration = seconds(120);

fn world(hosts: usize, seed: u64, loss: f64, encrypted: bool) -> World {
    World::new(
        seed,
        hosts,
        1,
        Weather::lossy(loss),
        "10.0.0.0/14",
        encrypted,
    )
}

/// Runs so many hosts through a cold start, rest, changes, crashes and a partition.
///
/// # Panics
///
/// If something does not come about, or a promise is broken on the way.
pub fn gossip(hosts: usize, seed: u64, loss: f64) -> GossipReport {
    let mut world = world(hosts, seed, loss, false);
    let vni = world.first_network();
    let (cold_start, cold) = cold_start(&mut world);
    world.run(seconds(60));
    let rest = world.traffic();
    world.run(IDLE);
    let after = world.traffic();
    let rate = |bytes: u64| bytes as f64 / hosts as f64 / IDLE.as_secs_f64();
    let idle_datagrams = rate(after.datagram_bytes - rest.datagram_bytes);
    let idle_sync = rate(after.sync_bytes - rest.sync_bytes);
    let mut changes = changes(&mut world, vni);
    changes.sort();
    let (crash_first, crash_all) = crashes(&mut world);
    let (heal_records, heal_members) = partition(&mut world);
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

/// Endpoints of others that a host knows, summed over all that run.
fn known(world: &World) -> usize {
    let members = world.hosts.iter().filter_map(|host| host.member.as_ref());
    members
        .map(|member| member.accepted_endpoints().len())
        .sum()
}

fn all_are_up(world: &World) -> bool {
    let up = world.up().count();
    let mut members = world.hosts.iter().filter_map(|host| host.member.as_ref());
    members.all(|member| member.gossip().membership().up().len() + 1 == up)
}

/// Starts all hosts within a second, each with one container. Until all know all.
fn cold_start(world: &mut World) -> (Duration, Traffic) {
    let hosts = world.hosts.len();
    let mut starts: Vec<_> = (0..hosts)
        .map(|host| (world.rng.random_range(0..1000), host))
        .collect();
    starts.sort_unstable();
    for (at, host) in starts {
        world.run(ms(at).saturating_sub(world.now.since_start()));
        world.start(host);
        world.attach(host, container("web"));
    }
    let all = |world: &mut World| known(world) == hosts * (hosts - 1) && all_are_up(world);
    assert!(
        world.run_until(LIMIT, STEP, all),
        "the cold start ends: {:?}",
        world.failed
    );
    (world.now.since_start(), world.traffic())
}

/// Containers come and go, one at a time: how long it takes until all know of each.
fn changes(world: &mut World, vni: Vni) -> Vec<Duration> {
    let mut took = Vec::new();
    let hosts = world.hosts.len();
    for change in 0..CHANGES {
        let host = world.rng.random_range(0..hosts);
        let before = known(world);
        let name = format!("more-{change}");
        let begun = world.now;
        world.attach(host, container(&name));
        let told = world.run_until(LIMIT, ms(5), |world| known(world) == before + hosts - 1);
        assert!(told, "a new container reaches all: {:?}", world.failed);
        if change % 2 == 0 {
            took.push(world.now.since(begun));
            continue;
        }
        world.run(seconds(1));
        let begun = world.now;
        world.hosts[host].containers.remove(&(vni, name.clone()));
        world.ended(host, vni, &name);
        let told = world.run_until(LIMIT, ms(5), |world| known(world) == before);
        assert!(told, "the end of a container reaches all");
        took.push(world.now.since(begun));
        world.run(seconds(1));
    }
    took
}

/// One agent after the other stops without a word: until the first and the last of the others know, at the mean.
fn crashes(world: &mut World) -> (Duration, Duration) {
    let (mut first, mut all) = (Duration::ZERO, Duration::ZERO);
    for _ in 0..CRASHES {
        // The manager goes on.
        let host = world.rng.random_range(1..world.hosts.len());
        let id = world.hosts[host].id;
        let crashed = world.now;
        world.kill(host);
        let mut noticed = None;
        let known = world.run_until(LIMIT, STEP, |world| {
            let members = world.hosts.iter().filter_map(|host| host.member.as_ref());
            let knows = members.filter(|member| !member.gossip().membership().is_up(id));
            let (knows, now) = (knows.count(), world.now);
            if knows > 0 {
                noticed.get_or_insert(now);
            }
            knows == world.up().count()
        });
        assert!(known, "a crash is noticed");
        all += world.now.since(crashed);
        first += noticed.map_or(Duration::ZERO, |noticed| noticed.since(crashed));
        world.start(host);
        world.run_until(LIMIT, seconds(1), |world| all_are_up(world));
    }
    (first / CRASHES as u32, all / CRASHES as u32)
}

/// Two halves are apart, both go on changing, and meet again: until all have all records, and until all believe all up.
fn partition(world: &mut World) -> (Duration, Duration) {
    let hosts = world.hosts.len();
    let mut order: Vec<_> = (0..hosts).collect();
    order.shuffle(&mut world.rng);
    for host in &order[..hosts / 2] {
        world.hosts[*host].side = 1;
    }
    let before = known(world);
    let started = |world: &World| {
        world
            .hosts
            .iter()
            .map(|it| it.containers.len())
            .sum::<usize>()
    };
    let containers = started(world);
    for number in 0..CHANGES {
        let host = world.rng.random_range(0..hosts);
        world.attach(host, container(format!("parted-{number}")));
        world.run(PARTED / CHANGES as u32);
    }
    let new = started(world) - containers;
    for host in &mut world.hosts {
        host.side = 0;
    }
    let (healed, mut members) = (world.now, None);
    let mut records = None;
    let all = world.run_until(LIMIT, STEP, |world| {
        if all_are_up(world) {
            members.get_or_insert(world.now);
        }
        if known(world) == before + new * (hosts - 1) {
            records.get_or_insert(world.now);
        }
        members.is_some() && records.is_some()
    });
    assert!(all, "both halves learn what they missed");
    let took = |at: Option<Instant>| at.map_or(LIMIT, |at| at.since(healed));
    (took(records), took(members))
}

/// Rotates the keys of so many hosts, of which each shares an encrypted network with each, and evicts one.
///
/// # Panics
///
/// As [`gossip`].
pub fn rotation(hosts: usize, seed: u64, loss: f64) -> RotationReport {
    let mut world = world(hosts, seed, loss, true);
    world.start_all();
    world.attach_everywhere();
    world.settle(LIMIT);
    world.run(seconds(30));
    world.lost.clear();
    let before = world.traffic();
    let start = world.clock();
    world.rotate();
    let stable = |world: &mut World| {
        let live = world
            .cluster()
            .member_list()
            .iter()
            .map(|(_, member)| member.index)
            .collect();
        let input = schedule::ScheduleInput {
            epochs: world.cluster().epochs(),
            now: world.clock(),
            live: &live,
            digests: &world.managers.digests,
        };
        schedule::count_old_sa_holders(&input) == 0
    };
    let removed = world.run_until(LIMIT, ms(100), stable);
    assert!(removed, "the epoch before goes");
    world.settle(LIMIT);
    let end = world.clock();
    let traffic = world.traffic();
    let step = |is: fn(&RotationStep) -> bool| {
        let mut steps = world.steps.iter();
        let found = steps.find(|(at, step)| *at >= start && is(step));
        found.expect("the rotation has ended").0
    };
    let staged = step(|step| matches!(step, RotationStep::Stage(..)));
    let activated = step(|step| matches!(step, RotationStep::Activate(..)));
    let per = |after: u64, before: u64| (after - before) / hosts as u64;
    let lost = world.lost.len();
    RotationReport {
        nodes: hosts,
        staged: activated.since(staged),
        removed: end.since(staged),
        acknowledgements: per(traffic.acknowledgements, before.acknowledgements),
        acknowledgement_bytes: per(traffic.acknowledgement_bytes, before.acknowledgement_bytes),
        digest_bytes: per(traffic.digest_bytes, before.digest_bytes),
        evicted: evict(&mut world),
        lost: lost + world.lost.len(),
    }
}

/// Until no kernel but its own has an SA of the last host, which ignores its removal.
fn evict(world: &mut World) -> Duration {
    world.lost.clear();
    let victim = world.hosts.len() - 1;
    let index = world.hosts[victim].index.expect("it has joined");
    let known = world.cluster().epochs().newest();
    let begun = world.now;
    world.evict(victim);
    let closed = world.run_until(LIMIT, ms(10), |world| {
        let mut others = world.hosts[..victim].iter();
        others.all(|host| !host.kernel.peers.contains_key(&index))
    });
    assert!(closed, "an evicted node is closed out");
    let took = world.now.since(begun);
    let follows = world.run_until(LIMIT, ms(100), |world| {
        let epochs = world.cluster().epochs();
        epochs.phase() == RotationPhase::Stable && epochs.current().number > known
    });
    assert!(follows, "an urgent rotation follows");
    took
}
