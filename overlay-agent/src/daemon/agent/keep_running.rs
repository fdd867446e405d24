//! Keeps the node of this host running: takes it up when it could not start, and follows the host
//! when its addresses change.

use std::{sync::Arc, time::Duration};

use overlay_core::{
    cluster::member::Contact, diagnostic::Message, node::relocation::RelocationDetector,
    replicated::command::Command, time::Instant,
};
use tokio::time::sleep;

use super::{
    current_node::HostState, drop_history::DROP_SAMPLE_INTERVAL, host_addresses,
    lifecycle::NodeLifecycle, status::StatusReporter,
};
use crate::daemon::node::Node;

/// The time between two looks.
const LOOK: Duration = Duration::from_secs(1);

impl NodeLifecycle {
    /// Looks after the node until the agent stops.
    pub(super) fn keep_running(self: &Arc<Self>, status: Arc<StatusReporter>) {
        let lifecycle = Arc::downgrade(self);
        tokio::spawn(async move {
            let started = std::time::Instant::now();
            let mut relocation = RelocationDetector::default();
            let mut sampled = None;
            loop {
                sleep(LOOK).await;
                let Some(lifecycle) = lifecycle.upgrade() else {
                    return;
                };
                match lifecycle.current.state() {
                    HostState::Stopped => return,
                    HostState::NotMember | HostState::Restarting(_) => {}
                    HostState::Failed(_) => lifecycle.take_up().await,
                    HostState::Running(running) => {
                        let now = Instant::from_start(started.elapsed());
                        lifecycle.follow_host(running, &mut relocation, now).await;
                        if sampled.is_none_or(|at| now.since(at) >= DROP_SAMPLE_INTERVAL) {
                            sampled = Some(now);
                            // Each look samples what was dropped.
                            let _status = status.status().await;
                        }
                    }
                }
            }
        });
    }

    /// Starts a node that could not start before.
    async fn take_up(&self) {
        let _turn = self.changing.lock().await;
        if let HostState::Failed(why) = self.current.state() {
            self.start_again(&why).await;
        }
    }

    async fn start_again(&self, why: &str) {
        match self.go_on().await {
            Ok(()) => tracing::info!("node started"),
            Err(error) => {
                let error = error.to_string();
                if error != why {
                    tracing::error!(%error, "failed to start this host as a node of its cluster");
                }
                self.current.set_state(HostState::Failed(error));
            }
        }
    }

    /// Tells the managers when this host has another address, and starts the node anew at the
    /// address that they have of it. A new start has new keys, which the new addresses need.
    async fn follow_host(
        &self,
        running: Arc<Node>,
        relocation: &mut RelocationDetector,
        now: Instant,
    ) {
        let view = running.view();
        let Some(own) = view.peers.get(&view.node) else {
            return;
        };
        let host = match host_addresses::look(&view).await {
            Ok(host) => host,
            Err(error) => {
                tracing::debug!(%error, "failed to read this host's addresses");
                return;
            }
        };
        let (listens, wanted) = running.listens;
        let wanted = wanted.unwrap_or_else(|| self.listen(own.contact.control));
        let is_beside =
            listens.is_some_and(|at| at != wanted) && host.all.contains_key(&wanted.ip());
        if is_elsewhere(&running.contact, &own.contact) || is_beside {
            return self.start_anew(running, &own.contact).await;
        }
        let moved = relocation.poll(&view.node, &own.contact, &host, now);
        let is_translated = wanted.ip().is_unspecified() && !relocation.has_seen(&own.contact);
        let Some(contact) = moved.filter(|_| !is_translated) else {
            if relocation.is_settled() {
                running.set_misplaced(None);
            }
            return;
        };
        let (old, new) = (own.contact.control.ip(), contact.control.ip());
        let renew = Command::SetContact {
            node: view.node,
            contact,
        };
        match running.upstream.propose(renew).await {
            Ok(_) => {
                tracing::info!(
                    "this host's address changed from {old} to {new}; the managers recorded the \
                     change"
                );
                running.set_misplaced(None);
                let _later = running.pull_view().await;
            }
            Err(error) => running.set_misplaced(Some(Message::from_display(&format_args!(
                "this host's address changed from {old} to {new}, but the managers have not \
                 recorded the change: {error}"
            )))),
        }
    }

    async fn start_anew(&self, running: Arc<Node>, contact: &Contact) {
        let _turn = self.changing.lock().await;
        // It may have left its cluster meanwhile.
        if !matches!(self.current.state(), HostState::Running(now) if Arc::ptr_eq(&now, &running)) {
            return;
        }
        let at = contact.control;
        tracing::info!("restarting this node on address {at}");
        self.resolvers.stop_resolvers().await;
        running.stop().await;
        // Its sockets are open as long as anything has it.
        drop(running);
        self.current
            .set_state(HostState::Restarting("the host's address changed"));
        self.start_again("").await;
    }
}

/// Whether the addresses differ.
fn is_elsewhere(before: &Contact, now: &Contact) -> bool {
    (before.vteps, before.control) != (now.vteps, now.control)
}
