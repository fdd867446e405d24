//! Decides which SAs may be installed, based on the SAs in the kernel and the keys used before.
//!
//! A key that has been installed once, in either direction, is never installed again. This
//! preserves two invariants:
//!
//! - **No (key, nonce) pair is ever used twice.** A new outbound SA starts its sequence numbers,
//!   and therefore its nonces, at 1.
//! - **No packet is ever accepted twice.** A new inbound SA starts with an empty replay window.
//!
//! An SA that is already in the kernel is never modified, even if the desired state differs.

use crate::desired::MapSettings;
use overlay_ebpf::abi::{self, PeerIndex};
use overlay_primitives::{diagnostic::ProblemCode, shared_map::SharedSet};

use super::{
    compile::{Compiled, TX_CLOSED},
    desired::{DataPlane, Keying},
    key_id::KeyId,
    objects::{Objects, PolicyAction, StateKey, StateMode, XfrmState, policies_between},
    problem::{Problem, ProblemSubject},
};

/// Removes the SAs that are unsafe to install from `compiled`, and reports a problem for each of
/// them. Encrypted traffic to a peer is blocked if it would use a removed SA. `used` holds the ID
/// of every key that was ever installed on this node.
pub fn admit(
    compiled: &mut Compiled,
    desired: &DataPlane,
    observed: &Objects,
    used: &SharedSet<KeyId>,
) {
    let keys: Vec<StateKey> = compiled.objects.states.keys().copied().collect();
    for key in keys {
        let desired_state = compiled.objects.states[&key].clone();
        let outbound = desired_state.mode == StateMode::Transport;
        let Some((map_key, map_value)) = sa_map_entry(compiled, &key, outbound) else {
            continue;
        };
        let observed_entry = observed.maps.sas.get(&map_key);
        let rejection = match observed.states.get(&key) {
            Some(live) => {
                // Keep the installed SA unchanged, together with the key ID that was recorded when
                // it was installed.
                if *live != desired_state {
                    compiled.objects.states.insert(key, live.clone());
                }
                match observed_entry {
                    Some(entry) => compiled.objects.maps.sas.insert(map_key, *entry),
                    None => compiled.objects.maps.sas.remove(&map_key),
                };
                check_installed_sa(&desired_state, &map_value, live, observed_entry)
            }
            None => {
                let rejection = check_new_sa(&desired_state, &map_value, outbound, used);
                if rejection.is_some() {
                    compiled.objects.states.remove(&key);
                    compiled.objects.maps.sas.remove(&map_key);
                }
                rejection
            }
        };
        if let Some(rejection) = rejection {
            reject_sa(compiled, desired, &key, &map_value, outbound, rejection);
        }
    }
}

/// Returns the entry of the `sas` BPF map that belongs to a desired XFRM state.
fn sa_map_entry(
    compiled: &Compiled,
    key: &StateKey,
    outbound: bool,
) -> Option<(abi::SecurityAssociationKey, abi::SecurityAssociation)> {
    let direction = if outbound {
        abi::SaDirection::Out
    } else {
        abi::SaDirection::In
    };
    let maps = &compiled.objects.maps;
    let destination = abi::VtepKey {
        address: super::step::to_mapped_bytes(key.destination),
    };
    // A sender uses the same SPI for all its peers, so the map key also includes the receiver.
    let map_key = abi::SecurityAssociationKey {
        spi: key.spi.get(),
        receiver: maps.vteps.get(&destination)?.peer,
    };
    let value = maps.sas.get(&map_key)?;
    (value.direction == direction).then_some((map_key, *value))
}

/// The problem code and the reason to report for a rejected SA.
type Rejection = (ProblemCode, String);

fn check_installed_sa(
    desired: &XfrmState,
    desired_entry: &abi::SecurityAssociation,
    live: &XfrmState,
    observed_entry: Option<&abi::SecurityAssociation>,
) -> Option<Rejection> {
    let Some(entry) = observed_entry else {
        return Some((
            ProblemCode::SA_FOREIGN,
            "the kernel already has an SA with this SPI, and the agent has no record of \
             installing its key"
                .into(),
        ));
    };
    if matches!(desired.keying, Keying::Keyed(_)) && entry.key_id != desired_entry.key_id {
        return Some((
            ProblemCode::SA_UNSAFE,
            format!(
                "the slot is already in use with a different key ({} in the kernel, {} requested)",
                KeyId(entry.key_id),
                KeyId(desired_entry.key_id)
            ),
        ));
    }
    if (live.mode, live.reqid, live.replay_window)
        != (desired.mode, desired.reqid, desired.replay_window)
    {
        return Some((
            ProblemCode::SA_UNSAFE,
            "the SA in the kernel has different settings (mode, if_id, reqid or replay window)"
                .into(),
        ));
    }
    // An SA without UDP encapsulation may stay until its key slot is retired, so that every node
    // can be configured to receive ESP in UDP before any node sends it. An encapsulating SA is
    // rejected once encapsulation is turned off, because the MTUs then leave no room for the UDP
    // header.
    if live.encap.is_some() && live.encap != desired.encap {
        return Some((
            ProblemCode::SA_UNSAFE,
            "the SA in the kernel uses a UDP encapsulation port that differs from esp_in_udp_port"
                .into(),
        ));
    }
    None
}

