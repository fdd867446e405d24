//! The tasks of a running node. Each ends when the node stops, and every wait has a limit.

use std::{sync::Arc, time::Duration};

use overlay_core::{
    cluster::{id::NodeId, names::SoftwareVersion},
    control::secrets::MAX_EPOCHS,
    diagnostic::{Message, ProblemCode},
    node::unheard::AT_ONCE,
    replicated::command::Command,
};
use rand::RngExt as _;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    Node,
    calls::{Call, Turn},
    clock::Backoff,
    upstream::UpstreamError,
};
use crate::daemon::control::client::{ClientError, Connection};

/// How long after a change the view may be written to disk.
const KEEP_VIEW: Duration = Duration::from_secs(1);
/// How many peers to ask for missed records at the start.
const ASKED: usize = 3;
/// How many peers are called at a time.
const WORKERS: usize = 16;
/// The most messages in one anti-entropy exchange.
const EXCHANGE: usize = 64;
/// How long one anti-entropy exchange may take.
const EXCHANGE_TIME: Duration = Duration::from_secs(60);
/// The shortest time between two pulls that hints in gossip cause, because a hint may be false.
const HINTS: Duration = Duration::from_millis(500);
/// The time between two looks at the nodes that gossip calls down.
const UNHEARD: Duration = Duration::from_secs(1);
/// The time between two searches for unused connections.
const TIDY: Duration = Duration::from_secs(5);

/// The pauses between attempts to reach the managers.
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
/// The pause after the managers have removed this node. A node that left may join again with the
/// same key.
const PUT_OUT: Duration = Duration::from_secs(60);

impl Node {
    pub(super) fn start_tasks(self: &Arc<Self>) {
        self.ask_around();
        self.tasks().spawn(self.clone().gossip());
        self.spawn(self.clone().follow_view());
        self.spawn(self.clone().follow_hints());
        self.spawn(self.clone().pull_secrets());
        self.spawn(self.clone().report());
        self.spawn(self.clone().tell_release());
        self.spawn(self.clone().keep());
        self.spawn(self.clone().tidy());
        self.spawn(self.clone().keep_leases());
        self.spawn(self.clone().probe());
        self.spawn(self.clone().probe_backends());
        self.spawn(self.clone().tell_backends());
        self.spawn(self.clone().call_unheard());
        self.spawn(self.clone().tell_drops());
        for _ in 0..WORKERS {
            self.spawn(self.clone().call_peers());
        }
    }

    /// Asks a few peers for the records since the last start. It uses their own connections, which need
    /// no secret of an epoch.
    fn ask_around(&self) {
        let view = self.view();
        let others = view.peers.iter().filter(|(id, _)| **id != view.node);
        let mut others: Vec<_> = others
            .map(|(id, peer)| (*id, peer.contact.control))
            .collect();
        if others.is_empty() {
            return;
        }
        let first = rand::rng().random_range(0..others.len());
        others.rotate_left(first);
        for (peer, address) in others.into_iter().take(ASKED) {
            // These are the first calls, so the queue has room.
            let _dropped = self.calls.push(peer, address, Call::Sync);
        }
    }

    /// Requests each change of the view as soon as there is one.
    async fn follow_view(self: Arc<Self>) {
        let mut retry = RETRY;
        loop {
            let have = self.view.borrow().version;
            let update = self.upstream.watch_view(have).await;
            match self.updated(update).await {
                Ok(()) => {
                    retry.succeeded();
                    self.problem(ProblemCode::MANAGERS_UNREACHABLE, None);
                }
                Err(UpstreamError::Removed(_)) => sleep(PUT_OUT).await,
                Err(error) => {
                    // A few failures are no problem yet, because managers restart and others
                    // answer.
                    if retry.failures() > 2 {
                        self.problem(ProblemCode::MANAGERS_UNREACHABLE, Some(Message::of(&error)));
                    }
                    tracing::debug!(%error, "failed to watch for cluster state updates");
                    self.seek_managers();
                    sleep(retry.failed()).await;
                }
            }
        }
    }

    /// Pulls the view when gossip hints at a newer one.
    async fn follow_hints(self: Arc<Self>) {
        loop {
            self.pull_wanted.notified().await;
            if let Err(error) = self.pull_view().await {
                tracing::debug!(%error, "failed to fetch the cluster state");
            }
            sleep(HINTS).await;
        }
    }

