//! Gets addresses for this node: from the managers, or from a node that can do without. Returns those that this node does
//! not need, and gives some up to nodes that ask. What is due is decided in [`overlay_core::endpoint::attach`].

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use overlay_core::{
    cluster::id::NodeId,
    endpoint::attach::{
        EndpointError,
        leases::{PROPAGATION_DELAY, view_reflects_outcome},
    },
    network::blocks::AddressReleaseRequest,
    node::{
        NodeAttachError, NodeMachine,
        address_search::{AddressSearch, SearchStep},
    },
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        view::ViewVersion,
    },
};
use rand::rngs::ThreadRng;
use tokio::{
    sync::Mutex as AsyncMutex,
    time::{sleep, timeout},
};

use super::{
    clock::Backoff,
    error::AttachError,
    machine::SharedMachine,
    role::RoleController,
    stop_signal::StopSignal,
    upstream::{Upstream, UpstreamError},
    views::ViewSync,
};

/// Log target. Users filter on this name, so it does not follow the module path.
const LOG: &str = "overlay_agent::daemon::node::leasing";

/// How long the search for one address may go on.
const ADDRESS_SEARCH_TIMEOUT: Duration = Duration::from_secs(25);
/// How long another node may take to give up an address.
const YIELD_TIMEOUT: Duration = Duration::from_secs(8);
/// The time between two looks at whether an address can be given up.
const YIELD_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two looks at what this node leases.
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The pauses after the managers have refused a change of the leases, or did not answer.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Acquires and releases this node's address blocks.
pub(super) struct AddressLeaser {
    machine: Arc<SharedMachine>,
    upstream: Arc<Upstream>,
    views: Arc<ViewSync>,
    role: Arc<RoleController>,
    stop: StopSignal,
    /// Held while a task asks for a lease, so that only one does at a time.
    lease_lock: AsyncMutex<()>,
}

impl AddressLeaser {
    pub fn new(
        machine: Arc<SharedMachine>,
        upstream: Arc<Upstream>,
        views: Arc<ViewSync>,
        role: Arc<RoleController>,
        stop: StopSignal,
    ) -> Self {
        Self {
            machine,
            upstream,
            views,
            role,
            stop,
            lease_lock: AsyncMutex::default(),
        }
    }

    /// Runs `attempt` until it has the addresses that it needs. Its second argument is whether it may take addresses that were
    /// released a moment ago. Also returns the number of the data plane that has its result.
    pub(super) async fn allocate_with_lease<T>(
        &self,
        attempt: impl Fn(
            &mut NodeMachine,
            bool,
            overlay_core::time::Instant,
            &mut ThreadRng,
        ) -> Result<T, NodeAttachError>,
    ) -> Result<(T, u64), AttachError> {
        let try_allocate = |skip_cooldown| {
            // A later data plane, which another task caused meanwhile, includes this one.
            let result = self
                .machine
                .with(|machine, now, rng| attempt(machine, skip_cooldown, now, rng));
            (result, self.machine.desired_attempt())
        };
        match try_allocate(false) {
            (Ok(found), apply_attempt) => return Ok((found, apply_attempt)),
            (Err(NodeAttachError::Endpoint(EndpointError::LeaseNeeded { .. })), _) => {}
            (Err(error), _) => return Err(error.into()),
        }
        // Nobody waits for managers that are known to be away.
        if self.role.has_lost_managers()
            && let (Ok(found), apply_attempt) = try_allocate(true)
        {
            return Ok((found, apply_attempt));
        }
        // One task at a time asks for a lease, because the next may find room in it.
        let _guard = self.lease_lock.lock().await;
        let started = Instant::now();
        let mut search = AddressSearch::default();
        let mut last_error = None;
        loop {
            let version = self.machine.view().version;
            let (reason, command) = match try_allocate(search.reuse_quarantined) {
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
            let error = match self.upstream.propose((*command).clone()).await {
                Ok(_) if self.wait_for_newer_view(version).await => continue,
                Ok(_) => return Err(AttachError::LeaseNotReceived(reason)),
                Err(error) => error,
            };
            let step = match error.command_error() {
                Some(LogCommandError::Block(refusal)) => self
                    .machine
                    .look(|machine| search.on_lease_rejected(machine, &command, refusal)),
                // The view shows whether there is a lease. A command that is proposed twice is in the log once.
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
                    // Without the managers it is the last resort, too, to give an own address again at once.
                    if let (Ok(found), apply_attempt) = try_allocate(true) {
                        return Ok((found, apply_attempt));
                    }
                    return Err(AttachError::Lease { reason, error });
                }
            }
            last_error = Some(error);
        }
    }

