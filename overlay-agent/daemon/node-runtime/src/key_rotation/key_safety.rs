//! Runs the check for a resume from a snapshot, and reports keys that are overdue or whose nonces
//! are at risk.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use overlay_environment::ticks::until_tick;
use overlay_key_rotation::status::PeerRotationStatus;
use overlay_node::{NodeMachine, RESUME_CHECK_INTERVAL};
use overlay_primitives::{
    diagnostic::{Finding, ProblemCode, REMEDY, Subject},
    text::name_list::{MAX_LISTED_NODES, abbreviate},
    time::Instant,
};
use tokio::time::sleep;

use crate::{machine::SharedMachine, status::reporter::Reporter};

/// How long the status reports a resume.
const RESUME_REPORT_TIME: Duration = Duration::from_secs(3600);
/// The used fraction of the packet limit at which the status reports a key.
const NEAR_LIMIT_SHARE: f64 = 0.5;

pub(crate) async fn check_for_resume(machine: Arc<SharedMachine>, reporter: Arc<Reporter>) {
    loop {
        machine
            .update(|machine, now, rng| machine.check_for_resume(reporter.wall_time(), now, rng));
        sleep(until_tick(RESUME_CHECK_INTERVAL)).await;
    }
}

/// Returns warnings about a recent resume, and about the `peers` whose keys were not replaced.
pub(crate) fn findings(
    machine: &NodeMachine,
    peers: &[PeerRotationStatus],
    now: Instant,
) -> Vec<Finding> {
    let exposure = machine.keys().last_nonce_exposure();
    let recent = exposure.filter(|(at, _)| now.since(*at) < RESUME_REPORT_TIME);
    let resumed = recent.map(|(_, evidence)| {
        let text = format_args!(
            "this host resumed from a snapshot within the last hour ({evidence}); the agent has \
             discarded the old keys, but the packets until then may have reused nonces"
        );
        Finding::new(ProblemCode::NODE_RESUMED, text)
    });
    let near_limit = peers.iter().filter_map(|peer| {
        let sends = peer.transmit.as_ref();
        sends.filter(|it| it.sequence_share() >= NEAR_LIMIT_SHARE)?;
        let name = &machine.view().member_at(peer.peer)?.1.name;
        let text = format_args!(
            "the key for traffic to node {name} has not been replaced after half of its packet \
             limit, and that traffic stops at the limit{REMEDY}check that the agent on {name} is \
             running, and that both agents have reached a manager since they started"
        );
        let finding = Finding::new(ProblemCode::SA_NEAR_LIMIT, text);
        Some(finding.with_subjects([Subject::node(name)]))
    });
    let findings = resumed.into_iter().chain(near_limit);
    findings.chain(overdue_finding(machine, peers)).collect()
}

/// Returns one warning for all `peers` with which this node still uses the SAs of a retired epoch.
fn overdue_finding(machine: &NodeMachine, peers: &[PeerRotationStatus]) -> Option<Finding> {
    let is_overdue = |peer: &&PeerRotationStatus| peer.transmit.is_some_and(|it| it.is_overdue);
    let overdue = BTreeSet::from_iter(peers.iter().filter(is_overdue).map(|it| it.peer));
    if overdue.is_empty() {
        return None;
    }
    let members = machine.view().peers.values();
    let members = members.filter(|it| overdue.contains(&it.index));
    let mut names = Vec::from_iter(members.map(|it| it.name.as_str()));
    names.sort_unstable();
    let listed = abbreviate(&names, MAX_LISTED_NODES);
    let text = format_args!(
        "the key rotation with {listed} is overdue, so the keys of a retired epoch stay in use \
         until they reach their packet limit or maximum age{REMEDY}check that the agent runs and \
         reaches a manager on this host and on {listed}; remove a node that is permanently lost \
         with `overlay node rm NODE` on a manager"
    );
    let finding = Finding::new(ProblemCode::SA_OVERDUE, text);
    Some(finding.with_subjects(Subject::nodes(&names)))
}
