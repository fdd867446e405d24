//! Problems: reports about the parts of the desired data plane that this host cannot provide.

use std::fmt;

use overlay_ebpf::abi::{PeerIndex, Vni};
pub use overlay_policy::PolicyId;
use overlay_primitives::diagnostic::{LABELLED_REMEDY, Message, ProblemCode, Subject};

use super::desired::{DataPlane, LocalEndpoint};

/// The remedy for an unusable SA on a node whose keys come from a keys file. In a cluster,
/// the table of problems replaces this remedy and the next two.
pub const REMEDY_NEW_SLOT: &str = "generate keys for a new slot with `overlay dataplane keygen --slot …` on both nodes of the \
     pair, and set that slot in `transmit`";
pub const REMEDY_ADD_KEYS: &str =
    "add keys for this pair of nodes to the keys file (`overlay dataplane keygen`)";
pub const REMEDY_SET_SLOT: &str = "set the peer's `transmit` to a slot that has outbound SAs";

/// A suffix for the remedy of an SA that the agent did not install.
pub const REMEDY_OR_CLEAR: &str = ", or remove everything with `overlay dataplane clear`";

/// A reason why traffic is blocked, or a warning. Every problem is reported to the operator.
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
    pub fn closing(
        code: ProblemCode,
        subject: ProblemSubject,
        reason: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            code,
            subject,
            closes: true,
            reason: reason.into(),
            remedy: remedy.into(),
            policies: Vec::new(),
        }
    }

    pub fn warning(
        code: ProblemCode,
        subject: ProblemSubject,
        reason: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            closes: false,
            ..Self::closing(code, subject, reason, remedy)
        }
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
    /// Returns the text without the severity, which a report shows separately.
    pub fn message(&self) -> Message {
        self.message_with(if self.closes { "closed: " } else { "" })
    }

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

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.closes { "closed: " } else { "warning: " };
        fmt::Display::fmt(&self.message_with(verdict), f)
    }
}
