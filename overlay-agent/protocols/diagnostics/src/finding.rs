//! Builds the findings for alarms and rejected endpoints, whose node names are in the cluster view.

use overlay_cluster::replicated::view::ClusterView;
use overlay_endpoint::claims::RejectedEndpoint;
use overlay_key_rotation::Alarm;
use overlay_primitives::diagnostic::{Finding, LABELLED_REMEDY, Level, ProblemCode, Subject};

pub fn from_alarm(alarm: &Alarm, view: &ClusterView) -> Finding {
    let code = match alarm {
        Alarm::Cloned { .. } => ProblemCode::NODE_CLONED,
        Alarm::GenerationBehind { .. } => ProblemCode::NODE_STATE_OUTDATED,
        Alarm::PeerCloned { .. } => ProblemCode::PEER_CLONED,
        Alarm::OldIncarnation { .. } => ProblemCode::MANAGER_STATE_OUTDATED,
        Alarm::ConflictingSecrets { .. } => ProblemCode::EPOCH_SECRETS_CONFLICT,
        Alarm::TooManyEpochs(_) => ProblemCode::TOO_MANY_EPOCHS,
        Alarm::InvalidPeerKey { .. } => ProblemCode::PEER_KEY_INVALID,
        Alarm::SaInstallFailed { .. } => ProblemCode::SA_INSTALL_FAILED,
        Alarm::Evicted => ProblemCode::NODE_REMOVED,
    };
    let index = alarm.peer();
    let finding = match view.peers.values().find(|peer| Some(peer.index) == index) {
        Some(peer) => Finding::new(code, alarm.with_peer_name(&peer.name))
            .with_subjects([Subject::node(&peer.name)]),
        None => Finding::new(code, alarm),
    };
    finding.with_level(Level::Alarm)
}

pub fn from_rejected_endpoint(rejected: &RejectedEndpoint, view: &ClusterView) -> Finding {
    let (owner, network) = (
        view.peers.get(&rejected.owner),
        view.networks.get(&rejected.vni),
    );
    let name = owner.map_or_else(|| rejected.owner.to_string(), |it| it.name.to_string());
    let text = format_args!(
        "{rejected}{LABELLED_REMEDY}run `overlay status` on {name}; if it reports no problem, \
         detach the endpoint with this MAC address there, and attach it again"
    );
    Finding::new(ProblemCode::ENDPOINT_REJECTED, text)
        .with_subjects(owner.map(|owner| Subject::node(&owner.name)))
        .with_subjects(network.map(|network| Subject::network(&network.name)))
}

#[cfg(test)]
mod tests {
    use overlay_api::status::Problem;
    use overlay_cluster::{key::schedule::PublicKey, testing};

    use super::*;

    #[test]
    fn alarm_about_a_peer_shows_its_name() {
        let alarm = Alarm::InvalidPeerKey {
            peer: testing::index(2),
            public: PublicKey::from_bytes([0; 32]),
        };
        let problem = Problem::from(from_alarm(&alarm, &testing::view()));
        assert!(
            problem.message.starts_with("node node-2 published"),
            "{problem:?}"
        );
        assert_eq!(problem.remedy, "treat the node as compromised and evict it");
        let with_index = format!("node {} published", testing::index(2));
        assert!(alarm.to_string().starts_with(&with_index), "{alarm}");
    }
}
