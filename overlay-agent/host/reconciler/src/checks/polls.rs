//! The cheap tests between two checks, which only decide whether a check is needed.

use overlay_dataplane::reconcile::ReconcileReport;
use overlay_kernel::{observe, polled_state::MapCopies, underlay};
use overlay_primitives::diagnostic::ProblemCode;

use super::{Reconciler, endpoint_device};

impl Reconciler {
    /// Returns whether the kernel state that has no change notifications differs from that at the
    /// last check.
    pub async fn has_polled_drift(&mut self) -> bool {
        let Some(polled) = &self.polled else {
            return false;
        };
        let small_cluster = self.known.as_ref().filter(|_| !self.is_audited());
        let large_maps = small_cluster.map(|it| &it.objects.maps);
        let has_changed = polled.has_changed(&self.host, large_maps, &mut self.map_copies);
        // An error triggers a check, which then reports it.
        has_changed.await.unwrap_or(true) || self.have_namespaces_changed()
    }

    /// Does the parts of a periodic check that no notification or poll covers. Returns whether the
    /// rest of that check is unnecessary. Cancel-safe.
    pub async fn is_undisturbed(&mut self) -> bool {
        // Only a check notices that the cause of a problem is gone, unless a container is the cause.
        let is_healthy = self.consistent
            && self.polled.is_some()
            && (self.problems.iter()).all(|it| it.code == ProblemCode::ENDPOINT_INTERFACE_CHANGED);
        let Some(known) = self.known.as_ref().filter(|_| is_healthy) else {
            return false;
        };
        let endpoints_differ = observe::endpoints_differ(&self.host, &known.objects).await;
        endpoints_differ.is_ok_and(|differ| !differ)
            && !underlay::has_load_changed(&mut self.host, &self.desired, &known.underlay)
    }

    /// Restores the copies that were taken before a pass, unless the pass has touched the kernel.
    pub(super) fn keep_map_copies(&mut self, copies: MapCopies, report: &ReconcileReport) {
        if report.done.is_empty() && report.failed.is_empty() {
            self.map_copies = copies;
        }
    }

    /// Whether the namespace of an endpoint without a device has appeared or disappeared. For any
    /// other endpoint, the kernel announces that the namespace has taken the device with it.
    fn have_namespaces_changed(&self) -> bool {
        let installed = self.known_objects().map(|it| &it.endpoints);
        self.desired.local_endpoints.iter().any(|endpoint| {
            let device = endpoint_device(endpoint);
            !installed.is_some_and(|it| it.contains_key(&device))
                && self.has_namespace(endpoint) == self.missing_netns.contains(&device)
        })
    }
}
