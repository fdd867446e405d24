//! Keeps this host's node running: retries a failed start, and restarts the node when the host's IP
//! address or its uplink changes.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use overlay_cluster::{id::NodeId, member::Contact, replicated::command::Command};
use overlay_environment::ticks::until_tick;
use overlay_kernel::rtnl::Handle;
use overlay_node::{
    RouteInput,
    failover::{FailoverDetector, needs_evidence},
    relocation::{NodeLocation, RelocationDetector},
    route_changes::RouteChangeDetector,
};
use overlay_node_runtime::{NodeRuntime, UpstreamError};
use overlay_primitives::{diagnostic::Message, time::Instant};
use tokio::time::{error::Elapsed, sleep, timeout};

use super::{
    clone_check::{CloneEvidence, find_node_key},
    current_node::HostState,
    default_route,
    host_reader::HostReader,
    lifecycle::NodeLifecycle,
};
use crate::agent::status::{StatusReporter, drop_history::DROP_SAMPLE_INTERVAL};

/// Interval between the supervisor's checks of the node and of the host's addresses.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the managers may take to record a new address, before the node moves without them.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of a request to the managers that is limited to [`PROPOSAL_TIMEOUT`].
type ManagerResult = Result<Result<(), UpstreamError>, Elapsed>;

/// The supervisor's memory of the host's addresses and routes.
#[derive(Default)]
struct HostHistory {
    reader: HostReader,
    relocation: RelocationDetector,
    failover: FailoverDetector,
    routes: RouteChangeDetector,
    /// The lost address at which a probe has found this node's key. If the node still runs after the
    /// next check, that address is forwarded to this host.
    forwarded: Option<SocketAddr>,
    /// Whether the managers have left the last proposal of an address undecided.
    is_undecided: bool,
}

