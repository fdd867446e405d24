//! Compiles the IPsec objects: block policies, SAs, and the XFRM policies that select the outbound
//! SAs.

use overlay_ebpf::abi::{self, SaDirection};
use overlay_primitives::{diagnostic::ProblemCode, shared_map::SharedMap};

use super::{inputs::Inputs, peer_plan::PeerPlan};
use crate::{
    desired::{DataPlane, Direction, Keying, SecurityAssociation, datagrams_if_id},
    guard::{block_policy_key, marked_block_policy_key},
    key_id::KeyId,
    objects::{Encap, Objects, Policy, PolicyAction, PolicyKey, StateKey, StateMode, XfrmState},
    problem::{Problem, ProblemSubject},
};

/// Size of an inbound SA's anti-replay window in packets, which is the kernel's maximum. Packets are
/// reordered when several CPUs send on one SA, each through its own transmit queue.
pub const REPLAY_WINDOW: u32 = 4096;
/// The window of outbound SAs, which never use it, and of the inbound SAs of releases up to 0.5.
const SMALL_REPLAY_WINDOW: u32 = 1024;

/// Returns the SAs that this node needs for a peer.
pub fn desired_sas<'a>(inputs: Inputs<'_>, peer: &PeerPlan<'a>) -> &'a [SecurityAssociation] {
    match peer.encrypted && inputs.has_ipsec() {
        true => &peer.peer.sas,
        false => &[],
    }
}

/// Adds the SAs of one peer to `objects`, with their policies and map entries.
pub fn compile(
    inputs: Inputs<'_>,
    peer: &PeerPlan<'_>,
    observed: &Objects,
    objects: &mut Objects,
    problems: &mut Vec<Problem>,
) {
    let is_unkeyed = peer.peer.sas.is_empty() && peer.peer.transmit.is_none();
    if is_unkeyed && peer.encrypted && inputs.has_ipsec() {
        problems.push(Problem::warning(
            ProblemCode::SA_MISSING,
            ProblemSubject::Peer(peer.peer.index, peer.peer.name.clone()),
            "the peer shares an encrypted network with this node but has no SA, so this node \
             cannot receive encrypted traffic from the peer",
        ));
    }
    for sa in desired_sas(inputs, peer) {
        let sa = SaPlan::new(inputs.desired, peer, sa, &observed.states);
        objects.policies.extend(sa.policy());
        objects.states.extend([sa.state()]);
        objects.maps.sas.extend([sa.map_entry()]);
    }
}

/// Returns the XFRM block policy of each local VTEP (barrier 2), which drops overlay packets that
/// no encrypting policy matches.
pub fn block_policies(inputs: Inputs<'_>) -> impl Iterator<Item = (PolicyKey, Policy)> {
    let settings = &inputs.desired.settings;
    let block = Policy {
        priority: settings.block_priority,
        action: PolicyAction::Block,
    };
    let vteps = inputs.desired.node.vteps.iter();
    let shared = inputs.shared_firewall();
    vteps
        .filter(move |_| inputs.has_encrypted_network())
        .map(move |&vtep| match shared {
            Some(shared) => marked_block_policy_key(vtep, settings.port, shared.mark),
            None => block_policy_key(vtep, settings.port),
        })
        .map(move |key| (key, block))
}

/// A desired SA, with the context needed to derive its XFRM state, XFRM policy and BPF map entry.
struct SaPlan<'a> {
    desired: &'a DataPlane,
    peer: &'a PeerPlan<'a>,
    sa: &'a SecurityAssociation,
    key: StateKey,
    observed: &'a SharedMap<StateKey, XfrmState>,
}

impl<'a> SaPlan<'a> {
    fn new(
        desired: &'a DataPlane,
        peer: &'a PeerPlan<'a>,
        sa: &'a SecurityAssociation,
        observed: &'a SharedMap<StateKey, XfrmState>,
    ) -> Self {
        let (own, other) = (peer.local_vtep, peer.peer.vtep);
        let (source, destination) = match sa.direction {
            Direction::Out => (own, other),
            Direction::In => (other, own),
        };
        let key = StateKey {
            source,
            destination,
            spi: sa.spi(desired.node.index, peer.peer.index),
        };
        Self {
            desired,
            peer,
            sa,
            key,
            observed,
        }
    }

