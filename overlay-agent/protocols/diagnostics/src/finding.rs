//! The agent's internal representation of a problem, from which status entries and events are
//! built.

use std::fmt;

use overlay_api::status::Problem;
pub use overlay_api::status::Severity;
use overlay_cluster::replicated::view::ClusterView;
use overlay_dataplane as dataplane;
use overlay_endpoint::claims::RejectedEndpoint;
use overlay_key_rotation::Alarm;
use overlay_paths::probe::cause::PathProblem;
use overlay_primitives::diagnostic::{LABELLED_REMEDY, Message, ProblemCode, Subject};

/// A problem that some part of the agent has found. It prints as one line that includes the remedy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    pub message: Message,
    pub severity: Severity,
    pub code: ProblemCode,
    pub subjects: Vec<Subject>,
    /// See [`dataplane::problem::Problem::policies`].
    pub policies: Vec<dataplane::problem::PolicyId>,
}

impl Finding {
    /// Creates a finding with the severity that the table of problems declares for `code`. See
    /// [`Message::from_display`] for how `text` marks its remedy.
    pub fn new(code: ProblemCode, text: impl fmt::Display) -> Self {
        Self {
            message: Message::from_display(&text),
            severity: Severity::for_code(&code, None),
            code,
            subjects: Vec::new(),
            policies: Vec::new(),
        }
    }

    /// Selects another of the severities that the table allows for the code.
    #[must_use]
    pub fn with_severity(mut self, severity: Severity) -> Self {
        self.severity = Severity::for_code(&self.code, Some(severity));
        self
    }

    #[must_use]
    pub fn with_subjects(mut self, subjects: impl IntoIterator<Item = Subject>) -> Self {
        self.subjects.extend(subjects);
        self
    }

    /// Replaces a remedy that refers to a keys file, because a cluster gets its keys from the managers.
    #[must_use]
    pub fn with_cluster_remedy(mut self) -> Self {
        let remedy = self.code.kind().in_cluster;
        if !remedy.is_empty() {
            self.message = self.message.with_remedy(remedy);
        }
        self
    }

    pub fn from_alarm(alarm: &Alarm, view: &ClusterView) -> Self {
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
            Some(peer) => Self::new(code, alarm.with_peer_name(&peer.name))
                .with_subjects([Subject::node(&peer.name)]),
            None => Self::new(code, alarm),
        };
        finding.with_severity(Severity::Alarm)
    }

    pub fn from_rejected_endpoint(rejected: &RejectedEndpoint, view: &ClusterView) -> Self {
        let (owner, network) = (
            view.peers.get(&rejected.owner),
            view.networks.get(&rejected.vni),
        );
        let name = owner.map_or_else(|| rejected.owner.to_string(), |it| it.name.to_string());
        let text = format_args!(
            "{rejected}{LABELLED_REMEDY}run `overlay status` on {name}; if it reports no problem, \
             detach the endpoint with this MAC address there, and attach it again"
        );
        Self::new(ProblemCode::ENDPOINT_REJECTED, text)
            .with_subjects(owner.map(|owner| Subject::node(&owner.name)))
            .with_subjects(network.map(|network| Subject::network(&network.name)))
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.message.fmt(f)
    }
}

impl From<&dataplane::problem::Problem> for Finding {
    fn from(problem: &dataplane::problem::Problem) -> Self {
        let mut finding = Self::new(problem.code.clone(), problem.message());
        finding.policies.clone_from(&problem.policies);
        let finding = finding.with_subjects(problem.subject.subject());
        finding.with_severity(match problem.closes {
            true => Severity::Error,
            false => Severity::Warning,
        })
    }
}

impl From<&PathProblem> for Finding {
    fn from(problem: &PathProblem) -> Self {
        let text = format_args!("{}{LABELLED_REMEDY}{}", problem.message, problem.remedy);
        Self::new(problem.code.clone(), text).with_subjects(problem.subjects.clone())
    }
}

impl From<Finding> for Problem {
    fn from(finding: Finding) -> Self {
        Self::of(finding.code, &finding.message)
            .with_severity(finding.severity)
            .with_subjects(finding.subjects)
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{key::schedule::PublicKey, testing};
    use overlay_dataplane::problem::{Problem as DataPlaneProblem, ProblemSubject};

    use super::*;

    #[test]
    fn alarm_about_a_peer_shows_its_name() {
        let alarm = Alarm::InvalidPeerKey {
            peer: testing::index(2),
            public: PublicKey::from_bytes([0; 32]),
        };
        let problem = Problem::from(Finding::from_alarm(&alarm, &testing::view()));
        assert!(
            problem.message.starts_with("node node-2 published"),
            "{problem:?}"
        );
        assert_eq!(problem.remedy, "treat the node as compromised and evict it");
        let with_index = format!("node {} published", testing::index(2));
        assert!(alarm.to_string().starts_with(&with_index), "{alarm}");
    }

    #[test]
    fn problem_severity_and_remedy_do_not_depend_on_message_text() {
        let subject = ProblemSubject::Endpoint {
            network: "blue".into(),
            name: "web".into(),
        };
        let reason = "a: warning: b; remedy: c";
        let closes =
            DataPlaneProblem::closing(ProblemCode::POLICY_RULES_FULL, subject, reason, "Do: this");
        let expected = Problem {
            severity: Severity::Error,
            code: ProblemCode::POLICY_RULES_FULL,
            subjects: vec![Subject::endpoint("blue", "web")],
            message: format!("endpoint web: closed: {reason}"),
            remedy: "Do: this".into(),
        };
        assert_eq!(
            Problem::from(Finding::from(&closes).with_cluster_remedy()),
            expected
        );
        let warning = DataPlaneProblem {
            closes: false,
            ..closes
        };
        let warning = Problem::from(Finding::from(&warning));
        assert_eq!(warning.severity, Severity::Warning);
        assert_eq!(warning.message, format!("endpoint web: {reason}"));
    }

    #[test]
    fn remedies_for_sa_problems_in_cluster_mode_suggest_keys_command_not_keygen() {
        for code in [
            ProblemCode::SA_MISSING,
            ProblemCode::SA_UNSAFE,
            ProblemCode::SA_FOREIGN,
            ProblemCode::TRANSMIT_SLOT_MISSING,
        ] {
            let problem =
                DataPlaneProblem::closing(code, ProblemSubject::Node, "no key", "run keygen");
            let text = Finding::from(&problem).with_cluster_remedy().to_string();
            assert!(
                text.starts_with("node: closed: no key; remedy: run `overlay keys"),
                "{text}"
            );
            assert!(!text.contains("keygen"), "{text}");
        }
    }
}
