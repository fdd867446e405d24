//! Attaches and detaches endpoints. An endpoint gets a lease of addresses if the node needs one,
//! and is announced once the kernel has it.

use std::{collections::BTreeSet, net::IpAddr, path::Path, sync::Arc, time::Duration};

use overlay_core::{
    address::pool::PoolError,
    cluster::log::names::Labels,
    dataplane::{
        desired::{LocalEndpoint, NetnsRef},
        endpoint_name::host_device_name,
    },
    diagnostic::{Message, REMEDY},
    endpoint::attach::{
        self,
        reservation::{NoReservation, Reservation, ReservationRequest},
    },
    node::{self},
};
use overlay_ebpf::abi::Vni;
use tokio::time::timeout;

use super::{Node, UpstreamError, events::What};
use crate::{
    kernel::{links, rtnl::Handle},
    reconciler::ApplyOutcome,
    state::{StateError, endpoints},
};

/// How long the kernel may take to apply the change.
const KERNEL: Duration = Duration::from_secs(90);

/// Why an endpoint is not attached. Nothing of it remains.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error(transparent)]
    Member(#[from] node::MemberAttachError),
    /// The node needs a block of addresses and could not get one.
    #[error("{reason}; failed to lease an address block from the managers: {error}")]
    Lease {
        reason: PoolError,
        error: UpstreamError,
    },
    /// The managers granted a lease, but this node did not get a view that contains it.
    #[error(
        "{0}; the managers leased an address block to this node, but the update has not \
         arrived{REMEDY}try again"
    )]
    Unseen(PoolError),
    /// The kernel refused the endpoint.
    #[error("the kernel rejected endpoint {name}: {why}")]
    Kernel { name: String, why: Message },
    /// The data path does not answer.
    #[error(
        "endpoint {name} was not created in the kernel within {KERNEL:?}{REMEDY}check `overlay \
         status`"
    )]
    Slow { name: String },
    #[error(transparent)]
    State(#[from] StateError),
    #[error("the agent is shutting down{REMEDY}try again after the agent has restarted")]
    Stopped,
}

/// Why an endpoint is not detached.
#[derive(Debug, thiserror::Error)]
pub enum DetachError {
    #[error(transparent)]
    Member(#[from] node::MemberDetachError),
    #[error(transparent)]
    State(#[from] StateError),
    /// The other nodes have removed the endpoint, but its device is still there.
    #[error(
        "endpoint {name} was not removed from the kernel within {KERNEL:?}{REMEDY}check `overlay \
         status`"
    )]
    Slow { name: String },
}

