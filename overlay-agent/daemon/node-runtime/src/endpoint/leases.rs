//! Manages this node's leases on IP address blocks.
//!
//! The node leases blocks from the managers, and can request addresses that another node has leased
//! but does not use. It releases unneeded blocks, and yields addresses to other nodes on request.
//! [`overlay_endpoint::attach`] decides which changes to make.

mod assigned;
mod liveness;

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use overlay_api::{Subject, status::Problem};
use overlay_cluster::{
    id::NodeId,
    network::blocks::{AddressReleaseRequest, BlockError},
    network::pool::PoolError,
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        view::{ClusterView, ViewVersion},
    },
};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::{
    assigned::{all_members_accept_unleased, lease_holder, may_skip_lease},
    attach::{
        Allocation, EndpointError,
        leases::{PROPAGATION_DELAY, view_reflects_outcome},
    },
};
use overlay_environment::ticks::until_tick;
use overlay_node::{
    NodeAttachError, NodeMachine,
    address_search::{AddressSearch, SearchStep},
};
use overlay_primitives::{
    address::family::Family,
    diagnostic::{Message, ProblemCode},
};
use overlay_transport::random::KernelRng;
use tokio::{
    sync::Mutex as AsyncMutex,
    time::{Instant, sleep, timeout},
};

use self::assigned::HANDOVER_TIMEOUT;
use crate::{
    clock::Backoff,
    cluster::{
        role::RoleController,
        upstream::{Upstream, UpstreamError},
        views::ViewSync,
    },
    error::AttachError,
    machine::SharedMachine,
    status::reporter::Reporter,
    stop_signal::StopSignal,
};

/// Maximum time to spend on obtaining a lease for one address allocation.
const ADDRESS_SEARCH_TIMEOUT: Duration = Duration::from_secs(25);
/// Maximum time for a node to release an address that another node has requested.
const YIELD_TIMEOUT: Duration = Duration::from_secs(8);
/// Interval between checks of whether a requested address can be released yet.
const YIELD_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between checks for address blocks to lease or release.
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Time without a manager's response after which no lease change is proposed. With several managers
/// behind a dead link, the problem is reported only after a block has become surplus.
const MANAGER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Backoff after the managers reject a lease change or do not respond.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Describes a rejected claim of an address in use, if a key rotation will release that address.
fn describe_delayed_claim(command: &Command, error: &UpstreamError) -> Option<Message> {
    let (
        Command::ClaimBlock { block, .. },
        LogCommandError::Block(BlockError::Closing { epoch, .. }),
    ) = (command, error.command_error()?)
    else {
        return None;
    };
    let message = Message::from(format!(
        "other nodes ignore this node's address {}, because the removal of a node blocks that \
         address until key epoch {epoch} is retired",
        block.addr()
    ));
    Some(message.with_remedy("run `overlay keys rotate --wait` on a manager"))
}

/// Whether `command` claims an address that all other nodes accept without a lease.
fn is_optional_claim(view: &ClusterView, command: &Command) -> bool {
    matches!(command, Command::ClaimBlock { network, node, .. } if may_skip_lease(view, node, *network))
        && all_members_accept_unleased(view)
}

/// Acquires and releases this node's address blocks.
pub struct AddressLeaser {
    machine: Arc<SharedMachine>,
    upstream: Arc<Upstream>,
    views: Arc<ViewSync>,
    role: Arc<RoleController>,
    reporter: Arc<Reporter>,
    stop: StopSignal,
    /// Serializes this node's lease requests.
    lease_lock: AsyncMutex<()>,
}

impl AddressLeaser {
    pub(crate) fn new(
        machine: Arc<SharedMachine>,
        upstream: Arc<Upstream>,
        views: Arc<ViewSync>,
        role: Arc<RoleController>,
        reporter: Arc<Reporter>,
        stop: StopSignal,
    ) -> Self {
        Self {
            machine,
            upstream,
            views,
            role,
            reporter,
            stop,
            lease_lock: AsyncMutex::default(),
        }
    }