    /// Pulls the requested secrets until the managers give them or they are not needed any more.
    async fn pull_secrets(self: Arc<Self>) {
        let mut retry = RETRY;
        loop {
            let wanted: Vec<_> = {
                let kept = self.view.borrow().epochs.kept.clone();
                let mut state = self.state();
                // The view may not contain the newest epoch yet; the rotation asks for its secrets
                // again.
                let newest = kept.iter().max().copied();
                state.secrets.retain(|name| {
                    kept.contains(name) || newest.is_none_or(|newest| *name > newest)
                });
                state
                    .secrets
                    .iter()
                    .rev()
                    .take(MAX_EPOCHS)
                    .copied()
                    .collect()
            };
            if wanted.is_empty() {
                retry.succeeded();
                self.problem(ProblemCode::EPOCH_SECRETS_UNAVAILABLE, None);
                self.secrets_wanted.notified().await;
                continue;
            }
            match self.upstream.pull_secrets(wanted.clone()).await {
                Ok(given) => {
                    for (name, secrets) in given {
                        self.state().secrets.remove(&name);
                        let taken =
                            self.with(|member, now, rng| member.secrets(name, secrets, now, rng));
                        if let Err(error) = taken {
                            tracing::warn!(%name, %error, "rejected the secrets received for an epoch");
                        }
                    }
                    let left = wanted
                        .iter()
                        .any(|name| self.state().secrets.contains(name));
                    if !left {
                        retry.succeeded();
                        continue;
                    }
                }
                Err(UpstreamError::Removed(reason)) => {
                    self.removed_from_cluster(reason);
                    sleep(PUT_OUT).await;
                    continue;
                }
                Err(error) => {
                    if retry.failures() > 2 {
                        self.problem(
                            ProblemCode::EPOCH_SECRETS_UNAVAILABLE,
                            Some(Message::of(&error)),
                        );
                    }
                    tracing::debug!(%error, "failed to fetch the epoch secrets; retrying");
                }
            }
            sleep(retry.failed()).await;
        }
    }

