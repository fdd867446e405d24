//! Tests that encrypt a running network, with a fault in each phase.

use std::time::Duration;

use overlay_cluster::{
    encryption::EncryptionStage,
    identity::Role,
    network::edit::NetworkEdit,
    network_change::ChangePhase::{self, Checking, Done, Enforcing, Failed, Sending},
};
use overlay_control::permission::check_permission;
use overlay_ebpf::abi::Vni;
use overlay_node::network_change::{ChangeRequest, ChangeState};
use overlay_simulation::{NetworkConditions, Simulation, ms, seconds};
use rand::RngExt as _;

use crate::sized;

const HOSTS: usize = 5;
const WORKER: usize = HOSTS - 1;

/// A cluster whose kernels are checked at every step.
struct Run {
    sim: Simulation,
    vni: Vni,
    /// The hosts that have sent ESP.
    has_encrypted: [bool; HOSTS],
    /// The host that may lose traffic, and that the success does not cover.
    excused: Option<usize>,
    context: String,
}

impl Run {
    fn new(seed: u64, managers: usize, conditions: NetworkConditions) -> Self {
        let mut sim = Simulation::new(seed, HOSTS, managers, conditions, "10.9.0.0/16", false);
        sim.start_all();
        sim.attach_everywhere();
        sim.wait_for_convergence(seconds(120));
        sim.run(seconds(20));
        (0..HOSTS).for_each(|host| sim.store_view(host));
        Self {
            vni: sim.first_network(),
            sim,
            has_encrypted: [false; HOSTS],
            excused: None,
            context: format!("seed {seed}"),
        }
    }

    fn request(&mut self, change: impl FnOnce(&mut ChangeRequest)) {
        let mut request = encryption();
        change(&mut request);
        assert!(self.sim.request_change(self.vni, request));
    }

    fn is_listed_as_encrypted(&self) -> bool {
        self.sim
            .cluster()
            .networks()
            .get(self.vni)
            .unwrap()
            .encrypted
    }

    fn check(&mut self) {
        let context = format!("{}, {:?}", self.context, self.sim.network_change(self.vni));
        let stages = (0..HOSTS).filter_map(|it| Some((it, self.sim.kernel_stage(it, self.vni)?)));
        let mut stages = Vec::from_iter(stages);
        for &(host, stage) in &stages {
            let has_returned = self.has_encrypted[host] && !stage.sends_esp();
            assert!(
                !has_returned,
                "host {host} returned to cleartext: {context}"
            );
            self.has_encrypted[host] = stage.sends_esp();
        }
        stages.retain(|it| Some(it.0) != self.excused);
        for &(from, sender) in &stages {
            let is_covered = sender == EncryptionStage::On || !self.is_listed_as_encrypted();
            assert!(is_covered, "host {from} is at {sender:?}: {context}");
            for &(to, receiver) in stages.iter().filter(|it| it.0 != from) {
                let arrives = match sender.sends_esp() {
                    true => receiver != EncryptionStage::Off && self.sim.carries_esp(from, to),
                    false => receiver != EncryptionStage::On,
                };
                assert!(
                    arrives,
                    "{from} ({sender:?}) to {to} ({receiver:?}): {context}"
                );
            }
        }
    }

    fn run_until(&mut self, limit: Duration, is_done: impl Fn(&Self) -> bool) -> bool {
        let end = self.sim.now + limit;
        while !is_done(self) && self.sim.now < end {
            self.sim.run(ms(20));
            self.check();
        }
        is_done(self)
    }

    fn run(&mut self, time: Duration) {
        self.run_until(time, |_| false);
    }

    fn reach(&mut self, phase: ChangePhase) {
        let has_phase = |it: &Self| it.sim.network_change(it.vni).phase == phase;
        let is_reached = self.run_until(seconds(300), has_phase);
        let change = self.sim.network_change(self.vni);
        assert!(is_reached, "{}: no {phase:?}: {change:?}", self.context);
    }

    fn leader(&self) -> usize {
        let leader = self.sim.managers.leader;
        let mut hosts = self.sim.hosts.iter();
        hosts.position(|it| Some(it.id) == leader).unwrap()
    }

    /// Stops an agent for `time`. The agent loses the view that it has not stored.
    fn interrupt(&mut self, host: usize, time: Duration) {
        self.sim.kill_before_storing(host);
        self.run(time);
        self.sim.start(host);
    }

    fn all_stages_are(&self, stage: EncryptionStage) -> bool {
        (0..HOSTS).all(|it| self.sim.kernel_stage(it, self.vni) == Some(stage))
    }
}

