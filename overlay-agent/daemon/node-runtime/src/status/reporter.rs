//! Reports events and problems to the operator.

use std::{collections::BTreeMap, sync::Arc};

use overlay_diagnostics::problem_board::ProblemBoard;
use overlay_primitives::{
    diagnostic::{Finding, Message, ProblemCode},
    time::Timestamp,
};
use overlay_transport::control::client::ControlClient;
use parking_lot::Mutex;

use super::events::{NodeEventKind, NodeEvents};

/// Logs and records events, and tracks the agent's unresolved problems.
pub(crate) struct Reporter {
    client: ControlClient,
    pub events: Arc<NodeEvents>,
    problems: Mutex<BTreeMap<ProblemCode, Message>>,
    /// The requests and packets that have failed recently. Its times are those of the node's clock.
    pub failures: Mutex<ProblemBoard>,
}

impl Reporter {
    pub fn new(client: ControlClient, events: Arc<NodeEvents>) -> Self {
        Self {
            client,
            events,
            problems: Mutex::default(),
            failures: Mutex::default(),
        }
    }

    /// Returns the host's wall-clock time, or the Unix epoch if the clock cannot be read.
    pub(crate) fn wall_time(&self) -> Timestamp {
        let clock = self.client.tls().now();
        clock.unwrap_or(Timestamp::from_millis(0))
    }

    pub(crate) fn emit(&self, kind: NodeEventKind) {
        kind.log();
        self.events.push(self.wall_time(), kind);
    }

    /// Sets the problem with this `code`, or clears it if `error` is `None`. Emits an event when
    /// the problem appears or is resolved.
    pub fn set_problem(&self, code: ProblemCode, error: Option<Message>) {
        let before = match &error {
            Some(error) => self.problems.lock().insert(code.clone(), error.clone()),
            None => self.problems.lock().remove(&code),
        };
        match (before, error) {
            (None, Some(text)) => self.emit(NodeEventKind::Problem(Finding::new(code, text))),
            (Some(text), None) => self.emit(NodeEventKind::Resolved(Finding::new(code, text))),
            _ => {}
        }
    }

    /// Returns the message of the problem with this code, if it is unresolved.
    pub fn problem_message(&self, code: &ProblemCode) -> Option<Message> {
        let problems = self.problems.lock();
        Some(Finding::new(code.clone(), problems.get(code)?).message())
    }

    /// Returns all unresolved problems.
    pub fn unresolved(&self) -> BTreeMap<ProblemCode, Message> {
        self.problems.lock().clone()
    }
}
