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

/// How long after a change the view may be written to disk.
const KEEP_VIEW: Duration = Duration::from_secs(1);

/// The files of a running node. Each write replaces a whole file, so two writes at a time would
/// undo each other.
#[derive(Debug)]
pub struct NodeFiles {
    membership: Mutex<MembershipFiles>,
    run: PathBuf,
    /// The number of the list of endpoints that is on disk.
    endpoints: Mutex<u64>,
    /// The networks in the view on disk, as far as this agent wrote it.
    networks: Mutex<BTreeSet<Vni>>,
}

impl NodeFiles {
    pub fn new(membership: MembershipFiles, run: PathBuf) -> Self {
        Self {
            membership: Mutex::new(membership),
            run,
            endpoints: Mutex::new(0),
            networks: Mutex::default(),
        }
    }

    /// Keeps the view, and before it its epoch, because a lost view can be pulled again.
    pub fn view(&self, view: &ClusterView) -> Result<(), StateError> {
        self.membership(|files| {
            files.keep_epoch(view.epochs.current)?;
            files.keep_view(view)?;
            *self.networks() = view.networks.keys().copied().collect();
            Ok(())
        })
    }

    /// Keeps the view if the one on disk lacks the network of an endpoint: an agent that starts
    /// with that one removes the endpoint from the kernel.
    pub fn networks_of(
        &self,
        endpoints: &[LocalEndpoint],
        view: &ClusterView,
    ) -> Result<(), StateError> {
        let is_kept = {
            let kept = self.networks();
            let mut networks = endpoints.iter().map(|endpoint| endpoint.vni);
            networks.all(|vni| kept.contains(&vni) || !view.networks.contains_key(&vni))
        };
        if is_kept { Ok(()) } else { self.view(view) }
    }

    fn networks(&self) -> MutexGuard<'_, BTreeSet<Vni>> {
        self.networks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn generation(&self, generation: Generation) -> Result<(), StateError> {
        self.membership(|files| files.keep_generation(generation))
    }

    /// Keeps the list, unless a later one is on disk.
    pub fn endpoints(&self, number: u64, list: &[LocalEndpoint]) -> Result<(), StateError> {
        let mut kept = self
            .endpoints
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if number <= *kept {
            return Ok(());
        }
        endpoints::write(&self.run, list.iter())?;
        *kept = number;
        Ok(())
    }

    /// Keeps the reservations that there are when their turn comes.
    pub fn reservations(&self, list: impl FnOnce() -> Vec<Reservation>) -> Result<(), StateError> {
        self.membership(|files| {
            let list = list();
            match files.reservations() {
                Ok(kept) if kept == list => Ok(()),
                _ => files.keep_reservations(&list),
            }
        })
    }

    /// Removes all files of the cluster, after the node has left it.
    pub fn forget(&self) -> Result<(), StateError> {
        endpoints::remove(&self.run)?;
        self.membership(MembershipFiles::forget)
    }

    fn membership<T>(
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
    endpoints: AtomicU64,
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
            endpoints: AtomicU64::default(),
        }
    }

    /// Writes everything to disk that is not there yet.
    pub(super) async fn keep_now(self: &Arc<Self>) {
        let writer = self.clone();
        let kept = tokio::task::spawn_blocking(move || {
            let generation = writer.queues.pending().generation.take();
            if let Some(generation) = generation {
                writer.files.generation(generation)?;
            }
            let view = writer.machine.view();
            if view.peers.contains_key(&view.node) {
                writer.files.view(&view)?;
                // Those of networks that are gone have ended.
                writer.write_reservations()?;
            }
            Ok::<_, StateError>(())
        });
        let error = match kept.await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(Message::from_display(&error)),
            Err(error) => Some(Message::from_display(&error)),
        };
        self.reporter
            .problem(ProblemCode::STATE_WRITE_FAILED, error);
    }

    fn write_reservations(&self) -> Result<(), StateError> {
        self.files.reservations(|| self.machine.reservations())
    }

    /// Writes changes to disk.
    pub(super) async fn keep(self: Arc<Self>) {
        let mut views = self.machine.views();
        loop {
            tokio::select! {
                changed = views.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    sleep(KEEP_VIEW).await;
                }
                () = self.queues.generation_wanted.notified() => {}
            }
            views.mark_unchanged();
            self.keep_now().await;
        }
    }

    pub(super) async fn keep_reservations(self: &Arc<Self>) -> Result<(), StateError> {
        let writer = self.clone();
        let kept = tokio::task::spawn_blocking(move || writer.write_reservations()).await;
        kept.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to store the address reservations");
            Ok(())
        })
    }

    /// Writes the endpoints to disk for the next agent.
    pub(super) async fn keep_endpoints(self: &Arc<Self>) -> Result<(), StateError> {
        let number = self.endpoints.fetch_add(1, Ordering::SeqCst) + 1;
        let list = self.machine.endpoints();
        let writer = self.clone();
        let kept = tokio::task::spawn_blocking(move || {
            writer.files.networks_of(&list, &writer.machine.view())?;
            writer.files.endpoints(number, &list)
        });
        kept.await.unwrap_or_else(|error| {
            tracing::error!(%error, "failed to store the endpoints");
            Ok(())
        })
    }

    /// Removes the files of the cluster, after the node has left it.
    pub fn remove_files(&self) -> Result<(), StateError> {
        self.files.forget()
    }
}
