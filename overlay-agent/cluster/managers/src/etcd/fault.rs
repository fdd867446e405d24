//! The reasons why a manager cannot use the cluster state in etcd.

use overlay_cluster::replicated::store::format::Tampered;
use overlay_control::member::CommandProposalError;
use overlay_etcd::EtcdError;
use overlay_primitives::diagnostic::{LABELLED_REMEDY, Message, ProblemCode};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    #[error("{0}{LABELLED_REMEDY}{remedy}", remedy = .0.remedy())]
    Etcd(#[from] EtcdError),
    /// The text says how the state in etcd differs from the state that the cluster had.
    #[error(
        "the cluster state in etcd was rolled back or damaged: {0}{LABELLED_REMEDY}{remedy}",
        remedy = ProblemCode::STORE_ROLLED_BACK.kind().remedy
    )]
    RolledBack(String),
    #[error(
        "this manager lacks the key of the cluster state in etcd, and no other manager has \
         supplied it{LABELLED_REMEDY}{remedy}",
        remedy = ProblemCode::STORE_KEY_MISSING.kind().remedy
    )]
    KeyMissing,
    #[error(
        "this manager is checking with the other nodes that the cluster state in etcd is current, \
         because a manager does not respond{LABELLED_REMEDY}wait 15 seconds"
    )]
    Unconfirmed,
    #[error(
        "another manager changed the cluster state in etcd meanwhile{LABELLED_REMEDY}try again"
    )]
    Conflict,
    /// A failure on this host, such as a full disk.
    #[error("cannot use the cluster state in etcd: {0}{LABELLED_REMEDY}check this host's disk")]
    Local(String),
}

impl From<Tampered> for Fault {
    fn from(error: Tampered) -> Self {
        Self::RolledBack(error.to_string())
    }
}

impl From<Fault> for Message {
    fn from(fault: Fault) -> Self {
        Self::from_display(&fault)
    }
}

impl From<Fault> for CommandProposalError {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Conflict => Self::NotLeader { leader: None },
            Fault::Etcd(EtcdError::OutcomeUnknown(_)) => Self::OutcomeUnknown(fault.description()),
            // Another manager would fail in the same way.
            Fault::Etcd(EtcdError::NoSpace | EtcdError::TooLarge) => Self::Majority(fault.into()),
            fault => Self::Store(fault.into()),
        }
    }
}

impl Fault {
    fn description(&self) -> String {
        Message::from_display(self).description().to_owned()
    }

    pub(super) const fn code(&self) -> ProblemCode {
        match self {
            Self::Etcd(EtcdError::NoSpace) => ProblemCode::STORE_FULL,
            Self::RolledBack(_) => ProblemCode::STORE_ROLLED_BACK,
            Self::KeyMissing => ProblemCode::STORE_KEY_MISSING,
            _ => ProblemCode::STORE_UNAVAILABLE,
        }
    }
}
