//! Kernels take what agents want, and traffic is lost if it changes in the wrong order.

use std::{collections::BTreeSet, time::Duration};

use overlay_core::key::rotation::{Direction, SlotKey};
use overlay_ebpf::abi::{PeerIndex, Vni};
use rand::RngExt as _;

use crate::{
    kernel::Change,
    weather::{ms, seconds},
    world::{Event, Lost, World},
};

/// An agent that was cut off or dead counts as well so long after.
const CONVALESCENCE: Duration = seconds(20);

impl World {
    pub(crate) fn apply_next(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        if host.applying.is_some() {
            return;
        }
        host.applying = host.next.take();
        let Some((_, plan)) = &host.applying else {
            return;
        };
        let lacks = u32::try_from(host.kernel.lacks(plan)).unwrap_or(u32::MAX);
        let per_sa = self.weather.per_sa / if number.is_multiple_of(2) { 1 } else { 10 };
        let generation = host.generation;
        self.push(ms(1) + per_sa * lacks, Event::Applied(number, generation));
    }

    pub(crate) fn applied(&mut self, number: usize, generation: u64) {
        let (now, refusals) = (self.now, self.weather.refusals);
        let host = &mut self.hosts[number];
        // What a dead agent had in hand is not done.
        if host.generation != generation || host.member.is_none() {
            return;
        }
        let Some((attempt, plan)) = host.applying.take() else {
            return;
        };
        let rng = &mut self.rng;
        let refuse = || refusals > 0.0 && rng.random_bool(refusals);
        let (sent, changes) = host.kernel.apply(plan, now, refuse);
        host.applied = attempt;
        for key in sent {
            assert!(self.sent_keys.insert(key), "a key is used outbound twice");
        }
        self.hold_addresses(number);
        for (peer, change) in changes {
            self.judge(number, peer, &change);
        }
        self.hosts[number].actions += 1;
        if self.dies(number) {
            // Between the system call and the news of it.
            return self.kill(number);
        }
        self.tell_attempt(number, attempt);
        self.apply_next(number);
        self.act(number);
    }

    pub(crate) fn tell_attempt(&mut self, number: usize, attempt: u64) {
        let held = self.hosts[number].kernel.held();
        if let Some(member) = &mut self.hosts[number].member {
            member.handle_applied(attempt, &held, self.now, &mut self.rng);
        }
    }

    pub(crate) fn tell_kernel(&mut self, number: usize) {
        let applied = self.hosts[number].applied;
        self.tell_attempt(number, applied);
    }

    /// Whether traffic is lost by a change of a host towards a peer.
    pub(crate) fn judge(&mut self, number: usize, peer: PeerIndex, change: &Change) {
        let Some(other) = self.by_index.get(&peer).copied() else {
            return;
        };
        let Some(index) = self.hosts[number].index else {
            return;
        };
        let kernel = &self.hosts[other].kernel;
        match change {
            Change::Opened(keys) if !kernel.opens(index, keys) => {
                self.lose(number, other, "sent before the receiver could receive");
            }
            Change::Dropped(keys, since)
                if *since < self.weather.stack && kernel.opens(index, keys) =>
            {
                self.lose(
                    number,
                    other,
                    "removed at the sender with packets in its stack",
                );
            }
            Change::Closed(keys) => {
                let Some(state) = kernel.peers.get(&index) else {
                    return;
                };
                if state.sent_in().as_ref() == Some(keys) {
                    self.lose(other, number, "closed at the receiver while it is sent in");
                } else if state.sent_lately(keys, self.weather.packet, self.now) {
                    self.lose(
                        other,
                        number,
                        "closed at the receiver with packets in flight",
                    );
                }
            }
            _ => {}
        }
    }

    pub(crate) fn lose(&mut self, from: usize, to: usize, why: &'static str) {
        let now = self.now;
        let is_well = |number: usize| {
            let host = &self.hosts[number];
            host.member.is_some() && host.side == 0 && now.since(host.well_since) >= CONVALESCENCE
        };
        let roster = self.cluster().member_list();
        let present = |number: usize| roster.present_member(&self.hosts[number].id).is_ok();
        if !(present(from) && present(to) && self.share(from, to)) {
            return;
        }
        if is_well(from) && is_well(to) {
            let at = now;
            self.lost.push(Lost { at, from, to, why });
        } else {
            self.excused += 1;
        }
    }

    /// Whether containers of both hosts are in one encrypted network.
    pub(crate) fn share(&self, one: usize, other: usize) -> bool {
        let networks = |number: usize| -> BTreeSet<Vni> {
            let containers = self.hosts[number].containers.iter();
            containers.map(|(vni, _)| *vni).collect()
        };
        let shared = networks(one);
        let networks = networks(other);
        shared.intersection(&networks).any(|vni| {
            let network = self.cluster().networks().get(*vni);
            network.is_ok_and(|network| network.encrypted)
        })
    }

    /// The direction and slot in which a host sends to another.
    pub fn sends_in(&self, from: usize, to: usize) -> Option<SlotKey> {
        let peer = self.hosts[from].kernel.peers.get(&self.hosts[to].index?)?;
        Some(SlotKey {
            direction: Direction::Out,
            slot: peer.transmit?.slot,
        })
    }
}
