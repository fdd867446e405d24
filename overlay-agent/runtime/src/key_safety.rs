//! Runs the check for a resume from a snapshot, and reports keys whose nonces are at risk.

use std::{sync::Arc, time::Duration};

use overlay_cluster::key::rotation::status::PeerRotationStatus;
use overlay_node::{NodeMachine, RESUME_CHECK_INTERVAL};
use overlay_primitives::{
    diagnostic::{ProblemCode, REMEDY, Subject},
    time::Instant,
};
use overlay_program::finding::Finding;
use tokio::time::sleep;

use super::{machine::SharedMachine, reporter::Reporter};

/// How long the status reports a resume.
const RESUME_REPORT_TIME: Duration = Duration::from_secs(3600);
/// The used fraction of the packet limit at which the replacement of a key is overdue.
const OVERDUE_SHARE: f64 = 0.5;

pub(super) async fn check_for_resume(machine: Arc<SharedMachine>, reporter: Arc<Reporter>) {
    loop {
        machine
            .update(|machine, now, rng| machine.check_for_resume(reporter.wall_time(), now, rng));
        sleep(RESUME_CHECK_INTERVAL).await;
    }
}

/// Returns warnings about a recent resume, and about the `peers` whose keys are overdue.
pub(super) fn findings(
    machine: &NodeMachine,
    peers: &[PeerRotationStatus],
    now: Instant,
) -> Vec<Finding> {
    let exposure = machine.last_nonce_exposure();
    let recent = exposure.filter(|(at, _)| now.since(*at) < RESUME_REPORT_TIME);
    let resumed = recent.map(|(_, evidence)| {
        let text = format_args!(
            "this host resumed from a snapshot within the last hour ({evidence}); the agent has \
             discarded the old keys, but the packets until then may have reused \
             nonces{REMEDY}take snapshots of this host without its memory"
        );
        Finding::warning(ProblemCode::NODE_RESUMED, text)
    });
    let overdue = peers.iter().filter_map(|peer| {
        let sends = peer.transmit.as_ref();
        sends.filter(|it| it.sequence_share() >= OVERDUE_SHARE)?;
        let mut members = machine.view().peers.values();
        let name = &members.find(|it| it.index == peer.peer)?.name;
        let text = format_args!(
            "the key for traffic to node {name} has not been replaced after half of its packet \
             limit, and that traffic stops at the limit{REMEDY}check that the agent on {name} is \
             running, and that both agents have reached a manager since they started"
        );
        let finding = Finding::warning(ProblemCode::SA_NEAR_LIMIT, text);
        Some(finding.with_subjects([Subject::node(name)]))
    });
    resumed.into_iter().chain(overdue).collect()
}
