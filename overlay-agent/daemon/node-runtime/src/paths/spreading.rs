//! Samples the decrypted traffic, and carries out the decisions of [`Spreading`].

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use overlay_environment::ticks::until_tick;
use overlay_kernel::{bpf, counters::cpu_load, ethtool};
use overlay_paths::spreading::{Counters, Decisions, IDLE_INTERVAL, ReceivingHost, Spreading};
use overlay_reconciler::ApplyOutcome;
use tokio::{task::spawn_blocking, time::sleep};

use crate::{
    machine::SharedMachine,
    status::{events::NodeEventKind, reporter::Reporter},
};

/// Runs until the node stops.
pub(crate) async fn run(machine: Arc<SharedMachine>, reporter: Arc<Reporter>, pins: PathBuf) {
    let task = SpreadingTask {
        machine,
        reporter,
        pins,
    };
    let mut outcomes = task.machine.outcomes();
    let has_sas = |it: &Arc<ApplyOutcome>| !it.installed_sas.is_empty();
    let mut total = task.decrypted_bytes();
    while outcomes.wait_for(has_sas).await.is_ok() {
        sleep(until_tick(IDLE_INTERVAL)).await;
        if Spreading::is_worth_sampling(task.bytes_since(&mut total), IDLE_INTERVAL) {
            task.sample_until_quiet(&mut total).await;
        }
    }
}

struct SpreadingTask {
    machine: Arc<SharedMachine>,
    reporter: Arc<Reporter>,
    pins: PathBuf,
}

impl SpreadingTask {
    /// Errors are ignored, because the reconciler reports missing maps.
    fn decrypted_bytes(&self) -> u64 {
        bpf::decrypted_bytes(&self.pins).unwrap_or(0)
    }

    /// Returns the bytes that the node has decrypted beyond `total`, and updates `total`.
    fn bytes_since(&self, total: &mut u64) -> u64 {
        let before = std::mem::replace(total, self.decrypted_bytes());
        total.saturating_sub(before)
    }

    async fn sample_until_quiet(&self, total: &mut u64) {
        let mut spreading = Spreading::default();
        loop {
            let (pins, outcome) = (self.pins.clone(), self.machine.outcome());
            match spawn_blocking(move || read(&pins, &outcome)).await {
                Ok(Ok((counters, queues))) => self.decide(&mut spreading, counters, queues),
                Ok(Err(error)) => {
                    tracing::debug!(%error, "failed to read the load of the SA lanes")
                }
                Err(_) => return,
            }
            let interval = spreading.interval();
            sleep(interval).await;
            let bytes = self.bytes_since(total);
            if !spreading.has_busy_pairs() && !Spreading::is_worth_sampling(bytes, interval) {
                return;
            }
        }
    }

    fn decide(&self, spreading: &mut Spreading, counters: Counters, queues: Option<usize>) {
        let may_steer = self.machine.outcome().may_steer;
        let texts = self.machine.update(|machine, now, rng| {
            let paths = machine.reachability();
            let host = ReceivingHost {
                queues,
                may_try_udp: !may_steer && paths.may_choose_transport(),
            };
            let Decisions { requests, events } =
                spreading.update(now, counters, host, |peer| paths.busy_route(peer));
            let texts = Vec::from_iter(events.iter().filter_map(|(peer, event)| {
                let peer = machine.view().peers.get(&paths.busy_peer(*peer)?)?;
                Some(format!("underlay: traffic from {}: {event}", peer.name))
            }));
            machine.request_spreading(&requests, now, rng);
            texts
        });
        for text in texts {
            self.reporter.emit(NodeEventKind::Underlay { text });
        }
    }
}

/// Returns the counters, and the largest number of receive queues of a VTEP's device.
fn read(pins: &Path, outcome: &ApplyOutcome) -> anyhow::Result<(Counters, Option<usize>)> {
    let counters = Counters {
        softirq_times: cpu_load::softirq_times_by_cpu()?,
        lanes: bpf::lane_stats(pins)?,
    };
    let devices = outcome.vtep_devices.iter();
    let queues = devices.filter_map(|device| ethtool::receive_queues(device));
    Ok((counters, queues.map(|it| it.used as usize).max()))
}
