//! Attaches, detaches and modifies this node's endpoints.
//!
//! Attaching leases an address block if the node needs one, and completes once the endpoint exists
//! in the kernel.

use std::{collections::BTreeSet, net::IpAddr, path::Path, sync::Arc};

use overlay_cluster::names::Labels;
use overlay_dataplane::{
    desired::{LocalEndpoint, NetnsRef},
    endpoint_name::host_device_name,
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::{
    assigned::network_of_assigned,
    attach::{
        self, Allocation,
        reservation::{Reservation, ReservationRequest},
    },
    host::HostOptions,
};
use overlay_kernel::{devices::links, rtnl::Handle};
use overlay_policy::Identity;
use overlay_reconciler::ApplyOutcome;
use overlay_storage::{StateError, endpoints};
use tokio::time::timeout;

use crate::{
    NodeRuntime,
    error::{AttachError, DetachError, KERNEL_TIMEOUT, ReleaseError},
    machine::SharedMachine,
    status::events::NodeEventKind,
};

/// Returns the temporary name that a Docker endpoint has until its container's name is known. `id`
/// is Docker's 12-digit short ID. No attach or detach event is emitted for a temporary name.
pub fn provisional_name(id: &str) -> String {
    format!("{PROVISIONAL_PREFIX}{id}")
}

const PROVISIONAL_PREFIX: &str = "docker-";

fn is_provisional(name: &str) -> bool {
    let id = name.strip_prefix(PROVISIONAL_PREFIX);
    id.is_some_and(|id| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

fn attached_event(network: String, endpoint: &LocalEndpoint) -> NodeEventKind {
    NodeEventKind::EndpointAttached {
        network,
        name: endpoint.name.clone(),
        addresses: endpoint.addresses.iter().map(|(ip, _)| *ip).collect(),
    }
}

/// Ends the period in which clients cannot find a new endpoint, even if the attach is cancelled.
struct AttachGuard<'a> {
    machine: &'a SharedMachine,
    endpoint: (Vni, MacAddr),
}

impl Drop for AttachGuard<'_> {
    fn drop(&mut self) {
        self.machine
            .update(|machine, now, _| machine.finish_attaching(self.endpoint, now));
    }
}

/// Changes this node's endpoints and address reservations, persists them, and waits for the kernel.
impl NodeRuntime {
    /// Attaches an endpoint and waits until it exists in the kernel. Clients can find the endpoint
    /// only afterwards. On failure, the endpoint is rolled back.
    pub async fn attach(
        &self,
        request: attach::EndpointRequest,
    ) -> Result<LocalEndpoint, AttachError> {
        if self.stop.is_stopped() {
            return Err(AttachError::Stopped);
        }
        let network = request.network.clone();
        let is_assigned = network_of_assigned(&self.machine.view(), &request).is_some();
        let allocated = self
            .leaser
            .allocate_with_lease(is_assigned, |machine, allocation, now, rng| {
                let endpoint = machine.attach_with(request.clone(), allocation, now, rng)?;
                machine.start_attaching((endpoint.vni, endpoint.mac), now);
                Ok(endpoint)
            })
            .await;
        self.leaser.record_result(&network, &allocated);
        let (endpoint, attempt) = allocated?;
        let _guard = AttachGuard {
            machine: &self.machine,
            endpoint: (endpoint.vni, endpoint.mac),
        };
        let result = match self.writer.persist_endpoints().await {
            Ok(()) => self.wait_for_kernel(&endpoint, attempt).await,
            Err(error) => Err(error.into()),
        };
        if let Err(error) = result {
            let _rolled_back = self
                .machine
                .update(|machine, now, rng| machine.detach(&network, &endpoint.name, now, rng));
            let _unwritten = self.writer.persist_endpoints().await;
            return Err(error);
        }
        if !is_provisional(&endpoint.name) {
            self.reporter.emit(attached_event(network, &endpoint));
        }
        Ok(endpoint)
    }

    /// Detaches an endpoint and waits until it has been removed from the kernel.
    pub async fn detach(&self, network: &str, name: &str) -> Result<LocalEndpoint, DetachError> {
        let endpoint = self
            .machine
            .update(|machine, now, rng| machine.detach(network, name, now, rng))?;
        self.leaser.end_shortage(network);
        let attempt = self.machine.desired_attempt();
        if !is_provisional(name) {
            self.reporter.emit(NodeEventKind::EndpointDetached {
                network: network.to_owned(),
                name: name.to_owned(),
            });
        }
        self.writer.persist_endpoints().await?;
        self.wait_for_attempt(attempt)
            .await
            .ok_or_else(|| DetachError::Timeout {
                name: name.to_owned(),
            })?;
        Ok(endpoint)
    }

    /// Reserves an IP address for the owner given in `request`, and persists the reservation before
    /// returning.
    pub async fn reserve(&self, request: ReservationRequest) -> Result<Reservation, AttachError> {
        let before = self.machine.reservations();
        let allocated = self
            .leaser
            .allocate_with_lease(false, |machine, allocation, now, _| {
                let skip_cooldown = allocation == Allocation::Quarantined;
                Ok(machine
                    .addresses()
                    .reserve(request.clone(), skip_cooldown, now)?)
            })
            .await;
        self.leaser.record_result(&request.network, &allocated);
        let (reservation, _) = allocated?;
        if let Err(error) = self.writer.persist_reservations().await {
            if !before
                .iter()
                .any(|known| (known.vni, known.address) == (reservation.vni, reservation.address))
            {
                let network = &request.network;
                let _rolled_back = self.machine.update(|machine, _, _| {
                    machine.addresses().unreserve(network, reservation.address)
                });
            }
            return Err(error.into());
        }
        Ok(reservation)
    }

    /// Releases a reserved IP address and persists the change.
    pub async fn unreserve(&self, network: &str, address: IpAddr) -> Result<(), ReleaseError> {
        self.machine
            .update(|machine, _, _| machine.addresses().unreserve(network, address))?;
        self.leaser.end_shortage(network);
        Ok(self.writer.persist_reservations().await?)
    }

    /// Stores and persists the options of the host's gateway, which must have a reservation.
    pub async fn set_host_options(
        &self,
        vni: Vni,
        options: &HostOptions,
    ) -> Result<(), StateError> {
        (self.machine).update(|machine, now, rng| machine.set_host_options(vni, options, now, rng));
        self.writer.persist_reservations().await?;
        self.wait_until_applied().await;
        Ok(())
    }

    /// Changes the reference through which the agent opens the endpoint's network namespace, for
    /// example to another PID.
    pub async fn set_endpoint_netns(&self, endpoint: &LocalEndpoint, netns: NetnsRef) {
        tracing::info!(endpoint = %endpoint.name, ?netns, "the endpoint's network namespace is now tracked under another name");
        self.set_endpoint_location(endpoint, netns, endpoint.interface.clone())
            .await;
    }

    /// Waits until the reconciler has applied the current desired state, for at most
    /// [`KERNEL_TIMEOUT`].
    pub async fn wait_until_applied(&self) {
        self.wait_for_attempt(self.machine.desired_attempt()).await;
    }

    /// Waits for the reconciler's outcome for `attempt` or a later attempt. Returns `None` on
    /// timeout or if the node stops.
    async fn wait_for_attempt(&self, attempt: u64) -> Option<Arc<ApplyOutcome>> {
        let mut outcomes = self.machine.outcomes();
        let wait = timeout(
            KERNEL_TIMEOUT,
            outcomes.wait_for(|outcome| outcome.attempt >= attempt),
        );
        tokio::select! {
            biased;
            outcome = wait => Some(outcome.ok()?.ok()?.clone()),
            () = self.stop.stopped() => None,
        }
    }

    async fn wait_for_kernel(
        &self,
        endpoint: &LocalEndpoint,
        attempt: u64,
    ) -> Result<(), AttachError> {
        let name = || endpoint.name.clone();
        let outcome = self.wait_for_attempt(attempt).await;
        let outcome = outcome.ok_or_else(|| match self.stop.is_stopped() {
            true => AttachError::Stopped,
            false => AttachError::Timeout { name: name() },
        })?;
        let device = host_device_name(endpoint.vni, endpoint.mac);
        match outcome.failed_endpoints.get(&device) {
            None => Ok(()),
            Some(reason) => Err(AttachError::Kernel {
                name: name(),
                reason: reason.clone(),
            }),
        }
    }
}

/// Endpoint changes that container runtimes request.
impl NodeRuntime {
    /// Records the namespace and name of the endpoint's interface. Call this after the container
    /// runtime has moved the interface into a container, or before it moves the interface back.
    pub async fn set_endpoint_location(
        &self,
        endpoint: &LocalEndpoint,
        netns: NetnsRef,
        interface: String,
    ) {
        self.machine.update(|machine, now, rng| {
            machine.set_endpoint_netns(endpoint.vni, &endpoint.name, netns, interface, now, rng);
        });
        if let Err(error) = self.writer.persist_endpoints().await {
            tracing::warn!(%error, "failed to store an endpoint's new location; the agent will not find the \
                 endpoint after a restart");
        }
    }

    /// Renames an endpoint. Returns whether the endpoint is called `to` afterward.
    pub async fn rename(&self, vni: Vni, from: &str, to: &str) -> bool {
        let renamed = self
            .machine
            .update(|machine, now, rng| machine.rename_endpoint(vni, from, to, now, rng));
        if let Err(error) = self.writer.persist_endpoints().await {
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
            && let Some(endpoint) = self.machine.endpoints().into_iter().find(is_named)
            && let Some(network) = self.machine.view().networks.get(&vni)
        {
            self.reporter
                .emit(attached_event(network.name.to_string(), &endpoint));
        }
        renamed
    }

    /// Replaces the endpoint's labels and persists them.
    pub async fn relabel(
        &self,
        vni: Vni,
        endpoint: &str,
        labels: Labels,
    ) -> Result<(), StateError> {
        let result = self
            .machine
            .update(|machine, now, rng| machine.relabel(vni, endpoint, labels, now, rng));
        if let Err(error) = result {
            tracing::warn!(%error, endpoint, "failed to publish all of an endpoint's labels to the other nodes");
        }
        self.writer.persist_endpoints().await
    }

    /// Replaces the identity by which policies select the endpoint, and persists it if it has changed.
    pub async fn set_identity(
        &self,
        vni: Vni,
        endpoint: &str,
        identity: Identity,
    ) -> Result<(), StateError> {
        let has_changed = self
            .machine
            .update(|machine, now, rng| machine.set_identity(vni, endpoint, identity, now, rng));
        match has_changed {
            true => self.writer.persist_endpoints().await,
            false => Ok(()),
        }
    }

    /// Replaces the endpoint's DNS aliases with `names`.
    pub fn set_aliases(&self, vni: Vni, endpoint: &str, names: &BTreeSet<String>) {
        let result = self
            .machine
            .update(|machine, now, rng| machine.set_aliases(vni, endpoint, names, now, rng));
        if let Err(error) = result {
            tracing::warn!(%error, endpoint, "failed to publish all of an endpoint's aliases to the other nodes");
        }
    }
}

/// Deletes the stored endpoints whose namespace is identified by PID and whose host device does not
/// exist anymore. Their process has exited, and an unrelated process may have reused the PID.
pub async fn prune_exited_endpoints(run: &Path) -> Result<(), StateError> {
    let mut stored = endpoints::read(run)?;
    let before = stored.len();
    let is_pid_netns = |endpoint: &LocalEndpoint| matches!(endpoint.netns, NetnsRef::Pid(_));
    if !stored.iter().any(is_pid_netns) {
        return Ok(());
    }
    let devices = match Handle::open() {
        Ok(handle) => links::list(&handle)
            .await
            .map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    match devices {
        Ok(devices) => stored.retain(|endpoint| {
            let device = host_device_name(endpoint.vni, endpoint.mac);
            !is_pid_netns(endpoint) || devices.contains_key(&device)
        }),
        Err(error) => {
            tracing::warn!(%error, "failed to list network devices; endpoints of exited containers may be restored")
        }
    }
    if stored.len() == before {
        return Ok(());
    }
    endpoints::write(run, stored.iter())
}
