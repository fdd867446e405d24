//! Derives from a pass how far the kernel has followed the changes of networks.

use std::collections::BTreeMap;

use overlay_cluster::encryption::EncryptionStage;
use overlay_dataplane::{
    objects::Objects,
    problem::{Problem, ProblemSubject},
};
use overlay_ebpf::abi::{NetworkFlags, Vni};
use overlay_primitives::diagnostic::ProblemCode;

/// Returns the stage of each open network.
pub fn installed(objects: &Objects) -> BTreeMap<Vni, EncryptionStage> {
    let stages = objects.maps.networks.iter().filter_map(|(key, network)| {
        let has = |flag| network.flags & flag != 0;
        let stage = stage(has(NetworkFlags::ENCRYPTED), has(NetworkFlags::MIXED));
        Some((Vni::new(key.vni).ok()?, stage))
    });
    stages.collect()
}

pub const fn stage(is_encrypted: bool, is_mixed: bool) -> EncryptionStage {
    match (is_encrypted, is_mixed) {
        (false, false) => EncryptionStage::Off,
        (false, true) => EncryptionStage::Accepting,
        (true, true) => EncryptionStage::Sending,
        (true, false) => EncryptionStage::On,
    }
}

/// Returns the reason and the remedy of each network's first problem with `code`.
pub fn obstacles(problems: &[Problem], code: ProblemCode) -> BTreeMap<Vni, String> {
    let blocked = problems.iter().rev().filter_map(|it| match it.subject {
        ProblemSubject::Network(vni, _) if it.code == code => {
            Some((vni, format!("{}; {}", it.reason, it.remedy)))
        }
        _ => None,
    });
    blocked.collect()
}
