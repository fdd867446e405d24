//! Applies the agents' data planes to the simulated kernels. Detects the packet loss that results
//! if hosts install or remove IPsec SAs in the wrong order.

use std::{collections::BTreeSet, time::Duration};

use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_key_rotation::{Direction, SlotKey};
use rand::RngExt as _;

use crate::{
    conditions::{ms, seconds},
    kernel::SlotChange,
    simulation::{Event, LostPacket, Simulation},
};

/// Time after a restart or a partition until a host counts as healthy again.
const RECOVERY_PERIOD: Duration = seconds(20);

impl Simulation {
    pub(crate) fn apply_next(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        if host.applying_plan.is_some() {
            return;
        }
        host.applying_plan = host.pending_plan.take();
        let Some((_, plan)) = &host.applying_plan else {
            return;
        };
        let missing_sas = u32::try_from(host.kernel.count_missing_sas(plan)).unwrap_or(u32::MAX);
        let per_sa =
            self.conditions.sa_install_time / if number.is_multiple_of(2) { 1 } else { 10 };
        let generation = host.generation;
        self.schedule(
            ms(1) + per_sa * missing_sas,
            Event::Applied(number, generation),
        );
    }

    pub(crate) fn finish_apply(&mut self, number: usize, generation: u64) {
        let (now, failure_rate) = (self.now, self.conditions.sa_failure_rate);
        let host = &mut self.hosts[number];
        // Discard the work of an agent that has crashed or restarted in the meantime.
        if host.generation != generation || host.machine.is_none() {
            return;
        }
        let Some((attempt, plan)) = host.applying_plan.take() else {
            return;
        };
        let rng = &mut self.rng;
        let should_reject = || failure_rate > 0.0 && rng.random_bool(failure_rate);
        let (sent, changes) = host.kernel.apply(plan, now, should_reject);
        host.applied_attempt = attempt;
        for key in sent {
            assert!(self.sent_keys.insert(key), "a key is used outbound twice");
        }
        self.update_address_holders(number);
        for (peer, change) in changes {
            if self.is_late_teardown(number, peer) {
                self.late_teardowns += 1;
            } else {
                self.check_for_loss(number, peer, &change);
            }
        }
        self.update_vacated_peers(number);
        self.hosts[number].actions += 1;
        if self.should_crash(number) {
            // Crash after the kernel was changed, but before the agent learns the result.
            return self.kill(number);
        }
        self.report_applied(number, attempt);
        self.apply_next(number);
        self.process_actions(number);
    }

    pub(crate) fn report_applied(&mut self, number: usize, attempt: u64) {
        let installed = self.hosts[number].kernel.installed_sas();
        if let Some(machine) = &mut self.hosts[number].machine {
            machine.handle_applied(attempt, &installed, self.now, &mut self.rng);
        }
    }

    pub(crate) fn report_kernel_state(&mut self, number: usize) {
        let applied = self.hosts[number].applied_attempt;
        self.report_applied(number, applied);
    }

    /// Returns whether host `number` has just removed `peer` because the peer's last container had
    /// stopped, although the peer has started another container since.
    ///
    /// The host has not learned of the new container, which therefore is not connected yet. If that
    /// container reuses the address of the stopped one, the outdated entry may have reached it for a
    /// moment.
    fn is_late_teardown(&self, number: usize, peer: PeerIndex) -> bool {
        let host = &self.hosts[number];
        let plan = host.kernel.plan.as_ref();
        plan.is_some_and(|it| !it.peers.contains_key(&peer))
            && self.by_index.get(&peer).is_some_and(|other| {
                host.vacated_peers.contains(other) && self.share_encrypted_network(number, *other)
            })
    }

    /// Removes each peer from `vacated_peers` once the host has installed one of its new containers.
    fn update_vacated_peers(&mut self, number: usize) {
        let mut vacated = std::mem::take(&mut self.hosts[number].vacated_peers);
        let host = &self.hosts[number];
        if let (Some(machine), None) = (&host.machine, &host.pending_plan) {
            vacated.retain(|other| {
                let other = &self.hosts[*other];
                !machine.remote().accepted().endpoints().any(|(owner, it)| {
                    *owner == other.id && other.containers.contains(&(it.vni, it.name.to_string()))
                })
            });
        }
        self.hosts[number].vacated_peers = vacated;
    }

    /// Records a packet loss if a change to the IPsec key slots on host `number` would drop packets
    /// to or from `peer`.
    pub(crate) fn check_for_loss(&mut self, number: usize, peer: PeerIndex, change: &SlotChange) {
        let Some(other) = self.by_index.get(&peer).copied() else {
            return;
        };
        let Some(index) = self.hosts[number].index else {
            return;
        };
        let kernel = &self.hosts[other].kernel;
        match change {
            SlotChange::Opened(keys) if !kernel.can_decrypt(index, keys) => {
                self.record_loss(number, other, "sent before the receiver could receive");
            }
            SlotChange::Dropped(keys, since)
                if *since < self.conditions.stack_latency && kernel.can_decrypt(index, keys) =>
            {
                self.record_loss(
                    number,
                    other,
                    "removed at the sender with packets in its stack",
                );
            }
            SlotChange::Closed(keys) => {
                let Some(state) = kernel.peers.get(&index) else {
                    return;
                };
                if state.tx_keys().as_ref() == Some(keys) {
                    self.record_loss(
                        other,
                        number,
                        "removed at the receiver while the sender uses it",
                    );
                } else if state.sent_recently(keys, self.conditions.packet_latency, self.now) {
                    self.record_loss(
                        other,
                        number,
                        "removed at the receiver with packets in flight",
                    );
                }
            }
            _ => {}
        }
    }

    pub(crate) fn record_loss(&mut self, from: usize, to: usize, reason: &'static str) {
        let now = self.now;
        let is_healthy = |number: usize| {
            let host = &self.hosts[number];
            host.machine.is_some()
                && host.partition == 0
                && now.since(host.healthy_since) >= RECOVERY_PERIOD
        };
        let member_list = self.cluster().member_list();
        let present = |number: usize| member_list.present_member(&self.hosts[number].id).is_ok();
        if !(present(from) && present(to) && self.share_encrypted_network(from, to)) {
            return;
        }
        if is_healthy(from) && is_healthy(to) {
            let at = now;
            self.lost.push(LostPacket {
                at,
                from,
                to,
                reason,
            });
        } else {
            self.expected_losses += 1;
        }
    }

    /// Returns whether both hosts have containers in the same encrypted network.
    pub fn share_encrypted_network(&self, one: usize, other: usize) -> bool {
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

    /// Returns the outbound IPsec key slot that host `from` uses to transmit to host `to`.
    pub fn tx_slot(&self, from: usize, to: usize) -> Option<SlotKey> {
        let peer = self.hosts[from].kernel.peers.get(&self.hosts[to].index?)?;
        Some(SlotKey {
            direction: Direction::Out,
            slot: peer.transmit?.slot,
        })
    }
}