impl NodeLifecycle {
    /// Spawns the task that supervises the node until the agent stops.
    pub(crate) fn spawn_supervisor(self: &Arc<Self>, status: Arc<StatusReporter>) {
        let lifecycle = Arc::downgrade(self);
        tokio::spawn(async move {
            if let Some(lifecycle) = lifecycle.upgrade() {
                lifecycle.finish_interrupted_leave().await;
            }
            let started = tokio::time::Instant::now();
            let mut history = HostHistory::default();
            let mut sampled = None;
            loop {
                sleep(until_tick(POLL_INTERVAL)).await;
                let Some(lifecycle) = lifecycle.upgrade() else {
                    return;
                };
                match lifecycle.current.state() {
                    HostState::Stopped => return,
                    HostState::NotMember => history.forwarded = None,
                    HostState::Restarting(_) => {}
                    HostState::Failed(_) => lifecycle.retry_failed_start().await,
                    HostState::Running(runtime) => {
                        let now = Instant::from_start(started.elapsed());
                        lifecycle.follow_host(runtime, &mut history, now).await;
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

    async fn try_resume(&self, previous_error: &Message) {
        let handover = self.handover.lock().take();
        let resumed = self.resume_with(handover.as_ref()).await;
        match resumed {
            Ok(()) => tracing::info!("node started"),
            Err(error) => {
                *self.handover.lock() = handover;
                let error = Message::from_display(&error);
                if error != *previous_error {
                    tracing::error!(%error, "failed to start this host as a node of its cluster");
                }
                self.current.set_state(HostState::Failed(error));
            }
        }
    }

    /// Reports a change of this host's address to the managers, and restarts the node on a new
    /// address or uplink. The restart also generates the new keys that a new address requires.
    async fn follow_host(
        &self,
        runtime: Arc<NodeRuntime>,
        history: &mut HostHistory,
        now: Instant,
    ) {
        let view = runtime.view();
        let Some(own) = view.peers.get(&view.node) else {
            return;
        };
        let (private, uplink) = runtime.read(|it| {
            (
                it.reachability().private_address(),
                it.reachability().uplink(),
            )
        });
        let routes = runtime.upstream.client().dialer.routes().clone();
        let (bound, stored_listen) = runtime.listen_addresses;
        let listed = &own.contact;
        let listen =
            stored_listen.unwrap_or_else(|| self.listen_address(private.unwrap_or(listed.control)));
        let location = NodeLocation {
            node: view.node,
            listed,
            private,
            listens_on_all: listen.ip().is_unspecified(),
            crosses_nat: routes.crosses_nat(),
        };
        let (current, is_placeholder) = (
            listed.running_at(private),
            listed.is_placeholder(&view.node),
        );
        if addresses_differ(&runtime.contact, listed) {
            let private = private.filter(|_| is_placeholder);
            return self.restart_node(runtime, listed, private, None).await;
        }
        let families = if is_placeholder { &current } else { listed };
        let vtep = current.vteps.iter().next();
        let (host, route) = match (history.reader.read(&view, &routes.routes, families, vtep)).await
        {
            Ok(reading) => reading,
            Err(error) => {
                tracing::debug!(%error, "failed to read this host's addresses");
                return;
            }
        };
        if bound.is_some_and(|at| at != listen) && host.all.contains_key(&listen.ip()) {
            return self.restart_node(runtime, listed, private, uplink).await;
        }
        let Some(vtep) = vtep else {
            return;
        };
        let routes_changed = history.routes.poll(&host, route);
        if routes_changed {
            tracing::debug!(?route, "this host's routes have changed");
            runtime
                .update(|it, now, rng| it.update_routes(RouteInput::HostRoutesChanged, now, rng));
        }

        let spans_sites = runtime.read(|it| it.reachability().spans_sites());
        let is_shared = |address: IpAddr| {
            let others = view.peers.iter().filter(|(node, _)| **node != view.node);
            let mut addresses = others.flat_map(|(_, peer)| peer.contact.addresses());
            spans_sites && addresses.any(|it| it == address)
        };
        let relocation = history.relocation.poll(&location, &host, is_shared, now);
        // A clone that is cut off must not send a proposal if its connectivity returns just after the
        // probe, so a repeated proposal first requires a response from a manager.
        let is_repeated =
            std::mem::take(&mut history.is_undecided) && relocation.proposal.is_some();
        let reached = match is_repeated {
            true => reach_managers(&runtime).await,
            false => Ok(Ok(())),
        };
        let mut lost = location.lost_addresses(&host);
        history.forwarded.take_if(|it| !lost.contains(it));
        lost.retain(|it| Some(*it) != history.forwarded);
        let is_moving = relocation.proposal.is_some() || relocation.private != private;
        // A clone that listens on all addresses never moves, but gets routes when it gets an address.
        if (is_moving || routes_changed)
            && let Some(address) = find_node_key(view.node, &lost).await
        {
            history.forwarded = Some(address);
            *self.current.clone_evidence.lock() = CloneEvidence::Suspected;
            return self.restart_node(runtime, listed, private, uplink).await;
        }
        match relocation.proposal {
            Some(contact) => {
                if propose_contact(&runtime, view.node, contact, reached).await {
                    return;
                }
                history.is_undecided = true;
            }
            None => runtime.set_address_problem(None),
        }
        if relocation.private != private {
            return (self.restart_node(runtime, listed, relocation.private, None)).await;
        }

        let next = (history.failover).poll(vtep, uplink, &host, route, location.crosses_nat, now);
        if next == uplink || self.is_restricted(stored_listen) {
            return;
        }
        if needs_evidence(vtep, uplink.filter(|it| host.all.contains_key(it)), next)
            && let Some(route) = route
        {
            let evidence = runtime.read(|machine| machine.reachability().failover_evidence(vtep));
            let Ok(handle) = Handle::open() else {
                return;
            };
            if !default_route::is_dead_end(&handle, vtep, route.device, &evidence).await {
                return;
            }
        }
        self.restart_node(runtime, listed, private, next).await;
    }

    /// Stores the host's own address if it differs from `listed`, and the address of its second
    /// uplink. Then restarts the node with these addresses.
    async fn restart_node(
        &self,
        runtime: Arc<NodeRuntime>,
        listed: &Contact,
        private: Option<SocketAddr>,
        uplink: Option<IpAddr>,
    ) {
        let _guard = self.membership_lock.lock().await;
        // The node may have left the cluster or restarted while this task waited for the lock.
        if !matches!(self.current.state(), HostState::Running(now) if Arc::ptr_eq(&now, &runtime)) {
            return;
        }
        let files = self.files();
        let saved = match private {
            Some(private) => files.save_private_address(listed.control, private),
            None => files.remove_private_address(),
        };
        if let Err(error) = saved.and_then(|()| files.save_uplink(uplink)) {
            return runtime.set_address_problem(Some(Message::from_display(&error)));
        }
        let at = private.unwrap_or(listed.control);
        let uplink = uplink.map(tracing::field::display);
        tracing::info!(uplink, "restarting this node on address {at}");
        let drained = self.current.drain_requests().await;
        self.current
            .set_state(HostState::Restarting("the host's address changed"));
        drop(drained);
        self.resolvers.stop_resolvers(&runtime).await;
        let handover = runtime.stop_for_restart().await;
        *self.handover.lock() = Some(handover);
        tracing::debug!("the node has stopped");
        // The node's sockets stay open until the last reference to `runtime` is dropped.
        drop(runtime);
        self.try_resume(&Message::default()).await;
    }
}

async fn reach_managers(runtime: &NodeRuntime) -> ManagerResult {
    let pulling = runtime.upstream.pull_view(Some(runtime.view().version));
    let pulled = timeout(PROPOSAL_TIMEOUT, pulling).await;
    pulled.map(|result| result.map(drop))
}

/// Requests that the member list has `contact` for `node`, unless `reached` is a failure. Returns
/// whether the managers have decided on the request.
async fn propose_contact(
    runtime: &NodeRuntime,
    node: NodeId,
    contact: Contact,
    reached: ManagerResult,
) -> bool {
    let (old, new) = (runtime.contact.control.ip(), contact.control.ip());
    let proposing = (runtime.upstream).propose(Command::SetContact { node, contact });
    let result = match reached {
        Ok(Ok(())) => (timeout(PROPOSAL_TIMEOUT, proposing).await).map(|it| it.map(drop)),
        failed => failed,
    };
    let (is_decided, error) = match result {
        Ok(Ok(())) => {
            tracing::info!(
                "this host's address changed from {old} to {new}; the managers recorded the change"
            );
            runtime.set_address_problem(None);
            let _ignored = runtime.pull_view().await;
            return true;
        }
        Ok(Err(error @ (UpstreamError::Rejected(_) | UpstreamError::Removed(_)))) => {
            (true, Message::from_display(&error))
        }
        Ok(Err(error)) => (false, Message::from_display(&error)),
        Err(_) => (
            false,
            format!("no response within {PROPOSAL_TIMEOUT:?}").into(),
        ),
    };
    runtime.set_address_problem(Some(Message::from_display(&format_args!(
        "this host's address changed from {old} to {new}, but the managers have not recorded the \
         change: {error}"
    ))));
    is_decided
}

/// Compares the VTEPs and control addresses of two contacts, ignoring the software version.
fn addresses_differ(before: &Contact, now: &Contact) -> bool {
    (before.vteps, before.control) != (now.vteps, now.control)
}
