//! Persists the state that the next agent process needs: the cluster view, the newest key epoch,
//! the sealed epoch secrets, the generation (the number of this agent run), the routes, the endpoints
//! and the address reservations.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use overlay_cluster::{
    identity::{Role, unlock::LockKind},
    key::sealed::SealedSecrets,
    network_change::NetworkChange,
    replicated::{
        store::StoreRow,
        view::{ClusterView, ViewVersion},
    },
    rows::RowValue as _,
};
use overlay_dataplane::{desired::LocalEndpoint, path_mtu::MeasuredMtus};
use overlay_endpoint::attach::reservation::Reservation;
use overlay_node::network_change::LocalChanges;
use overlay_primitives::diagnostic::{Message, ProblemCode};
use overlay_storage::{
    StateError, applied_policies, endpoints, manager::ManagerFiles, membership::MembershipFiles,
    readiness,
};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{action_queues::ActionQueues, machine::SharedMachine};
use crate::status::reporter::Reporter;

/// Delay between a change of the view and writing it to disk, so that one write covers several
/// changes.
const PERSIST_DELAY: Duration = Duration::from_secs(1);
/// The delay for changed routes is shorter, because an agent that restarts with outdated routes
/// interrupts traffic.
const ROUTES_PERSIST_DELAY: Duration = Duration::from_millis(200);
/// Delay before a failed write is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Serializes writes to a running node's state files. Each write replaces a whole file, so
/// concurrent writes could overwrite each other.
#[derive(Debug)]
pub struct NodeFiles {
    membership: Mutex<MembershipFiles>,
    run: PathBuf,
    /// The version of the endpoint list that is on disk.
    endpoints_version: Mutex<u64>,
    /// The view that this node last wrote to disk in full.
    saved_view: Mutex<Option<ClusterView>>,
}

impl NodeFiles {
    pub fn new(membership: MembershipFiles, run: PathBuf) -> Self {
        Self {
            membership: Mutex::new(membership),
            run,
            endpoints_version: Mutex::new(0),
            saved_view: Mutex::default(),
        }
    }

    /// Saves the current key epoch and then the view. The epoch is written first, because the view
    /// can be fetched from the managers again if its write is lost.
    pub fn save_view(&self, view: &ClusterView) -> Result<(), StateError> {
        let files = self.membership.lock();
        // After a failed write, it is unknown which view is on disk.
        *self.saved_view.lock() = None;
        files.save_epoch(view.epochs.current)?;
        files.save_view(view)?;
        *self.saved_view.lock() = Some(view.clone());
        Ok(())
    }

    /// Saves only the changes since the view was last written in full, if they are a small part of
    /// a large view. Otherwise saves the whole view.
    fn save_view_or_changes(&self, view: &ClusterView) -> Result<(), StateError> {
        {
            let files = self.membership.lock();
            let base = self.saved_view.lock().clone();
            if let Some(delta) = base.and_then(|base| view.small_delta_from(&base)) {
                return files.save_view_changes(view.node, delta);
            }
        }
        self.save_view(view)
    }

    /// Saves the view if the stored view lacks the network of one of `endpoints`. Otherwise, the
    /// next agent would start from the stored view and remove that endpoint from the kernel.
    pub fn save_view_if_needed(
        &self,
        endpoints: &[LocalEndpoint],
        view: &ClusterView,
    ) -> Result<(), StateError> {
        let is_saved = {
            let saved = self.saved_view.lock();
            let has = |vni| {
                saved
                    .as_ref()
                    .is_some_and(|it| it.networks.contains_key(&vni))
            };
            let mut networks = endpoints.iter().map(|endpoint| endpoint.vni);
            networks.all(|vni| has(vni) || !view.networks.contains_key(&vni))
        };
        if is_saved {
            Ok(())
        } else {
            self.save_view(view)
        }
    }

    /// Saves the endpoint list, unless this `version` or a later one is already on disk.
    pub fn save_endpoints(&self, version: u64, list: &[LocalEndpoint]) -> Result<(), StateError> {
        let mut saved = self.endpoints_version.lock();
        if version <= *saved {
            return Ok(());
        }
        endpoints::write(&self.run, list.iter())?;
        *saved = version;
        Ok(())
    }

    /// Saves the reservations if they have changed. `list` is called with the file lock held, so
    /// that an older list cannot overwrite a newer one.
    pub fn save_reservations(
        &self,
        list: impl FnOnce() -> Vec<Reservation>,
    ) -> Result<(), StateError> {
        let files = self.membership.lock();
        let list = list();
        match files.reservations() {
            Ok(saved) if saved == list => Ok(()),
            _ => files.save_reservations(&list),
        }
    }

    /// Deletes the stored endpoints and membership files, after the node has left the cluster.
    pub fn remove_all(&self) -> Result<(), StateError> {
        endpoints::remove(&self.run)?;
        readiness::remove(&self.run)?;
        applied_policies::remove(&self.run)?;
        self.membership.lock().clear()
    }
}