    /// Reports the newest digest to a manager.
    async fn report(self: Arc<Self>) {
        let mut retry = RETRY;
        loop {
            let Some(digest) = self.state().report.clone() else {
                self.report_wanted.notified().await;
                continue;
            };
            match self.upstream.report(digest.clone()).await {
                Ok(()) => {
                    retry.succeeded();
                    let mut state = self.state();
                    if state.report.as_ref() == Some(&digest) {
                        state.report = None;
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to report the key digest to the managers; retrying");
                    sleep(retry.failed()).await;
                }
            }
        }
    }

    /// Writes to the log which release this node runs, if it changed.
    async fn tell_release(self: Arc<Self>) {
        let mut views = self.views();
        let mut retry = RETRY;
        loop {
            let own = {
                let view = views.borrow_and_update();
                let own = view.peers.get(&view.node);
                own.map(|peer| (view.node, peer.contact.clone()))
            };
            if let Some((node, mut contact)) = own
                && let Ok(software) = SoftwareVersion::new(env!("CARGO_PKG_VERSION"))
                && contact.software != software
            {
                contact.software = software;
                if let Err(error) = self
                    .upstream
                    .propose(Command::Renew { node, contact })
                    .await
                {
                    tracing::debug!(%error, "failed to report this node's release to the managers; retrying");
                    sleep(retry.failed()).await;
                    continue;
                }
                retry.succeeded();
            }
            if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Writes changes to disk.
    async fn keep(self: Arc<Self>) {
        let mut views = self.views();
        loop {
            tokio::select! {
                changed = views.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    sleep(KEEP_VIEW).await;
                }
                () = self.generation_wanted.notified() => {}
            }
            views.mark_unchanged();
            self.keep_now().await;
        }
    }

    async fn tidy(self: Arc<Self>) {
        loop {
            sleep(TIDY).await;
            let view = self.view();
            self.calls.tidy(|node| view.peers.contains_key(node));
            self.tidy_survey();
        }
    }

    /// Calls nodes over TCP that gossip calls down, to tell a firewall from a lost host.
    async fn call_unheard(self: Arc<Self>) {
        let mut calls = JoinSet::new();
        loop {
            sleep(UNHEARD).await;
            while let Some(ended) = calls.try_join_next() {
                if let Ok((node, answers)) = ended {
                    self.state().unheard.called(node, answers);
                }
            }
            let view = self.view();
            let down: Vec<_> = self.look(|member| member.gossip().membership().down().collect());
            let due = self.state().unheard.due(
                self.clock.now(),
                down,
                view.peers.len(),
                AT_ONCE - calls.len(),
                &mut rand::rng(),
            );
            for node in due {
                let Some(peer) = view.peers.get(&node) else {
                    continue;
                };
                let (client, address) = (self.upstream.client().clone(), peer.contact.control);
                calls.spawn(async move { (node, client.connect(address, node).await.is_ok()) });
            }
        }
    }

    /// Calls one peer after the other.
    async fn call_peers(self: Arc<Self>) {
        loop {
            let turn = self.calls.next().await;
            let peer = turn.peer;
            let (connection, reached) = self.converse(turn).await;
            for call in self.calls.done(peer, connection, reached) {
                if call == Call::Sync {
                    self.end_sync(peer);
                }
            }
        }
    }

    /// Makes the calls to one peer. Returns the connection, and whether the peer answered.
    async fn converse(&self, turn: Turn) -> (Option<Connection>, bool) {
        let Turn {
            peer,
            address,
            calls,
            mut connection,
        } = turn;
        let mut reached = true;
        for call in calls {
            if !reached {
                if call == Call::Sync {
                    self.end_sync(peer);
                }
                continue;
            }
            let mut result = Err(None);
            // The peer may have closed this connection meanwhile.
            if let Some(kept) = connection.take().filter(Connection::is_usable) {
                let mut kept = kept;
                result = self.say(&mut kept, peer, &call).await.map_err(Some);
                if kept.is_usable() {
                    connection = Some(kept);
                }
            }
            if matches!(
                &result,
                Err(None | Some(ClientError::Closed { .. } | ClientError::Frame { .. }))
            ) {
                result = match self.upstream.client().connect(address, peer).await {
                    Ok(mut fresh) => {
                        let said = self.say(&mut fresh, peer, &call).await;
                        connection = Some(fresh);
                        said.map_err(Some)
                    }
                    Err(error) => Err(Some(error)),
                };
            }
            if let Err(error) = result {
                if call == Call::Sync {
                    self.end_sync(peer);
                }
                // A peer that refuses a call was still reached.
                reached = matches!(&error, Some(ClientError::Refused(_)));
                if let Some(error) = error {
                    tracing::debug!(%peer, %error, "a request to a peer failed");
                }
            }
        }
        (connection, reached)
    }

    async fn say(
        &self,
        connection: &mut Connection,
        peer: NodeId,
        call: &Call,
    ) -> Result<(), ClientError> {
        match call {
            Call::Acknowledge(message) => connection.acknowledge(message.clone()).await,
            Call::Sync => match timeout(EXCHANGE_TIME, self.sync_with(connection, peer)).await {
                Ok(exchanged) => exchanged,
                Err(_) => {
                    self.end_sync(peer);
                    Ok(())
                }
            },
        }
    }

    /// Runs one exchange of anti-entropy. After an error the connection is unusable and the exchange
    /// has not ended.
    async fn sync_with(
        &self,
        connection: &mut Connection,
        peer: NodeId,
    ) -> Result<(), ClientError> {
        let (mut sync, mut message) = self.with(|member, _, _| member.start_sync(peer));
        for _ in 0..EXCHANGE {
            let answer = connection.sync(message).await?;
            let next =
                self.with(|member, now, rng| member.continue_sync(&mut sync, &answer, now, rng));
            match next {
                Ok(Some(next)) => message = next,
                Ok(None) => {
                    self.with(|member, now, rng| member.end_sync(peer, Some(sync), now, rng));
                    return Ok(());
                }
                Err(error) => {
                    tracing::debug!(%peer, %error, "gossip state sync with a peer failed");
                    self.end_sync(peer);
                    return Ok(());
                }
            }
        }
        self.end_sync(peer);
        Ok(())
    }
}
