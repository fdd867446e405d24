//! Keeps this host's node running: retries a failed start, and restarts the node when the host's IP
//! address changes.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use overlay_cluster::{member::Contact, replicated::command::Command};
use overlay_node::{NodeMachine, relocation::RelocationDetector};
use overlay_primitives::{diagnostic::Message, time::Instant};
use overlay_runtime::NodeRuntime;
use tokio::time::sleep;

use super::{
    current_node::HostState, drop_history::DROP_SAMPLE_INTERVAL, host_addresses,
    lifecycle::NodeLifecycle, status::StatusReporter,
};

/// Interval between the supervisor's checks of the node and of the host's addresses.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl NodeLifecycle {
    /// Spawns the task that supervises the node until the agent stops.
    pub(super) fn spawn_supervisor(self: &Arc<Self>, status: Arc<StatusReporter>) {
        let lifecycle = Arc::downgrade(self);
        tokio::spawn(async move {
            let started = std::time::Instant::now();
            let mut relocation = RelocationDetector::default();
            let mut sampled = None;
            loop {
                sleep(POLL_INTERVAL).await;
                let Some(lifecycle) = lifecycle.upgrade() else {
                    return;
                };
                match lifecycle.current.state() {
                    HostState::Stopped => return,
                    HostState::NotMember | HostState::Restarting(_) => {}
                    HostState::Failed(_) => lifecycle.retry_failed_start().await,
                    HostState::Running(runtime) => {
                        let now = Instant::from_start(started.elapsed());
                        lifecycle
                            .handle_address_change(runtime, &mut relocation, now)
                            .await;
                        if sampled.is_none_or(|at| now.since(at) >= DROP_SAMPLE_INTERVAL) {
                            sampled = Some(now);
                            // Building the status also records a sample in the drop history.
                            let _status = status.status().await;
                        }
                    }
                }
            }
        });
    }

    async fn retry_failed_start(&self) {
        let _guard = self.membership_lock.lock().await;
        if let HostState::Failed(previous_error) = self.current.state() {
            self.try_resume(&previous_error).await;
        }
    }

    async fn try_resume(&self, previous_error: &str) {
        match self.resume().await {
            Ok(()) => tracing::info!("node started"),
            Err(error) => {
                let error = error.to_string();
                if error != previous_error {
                    tracing::error!(%error, "failed to start this host as a node of its cluster");
                }
                self.current.set_state(HostState::Failed(error));
            }
        }
    }

    /// Reports a change of this host's address to the managers. Once they have recorded the change,
    /// restarts the node on the new address. The restart also generates the new keys that the new
    /// address requires.
    async fn handle_address_change(
        &self,
        runtime: Arc<NodeRuntime>,
        relocation: &mut RelocationDetector,
        now: Instant,
    ) {
        let view = runtime.view();
        let Some(own) = view.peers.get(&view.node) else {
            return;
        };
        let private = runtime.read(NodeMachine::private_address);
        let current =
            private.map_or_else(|| own.contact.clone(), |it| at_address(&own.contact, it));
        let host = match host_addresses::read_for_contact(&view, &current).await {
            Ok(host) => host,
            Err(error) => {
                tracing::debug!(%error, "failed to read this host's addresses");
                return;
            }
        };
        let (bound, desired) = runtime.listen_addresses;
        let desired = desired.unwrap_or_else(|| self.listen_address(current.control));
        let needs_rebind =
            bound.is_some_and(|at| at != desired) && host.all.contains_key(&desired.ip());
        if addresses_differ(&runtime.contact, &own.contact) || needs_rebind {
            return self.restart_node(runtime, &own.contact).await;
        }
        let moved = relocation.poll(&view.node, &current, &host, now);
        let is_translated =
            private.is_none() && desired.ip().is_unspecified() && !relocation.has_seen(&current);
        let Some(contact) = moved.filter(|_| !is_translated) else {
            if relocation.is_settled() {
                runtime.set_address_problem(None);
            }
            return;
        };
        let (old, new) = (current.control.ip(), contact.control.ip());
        // A running member in another site can have the same private address, and must keep it.
        let is_shared = runtime.read(|machine| {
            let others = machine
                .up_nodes()
                .iter()
                .filter_map(|it| view.peers.get(it));
            let mut addresses = others.flat_map(|peer| peer.contact.addresses());
            machine.spans_sites() && addresses.any(|it| it == new)
        });
        let mut contact = contact;
        if private.is_some() || is_shared {
            let listed = match private {
                Some(_) => own.contact.clone(),
                None => own.contact.to_placeholder(&view.node),
            };
            if let Err(error) = (self.files()).save_private_address(listed.control, contact.control)
            {
                return runtime.set_address_problem(Some(Message::from_display(&error)));
            }
            if listed == own.contact {
                tracing::info!("this host's private address changed to {new}");
                return self.restart_node(runtime, &contact).await;
            }
            contact = listed;
        }
        let renew = Command::SetContact {
            node: view.node,
            contact,
        };
        match runtime.upstream.propose(renew).await {
            Ok(_) => {
                tracing::info!(
                    "this host's address changed from {old} to {new}; the managers recorded the \
                     change"
                );
                runtime.set_address_problem(None);
                let _ignored = runtime.pull_view().await;
            }
            Err(error) => runtime.set_address_problem(Some(Message::from_display(&format_args!(
                "this host's address changed from {old} to {new}, but the managers have not \
                 recorded the change: {error}"
            )))),
        }
    }

    async fn restart_node(&self, runtime: Arc<NodeRuntime>, contact: &Contact) {
        let _guard = self.membership_lock.lock().await;
        // The node may have left the cluster or restarted while this task waited for the lock.
        if !matches!(self.current.state(), HostState::Running(now) if Arc::ptr_eq(&now, &runtime)) {
            return;
        }
        let at = contact.control;
        tracing::info!("restarting this node on address {at}");
        self.resolvers.stop_resolvers().await;
        runtime.stop().await;
        // The node's sockets stay open until the last reference to `runtime` is dropped.
        drop(runtime);
        self.current
            .set_state(HostState::Restarting("the host's address changed"));
        self.try_resume("").await;
    }
}

/// Returns `contact` with `address` as its only address.
fn at_address(contact: &Contact, address: SocketAddr) -> Contact {
    Contact {
        vteps: [address.ip()].into_iter().collect(),
        control: address,
        software: contact.software.clone(),
    }
}

/// Compares the VTEPs and control addresses of two contacts, ignoring the software version.
fn addresses_differ(before: &Contact, now: &Contact) -> bool {
    (before.vteps, before.control) != (now.vteps, now.control)
}