/// Whether `view` must be written immediately, so that a crash does not undo an eviction, a promotion,
/// a demotion, the change of a network or a move of the store.
fn is_urgent(saved: &ClusterView, view: &ClusterView) -> bool {
    let kinds = [NetworkChange::KIND, StoreRow::KIND];
    let mut peers = saved.peers.diff(&view.peers);
    peers.any(|it| {
        let [old, new] =
            [it.old, it.new].map(|peer| peer.is_some_and(|it| it.role == Role::Manager));
        it.new.is_none() || old != new
    }) || (saved.rows.diff(&view.rows)).any(|it| kinds.contains(&&*it.key.kind))
}

/// Writes the state machine's persistent state to the [`NodeFiles`], on blocking threads.
pub(super) struct StateWriter {
    pub files: NodeFiles,
    /// Shows whether this node is a manager with autolock.
    manager_files: ManagerFiles,
    machine: Arc<SharedMachine>,
    queues: Arc<ActionQueues>,
    reporter: Arc<Reporter>,
    /// Whether the managers had removed this node before it started.
    pub was_removed: bool,
    /// The version of the stored view with which the node started.
    first_version: ViewVersion,
    /// Numbers the snapshots of the endpoint list, so that an older one does not overwrite a newer
    /// one.
    endpoints_version: AtomicU64,
    /// Held from reading the view until it is on disk, so that an older view does not overwrite a
    /// newer one.
    view_order: Mutex<()>,
}

impl StateWriter {
    pub fn new(
        files: NodeFiles,
        manager_files: ManagerFiles,
        machine: Arc<SharedMachine>,
        queues: Arc<ActionQueues>,
        reporter: Arc<Reporter>,
    ) -> Self {
        let was_removed = files.membership.lock().is_removed();
        Self {
            was_removed,
            first_version: machine.view().version,
            files,
            manager_files,
            machine,
            queues,
            reporter,
            endpoints_version: AtomicU64::default(),
            view_order: Mutex::default(),
        }
    }

    /// Writes any unsaved generation (the number of this agent run), the view, the reservations and
    /// the sealed secrets to disk. A failure is reported as a status problem.
    pub(super) async fn persist_state(self: &Arc<Self>) {
        let writer = self.clone();
        let result = run_blocking(move || {
            let generation = writer.queues.pending().generation.take();
            if let Some(generation) = generation {
                let saved = writer.files.membership.lock().save_generation(generation);
                saved.inspect_err(|_| {
                    writer.queues.pending().generation.get_or_insert(generation);
                })?;
            }
            let view = writer.write_view()?;
            if view.peers.contains_key(&view.node) {
                (writer.machine)
                    .update(|it, now, rng| LocalChanges(it).handle_stored_view(&view, now, rng));
                // A new view can end reservations, because deleting a network releases its
                // addresses.
                writer.write_reservations()?;
            }
            // The view comes first, because a restarted agent unseals only the epochs of its view.
            writer.write_sealed_secrets(&view)
        });
        let error = result.await.err().map(|it| Message::from_display(&it));
        self.reporter
            .set_problem(ProblemCode::STATE_WRITE_FAILED, error);
    }

    /// Writes the current view without the usual delay.
    pub(super) async fn persist_view(self: &Arc<Self>) -> Result<(), StateError> {
        let writer = self.clone();
        run_blocking(move || writer.write_view().map(drop)).await
    }

    /// Records whether this node is a member, and writes a member's routes and view. Returns that view.
    fn write_view(&self) -> Result<Arc<ClusterView>, StateError> {
        let _order = self.view_order.lock();
        let view = self.machine.view();
        let is_removed = self.machine.is_evicted();
        if is_removed || view.version != self.first_version {
            self.files.membership.lock().set_removed(is_removed)?;
        }
        if view.peers.contains_key(&view.node) {
            self.write_routes()?;
            self.files.save_view_or_changes(&view)?;
        }
        Ok(view)
    }

    fn write_sealed_secrets(&self, view: &ClusterView) -> Result<(), StateError> {
        // The lock keeps a plan from before a change of autolock from overwriting a later plan.
        let files = self.files.membership.lock();
        let has_autolock = !matches!(self.manager_files.lock_kind(), Ok(LockKind::Disk));
        let plan = self.machine.read(|machine| {
            // The published view still lists a node that has been removed.
            let view = if machine.view().peers.contains_key(&view.node) {
                view
            } else {
                machine.view()
            };
            machine.keys().sealing_plan(view, has_autolock)
        });
        files.seal_secrets(&plan)
    }