    /// Asks another node to return an address; whether it has.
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
                tracing::debug!(target: LOG, %node, %error, "failed to get an address from another node");
                false
            }
            Err(_) => false,
        }
    }

    /// Whether a view newer than `version` comes soon.
    async fn wait_for_newer_view(&self, version: ViewVersion) -> bool {
        self.views.comes(|view| view.version > version).await
    }

    /// Whether the kernel has let go of every endpoint that was detached.
    fn is_kernel_in_sync(&self) -> bool {
        self.machine.outcome().attempt >= self.machine.desired_attempt()
    }

    /// Proposes a change of this node's leases, and returns when the node has seen it.
    async fn propose_lease_change(
        &self,
        command: &Command,
    ) -> Result<CommandOutcome, UpstreamError> {
        let outcome = self.upstream.propose(command.clone()).await?;
        self.views
            .comes(|view| view_reflects_outcome(view, command, &outcome))
            .await;
        Ok(outcome)
    }

    /// Returns and leases what is due.
    pub(super) async fn maintain_leases(self: Arc<Self>) {
        let mut backoff = RETRY_BACKOFF;
        loop {
            sleep(LEASE_POLL_INTERVAL).await;
            if self.apply_lease_changes().await {
                backoff.reset();
            } else {
                sleep(backoff.next_delay()).await;
            }
        }
    }

    /// Leases at once the blocks that are due. Unlike returning one, that need not wait for the kernel.
    pub async fn lease_ahead(&self) -> Result<(), UpstreamError> {
        let _guard = self.lease_lock.lock().await;
        for _family in 0..2 {
            if let Some(command @ Command::LeaseBlock { .. }) = self
                .machine
                .with(|machine, now, _| machine.next_lease_command(now))
            {
                self.propose_lease_change(&command).await?;
            }
        }
        Ok(())
    }

    /// Whether all changes that are due were made.
    async fn apply_lease_changes(&self) -> bool {
        let _guard = self.lease_lock.lock().await;
        while self.is_kernel_in_sync()
            && let Some(command) = self
                .machine
                .with(|machine, now, _| machine.next_lease_command(now))
        {
            if let Err(error) = self.propose_lease_change(&command).await {
                tracing::debug!(target: LOG, %error, ?command, "failed to update the address block leases");
                return false;
            }
        }
        true
    }

    /// Returns an address to the managers, because another node asks for it; whether there was one.
    pub async fn yield_address(&self, request: AddressReleaseRequest) -> bool {
        let started = Instant::now();
        let mut split = true;
        while started.elapsed() < YIELD_TIMEOUT && !self.stop.is_stopped() {
            let command = match self.is_kernel_in_sync() {
                true => self
                    .machine
                    .with(|machine, now, _| machine.yield_address(&request, split, now)),
                false => None,
            };
            let Some(command) = command else {
                // An address that was released a moment ago is free when all have heard of it.
                let soon = self.machine.clock.now() + PROPAGATION_DELAY;
                if !self
                    .machine
                    .look(|machine| machine.can_yield_address(&request, split, soon))
                {
                    return false;
                }
                sleep(YIELD_POLL_INTERVAL).await;
                continue;
            };
            match self.propose_lease_change(&command).await {
                // The managers leave some blocks whole, such as those of a drained node.
                Ok(CommandOutcome::Leased { blocks }) => {
                    split = matches!(command, Command::ClaimBlock { block, .. } if blocks.contains(&block));
                }
                Ok(_) => return true,
                Err(error) => {
                    tracing::debug!(target: LOG, %error, "failed to release an address that another node requested");
                    return false;
                }
            }
        }
        false
    }
}