/// Why an address is still kept.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseError {
    #[error(transparent)]
    None(#[from] NoReservation),
    #[error(transparent)]
    State(#[from] StateError),
}

/// The name of an engine's endpoint until that of its container is known, which is when it is told of. `id` is the engine's
/// short one.
pub fn provisional_name(id: &str) -> String {
    format!("{PROVISIONAL}{id}")
}

const PROVISIONAL: &str = "docker-";

fn is_provisional(name: &str) -> bool {
    let id = name.strip_prefix(PROVISIONAL);
    id.is_some_and(|id| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

fn attached(network: String, endpoint: &LocalEndpoint) -> What {
    What::EndpointAttached {
        network,
        name: endpoint.name.clone(),
        addresses: endpoint.addresses.iter().map(|(ip, _)| *ip).collect(),
    }
}

impl Node {
    /// Attaches an endpoint, and returns when the kernel has it.
    pub async fn attach(
        self: &Arc<Self>,
        request: attach::Request,
    ) -> Result<LocalEndpoint, AttachError> {
        if self.is_stopped() {
            return Err(AttachError::Stopped);
        }
        let network = request.network.clone();
        let (endpoint, attempt) = self
            .find_address(|member, rested, now, rng| {
                member.attach(request.clone(), rested, now, rng)
            })
            .await?;
        let done = match self.keep_endpoints().await {
            Ok(()) => self.wait_for_kernel(&endpoint, attempt).await,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = done {
            let _taken_back =
                self.with(|member, now, rng| member.detach(&network, &endpoint.name, now, rng));
            let _unwritten = self.keep_endpoints().await;
            return Err(error);
        }
        if !is_provisional(&endpoint.name) {
            self.tell(attached(network, &endpoint));
        }
        Ok(endpoint)
    }

    /// Detaches an endpoint, and returns when the kernel has removed it.
    pub async fn detach(
        self: &Arc<Self>,
        network: &str,
        name: &str,
    ) -> Result<LocalEndpoint, DetachError> {
        let endpoint = self.with(|member, now, rng| member.detach(network, name, now, rng))?;
        let attempt = self.wanted();
        if !is_provisional(name) {
            self.tell(What::EndpointDetached {
                network: network.to_owned(),
                name: name.to_owned(),
            });
        }
        self.keep_endpoints().await?;
        self.wait_for(attempt)
            .await
            .ok_or_else(|| DetachError::Slow {
                name: name.to_owned(),
            })?;
        Ok(endpoint)
    }
}

impl Node {
    /// Keeps an address for who names it, and returns when that is on disk.
    pub async fn reserve(
        self: &Arc<Self>,
        request: ReservationRequest,
    ) -> Result<Reservation, AttachError> {
        let before = self.reservations();
        let (kept, _) = self
            .find_address(|member, rested, now, _| {
                Ok(member.reserve(request.clone(), rested, now)?)
            })
            .await?;
        if let Err(error) = self.keep_reservations().await {
            if !before
                .iter()
                .any(|known| (known.vni, known.address) == (kept.vni, kept.address))
            {
                let network = &request.network;
                let _taken_back = self.with(|member, _, _| member.unreserve(network, kept.address));
            }
            return Err(error.into());
        }
        Ok(kept)
    }

    /// Keeps an address no longer.
    pub async fn unreserve(
        self: &Arc<Self>,
        network: &str,
        address: IpAddr,
    ) -> Result<(), ReleaseError> {
        self.with(|member, _, _| member.unreserve(network, address))?;
        Ok(self.keep_reservations().await?)
    }

    /// Reaches an endpoint by another name of its network namespace from now on.
    pub async fn known_by(self: &Arc<Self>, endpoint: &LocalEndpoint, netns: NetnsRef) {
        tracing::info!(endpoint = %endpoint.name, ?netns, "the endpoint's network namespace is now tracked under another name");
        self.moved(endpoint, netns, endpoint.interface.clone())
            .await;
    }
}

/// What container engines change of an endpoint.
impl Node {
    /// The engine has moved the endpoint's interface to another namespace, or is about to take it back from one.
    pub async fn moved(
        self: &Arc<Self>,
        endpoint: &LocalEndpoint,
        netns: NetnsRef,
        interface: String,
    ) {
        self.with(|member, now, rng| {
            member.known_by(endpoint.vni, &endpoint.name, netns, interface, now, rng);
        });
        if let Err(error) = self.keep_endpoints().await {
            tracing::warn!(%error, "failed to store an endpoint's new location; the agent will not find the \
                 endpoint after a restart");
        }
    }

    /// Gives an endpoint another name; whether it has it now.
    pub async fn rename(self: &Arc<Self>, vni: Vni, from: &str, to: &str) -> bool {
        let renamed = self.with(|member, now, rng| member.rename(vni, from, to, now, rng));
        if let Err(error) = self.keep_endpoints().await {
            tracing::warn!(%error, "failed to store an endpoint's new name; the agent will use the old name after a \
                 restart");
        }
        let renamed = renamed.unwrap_or_else(|error| {
            tracing::warn!(%error, endpoint = to, "failed to publish an endpoint's new name to the other nodes");
            true
        });
        let is_named = |known: &LocalEndpoint| (known.vni, known.name.as_str()) == (vni, to);
        if renamed
            && is_provisional(from)
            && let Some(endpoint) = self.endpoints().into_iter().find(is_named)
            && let Some(network) = self.view().networks.get(&vni)
        {
            self.tell(attached(network.name.to_string(), &endpoint));
        }
        renamed
    }

    /// Gives an endpoint these labels instead of those that it had.
    pub async fn relabel(
        self: &Arc<Self>,
        vni: Vni,
        endpoint: &str,
        labels: Labels,
    ) -> Result<(), StateError> {
        let set = self.with(|member, now, rng| member.relabel(vni, endpoint, labels, now, rng));
        if let Err(error) = set {
            tracing::warn!(%error, endpoint, "failed to publish all of an endpoint's labels to the other nodes");
        }
        self.keep_endpoints().await
    }

    /// Gives an endpoint these further names instead of those that it had.
    pub fn set_aliases(&self, vni: Vni, endpoint: &str, names: &BTreeSet<String>) {
        let set = self.with(|member, now, rng| member.set_aliases(vni, endpoint, names, now, rng));
        if let Err(error) = set {
            tracing::warn!(%error, endpoint, "failed to publish all of an endpoint's aliases to the other nodes");
        }
    }
}

/// Forgets endpoints of an earlier agent that were named by a process and are gone from the kernel: their process has
/// ended, and another one may have its number.
pub async fn forget_ended(run: &Path) -> Result<(), StateError> {
    let mut known = endpoints::read(run)?;
    let before = known.len();
    let named = |endpoint: &LocalEndpoint| matches!(endpoint.netns, NetnsRef::Pid(_));
    if !known.iter().any(named) {
        return Ok(());
    }
    let devices = match Handle::open() {
        Ok(handle) => links::all(&handle).await.map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    match devices {
        Ok(devices) => known.retain(|endpoint| {
            let device = host_device_name(endpoint.vni, endpoint.mac);
            !named(endpoint) || devices.contains_key(&device)
        }),
        Err(error) => {
            tracing::warn!(%error, "failed to list network devices; endpoints of exited containers may be restored")
        }
    }
    if known.len() == before {
        return Ok(());
    }
    endpoints::write(run, known.iter())
}

impl Node {
    async fn keep_reservations(self: &Arc<Self>) -> Result<(), StateError> {
        let node = self.clone();
        let kept = tokio::task::spawn_blocking(move || node.write_reservations()).await;
        kept.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to store the address reservations");
            Ok(())
        })
    }

    /// Writes the endpoints to disk for the next agent.
    async fn keep_endpoints(self: &Arc<Self>) -> Result<(), StateError> {
        let number = {
            let mut state = self.state();
            state.endpoints += 1;
            state.endpoints
        };
        let list = self.endpoints();
        let node = self.clone();
        let kept = tokio::task::spawn_blocking(move || {
            node.files.networks_of(&list, &node.view())?;
            node.files.endpoints(number, &list)
        });
        kept.await.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to store the endpoints");
            Ok(())
        })
    }

    /// Waits until the kernel has what is wanted now.
    pub async fn applied(&self) {
        self.wait_for(self.wanted()).await;
    }

    /// Waits for the outcome of an attempt. A node that stops has none.
    async fn wait_for(&self, attempt: u64) -> Option<Arc<ApplyOutcome>> {
        let mut outcomes = self.outcomes();
        let wait = timeout(
            KERNEL,
            outcomes.wait_for(|outcome| outcome.attempt >= attempt),
        );
        tokio::select! {
            biased;
            outcome = wait => Some(outcome.ok()?.ok()?.clone()),
            () = self.stopped() => None,
        }
    }

    async fn wait_for_kernel(
        &self,
        endpoint: &LocalEndpoint,
        attempt: u64,
    ) -> Result<(), AttachError> {
        let name = || endpoint.name.clone();
        let outcome = self.wait_for(attempt).await;
        let outcome = outcome.ok_or_else(|| match self.is_stopped() {
            true => AttachError::Stopped,
            false => AttachError::Slow { name: name() },
        })?;
        let device = host_device_name(endpoint.vni, endpoint.mac);
        match outcome.refused.get(&device) {
            None => Ok(()),
            Some(why) => Err(AttachError::Kernel {
                name: name(),
                why: why.clone(),
            }),
        }
    }
}
