//! Deduplicates a node's active key rotation alarms, and queues them for reporting.

use std::{collections::BTreeMap, mem::discriminant};

use overlay_ebpf::abi::PeerIndex;

use super::alarm::Alarm;

/// The active alarms. At most one alarm is stored per kind and peer, so that a malicious peer
/// cannot crowd out the alarms about other peers.
#[derive(Debug, Default)]
pub(crate) struct Alarms {
    local: Vec<Alarm>,
    by_peer: BTreeMap<PeerIndex, Vec<Alarm>>,
    unreported: Vec<Alarm>,
}

impl Alarms {
    pub fn raise(&mut self, alarm: Alarm) {
        let open = match alarm.peer() {
            Some(peer) => self.by_peer.entry(peer).or_default(),
            None => &mut self.local,
        };
        let same = |known: &Alarm| discriminant(known) == discriminant(&alarm);
        match open.iter_mut().find(|known| same(known)) {
            // An alarm that concerns no peer replaces a less severe alarm of the same kind, for
            // example when this node's generation turns out to be further behind.
            Some(known) if alarm.peer().is_none() && *known < alarm => *known = alarm,
            Some(_) => return,
            None => open.push(alarm),
        }
        self.unreported
            .retain(|known| !(same(known) && known.peer() == alarm.peer()));
        self.unreported.push(alarm);
    }

    /// Clears all alarms about a peer. Called when the peer's agent restarts or the peer is
    /// removed.
    pub fn clear(&mut self, peer: PeerIndex) {
        self.by_peer.remove(&peer);
        self.unreported.retain(|alarm| alarm.peer() != Some(peer));
    }

    /// Clears the alarms about this node's generation, after the node has moved to a new one.
    pub fn clear_generation_alarms(&mut self) {
        self.local
            .retain(|it| !matches!(it, Alarm::Cloned { .. } | Alarm::GenerationBehind { .. }));
    }

    pub fn pop_unreported(&mut self) -> Option<Alarm> {
        self.unreported.pop()
    }

    pub fn open(&self) -> impl Iterator<Item = &Alarm> {
        self.local.iter().chain(self.by_peer.values().flatten())
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::key::schedule::PublicKey;

    use super::*;

    #[test]
    fn alarms_are_deduplicated_per_peer_and_kind() {
        let mut alarms = Alarms::default();
        let peer = PeerIndex::new(7).expect("an index");
        for byte in 0..200 {
            let public = PublicKey::from_bytes([byte; 32]);
            alarms.raise(Alarm::InvalidPeerKey { peer, public });
        }
        alarms.raise(Alarm::Evicted);
        assert_eq!(alarms.open().count(), 2);
        assert_eq!(alarms.pop_unreported(), Some(Alarm::Evicted));
        assert!(alarms.pop_unreported().is_some());
        assert_eq!(alarms.pop_unreported(), None);
        alarms.clear(peer);
        assert_eq!(alarms.open().collect::<Vec<_>>(), [&Alarm::Evicted]);
    }
}
