//! Decides which epoch secrets a node shares with other members, and which it accepts from them.
//!
//! An evicted node must not get a secret from after its eviction. This follows from one invariant:
//! a node holds a secret only if all members in its view were members after that epoch was staged.
//! A view lists its epochs and its members at the same version, and relayed epochs are used only
//! while the view has no node that the manager's statement omits.
//!
//! Until the node has received a manager's signed hashes, and with managers of release 0.5, it
//! checks a secret only against the 64 bits in the epoch's name. A member with release 0.5 closes
//! the connection. The node keeps adopted epochs in memory until its view has caught up. Until
//! then, `overlay status` shows the view's epoch.

use std::{
    cmp::Reverse,
    net::{IpAddr, SocketAddr},
};

use overlay_cluster::{
    id::{EpochName, NodeId},
    key::schedule::EpochSecrets,
    replicated::{
        history::{EpochStatement, EpochStatementError, Signed},
        shared_secrets::SharedSecrets,
        view::{ClusterView, EpochsView},
    },
};
use overlay_gossip::record::RecordKey;

use crate::{keys::Keys, reachability::Reachability, shared::SharedState};

/// Number of best-ranked members that a node asks in every round.
const PREFERRED_SOURCES: usize = 4;
/// Number of further members that a node asks in one round.
const OTHER_SOURCES: usize = 8;

/// A verified statement of the epochs, with the signature and the list that other members need.
pub(crate) struct RelayedEpochs {
    statement: EpochStatement,
    signed: Signed<EpochStatement>,
    members: Vec<NodeId>,
}

impl Keys {
    /// Returns the epochs that this node uses. They can be newer than those in its view.
    pub fn epochs<'a>(&'a self, view: &'a ClusterView) -> &'a EpochsView {
        match &self.relayed_epochs {
            Some(relayed) => relayed.statement.epochs(),
            None => &view.epochs,
        }
    }

    /// Returns the epochs whose secrets this node needs but lacks, oldest first.
    pub fn missing_secrets(&self) -> Vec<EpochName> {
        let epochs = self.rotation.secrets();
        epochs
            .filter_map(|(name, secrets)| secrets.is_none().then_some(name))
            .collect()
    }

    /// Returns the secrets for `caller`, which the control connection must have authenticated. The
    /// result is empty unless both nodes are members in this node's view.
    pub(crate) fn share_secrets(&self, view: &ClusterView, caller: &NodeId) -> SharedSecrets {
        let members = &view.peers;
        if !members.contains_key(caller) || !members.contains_key(&view.node) {
            return SharedSecrets::default();
        }
        let live = &self.epochs(view).live;
        let held = self.rotation.secrets();
        let held = held.filter(|(name, _)| live.contains(name));
        let (statement, members) = match &self.relayed_epochs {
            Some(relayed) => (Some(relayed.signed.clone()), relayed.members.clone()),
            None => (view.signed_epochs(), members.keys().copied().collect()),
        };
        SharedSecrets {
            secrets: held
                .filter_map(|(name, secrets)| Some((name, secrets?.clone())))
                .collect(),
            statement,
            members,
        }
    }

    /// Removes the nodes that the statement omits from a view that a lagging manager has updated.
    /// Returns to the view's epochs if the statement no longer supersedes the view.
    pub(crate) fn reapply_relayed_epochs(&mut self, view: &mut ClusterView) {
        let Some(relayed) = self.relayed_epochs.take() else {
            return;
        };
        let verified = relayed.signed.verify_against(view, &relayed.members);
        if let Ok((_, reduced)) = verified {
            *view = reduced;
            self.relayed_epochs = Some(relayed);
        }
    }

    /// Returns the missing secrets that a member's response has, if they match their hashes.
    pub(crate) fn usable_secrets(
        &self,
        view: &ClusterView,
        shared: &SharedSecrets,
    ) -> Vec<(EpochName, EpochSecrets)> {
        let hashes = match &self.relayed_epochs {
            Some(relayed) => relayed.statement.hashes().to_vec(),
            None => view.secret_hashes(),
        };
        let verified = |name| Some((name, shared.verified(name, &hashes)?.clone()));
        self.missing_secrets()
            .into_iter()
            .filter_map(verified)
            .collect()
    }

