//! A simulated kernel for the tests of other crates.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use overlay_cluster::id::Generation;
use overlay_dataplane::{
    desired::{DataPlane, Keying, Peer, SecurityAssociation},
    endpoint_name::host_device_name,
};
use overlay_ebpf::abi::PeerIndex;
use overlay_key_rotation::{AdoptedSa, Direction, SlotKey, Transmit, sas::InstalledSa};
use overlay_primitives::{diagnostic::Message, secret::KeyMaterial};
use overlay_storage::last_desired::DesiredRecord;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::{
    ApplyOutcome, DataPath, InheritedSas, InheritedState, PendingChanges, ReconcilerEvent,
    network_stages::stage,
};

/// A node's simulated kernel, whose state survives restarts of the agent.
#[derive(Default)]
pub struct FakeKernel {
    pub sas: BTreeMap<InstalledSa, (KeyMaterial, SecurityAssociation)>,
    pub transmit: BTreeMap<PeerIndex, Transmit>,
    pub plan: Option<DataPlane>,
    /// The names of the endpoints that this kernel fails to create.
    pub rejected: BTreeSet<String>,
    /// The key of every outbound SA that was ever installed. Each installation restarts the nonces.
    pub sending_keys: Vec<KeyMaterial>,
    /// The names of the networks that any data plane has allowed to carry cleartext.
    pub cleartext_networks: BTreeSet<String>,
    pub cleared: bool,
    /// Whether applying a data plane blocks.
    pub is_paused: bool,
}

impl FakeKernel {
    fn apply(&mut self, plan: DataPlane) -> ApplyOutcome {
        let open = plan
            .networks
            .values()
            .filter(|it| !it.encrypted || it.mixed);
        self.cleartext_networks
            .extend(open.map(|it| it.name.clone()));
        let mut desired = BTreeSet::new();
        for (index, peer) in &plan.peers {
            for sa in &peer.sas {
                let slot = SlotKey {
                    direction: sa.direction,
                    slot: sa.slot,
                };
                let name = (*index, slot, sa.lane);
                desired.insert(name);
                match &sa.keying {
                    Keying::Keyed(key) if !self.sas.contains_key(&name) => {
                        self.sas.insert(name, (key.clone(), sa.clone()));
                        if sa.direction == Direction::Out {
                            self.sending_keys.push(key.clone());
                        }
                    }
                    _ => assert!(self.sas.contains_key(&name), "{name:?}"),
                }
            }
        }
        self.sas.retain(|name, _| desired.contains(name));
        let sends = |(index, peer): (&PeerIndex, &Peer)| Some((*index, peer.transmit?));
        self.transmit = plan.peers.iter().filter_map(sends).collect();
        let rejected = plan
            .local_endpoints
            .iter()
            .filter(|endpoint| self.rejected.contains(&endpoint.name))
            .map(|endpoint| {
                let device = host_device_name(endpoint.vni, endpoint.mac);
                (device, "rejected by the test".into())
            })
            .collect();
        let networks = plan.networks.iter();
        let stages = networks.map(|(vni, it)| (*vni, stage(it.encrypted, it.mixed)));
        let outcome = ApplyOutcome {
            stages: Some(stages.collect()),
            installed_sas: self.sas.keys().copied().collect(),
            local_endpoints: plan.local_endpoints.len(),
            remote_endpoints: plan.remote_endpoints.len(),
            failed_endpoints: rejected,
            ..ApplyOutcome::default()
        };
        self.plan = Some(plan);
        outcome
    }
}

/// Applies data planes to a [`FakeKernel`].
pub struct FakeDataPath {
    pub kernel: Arc<Mutex<FakeKernel>>,
    /// The agent's run directory.
    pub run: PathBuf,
}

impl DataPath for FakeDataPath {
    async fn take_over(&mut self) -> Result<InheritedState, Message> {
        let kernel = self.kernel.lock();
        let mut found = InheritedSas::new();
        for ((peer, ..), (_, sa)) in &kernel.sas {
            let adopted = AdoptedSa {
                direction: sa.direction,
                epoch: sa.epoch,
                slot: sa.slot,
                lane: sa.lane,
                sender_generation: Generation(sa.sender_generation),
                receiver_generation: Generation(sa.receiver_generation),
            };
            found.entry(*peer).or_default().0.push(adopted);
        }
        for (peer, transmit) in &kernel.transmit {
            found.entry(*peer).or_default().1 = Some(*transmit);
        }
        Ok(InheritedState {
            sas: found,
            ..InheritedState::default()
        })
    }

    async fn apply(
        &mut self,
        desired: DataPlane,
        _: &PendingChanges,
        _: &mut dyn FnMut(ReconcilerEvent),
    ) -> ApplyOutcome {
        while self.kernel.lock().is_paused {
            sleep(Duration::from_millis(20)).await;
        }
        DesiredRecord::settled(&desired)
            .write(&self.run)
            .expect("the run directory is writable");
        self.kernel.lock().apply(desired)
    }

    async fn wait_for_work(&mut self) {
        std::future::pending().await
    }

    async fn check(
        &mut self,
        _: &PendingChanges,
        _: &mut dyn FnMut(ReconcilerEvent),
    ) -> Option<ApplyOutcome> {
        None
    }

    async fn clear(&mut self) -> Result<(), String> {
        let mut kernel = self.kernel.lock();
        *kernel = FakeKernel {
            cleared: true,
            cleartext_networks: std::mem::take(&mut kernel.cleartext_networks),
            sending_keys: std::mem::take(&mut kernel.sending_keys),
            ..FakeKernel::default()
        };
        Ok(())
    }

    async fn shutdown(&mut self) {}
}
