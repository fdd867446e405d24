//! Fetches the secrets of key epochs from the managers, from other members or from this node's
//! sealed copies, and sends the managers this node's key rotation progress reports (digests).

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use overlay_cluster::{
    id::{EpochName, NodeId},
    key::sealed::SealedSecrets,
    replicated::{history::EpochStatementError, shared_secrets::SharedSecrets},
};
use overlay_primitives::diagnostic::{Message, ProblemCode};
use overlay_transport::control::client::ClientError;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    action_queues::ActionQueues,
    clock::Backoff,
    cluster::{
        upstream::{EVICTED_RETRY_DELAY, RETRY_BACKOFF, Upstream, UpstreamError},
        views::ViewSync,
    },
    machine::SharedMachine,
    node_files::StateWriter,
    status::reporter::Reporter,
};

/// Time after which a node also asks other members. It does not wait for the managers' requests to
/// fail, because connections over a dead link fail only at their timeout.
const MEMBER_DELAY: Duration = Duration::from_secs(2);
/// Interval between the requests of one round, so that the first response usually saves the others.
const MEMBER_REQUEST_INTERVAL: Duration = Duration::from_millis(150);
/// Time limit for a request to a member, including the connection.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
/// Backoff between two rounds of requests to members.
const MEMBER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));

/// Fetches the epoch secrets that the state machine lacks. Retries until they arrive or their epochs
/// have been retired.
pub(crate) async fn pull_secrets(
    machine: Arc<SharedMachine>,
    upstream: Arc<Upstream>,
    queues: Arc<ActionQueues>,
    reporter: Arc<Reporter>,
    writer: Arc<StateWriter>,
) {
    loop {
        let search = SecretSearch::new(&machine, &upstream);
        if search.missing().is_empty() {
            reporter.set_problem(ProblemCode::EPOCH_SECRETS_UNAVAILABLE, None);
            queues.secrets_requested.notified().await;
            continue;
        }
        tokio::select! {
            () = search.fetch_from_managers() => {}
            () = search.fetch_from_members(&reporter, &writer) => {}
        }
        queues.secrets_changed.notify_one();
    }
}

/// Asks the members that use a later epoch for that epoch, while no manager can send this node a
/// current view.
pub(crate) async fn follow_later_epochs(
    machine: Arc<SharedMachine>,
    upstream: Arc<Upstream>,
    views: Arc<ViewSync>,
    reporter: Arc<Reporter>,
) {
    loop {
        sleep(MEMBER_DELAY).await;
        let is_stale = (views.polls.lock().stale_reason(machine.clock.now())).is_some();
        // A reverted manager can sign later epochs of a history that this node rejects.
        if !is_stale
            || machine.is_evicted()
            || reporter
                .problem_message(&ProblemCode::MANAGER_STATE_OUTDATED)
                .is_some()
        {
            continue;
        }
        let (search, sealed) = (
            SecretSearch::new(&machine, &upstream),
            SealedSecrets::default(),
        );
        let members = machine.read(|it| it.keys().members_ahead(it.view()));
        let queries = members
            .iter()
            .map(|it| search.query_member(*it, &sealed, Duration::ZERO));
        let mut queries = FuturesUnordered::from_iter(queries);
        while let Some(response) = queries.next().await {
            if let Some((node, shared)) = response
                && let Err(error) = machine.adopt_shared_epochs(&node, &shared)
            {
                tracing::warn!(%node, %error, "cannot follow a member to its later key epoch; start a manager");
            }
        }
    }
}

/// Two concurrent ways to obtain secrets. Each one completes when no secret is missing.
struct SecretSearch<'a> {
    machine: &'a SharedMachine,
    upstream: &'a Upstream,
    /// The reason why the last request to the managers failed.
    manager_error: Mutex<Option<Message>>,
}

impl<'a> SecretSearch<'a> {
    fn new(machine: &'a SharedMachine, upstream: &'a Upstream) -> Self {
        Self {
            machine,
            upstream,
            manager_error: Mutex::default(),
        }
    }

    fn missing(&self) -> Vec<EpochName> {
        self.machine
            .read(|machine| machine.keys().missing_secrets())
    }