fn check_new_sa(
    desired: &XfrmState,
    desired_entry: &abi::SecurityAssociation,
    outbound: bool,
    used: &SharedSet<KeyId>,
) -> Option<Rejection> {
    let key_id = KeyId(desired_entry.key_id);
    match desired.keying {
        Keying::Adopted => Some((
            ProblemCode::SA_UNSAFE,
            "the SA should have been adopted from the previous agent process, but it is missing \
             from the kernel"
                .into(),
        )),
        Keying::Keyed(_) if used.contains(&key_id) => {
            let harm = if outbound {
                "would reuse nonces"
            } else {
                "could allow replayed packets"
            };
            Some((
                ProblemCode::SA_UNSAFE,
                format!(
                    "key {key_id} has already been used and its SA is missing from the kernel: \
                     installing the key again {harm}"
                ),
            ))
        }
        Keying::Keyed(_) => None,
    }
}

/// Reports a rejected SA as a problem. For an outbound SA, also removes its XFRM policy. If this
/// node transmits to the peer in the SA's key slot, blocks encrypted traffic to that peer.
fn reject_sa(
    compiled: &mut Compiled,
    desired: &DataPlane,
    key: &StateKey,
    desired_entry: &abi::SecurityAssociation,
    outbound: bool,
    (code, reason): Rejection,
) {
    let mut closes = false;
    if outbound {
        let policies = &mut compiled.objects.policies;
        let sa_policies = policies_between(policies, key.source, key.destination)
            .filter(|(_, policy)| {
                matches!(policy.action, PolicyAction::Encrypt { spi, .. } if spi == key.spi)
            })
            .map(|(policy_key, _)| *policy_key);
        for policy_key in sa_policies.collect::<Vec<_>>() {
            policies.remove(&policy_key);
        }
        let peer = abi::PeerKey {
            peer: desired_entry.peer,
        };
        if let Some(entry) = compiled.objects.maps.peers.get_mut(&peer)
            && entry.tx.lanes > desired_entry.lane
            && entry.tx.slot == desired_entry.slot
        {
            entry.tx = TX_CLOSED;
        }
        // Check the desired key slot instead of `entry.tx`, which has already been reset if another
        // SA of the same key slot was rejected.
        closes = PeerIndex::new(desired_entry.peer)
            .ok()
            .and_then(|index| desired.peers.get(&index)?.transmit)
            .is_some_and(|transmit| transmit.slot.get() == desired_entry.slot);
    }
    let index = PeerIndex::new(desired_entry.peer).ok();
    let name = index
        .and_then(|index| desired.peers.get(&index))
        .map_or_else(String::new, |peer| peer.name.clone());
    let subject = match index {
        Some(index) => ProblemSubject::Peer(index, name),
        None => ProblemSubject::Node,
    };
    let direction = if outbound { "outbound" } else { "inbound" };
    let reason = format!(
        "{direction} SA {} (slot {} lane {}): {reason}",
        key.spi, desired_entry.slot, desired_entry.lane
    );
    compiled.problems.push(Problem {
        // A rejected inbound SA also blocks traffic: the peer's packets for that SA cannot be
        // decrypted.
        closes: closes || !outbound,
        ..Problem::closing(code, subject, reason)
    });
}

/// Replaces the configured sizes of the BPF maps with those that the maps need and can get. Warns if
/// a setting differs from the size of a loaded map that cannot grow.
pub fn choose_map_sizes(compiled: &mut Compiled, configured: &MapSettings, observed: &Objects) {
    let planned = configured.plan(&compiled.objects.maps, observed.programs);
    compiled.objects.programs = Some(planned.possible);
    if planned.required != planned.possible {
        compiled.problems.push(Problem::warning(
            ProblemCode::MAP_SIZES_DIFFER,
            ProblemSubject::Node,
            "map_sizes differs from the sizes of the loaded BPF maps, which are not resized",
        ));
    }
}
