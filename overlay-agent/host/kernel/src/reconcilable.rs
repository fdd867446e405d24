//! Implements [`Kernel`] for [`Host`], so that the reconciler can observe and change this host.

use overlay_dataplane::{
    audit::CheckScope, desired::DataPlane, key_id::KeyId, objects::Objects, reconcile::Kernel,
    step::Step, underlay::UnderlayState,
};
use overlay_primitives::shared_map::SharedSet;

use super::{
    execute,
    host::{Host, HostError},
    observe, underlay,
};

impl Kernel for Host {
    type Error = HostError;

    async fn underlay_state(&mut self, desired: &DataPlane) -> Result<UnderlayState, HostError> {
        underlay::gather(self, desired).await
    }

    async fn observe(&mut self) -> Result<Objects, HostError> {
        observe::observe(self, &Objects::default(), CheckScope::ALL).await
    }

    async fn observe_reusing(&mut self, known: &Objects) -> Result<Objects, HostError> {
        observe::observe(self, known, CheckScope::ALL).await
    }

    fn used_keys(&mut self) -> Result<SharedSet<KeyId>, HostError> {
        Ok(self.ledger.read()?)
    }

    async fn execute(&mut self, step: &Step) -> Result<(), HostError> {
        execute::execute(self, step).await
    }

    async fn execute_batch(&mut self, steps: &[Step]) -> Vec<Result<(), HostError>> {
        execute::execute_batch(self, steps).await
    }
}