fn growth(run: &Run) -> NetworkEdit {
    let network = run.sim.cluster().networks().get(run.vni).unwrap();
    let added = overlay_simulation::network_request("blue", "10.10.0.0/24", true).subnets;
    NetworkEdit::between(network, &network.with_subnets(&added).unwrap())
}

fn encryption() -> ChangeRequest {
    ChangeRequest {
        edit: NetworkEdit {
            encrypts: true,
            ..NetworkEdit::default()
        },
        ..ChangeRequest::default()
    }
}

type Fault = (&'static str, fn(&mut Run));

const FAULTS: [Fault; 8] = [
    ("no fault", |_| {}),
    ("restarted worker", |run| run.interrupt(WORKER, ms(100))),
    ("stopped worker", |run| run.interrupt(WORKER, seconds(45))),
    ("stopped leader", |run| {
        run.interrupt(run.leader(), seconds(10))
    }),
    ("all agents restarted", |run| {
        (0..HOSTS).for_each(|it| run.sim.kill_before_storing(it));
        run.run(seconds(2));
        run.sim.start_all();
    }),
    ("worker restarted without managers", |run| {
        (0..3).for_each(|it| run.sim.kill(it));
        run.interrupt(WORKER, ms(100));
        run.run(seconds(10));
        (0..3).for_each(|it| run.sim.start(it));
    }),
    ("partitioned leader", |run| {
        let leader = run.leader();
        run.sim.set_partition(leader, 1);
        run.run(seconds(20));
        run.sim.set_partition(leader, 0);
    }),
    ("key rotation", |run| run.sim.request_rotation()),
];

#[test]
fn encryption_survives_each_fault_in_each_phase_without_loss() {
    let mut seed = 0;
    for _ in 0..sized(1, 10) {
        for (name, fault) in FAULTS {
            for phase in [Checking, Sending, Enforcing] {
                seed += 1;
                let mut run = Run::new(seed, 3, NetworkConditions::default());
                run.context += &format!(", {name} in {phase:?}");
                run.request(|_| {});
                run.reach(phase);
                let delay = ms(run.sim.rng.random_range(0..300));
                run.run(delay);
                fault(&mut run);
                run.reach(Done);
                assert!(run.is_listed_as_encrypted(), "{}", run.context);
                run.run(seconds(5));
            }
        }
    }
}

#[test]
fn encryption_on_a_degraded_network_loses_nothing() {
    for seed in 0..sized(2, 10) {
        let mut run = Run::new(seed, 3, NetworkConditions::degraded());
        run.request(|_| {});
        run.reach(Done);
        assert!(run.all_stages_are(EncryptionStage::On));
    }
}

#[test]
fn dry_run_and_failed_check_change_nothing() {
    let mut run = Run::new(1, 1, NetworkConditions::default());
    let before = run.sim.cluster().networks().clone();
    run.request(|it| it.is_dry_run = true);
    run.reach(Done);

    run.sim.changes.without_esp.insert(WORKER);
    run.request(|it| it.edit.attachable = Some(false));
    run.reach(Failed);
    let name = run.sim.cluster().peers()[&run.sim.hosts[WORKER].id]
        .name
        .to_string();
    let failures = run.sim.network_change(run.vni).failures;
    assert_eq!(failures.len(), HOSTS);
    assert!(failures.iter().all(|it| it.contains(&name)), "{failures:?}");

    assert!(run.run_until(seconds(5), |it| it.all_stages_are(EncryptionStage::Off)));
    assert_eq!(*run.sim.cluster().networks(), before);
    assert_eq!(run.has_encrypted, [false; HOSTS]);
}

#[test]
fn encrypted_network_does_not_grow_while_a_node_with_endpoints_is_down() {
    let mut run = Run::new(2, 1, NetworkConditions::default());
    run.request(|_| {});
    run.reach(Done);
    let edit = growth(&run);
    let grow = |run: &mut Run, outcome| {
        run.run(seconds(60));
        run.request(|it| it.edit = edit.clone());
        run.reach(Checking);
        run.reach(outcome);
        let network = run.sim.cluster().networks().get(run.vni).unwrap();
        network.added_subnets().count()
    };
    run.sim.kill(WORKER);
    assert_eq!(grow(&mut run, Failed), 0);
    let failures = run.sim.network_change(run.vni).failures;
    assert!(
        failures.len() == 1 && failures[0].contains("down; start it, or use `overlay node rm`"),
        "{failures:?}"
    );
    let request = ChangeRequest {
        edit: edit.clone(),
        cut_off: [run.sim.hosts[WORKER].id].into(),
        is_dry_run: false,
    };
    let state = ChangeState::read(run.sim.cluster(), run.vni).unwrap();
    let leader = run.sim.hosts[run.leader()].machine.as_ref().unwrap();
    let error = state.request(request, leader).unwrap_err().to_string();
    assert!(error.contains("cannot grow without a node"), "{error}");
    run.sim.start(WORKER);
    assert_eq!(grow(&mut run, Done), 1);
}

#[test]
fn added_subnet_is_blocked_during_its_check_also_after_a_restart() {
    let mut run = Run::new(2, 1, NetworkConditions::default());
    run.request(|_| {});
    run.reach(Done);
    let edit = growth(&run);
    let is_blocked = |run: &Run| {
        let plan = run.sim.hosts[WORKER].kernel.plan.as_ref().unwrap();
        !plan.routing.pending_subnets.is_empty()
    };
    // This node keeps the check from ending.
    run.sim.kill(WORKER - 1);
    run.request(|it| (it.edit, it.is_dry_run) = (edit.clone(), true));
    assert!(!run.run_until(seconds(60), is_blocked));

    run.request(|it| it.edit = edit);
    assert!(run.run_until(seconds(10), is_blocked));
    run.run(seconds(2));
    run.interrupt(WORKER, seconds(1));
    assert!(!run.run_until(seconds(5), |it| !is_blocked(it)));
    run.reach(Failed);
    assert!(run.run_until(seconds(30), |it| !is_blocked(it)));
}

#[test]
fn stopped_node_delays_success_until_it_is_cut_off() {
    for phase in [Checking, Sending, Enforcing] {
        let mut run = Run::new(2, 1, NetworkConditions::default());
        run.request(|_| {});
        run.reach(phase);
        run.sim.kill(WORKER);
        run.run(seconds(120));
        assert_eq!(run.sim.network_change(run.vni).phase, phase);

        let node = run.sim.hosts[WORKER].id;
        run.excused = Some(WORKER);
        run.request(|it| it.cut_off = [node].into());
        run.reach(Done);
        assert_eq!(run.sim.network_change(run.vni).cut_off, [node].into());
        let is_listed = |it: &Run| {
            let state = ChangeState::read(it.sim.cluster(), it.vni).unwrap();
            let leader = it.sim.hosts[0].machine.as_ref().unwrap();
            state.still_cut_off(leader).contains(&node)
        };
        assert!(is_listed(&run));
        let request = ChangeRequest {
            edit: growth(&run),
            ..encryption()
        };
        let state = ChangeState::read(run.sim.cluster(), run.vni).unwrap();
        let leader = run.sim.hosts[0].machine.as_ref().unwrap();
        let error = state.request(request, leader).unwrap_err().to_string();
        assert!(error.contains("cannot grow without a node"), "{error}");
        run.sim.start(WORKER);
        assert!(run.run_until(seconds(30), |it| !is_listed(it)));
        assert!(run.all_stages_are(EncryptionStage::On));
    }
}

#[test]
fn restored_older_state_returns_no_node_to_cleartext() {
    for phase in [Enforcing, Done] {
        let mut run = Run::new(3, 1, NetworkConditions::default());
        let backup = run.sim.managers.snapshot();
        run.request(|_| {});
        run.reach(phase);
        run.sim.restore(0, &backup);
        assert!(!run.is_listed_as_encrypted());
        run.interrupt(WORKER, ms(100));
        // The manager has seen the encryption itself, so it repeats the change.
        assert!(run.run_until(seconds(120), Run::is_listed_as_encrypted));
    }
}

#[test]
fn workers_keep_encrypting_but_cannot_make_the_managers_encrypt() {
    let mut run = Run::new(4, 1, NetworkConditions::default());
    let disk = run.sim.snapshot_disk(0);
    run.request(|_| {});
    run.reach(Done);
    run.sim.revert_disk(&disk);
    (run.has_encrypted[0], run.excused) = (false, Some(0));
    run.sim.start(0);
    run.run(seconds(10));
    run.sim.restore(0, &run.sim.managers.snapshot());
    run.run(seconds(60));
    let worker = run.sim.hosts[WORKER].machine.as_ref().unwrap();
    let view = worker.view();
    assert!(view.has_lost_encryption(&view.networks[&run.vni]));
    assert!(!run.sim.network_change(run.vni).phase.is_active());

    let state = ChangeState::read(run.sim.cluster(), run.vni).unwrap();
    let mut direct = encryption();
    (direct.edit.encrypts, direct.edit.attachable) = (false, Some(false));
    for request in [encryption(), direct] {
        let command = state.request(request, worker).unwrap().command.unwrap();
        assert!(check_permission(view.node, Role::Worker, &command).is_err());
    }
    run.request(|_| {});
    run.reach(Done);
    assert!(run.is_listed_as_encrypted());
}
