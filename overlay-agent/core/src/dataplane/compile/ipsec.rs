//! Block policies, SAs and the policies that lead to them.

use std::collections::BTreeMap;

use overlay_ebpf::abi::{self, SaDirection};

use super::{
    plan::{PeerPlan, Plan},
    reuse_if_equal,
};
use crate::{
    dataplane::{
        desired::{Direction, Keying, SecurityAssociation, datagrams_if_id},
        guard::{block_policy_key, marked_block_policy_key},
        key_id::KeyId,
        objects::{
            Encap, Objects, Policy, PolicyAction, PolicyKey, StateKey, StateMode, XfrmState,
        },
        problem::{Problem, ProblemSubject, REMEDY_ADD_KEYS},
    },
    diagnostic::ProblemCode,
};

/// Packets the anti-replay window spans: enough for reordering between CPUs that send on one SA.
pub const REPLAY_WINDOW: u32 = 1024;

/// `known`: what comes out as it is there is the same one.
pub fn compile(
    plan: &Plan<'_>,
    observed: &Objects,
    objects: &mut Objects,
    problems: &mut Vec<Problem>,
) {
    let peers = || {
        let peers = plan.peers.values();
        peers.filter(|peer| plan.ipsec && peer.encrypted)
    };
    for peer in peers() {
        if peer.peer.sas.is_empty() && peer.peer.transmit.is_none() {
            problems.push(Problem::warning(
                ProblemCode::SA_MISSING,
                ProblemSubject::Peer(peer.peer.index, peer.peer.name.clone()),
                "the peer shares an encrypted network with this node but has no SA, so this node \
                 cannot receive encrypted traffic from the peer",
                REMEDY_ADD_KEYS,
            ));
        }
    }
    let sas = || {
        peers().flat_map(move |peer| {
            let sas = peer.peer.sas.iter();
            sas.map(move |sa| SaPlan::new(plan, peer, sa, &observed.states))
        })
    };
    let size_hint = sas().count();
    objects.policies = reuse_if_equal(&observed.policies, size_hint, || {
        block_policies(plan).chain(sas().filter_map(|sa| sa.policy()))
    });
    objects.states = reuse_if_equal(&observed.states, size_hint, || sas().map(|sa| sa.state()));
    objects.maps.sas = reuse_if_equal(&observed.maps.sas, size_hint, || {
        sas().map(|sa| sa.map_entry())
    });
}

/// Barrier 2.
fn block_policies(plan: &Plan<'_>) -> impl Iterator<Item = (PolicyKey, Policy)> {
    let settings = &plan.desired.settings;
    let block = Policy {
        priority: settings.block_priority,
        action: PolicyAction::Block,
    };
    let vteps = plan.desired.node.vteps.iter();
    let shared = plan.shared_firewall();
    vteps
        .filter(|_| plan.encrypted_desired)
        .map(move |&vtep| match shared {
            Some(shared) => marked_block_policy_key(vtep, settings.port, shared.mark),
            None => block_policy_key(vtep, settings.port),
        })
        .map(move |key| (key, block))
}

/// An SA of a peer, as the kernel has it.
struct SaPlan<'a> {
    plan: &'a Plan<'a>,
    peer: &'a PeerPlan<'a>,
    sa: &'a SecurityAssociation,
    key: StateKey,
    observed: &'a BTreeMap<StateKey, XfrmState>,
}

impl<'a> SaPlan<'a> {
    fn new(
        plan: &'a Plan<'a>,
        peer: &'a PeerPlan<'a>,
        sa: &'a SecurityAssociation,
        observed: &'a BTreeMap<StateKey, XfrmState>,
    ) -> Self {
        let (own, other) = (peer.local_vtep, peer.peer.vtep);
        let (source, destination) = match sa.direction {
            Direction::Out => (own, other),
            Direction::In => (other, own),
        };
        let key = StateKey {
            source,
            destination,
            spi: sa.spi(plan.desired.node.index, peer.peer.index),
        };
        Self {
            plan,
            peer,
            sa,
            key,
            observed,
        }
    }

    fn state(&self) -> (StateKey, XfrmState) {
        let settings = &self.plan.desired.settings;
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
            replay_window: REPLAY_WINDOW,
            hard_byte_limit: settings.hard_byte_limit,
            encap,
            keying: self.sa.keying.clone(),
        };
        (self.key, state)
    }

    /// The interface behind an inbound one.
    fn if_id(&self) -> u32 {
        let settings = &self.plan.desired.settings;
        let observed = self.observed.get(&self.key).map(|state| state.mode);
        // Release 0.3 has one interface for all lanes, and SAs stay where they are.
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
        let (own, other) = (self.plan.desired.node.index, self.peer.peer.index);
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
                // The entry of the agent that installed it is taken over by `admit`.
                Keying::Adopted => [0; 8],
            },
        };
        (key, entry)
    }

    /// What leads to it, if it is an outbound one.
    fn policy(&self) -> Option<(PolicyKey, Policy)> {
        let settings = &self.plan.desired.settings;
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
