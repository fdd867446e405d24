//! Keeps on disk what the next start of the agent needs: the view, the newest epoch, the number of
//! starts, the roots, the endpoints.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use overlay_core::{
    cluster::id::Generation,
    dataplane::desired::LocalEndpoint,
    diagnostic::{Message, ProblemCode},
    endpoint::attach::reservation::Reservation,
    replicated::view::ClusterView,
};
use overlay_ebpf::abi::Vni;
use tokio::time::sleep;

use super::{action_queues::ActionQueues, machine::SharedMachine, reporter::Reporter};
use crate::state::{StateError, endpoints, membership::MembershipFiles};

/// Log target. Users filter on this name, so it does not follow the module path.
const LOG: &str = "overlay_agent::daemon::node::attaching";

/// How long after a change the view may be written to disk.
const PERSIST_DELAY: Duration = Duration::from_secs(1);

/// The files of a running node. Each write replaces a whole file, so two writes at a time would
/// undo each other.
#[derive(Debug)]
pub struct NodeFiles {
    membership: Mutex<MembershipFiles>,
    run: PathBuf,
    /// The number of the list of endpoints that is on disk.
    endpoints_version: Mutex<u64>,
    /// The networks in the view on disk, as far as this agent wrote it.
    saved_networks: Mutex<BTreeSet<Vni>>,
}

impl NodeFiles {
    pub fn new(membership: MembershipFiles, run: PathBuf) -> Self {
        Self {
            membership: Mutex::new(membership),
            run,
            endpoints_version: Mutex::new(0),
            saved_networks: Mutex::default(),
        }
    }

    /// Keeps the view, and before it its epoch, because a lost view can be pulled again.
    pub fn save_view(&self, view: &ClusterView) -> Result<(), StateError> {
        self.with_membership(|files| {
            files.save_epoch(view.epochs.current)?;
            files.save_view(view)?;
            *self.saved_networks() = view.networks.keys().copied().collect();
            Ok(())
        })
    }

    /// Keeps the view if the one on disk lacks the network of an endpoint: an agent that starts
    /// with that one removes the endpoint from the kernel.
    pub fn save_view_if_needed(
        &self,
        endpoints: &[LocalEndpoint],
        view: &ClusterView,
    ) -> Result<(), StateError> {
        let is_saved = {
            let saved = self.saved_networks();
            let mut networks = endpoints.iter().map(|endpoint| endpoint.vni);
            networks.all(|vni| saved.contains(&vni) || !view.networks.contains_key(&vni))
        };
        if is_saved {
            Ok(())
        } else {
            self.save_view(view)
        }
    }

    fn saved_networks(&self) -> MutexGuard<'_, BTreeSet<Vni>> {
        self.saved_networks
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    pub fn save_generation(&self, generation: Generation) -> Result<(), StateError> {
        self.with_membership(|files| files.save_generation(generation))
    }

    /// Keeps the list, unless a later one is on disk.
    pub fn save_endpoints(&self, version: u64, list: &[LocalEndpoint]) -> Result<(), StateError> {
        let mut saved = self
            .endpoints_version
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if version <= *saved {
            return Ok(());
        }
        endpoints::write(&self.run, list.iter())?;
        *saved = version;
        Ok(())
    }

    /// Keeps the reservations that there are when their turn comes.
    pub fn save_reservations(
        &self,
        list: impl FnOnce() -> Vec<Reservation>,
    ) -> Result<(), StateError> {
        self.with_membership(|files| {
            let list = list();
            match files.reservations() {
                Ok(saved) if saved == list => Ok(()),
                _ => files.save_reservations(&list),
            }
        })
    }

    /// Removes all files of the cluster, after the node has left it.
    pub fn remove_all(&self) -> Result<(), StateError> {
        endpoints::remove(&self.run)?;
        self.with_membership(MembershipFiles::clear)
    }

    fn with_membership<T>(
        &self,
        work: impl FnOnce(&MembershipFiles) -> Result<T, StateError>,
    ) -> Result<T, StateError> {
        let files = self
            .membership
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        work(&files)
    }
}

/// Writes the state machine's persistent state to the [`NodeFiles`], on blocking threads.
pub(super) struct StateWriter {
    files: NodeFiles,
    machine: Arc<SharedMachine>,
    queues: Arc<ActionQueues>,
    reporter: Arc<Reporter>,
    /// Counts the lists of endpoints.
    endpoints_version: AtomicU64,
}

impl StateWriter {
    pub fn new(
        files: NodeFiles,
        machine: Arc<SharedMachine>,
        queues: Arc<ActionQueues>,
        reporter: Arc<Reporter>,
    ) -> Self {
        Self {
            files,
            machine,
            queues,
            reporter,
            endpoints_version: AtomicU64::default(),
        }
    }

    /// Writes everything to disk that is not there yet.
    pub(super) async fn persist_state(self: &Arc<Self>) {
        let writer = self.clone();
        let result = tokio::task::spawn_blocking(move || {
            let generation = writer.queues.pending().pending_generation.take();
            if let Some(generation) = generation {
                writer.files.save_generation(generation)?;
            }
            let view = writer.machine.view();
            if view.peers.contains_key(&view.node) {
                writer.files.save_view(&view)?;
                // Those of networks that are gone have ended.
                writer.write_reservations()?;
            }
            Ok::<_, StateError>(())
        });
        let error = match result.await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(Message::from_display(&error)),
            Err(error) => Some(Message::from_display(&error)),
        };
        self.reporter
            .problem(ProblemCode::STATE_WRITE_FAILED, error);
    }

    fn write_reservations(&self) -> Result<(), StateError> {
        self.files.save_reservations(|| self.machine.reservations())
    }

    /// Writes changes to disk.
    pub(super) async fn persist_on_change(self: Arc<Self>) {
        let mut views = self.machine.views();
        loop {
            tokio::select! {
                changed = views.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    sleep(PERSIST_DELAY).await;
                }
                () = self.queues.generation_changed.notified() => {}
            }
            views.mark_unchanged();
            self.persist_state().await;
        }
    }

    pub(super) async fn persist_reservations(self: &Arc<Self>) -> Result<(), StateError> {
        let writer = self.clone();
        let result = tokio::task::spawn_blocking(move || writer.write_reservations()).await;
        result.unwrap_or_else(|error| {
            tracing::error!(target: LOG, %error, "failed to store the address reservations");
            Ok(())
        })
    }

    /// Writes the endpoints to disk for the next agent.
    pub(super) async fn persist_endpoints(self: &Arc<Self>) -> Result<(), StateError> {
        let number = self.endpoints_version.fetch_add(1, Ordering::SeqCst) + 1;
        let list = self.machine.endpoints();
        let writer = self.clone();
        let result = tokio::task::spawn_blocking(move || {
            writer
                .files
                .save_view_if_needed(&list, &writer.machine.view())?;
            writer.files.save_endpoints(number, &list)
        });
        result.await.unwrap_or_else(|error| {
            tracing::error!(target: LOG, %error, "failed to store the endpoints");
            Ok(())
        })
    }

    /// Removes the files of the cluster, after the node has left it.
    pub fn remove_files(&self) -> Result<(), StateError> {
        self.files.remove_all()
    }
}
