//! Removes all of the overlay's objects from the kernel, regardless of their current state.

use overlay_dataplane::{
    desired::{DataPlaneSettings, NetnsRef},
    reconcile::{self, ReconcileError, ReconcileReport},
};
use overlay_storage::{
    Directories, StateError, last_desired::LastDesired, shared_ports::SharedPorts,
};

use super::{
    bpf,
    host::{Host, HostError},
    rtnl,
};
use crate::{
    devices::links,
    namespaces::{dns_redirect, netns::Netns},
};

/// An error that prevented the removal of the data plane.
#[derive(Debug, thiserror::Error)]
pub enum RemovalError {
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Reconcile(#[from] ReconcileError<HostError>),
}

/// Removes the last applied data plane and any other overlay objects from the kernel. `stop` is
/// called between steps and aborts the removal by returning `true`. The report lists any objects
/// that remain.
pub async fn remove(
    directories: &Directories,
    stop: impl FnMut() -> bool,
) -> Result<ReconcileReport, RemovalError> {
    let last = LastDesired::read(&directories.run)?;
    let settings = match &last {
        Some(last) => last.settings(),
        None => vec![DataPlaneSettings::default()],
    };
    let mut host = open_host(directories, &settings)?;
    host.withhold_deleted_routes().await;
    let report = reconcile::clear(&mut host, stop).await?;
    if report.is_complete() {
        let endpoints = last.and_then(|last| last.desired().ok());
        for endpoint in endpoints
            .iter()
            .flat_map(|desired| &desired.local_endpoints)
        {
            // Ignore errors: most containers have already exited or have no DNS table.
            if let (NetnsRef::Path(_), Ok(netns)) = (&endpoint.netns, Netns::open(&endpoint.netns))
            {
                let _absent = netns
                    .run(async || dns_redirect::remove_filter_in_current_netns())
                    .await;
            }
        }
        LastDesired::remove(&directories.run)?;
        SharedPorts::new(&directories.state).clear()?;
    }
    Ok(report)
}

/// Deletes the ifb devices that the CNI plugin `bandwidth` created for the given pairs of a CNI
/// network's name and a container ID. This is needed when `ovl` is uninstalled, because no `DEL`
/// will then reach that plugin.
pub async fn remove_bandwidth_queues(
    attachments: impl Iterator<Item = (String, String)>,
) -> Result<(), HostError> {
    let handle = rtnl::Handle::open()?;
    for (network, container) in attachments {
        links::delete_bandwidth_queue(&handle, &network, &container).await?;
    }
    Ok(())
}

/// Opens the host and takes over its BPF programs. Programs that cannot be taken over, for example
/// because of a different ABI version, are removed directly through their pins, starting with the
/// sending programs.
fn open_host(directories: &Directories, settings: &[DataPlaneSettings]) -> Result<Host, HostError> {
    let opened = Host::open(directories.clone(), &settings[0], settings).and_then(|mut host| {
        host.take_over()?;
        Ok(host)
    });
    match opened {
        Err(HostError::Bpf(error @ bpf::BpfError::Locked { .. })) => Err(error.into()),
        Err(HostError::Bpf(error)) => {
            tracing::warn!(%error, "cannot open the pinned BPF objects; removing them directly");
            bpf::clear(&directories.pins)?;
            Host::open(directories.clone(), &settings[0], settings)
        }
        opened => opened,
    }
}