    /// See [`NodeMachine::adopt_shared_epochs`](crate::NodeMachine::adopt_shared_epochs). If this
    /// node has moved to later epochs, returns its view without the nodes that are no longer members.
    pub(crate) fn adopt_epochs(
        &mut self,
        state: &SharedState,
        shared: &SharedSecrets,
    ) -> Result<Option<ClusterView>, EpochStatementError> {
        let view = &state.view;
        let current = self.epochs(view).current;
        if shared.secrets.iter().all(|(name, _)| *name <= current) || self.must_keep_epoch(state) {
            return Ok(None);
        }
        let signed = shared.statement.as_ref();
        let signed = signed.ok_or(EpochStatementError::Unsigned)?;
        let (statement, reduced) = signed.verify_against(view, &shared.members)?;
        let later = statement.epochs().current;
        if later.number <= current.number {
            return Ok(None);
        }
        if shared.verified(later, statement.hashes()).is_none() {
            return Err(EpochStatementError::Mismatch);
        }
        self.relayed_epochs = Some(RelayedEpochs {
            statement: statement.clone(),
            signed: signed.clone(),
            members: shared.members.clone(),
        });
        Ok(Some(reduced))
    }
}

impl Reachability<'_> {
    /// Returns the members to ask for secrets in this round, each with its listed address.
    ///
    /// A member ranks higher if it has a route, is up, has announced itself, has an address near this
    /// host's own, and shares a network. Announcements arrive without a secret. The address finds the
    /// node's own site after a reboot, when gossip is empty.
    pub fn secret_sources(self, round: usize) -> Vec<(NodeId, SocketAddr)> {
        let Some(own) = self.shared.view.peers.get(&self.shared.view.node) else {
            return Vec::new();
        };
        let own_ip = self.private_address().unwrap_or(own.contact.control).ip();
        let mut ranked = Vec::new();
        for (node, peer) in self.shared.view.peers.iter() {
            if *node == self.shared.view.node {
                continue;
            }
            let address = self
                .routes
                .traversal
                .route(node)
                .and_then(|route| route.address);
            let rank = (
                address.is_none(),
                !self.shared.up_nodes.contains(node),
                !self.shared.gossip.store().contains(*node, &RecordKey::Node),
                Reverse(address.map(|it| common_prefix_len(own_ip, it.ip()))),
                !self.topology.peers().contains_key(&peer.index),
                distance(node, &self.shared.view.node),
            );
            ranked.push((rank, *node, peer.contact.control));
        }
        ranked.sort_unstable();
        select_for_round(&ranked, round)
            .map(|(_, node, address)| (*node, *address))
            .collect()
    }
}

/// Selects the best-ranked entries, and a window of the others that advances with each round.
fn select_for_round<T>(ranked: &[T], round: usize) -> impl Iterator<Item = &T> {
    let (preferred, others) = ranked.split_at(ranked.len().min(PREFERRED_SOURCES));
    let windows = others.len().div_ceil(OTHER_SOURCES).max(1);
    let window = others.iter().skip(round % windows * OTHER_SOURCES);
    preferred.iter().chain(window.take(OTHER_SOURCES))
}

/// Gives each node its own order of the other nodes, which breaks ties and spreads the load.
pub(super) fn distance(one: &NodeId, other: &NodeId) -> u128 {
    u128::from_be_bytes(*one.as_bytes()) ^ u128::from_be_bytes(*other.as_bytes())
}

pub(super) fn common_prefix_len(one: IpAddr, other: IpAddr) -> u32 {
    match (one, other) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn rounds_of_secret_requests_are_bounded_and_reach_every_member() {
        for members in [0, 1, 4, 5, 13, 5000] {
            let ranked: Vec<usize> = (0..members).collect();
            let preferred = &ranked[..ranked.len().min(PREFERRED_SOURCES)];
            let mut asked = BTreeSet::new();
            // The rounds start late, so that the window must wrap around.
            for round in 7..7 + ranked.len().div_ceil(OTHER_SOURCES) {
                let selected: Vec<_> = select_for_round(&ranked, round).copied().collect();
                assert!(selected.len() <= PREFERRED_SOURCES + OTHER_SOURCES);
                assert!(selected.starts_with(preferred));
                asked.extend(selected);
            }
            assert_eq!(asked.len(), members);
        }
    }
}
