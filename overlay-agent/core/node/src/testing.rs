//! Fixtures for the tests of this crate and of its users.

use ed25519_dalek::SigningKey;
use overlay_cluster::{id::Generation, names::Labels, replicated::view::ClusterView, testing};
use overlay_dataplane::desired::{LocalEndpoint, NetnsRef};
use overlay_ebpf::abi::MacAddr;
use overlay_gossip::envelope::BootNonce;
use overlay_key_rotation::RotationSettings;
use overlay_primitives::time::Instant;
use rand::{SeedableRng as _, rngs::StdRng};

use crate::{NodeMachine, NodeMachineConfig, plan};

pub const NOW: Instant = Instant::from_start(std::time::Duration::ZERO);

pub fn machine(view: ClusterView) -> NodeMachine {
    let settings = NodeMachineConfig {
        key: SigningKey::from_bytes(&[1; 32]),
        generation: Generation(1),
        boot: BootNonce::from_bytes([1; 16]),
        seed: [1; 32],
        newest_epoch: None,
        host: plan::HostSettings::default(),
        rotation: RotationSettings::default(),
    };
    let mut machine = NodeMachine::new(settings, view, NOW).expect("a state machine");
    let mut rng = StdRng::seed_from_u64(1);
    machine.announce(NOW, &mut rng).expect("a record");
    machine
}

pub fn endpoint() -> LocalEndpoint {
    let label = ("tier".to_owned(), "web".to_owned());
    LocalEndpoint {
        vni: testing::vni(testing::BLUE),
        name: "web-1".into(),
        netns: NetnsRef::Name("a".into()),
        interface: "eth0".into(),
        mac: MacAddr([2; 6]),
        addresses: vec![(testing::ip(testing::BLUE, 1, 9), 16)],
        routes: Vec::new(),
        labels: Labels::new([label].into()).expect("labels"),
        exposed: Default::default(),
    }
}

/// Returns the shared state of a node that has announced itself, for the tests of a single part.
#[cfg(test)]
pub(crate) fn shared() -> crate::shared::SharedState {
    machine(testing::view()).shared
}
