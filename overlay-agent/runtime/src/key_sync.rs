//! Fetches the secrets of key epochs from the managers, and sends them this node's key rotation
//! progress reports (digests).

use std::sync::Arc;

use overlay_control::secrets::MAX_EPOCHS;
use overlay_primitives::diagnostic::{Message, ProblemCode};
use tokio::time::sleep;

use super::{
    action_queues::ActionQueues,
    machine::SharedMachine,
    reporter::Reporter,
    upstream::{EVICTED_RETRY_DELAY, RETRY_BACKOFF, Upstream, UpstreamError},
};

/// Fetches the epoch secrets that the state machine requests. Retries until they arrive or
/// their epochs have been retired.
pub(super) async fn pull_secrets(
    machine: Arc<SharedMachine>,
    upstream: Arc<Upstream>,
    queues: Arc<ActionQueues>,
    reporter: Arc<Reporter>,
) {
    let mut backoff = RETRY_BACKOFF;
    loop {
        let requested: Vec<_> = {
            let live = machine.view().epochs.live.clone();
            let mut pending = queues.pending();
            // Keep requests for epochs that are newer than any live epoch, because the view may
            // lag. Key rotation repeats a request if it still needs the secrets.
            let newest = live.iter().max().copied();
            pending
                .secrets
                .retain(|name| live.contains(name) || newest.is_none_or(|newest| *name > newest));
            pending
                .secrets
                .iter()
                .rev()
                .take(MAX_EPOCHS)
                .copied()
                .collect()
        };
        if requested.is_empty() {
            backoff.reset();
            reporter.set_problem(ProblemCode::EPOCH_SECRETS_UNAVAILABLE, None);
            queues.secrets_requested.notified().await;
            continue;
        }
        match upstream.pull_secrets(requested.clone()).await {
            Ok(received) => {
                for (name, secrets) in received {
                    queues.pending().secrets.remove(&name);
                    let result = machine.update(|machine, now, rng| {
                        machine.handle_secrets(name, secrets, now, rng)
                    });
                    if let Err(error) = result {
                        tracing::warn!(%name, %error, "rejected the secrets received for an epoch");
                    }
                }
                let any_pending = requested
                    .iter()
                    .any(|name| queues.pending().secrets.contains(name));
                if !any_pending {
                    backoff.reset();
                    continue;
                }
            }
            Err(UpstreamError::Removed(reason)) => {
                machine.on_eviction(reason);
                sleep(EVICTED_RETRY_DELAY).await;
                continue;
            }
            Err(error) => {
                if backoff.failures() > 2 {
                    reporter.set_problem(
                        ProblemCode::EPOCH_SECRETS_UNAVAILABLE,
                        Some(Message::from_display(&error)),
                    );
                }
                tracing::debug!(%error, "failed to fetch the epoch secrets; retrying");
            }
        }
        sleep(backoff.next_delay()).await;
    }
}

/// Sends each new key rotation digest to a manager, and retries until the digest is accepted or
/// superseded.
pub(super) async fn report_digests(upstream: Arc<Upstream>, queues: Arc<ActionQueues>) {
    let mut backoff = RETRY_BACKOFF;
    loop {
        let Some(digest) = queues.pending().digest.clone() else {
            queues.report_requested.notified().await;
            continue;
        };
        match upstream.report(digest.clone()).await {
            Ok(()) => {
                backoff.reset();
                let mut pending = queues.pending();
                if pending.digest.as_ref() == Some(&digest) {
                    pending.digest = None;
                }
            }
            Err(error) => {
                tracing::debug!(%error, "failed to report the key digest to the managers; retrying");
                sleep(backoff.next_delay()).await;
            }
        }
    }
}