    /// Withdraws the report of a shortage, because `network` has had a free address.
    pub(crate) fn end_shortage(&self, network: &str) {
        let code = &ProblemCode::NETWORK_ADDRESSES_EXHAUSTED;
        self.reporter
            .failures
            .lock()
            .end_failures(code, Some(network));
    }

    /// Records the result of an allocation in `network`, so that a lasting shortage fails the status.
    pub(crate) fn record_result<T>(&self, network: &str, result: &Result<T, AttachError>) {
        let code = ProblemCode::NETWORK_ADDRESSES_EXHAUSTED;
        match result {
            Ok(_) => self.end_shortage(network),
            Err(AttachError::Lease {
                reason: PoolError::Empty { .. },
                error,
            }) => {
                let text = format_args!(
                    "this node keeps finding no free address in network {network}: {error}"
                );
                let problem = Problem::of(code, text).with_subjects([Subject::network(network)]);
                let now = self.machine.clock.now();
                self.reporter
                    .failures
                    .lock()
                    .record_failure(network, problem, now);
            }
            Err(_) => {}
        }
    }

    /// Calls `attempt` until it can allocate its addresses, leasing address blocks as needed.
    ///
    /// If `is_assigned` is set, `attempt` may do without a lease when none is available. Returns the
    /// result of `attempt`, and the number of the reconciler pass that applies the change to the
    /// kernel.
    pub(crate) async fn allocate_with_lease<T>(
        &self,
        is_assigned: bool,
        attempt: impl Fn(
            &mut NodeMachine,
            Allocation,
            overlay_primitives::time::Instant,
            &mut KernelRng,
        ) -> Result<T, NodeAttachError>,
    ) -> Result<(T, u64), AttachError> {
        let try_allocate = |allocation| {
            // Another task may change the desired state before `desired_attempt` is read. That is
            // harmless, because a later attempt includes this change too.
            let result = self
                .machine
                .update(|machine, now, rng| attempt(machine, allocation, now, rng));
            (result, self.machine.desired_attempt())
        };
        match try_allocate(Allocation::Free) {
            (Ok(found), apply_attempt) => return Ok((found, apply_attempt)),
            (Err(NodeAttachError::Endpoint(EndpointError::LeaseNeeded { .. })), _) => {}
            (Err(error), _) => return Err(error.into()),
        }
        // If the managers are known to be unreachable, reuse a recently released address instead of
        // waiting for them.
        if self.role.has_lost_managers()
            && let (Ok(found), apply_attempt) = try_allocate(Allocation::Quarantined)
        {
            return Ok((found, apply_attempt));
        }
        // Request one lease at a time, because the new block may also satisfy the waiting tasks.
        // An assigned address needs its own lease, and must not wait for a request that hangs.
        let _guard = match is_assigned {
            true => None,
            false => Some(self.lease_lock.lock().await),
        };
        let started = Instant::now();
        let mut search = AddressSearch::default();
        let mut last_error = None;
        loop {
            let version = self.machine.view().version;
            let allocation = Allocation::leased(search.reuse_quarantined);
            let (reason, command) = match try_allocate(allocation) {
                (Ok(found), apply_attempt) => return Ok((found, apply_attempt)),
                (
                    Err(NodeAttachError::Endpoint(EndpointError::LeaseNeeded { reason, command })),
                    _,
                ) => (reason, command),
                (Err(error), _) => return Err(error.into()),
            };
            if started.elapsed() > ADDRESS_SEARCH_TIMEOUT {
                return Err(match last_error {
                    Some(error) => AttachError::Lease { reason, error },
                    None => AttachError::LeaseNotReceived(reason),
                });
            }
            let proposed = match is_assigned {
                true => self.propose_briefly((*command).clone()).await,
                false => self.upstream.propose((*command).clone()).await,
            };
            let error = match proposed {
                Ok(_) if self.wait_for_newer_view(version).await => continue,
                Ok(_) => return Err(AttachError::LeaseNotReceived(reason)),
                Err(error) => error,
            };
            if is_assigned && self.is_lease_unavailable(&error) {
                let deadline = Instant::now() + HANDOVER_TIMEOUT;
                while Instant::now() < deadline {
                    match try_allocate(Allocation::Unleased) {
                        (Ok(found), apply_attempt) => return Ok((found, apply_attempt)),
                        (Err(NodeAttachError::Endpoint(EndpointError::LeaseNeeded { .. })), _) => {}
                        (Err(error), _) => return Err(error.into()),
                    }
                    sleep(YIELD_POLL_INTERVAL).await;
                }
                return Err(AttachError::Lease { reason, error });
            }
            let step = match error.command_error() {
                Some(LogCommandError::Block(rejection)) => self
                    .machine
                    .read(|machine| search.on_lease_rejected(machine, &command, rejection)),
                // The outcome may be unknown, so check the view for the lease. Retrying is safe,
                // because a repeated command takes effect only once.
                _ => SearchStep::WaitForView,
            };
            match step {
                SearchStep::Retry => {}
                SearchStep::WaitForView if self.wait_for_newer_view(version).await => {}
                SearchStep::QueryNode { node, at, request } => {
                    let yielded = self.request_address_from(node, at, request).await;
                    search.on_response(node, yielded);
                }
                SearchStep::WaitForView | SearchStep::Exhausted => {
                    // As a last resort, reuse one of this node's recently released addresses
                    // without waiting for its cooldown.
                    if let (Ok(found), apply_attempt) = try_allocate(Allocation::Quarantined) {
                        return Ok((found, apply_attempt));
                    }
                    return Err(AttachError::Lease { reason, error });
                }
            }
            last_error = Some(error);
        }
    }

