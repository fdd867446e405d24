//! The requests to the managers that key rotation needs.

use std::sync::Arc;

use overlay_core::{
    control::secrets::MAX_EPOCHS,
    diagnostic::{Message, ProblemCode},
};
use tokio::time::sleep;

use super::{
    action_queues::ActionQueues,
    machine::SharedMachine,
    reporter::Reporter,
    upstream::{PUT_OUT, RETRY, Upstream, UpstreamError},
};

/// Fetches epoch secrets from the managers, and reports this node's key digest to them.
pub(super) struct KeySync {
    machine: Arc<SharedMachine>,
    upstream: Arc<Upstream>,
    queues: Arc<ActionQueues>,
    reporter: Arc<Reporter>,
}

impl KeySync {
    pub fn new(
        machine: Arc<SharedMachine>,
        upstream: Arc<Upstream>,
        queues: Arc<ActionQueues>,
        reporter: Arc<Reporter>,
    ) -> Self {
        Self {
            machine,
            upstream,
            queues,
            reporter,
        }
    }

    /// Pulls the requested secrets until the managers give them or they are not needed any more.
    pub(super) async fn pull_secrets(self: Arc<Self>) {
        let mut retry = RETRY;
        loop {
            let wanted: Vec<_> = {
                let kept = self.machine.view().epochs.live.clone();
                let mut pending = self.queues.pending();
                // The view may not contain the newest epoch yet; the rotation asks for its secrets
                // again.
                let newest = kept.iter().max().copied();
                pending.secrets.retain(|name| {
                    kept.contains(name) || newest.is_none_or(|newest| *name > newest)
                });
                pending
                    .secrets
                    .iter()
                    .rev()
                    .take(MAX_EPOCHS)
                    .copied()
                    .collect()
            };
            if wanted.is_empty() {
                retry.succeeded();
                self.reporter
                    .problem(ProblemCode::EPOCH_SECRETS_UNAVAILABLE, None);
                self.queues.secrets_wanted.notified().await;
                continue;
            }
            match self.upstream.pull_secrets(wanted.clone()).await {
                Ok(given) => {
                    for (name, secrets) in given {
                        self.queues.pending().secrets.remove(&name);
                        let taken = self.machine.with(|member, now, rng| {
                            member.handle_secrets(name, secrets, now, rng)
                        });
                        if let Err(error) = taken {
                            tracing::warn!(%name, %error, "rejected the secrets received for an epoch");
                        }
                    }
                    let left = wanted
                        .iter()
                        .any(|name| self.queues.pending().secrets.contains(name));
                    if !left {
                        retry.succeeded();
                        continue;
                    }
                }
                Err(UpstreamError::Removed(reason)) => {
                    self.machine.removed_from_cluster(reason);
                    sleep(PUT_OUT).await;
                    continue;
                }
                Err(error) => {
                    if retry.failures() > 2 {
                        self.reporter.problem(
                            ProblemCode::EPOCH_SECRETS_UNAVAILABLE,
                            Some(Message::from_display(&error)),
                        );
                    }
                    tracing::debug!(%error, "failed to fetch the epoch secrets; retrying");
                }
            }
            sleep(retry.failed()).await;
        }
    }

    /// Reports the newest digest to a manager.
    pub(super) async fn report(self: Arc<Self>) {
        let mut retry = RETRY;
        loop {
            let Some(digest) = self.queues.pending().report.clone() else {
                self.queues.report_wanted.notified().await;
                continue;
            };
            match self.upstream.report(digest.clone()).await {
                Ok(()) => {
                    retry.succeeded();
                    let mut pending = self.queues.pending();
                    if pending.report.as_ref() == Some(&digest) {
                        pending.report = None;
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to report the key digest to the managers; retrying");
                    sleep(retry.failed()).await;
                }
            }
        }
    }
}
