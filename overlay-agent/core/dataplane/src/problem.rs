//! Problems: reports about the parts of the desired data plane that this host cannot provide.

use std::fmt;

use overlay_ebpf::abi::{PeerIndex, Vni};
pub use overlay_policy::PolicyId;
use overlay_primitives::diagnostic::{
    Finding, LABELLED_REMEDY, Level, Message, ProblemCode, Subject,
};

use super::desired::{DataPlane, LocalEndpoint};

/// A reason why traffic is blocked, or a warning. It has the facts on which the planner and the
/// reconciler decide, and reaches the status as a [`Finding`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub code: ProblemCode,
    pub subject: ProblemSubject,
    /// Whether the problem blocks traffic. If not, it is only a warning.
    pub closes: bool,
    /// A description of the problem, including the relevant values.
    pub reason: String,
    /// Instructions for the operator to fix the problem.
    pub remedy: String,
    /// The policies to reduce, if the problem is an exceeded limit of the policy maps.
    pub policies: Vec<PolicyId>,
}

/// The object that a [`Problem`] affects.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemSubject {
    Node,
    Network(Vni, String),
    Peer(PeerIndex, String),
    Endpoint { network: String, name: String },
}

impl ProblemSubject {
    pub fn endpoint(desired: &DataPlane, endpoint: &LocalEndpoint) -> Self {
        let network = desired.networks.get(&endpoint.vni);
        Self::Endpoint {
            network: network.map_or_else(String::new, |network| network.name.clone()),
            name: endpoint.name.clone(),
        }
    }

    /// The subject as the API reports it; `None` for this node, which is implied.
    pub fn subject(&self) -> Option<Subject> {
        match self {
            Self::Node => None,
            Self::Network(_, name) => Some(Subject::network(name)),
            Self::Peer(_, name) => Some(Subject::node(name)),
            Self::Endpoint { network, name } => Some(Subject::endpoint(network, name)),
        }
    }
}

impl Problem {
    pub fn closing(code: ProblemCode, subject: ProblemSubject, reason: impl Into<String>) -> Self {
        Self {
            remedy: code.kind().remedy.into(),
            code,
            subject,
            closes: true,
            reason: reason.into(),
            policies: Vec::new(),
        }
    }

    pub fn warning(code: ProblemCode, subject: ProblemSubject, reason: impl Into<String>) -> Self {
        Self {
            closes: false,
            ..Self::closing(code, subject, reason)
        }
    }

    /// Replaces the remedy from the table of problems with a more specific one.
    #[must_use]
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = remedy.into();
        self
    }
}

impl fmt::Display for ProblemSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => f.write_str("node"),
            Self::Network(vni, name) => write!(f, "network {name} (VNI {vni})"),
            Self::Peer(index, name) => write!(f, "peer {name} ({index})"),
            Self::Endpoint { name, .. } => write!(f, "endpoint {name}"),
        }
    }
}

impl Problem {
    fn message_with(&self, verdict: &str) -> Message {
        let Self {
            subject,
            reason,
            remedy,
            ..
        } = self;
        Message::from_display(&format_args!(
            "{subject}: {verdict}{reason}{LABELLED_REMEDY}{remedy}"
        ))
    }
}

impl From<&Problem> for Finding {
    fn from(problem: &Problem) -> Self {
        let (verdict, level) = match problem.closes {
            true => ("closed: ", Level::Error),
            false => ("", Level::Warning),
        };
        Self::new(problem.code.clone(), problem.message_with(verdict))
            .with_level(level)
            .with_subjects(problem.subject.subject())
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.closes { "closed: " } else { "warning: " };
        fmt::Display::fmt(&self.message_with(verdict), f)
    }
}

#[cfg(test)]
mod tests {
    use overlay_primitives::diagnostic::Deployment;

    use super::*;

    #[test]
    fn level_and_remedy_do_not_depend_on_message_text() {
        let subject = ProblemSubject::Endpoint {
            network: "blue".into(),
            name: "web".into(),
        };
        let reason = "a: warning: b; remedy: c";
        let problem = Problem::closing(ProblemCode::POLICY_RULES_FULL, subject, reason)
            .with_remedy("Do: this");
        for (closes, level, verdict) in [
            (true, Level::Error, "closed: "),
            (false, Level::Warning, ""),
        ] {
            let finding = Finding::from(&Problem {
                closes,
                ..problem.clone()
            });
            assert_eq!(finding.subjects, [Subject::endpoint("blue", "web")]);
            let (found, message) = finding.resolve(Deployment::Cluster);
            assert_eq!((found, message.remedy()), (level, "Do: this"));
            assert_eq!(
                message.description(),
                format!("endpoint web: {verdict}{reason}")
            );
        }
    }

    #[test]
    fn command_prints_the_remedy_for_a_keys_file_and_the_agent_does_not() {
        let problem = Problem::closing(ProblemCode::SA_UNSAFE, ProblemSubject::Node, "no key");
        assert!(problem.to_string().contains("keygen"), "{problem}");
        let text = Finding::from(&problem).to_string();
        assert!(
            text.starts_with("node: closed: no key; remedy: run `overlay keys"),
            "{text}"
        );
    }
}