    /// Asks the node that has leased `address` to release it. That node declines if it uses the
    /// address. Returns whether the address is free afterwards.
    pub async fn reclaim(&self, network: Vni, address: IpAddr) -> bool {
        let view = self.machine.view();
        let Some(holder) = lease_holder(&view, network, address) else {
            return true;
        };
        let request = AddressReleaseRequest {
            network,
            family: Family::from_address(address),
            address: Some(address),
        };
        if holder == view.node {
            self.yield_address(request).await
        } else if let Some(at) = view.peers.get(&holder).map(|it| it.contact.control) {
            self.request_address_from(holder, at, request).await
        } else {
            false
        }
    }

    /// Asks `node` to release an address to the managers. Returns whether `node` released one.
    async fn request_address_from(
        &self,
        node: NodeId,
        at: SocketAddr,
        request: AddressReleaseRequest,
    ) -> bool {
        let exchange = async {
            let mut connection = self.upstream.client().connect(at, node).await?;
            connection.request_address(request).await
        };
        match timeout(YIELD_TIMEOUT, exchange).await {
            Ok(Ok(())) => true,
            Ok(Err(error)) => {
                tracing::debug!(%node, %error, "failed to get an address from another node");
                false
            }
            Err(_) => false,
        }
    }

    /// Waits a few seconds for a view that is newer than `version`. Returns whether one arrived.
    async fn wait_for_newer_view(&self, version: ViewVersion) -> bool {
        self.views
            .wait_for_view(|view| view.version > version)
            .await
    }

    /// Returns whether the reconciler has applied the latest desired state, so that no detached
    /// endpoint still uses its address.
    fn is_kernel_in_sync(&self) -> bool {
        self.machine.outcome().attempt >= self.machine.desired_attempt()
    }

    /// Proposes a change to this node's leases, and waits briefly for the local view to reflect it.
    async fn propose_lease_change(
        &self,
        command: &Command,
    ) -> Result<CommandOutcome, UpstreamError> {
        let outcome = self.upstream.propose(command.clone()).await?;
        self.views
            .wait_for_view(|view| view_reflects_outcome(view, command, &outcome))
            .await;
        Ok(outcome)
    }

