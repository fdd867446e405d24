//! Machine-readable descriptions of the problems and events that the agent reports to operators.
//!
//! Each problem or event has a stable code and a list of subjects, and software must base its
//! decisions only on these. The [`Message`] is for humans, and its wording may change in any
//! release.

mod code;
mod event_code;
mod failure_streak;
mod finding;
mod message;
mod problem_code;
mod problem_kind;
mod subject;

pub use self::{
    code::{CodeInfo, Scope},
    event_code::EventCode,
    failure_streak::FailureStreak,
    finding::Finding,
    message::{LABELLED_REMEDY, Message, REMEDY, RemedySeparator},
    problem_code::ProblemCode,
    problem_kind::{Deployment, Level, ProblemKind},
    subject::{Subject, SubjectKind},
};
