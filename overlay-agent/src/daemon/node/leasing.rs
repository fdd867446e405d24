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

/// How long the search for one address may go on.
const SEARCH: Duration = Duration::from_secs(25);
/// How long another node may take to give up an address.
const ASK: Duration = Duration::from_secs(8);
/// The time between two looks at whether an address can be given up.
const AGAIN: Duration = Duration::from_millis(250);
/// The time between two looks at what this node leases.
const LOOK: Duration = Duration::from_secs(5);
/// The pauses after the managers have refused a change of the leases, or did not answer.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Acquires and releases this node's address blocks.
pub(super) struct AddressLeaser {
    machine: Arc<SharedMachine>,
    upstream: Arc<Upstream>,
    views: Arc<ViewSync>,
    role: Arc<RoleController>,
    stop: StopSignal,
    /// Held while a task asks for a lease, so that only one does at a time.
    leasing: AsyncMutex<()>,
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
            leasing: AsyncMutex::default(),
        }
    }

    /// Runs `attempt` until it has the addresses that it needs. Its second argument is whether it may take addresses that were
    /// released a moment ago. Also returns the number of the data plane that has its result.
    pub(super) async fn find_address<T>(
        &self,
        attempt: impl Fn(
            &mut NodeMachine,
            bool,
            overlay_core::time::Instant,
            &mut ThreadRng,
        ) -> Result<T, NodeAttachError>,
    ) -> Result<(T, u64), AttachError> {
        let try_it = |rested| {
            // A later data plane, which another task caused meanwhile, includes this one.
            let done = self
                .machine
                .with(|member, now, rng| attempt(member, rested, now, rng));
            (done, self.machine.wanted())
        };
        match try_it(false) {
            (Ok(found), wanted) => return Ok((found, wanted)),
            (Err(NodeAttachError::Endpoint(EndpointError::LeaseNeeded { .. })), _) => {}
            (Err(error), _) => return Err(error.into()),
        }
        // Nobody waits for managers that are known to be away.
        if self.role.is_abandoned()
            && let (Ok(found), wanted) = try_it(true)
        {
            return Ok((found, wanted));
        }
        // One task at a time asks for a lease, because the next may find room in it.
        let _one = self.leasing.lock().await;
        let begun = Instant::now();
        let mut search = AddressSearch::default();
        let mut refused = None;
        loop {
            let version = self.machine.view().version;
            let (reason, command) = match try_it(search.reuse_quarantined) {
                (Ok(found), wanted) => return Ok((found, wanted)),
                (
                    Err(NodeAttachError::Endpoint(EndpointError::LeaseNeeded { reason, command })),
                    _,
                ) => (reason, command),
                (Err(error), _) => return Err(error.into()),
            };
            if begun.elapsed() > SEARCH {
                return Err(match refused {
                    Some(error) => AttachError::Lease { reason, error },
                    None => AttachError::Unseen(reason),
                });
            }
            let error = match self.upstream.propose((*command).clone()).await {
                Ok(_) if self.newer_view(version).await => continue,
                Ok(_) => return Err(AttachError::Unseen(reason)),
                Err(error) => error,
            };
            let step = match error.refusal() {
                Some(LogCommandError::Block(refusal)) => self
                    .machine
                    .look(|member| search.on_lease_rejected(member, &command, refusal)),
                // The view shows whether there is a lease. A command that is proposed twice is in the log once.
                _ => SearchStep::WaitForView,
            };
            match step {
                SearchStep::Retry => {}
                SearchStep::WaitForView if self.newer_view(version).await => {}
                SearchStep::QueryNode { node, at, request } => {
                    let given = self.ask(node, at, request).await;
                    search.on_response(node, given);
                }
                SearchStep::WaitForView | SearchStep::Exhausted => {
                    // Without the managers it is the last resort, too, to give an own address again at once.
                    if let (Ok(found), wanted) = try_it(true) {
                        return Ok((found, wanted));
                    }
                    return Err(AttachError::Lease { reason, error });
                }
            }
            refused = Some(error);
        }
    }

    /// Asks another node to return an address; whether it has.
    async fn ask(&self, node: NodeId, at: SocketAddr, request: AddressReleaseRequest) -> bool {
        let asked = async {
            let mut connection = self.upstream.client().connect(at, node).await?;
            connection.request_address(request).await
        };
        match timeout(ASK, asked).await {
            Ok(Ok(())) => true,
            Ok(Err(error)) => {
                tracing::debug!(%node, %error, "failed to get an address from another node");
                false
            }
            Err(_) => false,
        }
    }

    /// Whether a view newer than `version` comes soon.
    async fn newer_view(&self, version: ViewVersion) -> bool {
        self.views.comes(|view| view.version > version).await
    }

    /// Whether the kernel has let go of every endpoint that was detached.
    fn has_let_go(&self) -> bool {
        self.machine.outcome().attempt >= self.machine.wanted()
    }

    /// Proposes a change of this node's leases, and returns when the node has seen it.
    async fn change(&self, command: &Command) -> Result<CommandOutcome, UpstreamError> {
        let outcome = self.upstream.propose(command.clone()).await?;
        self.views
            .comes(|view| view_reflects_outcome(view, command, &outcome))
            .await;
        Ok(outcome)
    }

    /// Returns and leases what is due.
    pub(super) async fn keep_leases(self: Arc<Self>) {
        let mut retry = RETRY;
        loop {
            sleep(LOOK).await;
            if self.change_leases().await {
                retry.succeeded();
            } else {
                sleep(retry.failed()).await;
            }
        }
    }

    /// Leases at once the blocks that are due. Unlike returning one, that need not wait for the kernel.
    pub async fn lease_ahead(&self) -> Result<(), UpstreamError> {
        let _one = self.leasing.lock().await;
        for _family in 0..2 {
            if let Some(command @ Command::LeaseBlock { .. }) = self
                .machine
                .with(|member, now, _| member.next_lease_command(now))
            {
                self.change(&command).await?;
            }
        }
        Ok(())
    }

    /// Whether all changes that are due were made.
    async fn change_leases(&self) -> bool {
        let _one = self.leasing.lock().await;
        while self.has_let_go()
            && let Some(command) = self
                .machine
                .with(|member, now, _| member.next_lease_command(now))
        {
            if let Err(error) = self.change(&command).await {
                tracing::debug!(%error, ?command, "failed to update the address block leases");
                return false;
            }
        }
        true
    }

    /// Returns an address to the managers, because another node asks for it; whether there was one.
    pub async fn give_up(&self, request: AddressReleaseRequest) -> bool {
        let begun = Instant::now();
        let mut split = true;
        while begun.elapsed() < ASK && !self.stop.is_stopped() {
            let command = match self.has_let_go() {
                true => self
                    .machine
                    .with(|member, now, _| member.yield_address(&request, split, now)),
                false => None,
            };
            let Some(command) = command else {
                // An address that was released a moment ago is free when all have heard of it.
                let soon = self.machine.clock.now() + PROPAGATION_DELAY;
                if !self
                    .machine
                    .look(|member| member.can_yield_address(&request, split, soon))
                {
                    return false;
                }
                sleep(AGAIN).await;
                continue;
            };
            match self.change(&command).await {
                // The managers leave some blocks whole, such as those of a drained node.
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