    /// Leaves a failed write to [`Self::persist_on_change`], which reports and repeats it.
    pub(super) async fn persist_sealed_secrets(self: &Arc<Self>) {
        let writer = self.clone();
        let write = run_blocking(move || writer.write_sealed_secrets(&writer.machine.view()));
        if write.await.is_err() {
            self.queues.secrets_changed.notify_one();
        }
    }

    /// Reads the sealed secrets. After a failure, the node can still get the secrets from other nodes.
    pub(super) async fn read_sealed_secrets(self: &Arc<Self>) -> SealedSecrets {
        let (writer, node) = (self.clone(), self.machine.view().node);
        let read = run_blocking(move || writer.files.membership.lock().sealed_secrets(node));
        read.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the sealed epoch secrets");
            SealedSecrets::default()
        })
    }

    fn write_routes(&self) -> Result<(), StateError> {
        let files = self.files.membership.lock();
        let Some(routes) = self.queues.pending().routes.take() else {
            return Ok(());
        };
        files.save_routes(&routes).inspect_err(|_| {
            self.queues.pending().routes.get_or_insert(routes.clone());
        })
    }

    fn write_reservations(&self) -> Result<(), StateError> {
        self.files.save_reservations(|| self.machine.reservations())
    }

    /// Calls [`Self::persist_state`] whenever the view, the secrets, the generation or a route changes.
    pub(super) async fn persist_on_change(self: Arc<Self>) {
        let mut views = self.machine.subscribe_views();
        let mut saved = self.machine.view();
        loop {
            let failure = self
                .reporter
                .problem_message(&ProblemCode::STATE_WRITE_FAILED);
            tokio::select! {
                () = sleep(RETRY_DELAY), if failure.is_some() => {}
                changed = views.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let urgent = views.wait_for(|view| is_urgent(&saved, view));
                    let _is_urgent = timeout(PERSIST_DELAY, urgent).await.is_ok();
                }
                () = self.queues.generation_changed.notified() => {}
                () = self.queues.evicted.notified() => {}
                () = self.queues.secrets_changed.notified() => {}
                () = self.queues.routes_changed.notified() => sleep(ROUTES_PERSIST_DELAY).await,
            }
            saved = views.borrow_and_update().clone();
            self.persist_state().await;
        }
    }

    /// Writes the measured path MTUs of the current members whenever they change. Within one site,
    /// a path starts at its full size anyway, so only the limits are written.
    pub(super) async fn persist_path_mtus(
        self: Arc<Self>,
        mut mtus: watch::Receiver<MeasuredMtus>,
    ) {
        let mut outcomes = self.machine.outcomes();
        let (mut stored, mut spans_sites) = (mtus.borrow().clone(), false);
        loop {
            let first_site = async { outcomes.wait_for(|it| it.spans_sites).await.is_ok() };
            tokio::select! {
                biased;
                true = first_site, if !spans_sites => spans_sites = true,
                Ok(()) = mtus.changed() => {}
                else => return,
            }
            let (writer, mut measured) = (self.clone(), mtus.borrow_and_update().clone());
            measured.retain(|_, it| spans_sites || it.limit.is_some() || it.route.is_in_udp);
            if std::mem::replace(&mut stored, measured.clone()) == measured {
                continue;
            }
            let write = run_blocking(move || {
                let view = writer.machine.view();
                let members = BTreeSet::from_iter(view.peers.values().map(|it| it.index));
                measured.retain(|path, _| members.contains(&path.peer));
                writer.files.membership.lock().save_path_mtus(&measured)
            });
            if let Err(error) = write.await {
                tracing::warn!(%error, "failed to store the path MTUs; a restarted agent measures them again");
            }
        }
    }

    pub(super) async fn persist_reservations(self: &Arc<Self>) -> Result<(), StateError> {
        let writer = self.clone();
        run_blocking(move || writer.write_reservations()).await
    }

    /// Writes the current endpoints to disk, so that a restarted agent can adopt them.
    pub(super) async fn persist_endpoints(self: &Arc<Self>) -> Result<(), StateError> {
        let number = self.endpoints_version.fetch_add(1, Ordering::SeqCst) + 1;
        let list = self.machine.endpoints();
        let writer = self.clone();
        run_blocking(move || {
            let order = writer.view_order.lock();
            writer
                .files
                .save_view_if_needed(&list, &writer.machine.view())?;
            drop(order);
            writer.files.save_endpoints(number, &list)
        })
        .await
    }
}

/// Runs `access` on a blocking thread. A panic counts as a failure.
async fn run_blocking<T: Send + 'static>(
    access: impl FnOnce() -> Result<T, StateError> + Send + 'static,
) -> Result<T, StateError> {
    let result = tokio::task::spawn_blocking(access).await;
    result.map_err(|error| StateError::Aborted(error.into()))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn write_that_panics_is_an_error() {
        let result = run_blocking::<()>(|| panic!("the write fails")).await;
        assert!(matches!(result, Err(StateError::Aborted(_))), "{result:?}");
    }
}