    fn state(&self) -> (StateKey, XfrmState) {
        let settings = &self.desired.settings;
        let (mode, encap) = match self.sa.direction {
            Direction::Out => {
                let port = settings.esp_in_udp_port;
                let encap = port.map(|port| Encap::new(self.key.spi, port));
                (StateMode::Transport, encap)
            }
            Direction::In => {
                let mode = StateMode::Beet {
                    if_id: self.if_id(),
                };
                (mode, None)
            }
        };
        let state = XfrmState {
            mode,
            reqid: settings.reqid,
            replay_window: self.replay_window(),
            hard_byte_limit: settings.hard_byte_limit,
            hard_age_limit: settings.hard_age_limit,
            encap,
            keying: self.sa.keying.clone(),
        };
        (self.key, state)
    }

    /// Returns the SA's replay window. An SA that an earlier release installed keeps its window.
    fn replay_window(&self) -> u32 {
        let observed = self.observed.get(&self.key).map(|it| it.replay_window);
        match self.sa.direction {
            Direction::In if observed != Some(SMALL_REPLAY_WINDOW) => REPLAY_WINDOW,
            _ => SMALL_REPLAY_WINDOW,
        }
    }

    /// Returns the `if_id` of the xfrm interface on which an inbound SA delivers decrypted packets.
    fn if_id(&self) -> u32 {
        let settings = &self.desired.settings;
        let observed = self.observed.get(&self.key).map(|state| state.mode);
        // Release 0.3 uses one xfrm interface for all SA lanes. An SA that was installed by that
        // release keeps its interface, because installed SAs are never modified.
        let stays = observed
            == Some(StateMode::Beet {
                if_id: settings.if_id,
            });
        match self.sa.lane.carries_datagrams() {
            true if !stays => datagrams_if_id(settings.if_id),
            _ => settings.if_id,
        }
    }

    fn map_entry(&self) -> (abi::SecurityAssociationKey, abi::SecurityAssociation) {
        let Self { sa, .. } = self;
        let (own, other) = (self.desired.node.index, self.peer.peer.index);
        let (receiver, direction) = match sa.direction {
            Direction::Out => (other, SaDirection::Out),
            Direction::In => (own, SaDirection::In),
        };
        let key = abi::SecurityAssociationKey {
            spi: self.key.spi.get(),
            receiver: receiver.get(),
        };
        let entry = abi::SecurityAssociation {
            direction,
            peer: other.get(),
            epoch: sa.epoch.get(),
            slot: sa.slot.get(),
            lane: sa.lane.get(),
            reserved: [0; 2],
            sender_generation: sa.sender_generation,
            receiver_generation: sa.receiver_generation,
            key_id: match &sa.keying {
                Keying::Keyed(material) => KeyId::from_material(material).0,
                // The SA was left in the kernel by a previous agent process, so its key is unknown.
                // `admit` replaces this placeholder with the map entry that the previous process
                // wrote.
                Keying::Adopted => [0; 8],
            },
        };
        (key, entry)
    }

    /// Returns the XFRM policy that selects this SA, or `None` for an inbound SA.
    fn policy(&self) -> Option<(PolicyKey, Policy)> {
        let settings = &self.desired.settings;
        let key = PolicyKey {
            source: self.key.source,
            destination: Some(self.key.destination),
            udp_port: Some(settings.port),
            mark: (settings.mark).mark(self.sa.slot.get(), self.sa.lane.get()),
            mark_mask: settings.mark.mask,
        };
        let policy = Policy {
            priority: settings.policy_priority,
            action: PolicyAction::Encrypt {
                spi: self.key.spi,
                reqid: settings.reqid,
            },
        };
        (self.sa.direction == Direction::Out).then_some((key, policy))
    }
}
