//! Proves to the managers that they have lost changes which this node has seen.

use std::{sync::Arc, time::Duration};

use overlay_cluster::{
    id::NodeId,
    replicated::{history::Evidence, view::ClusterView},
};
use overlay_control::member::MemberRequest;
use overlay_primitives::diagnostic::{Finding, LABELLED_REMEDY, ProblemCode, Subject};
use tokio::time::sleep;

use super::{
    upstream::{RETRY_BACKOFF, Upstream, UpstreamError},
    views::ViewSync,
};
use crate::machine::SharedMachine;

/// Minimum interval between two reports of this node's position.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Sends the signed positions to the leader whenever a manager offers a state that lacks one. If the
/// leader confirms that its state is outdated, also sends all eviction notices.
pub(crate) async fn prove_position(
    machine: Arc<SharedMachine>,
    upstream: Arc<Upstream>,
    views: Arc<ViewSync>,
) {
    loop {
        views.update_rejected.notified().await;
        let view = machine.view();
        if let Err(UpstreamError::Rejected(_)) = send_positions(&upstream, &view).await {
            let evicted = view.evicted_nodes().collect();
            send_notices(&upstream, &view, evicted).await;
        }
        sleep(REPORT_INTERVAL).await;
    }
}

/// Sends the notices of evicted nodes to the leader for as long as the managers list those nodes.
pub(crate) async fn prove_evictions(machine: Arc<SharedMachine>, upstream: Arc<Upstream>) {
    let (mut views, mut backoff) = (machine.subscribe_views(), RETRY_BACKOFF);
    loop {
        let view = views.borrow_and_update().clone();
        let excluded: Vec<_> = view.excluded_nodes().map(|it| it.0).collect();
        if excluded.is_empty() {
            backoff.reset();
            if views.changed().await.is_err() {
                return;
            }
        } else {
            send_notices(&upstream, &view, excluded).await;
            sleep(backoff.next_delay()).await;
        }
    }
}

/// Sends each manager's position, because the leader ignores a signer that it does not know.
async fn send_positions(upstream: &Upstream, view: &ClusterView) -> Result<(), UpstreamError> {
    for position in view.signed_positions() {
        send(upstream, Evidence::Position(position)).await?;
    }
    Ok(())
}

async fn send_notices(upstream: &Upstream, view: &ClusterView, nodes: Vec<NodeId>) {
    for batch in nodes.chunks(Evidence::MAX_EVICTIONS) {
        let notices = Vec::from_iter(batch.iter().filter_map(|it| view.eviction_notice(it)));
        if send(upstream, Evidence::Evictions(notices)).await.is_err() {
            return;
        }
    }
}

async fn send(upstream: &Upstream, evidence: Evidence) -> Result<(), UpstreamError> {
    let result = upstream.request(MemberRequest::Prove(evidence)).await;
    if let Err(error) = &result {
        tracing::debug!(%error, "the managers returned an error for this node's evidence");
    }
    result.map(drop)
}

/// Returns a finding for each evicted node that the managers list as a member.
pub(crate) fn findings(view: &ClusterView) -> Vec<Finding> {
    let findings = view.excluded_nodes().map(|(node, name)| {
        let text = format_args!(
            "the managers list node {name} as a member, but this node has seen its eviction and \
             does not accept it{LABELLED_REMEDY}run `overlay node rm --force {node}` on a manager"
        );
        Finding::new(ProblemCode::EVICTION_LOST, text).with_subjects([Subject::node(&name)])
    });
    findings.collect()
}