    /// Runs the periodic work on leases until the task is cancelled.
    pub(crate) async fn maintain_leases(self: Arc<Self>) {
        tokio::join!(
            self.maintain_blocks(),
            self.take_over_leases(),
            self.detect_absences()
        );
    }

    /// Whether the managers have responded recently.
    fn has_managers(&self) -> bool {
        !self.role.has_lost_managers()
            && self.views.time_without_response() < MANAGER_RESPONSE_TIMEOUT
    }

    /// Periodically leases and releases address blocks as the state machine requires.
    async fn maintain_blocks(&self) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            sleep(until_tick(LEASE_POLL_INTERVAL)).await;
            if self.apply_lease_changes().await {
                backoff.reset();
            } else {
                sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Immediately leases the next address block of each IP family, if one is needed. Unlike
    /// releasing a block, leasing does not have to wait for the kernel.
    pub async fn lease_ahead(&self) -> Result<(), UpstreamError> {
        let _guard = self.lease_lock.lock().await;
        for _family in 0..2 {
            if let Some(command @ Command::LeaseBlock { .. }) = self
                .machine
                .update(|machine, now, _| machine.addresses().next_lease_command(now))
            {
                self.propose_lease_change(&command).await?;
            }
        }
        Ok(())
    }

    /// Proposes the pending lease changes while the kernel is in sync. Returns `false` if a
    /// proposal failed and the caller should back off.
    ///
    /// Nothing is proposed without the managers. A block is unusable from the start of its return,
    /// so a node that is cut off would be left without addresses.
    async fn apply_lease_changes(&self) -> bool {
        let _guard = self.lease_lock.lock().await;
        while self.is_kernel_in_sync() && self.has_managers() {
            let report = |it| {
                self.reporter
                    .set_problem(ProblemCode::ENDPOINT_ADDRESS_UNLEASED, it)
            };
            let Some(command) = self
                .machine
                .update(|it, now, _| it.addresses().next_lease_command(now))
            else {
                report(None);
                break;
            };
            if let Err(error) = self.propose_lease_change(&command).await {
                tracing::debug!(%error, ?command, "failed to update the address block leases");
                let problem = describe_delayed_claim(&command, &error);
                let is_delayed = problem.is_some();
                report(problem.filter(|_| !is_optional_claim(&self.machine.view(), &command)));
                return is_delayed;
            }
        }
        true
    }

    /// Releases an unused address to the managers at another node's request. Returns whether an
    /// address was released.
    pub async fn yield_address(&self, request: AddressReleaseRequest) -> bool {
        let started = Instant::now();
        let mut split = true;
        while started.elapsed() < YIELD_TIMEOUT && !self.stop.is_stopped() {
            let command = match self.is_kernel_in_sync() {
                true => self.machine.update(|machine, now, _| {
                    machine.addresses().yield_address(&request, split, now)
                }),
                false => None,
            };
            let Some(command) = command else {
                // Keep waiting only if an address will be free within `PROPAGATION_DELAY`, the time
                // that its release needs to reach all nodes.
                let soon = self.machine.clock.now() + PROPAGATION_DELAY;
                if !self
                    .machine
                    .read(|machine| machine.endpoints().can_yield_address(&request, split, soon))
                {
                    return false;
                }
                sleep(YIELD_POLL_INTERVAL).await;
                continue;
            };
            match self.propose_lease_change(&command).await {
                // The managers decline to split some blocks, such as those of a drained node.
                Ok(CommandOutcome::Leased { blocks }) => {
                    split = matches!(command, Command::ClaimBlock { block, .. } if blocks.contains(&block));
                }
                Ok(_) => return true,
                Err(error) => {
                    tracing::debug!(%error, "failed to release an address that another node requested");
                    return false;
                }
            }
        }
        false
    }
}