    async fn fetch_from_managers(&self) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            let requested = self.missing();
            if requested.is_empty() {
                return;
            }
            match self.upstream.pull_secrets(requested.clone()).await {
                Ok(received) => {
                    *self.manager_error.lock() = None;
                    for (name, secrets) in received {
                        let result = self.machine.update(|machine, now, rng| {
                            machine.handle_secrets(name, secrets, now, rng)
                        });
                        if let Err(error) = result {
                            tracing::warn!(%name, %error, "rejected the secrets received for an epoch");
                        }
                    }
                }
                Err(UpstreamError::Removed(reason)) => {
                    self.machine.on_eviction(reason);
                    sleep(EVICTED_RETRY_DELAY).await;
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to fetch the epoch secrets; retrying");
                    *self.manager_error.lock() = Some(Message::from_display(&error));
                }
            }
            let is_pending = self.missing().iter().any(|it| requested.contains(it));
            if is_pending {
                sleep(backoff.next_delay()).await;
            } else {
                backoff.reset();
            }
        }
    }

    async fn fetch_from_members(&self, reporter: &Reporter, writer: &Arc<StateWriter>) {
        let (started, mut backoff) = (Instant::now(), MEMBER_BACKOFF);
        let mut round = 0;
        sleep(MEMBER_DELAY).await;
        let sealed = writer.read_sealed_secrets().await;
        while !self.missing().is_empty() {
            let sources = self
                .machine
                .read(|machine| machine.reachability().secret_sources(round));
            let responses = self.run_round(&sources, &sealed).await;
            let mut refusal = None;
            for (node, shared) in &responses {
                if let Err(error) = self.machine.adopt_shared_epochs(node, shared) {
                    refusal = Some(error);
                }
            }
            let Some(epoch) = self.missing().first().copied() else {
                return;
            };
            let error = self.manager_error.lock().clone();
            let delay = ProblemCode::EPOCH_SECRETS_UNAVAILABLE.kind().delay;
            if error.is_some() || started.elapsed() >= delay {
                let problem =
                    describe_missing(epoch, sources.len(), responses.len(), refusal, error);
                reporter.set_problem(ProblemCode::EPOCH_SECRETS_UNAVAILABLE, Some(problem));
            }
            round += 1;
            sleep(backoff.next_delay()).await;
        }
    }

    /// Asks `sources` until no secret is missing, and returns their responses.
    async fn run_round(
        &self,
        sources: &[(NodeId, SocketAddr)],
        sealed: &SealedSecrets,
    ) -> Vec<(NodeId, SharedSecrets)> {
        let mut requests = FuturesUnordered::new();
        let mut delay = Duration::ZERO;
        for source in sources {
            requests.push(self.query_member(*source, sealed, delay));
            delay += MEMBER_REQUEST_INTERVAL;
        }
        let mut responses = Vec::new();
        while let Some(response) = requests.next().await {
            responses.extend(response);
            if self.missing().is_empty() {
                break;
            }
        }
        responses
    }

    /// After `delay`, takes the missing secrets from a member, or unseals them with its key. A
    /// rejection never counts as an eviction, because only a manager may report one.
    async fn query_member(
        &self,
        (node, address): (NodeId, SocketAddr),
        sealed: &SealedSecrets,
        delay: Duration,
    ) -> Option<(NodeId, SharedSecrets)> {
        sleep(delay).await;
        let exchange = async {
            let mut connection = self.upstream.client().connect(address, node).await?;
            let shared = connection.pull_shared_secrets().await?;
            self.machine
                .update(|machine, now, rng| machine.accept_shared_secrets(&shared, now, rng));
            for epoch in self.missing() {
                // A holder that was rolled back to release 0.7 closes the connection.
                if let Some(request) = sealed.request(epoch, &node)
                    && let Ok(Some(key)) = connection.pull_unseal_key(request).await
                {
                    self.machine.update(|machine, now, rng| {
                        machine.unseal_secrets(sealed, (epoch, &node), &key, now, rng);
                    });
                }
            }
            Ok::<_, ClientError>(shared)
        };
        match timeout(MEMBER_TIMEOUT, Box::pin(exchange)).await.ok()? {
            Ok(shared) => Some((node, shared)),
            Err(error) => {
                tracing::debug!(%node, %error, "failed to fetch the epoch secrets from a member");
                None
            }
        }
    }
}

/// Describes a round in which none of the `asked` members supplied the secrets of `epoch`.
/// `refusal` is the reason why this node has not moved to a later epoch.
fn describe_missing(
    epoch: EpochName,
    asked: usize,
    responded: usize,
    refusal: Option<EpochStatementError>,
    manager_error: Option<Message>,
) -> Message {
    let later = refusal.map(|it| format!("; a member offers a later epoch, but {it}"));
    let later = later.unwrap_or_default();
    let managers = manager_error.as_ref();
    let managers = managers.map_or("no manager has responded", Message::description);
    Message::from_display(&format_args!(
        "no reachable node has the secret of key epoch {epoch}, so this node cannot create \
         encryption keys for that epoch ({responded} of {asked} queried members responded{later}; \
         {managers})"
    ))
}

/// Sends each new key rotation digest to a manager, and retries until the digest is accepted or
/// superseded.
pub(crate) async fn report_digests(upstream: Arc<Upstream>, queues: Arc<ActionQueues>) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_secret_report_explains_why_a_later_epoch_is_refused() {
        let epoch = EpochName {
            incarnation: 0,
            number: 3,
            hash: [0; 8],
        };
        let refusal = Some(EpochStatementError::UnknownSigner);
        let message = describe_missing(epoch, 2, 1, refusal, None);
        let expected = "1 of 2 queried members responded; a member offers a later epoch, but no \
                        manager that this node knows has signed that epoch";
        assert!(message.description().contains(expected), "{message}");
    }
}
