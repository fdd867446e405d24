//! Chooses the endpoint for each request, and fails over to the next one.

use std::sync::Arc;

use overlay_cluster::replicated::store::EtcdLocation;
use parking_lot::Mutex;

use super::{connection::Connection, error::Failure};
use crate::EtcdError;

/// When a failed request may be sent to another endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Retry {
    /// Repeating the request is harmless.
    Always,
    /// Only if the request has certainly not been applied.
    IfNotApplied,
}

/// The endpoints of an etcd cluster, and the connection to one of them.
pub(super) struct Endpoints {
    location: EtcdLocation,
    current: Mutex<Current>,
}

/// The endpoint that requests try first.
#[derive(Default)]
struct Current {
    index: usize,
    connection: Option<Arc<Connection>>,
}

impl Current {
    fn open_connection(&self, index: usize) -> Option<Arc<Connection>> {
        let connection = self.connection.clone();
        connection.filter(|connection| self.index == index && connection.is_open())
    }

    fn replace(&mut self, index: usize, connection: Option<Arc<Connection>>) {
        self.index = index;
        if let Some(previous) = std::mem::replace(&mut self.connection, connection) {
            previous.retire();
        }
    }
}

impl Endpoints {
    pub(super) fn new(location: &EtcdLocation) -> Self {
        Self {
            location: location.clone(),
            current: Mutex::default(),
        }
    }

    /// Runs `attempt` on one endpoint after another until it has a result.
    pub(super) async fn run<T, Attempt>(
        &self,
        retry: Retry,
        attempt: impl Fn(Arc<Connection>) -> Attempt,
    ) -> Result<T, Failure>
    where
        Attempt: Future<Output = Result<T, Failure>>,
    {
        let urls = &self.location.endpoints;
        let mut tried = vec![false; urls.len()];
        let mut causes = Vec::new();
        let (mut only_tls, mut only_malformed) = (true, true);
        while let Some(index) = self.next_untried(&tried) {
            tried[index] = true;
            let (used, result) = match self.connect(index).await {
                Ok(connection) => (Some(connection.clone()), attempt(connection).await),
                Err(failure) => (None, Err(failure)),
            };
            let Err(failure) = &result else {
                return result;
            };
            let (cause, maybe_applied) = match failure {
                Failure::NotApplied(cause) | Failure::Tls(cause) => (cause, false),
                Failure::Interrupted(cause) | Failure::Malformed(cause) => (cause, true),
                Failure::LeaseNotFound | Failure::Final(_) => return result,
            };
            self.leave(index, used.as_ref());
            let cause = format!("{}: {cause}", urls[index]);
            tracing::debug!("etcd request failed: {cause}");
            if maybe_applied && retry == Retry::IfNotApplied {
                return Err(Failure::Final(EtcdError::OutcomeUnknown(cause)));
            }
            only_tls &= matches!(failure, Failure::Tls(_));
            only_malformed &= matches!(failure, Failure::Malformed(_));
            causes.push((index, cause));
        }
        // A fixed order keeps the message the same for as long as the causes are.
        causes.sort();
        let causes: Vec<String> = causes.into_iter().map(|(_, cause)| cause).collect();
        let causes = causes.join("; ");
        Err(Failure::Final(match (only_tls, only_malformed) {
            (true, true) => EtcdError::Unavailable("no endpoint is configured".to_owned()),
            (true, false) => EtcdError::Tls(causes),
            (false, true) => EtcdError::Protocol(causes),
            (false, false) => EtcdError::Unavailable(causes),
        }))
    }

    fn next_untried(&self, tried: &[bool]) -> Option<usize> {
        let first = self.current.lock().index;
        (first..tried.len())
            .chain(0..first)
            .find(|index| !tried[*index])
    }

    /// Returns the shared connection to an endpoint, and opens it if necessary.
    async fn connect(&self, index: usize) -> Result<Arc<Connection>, Failure> {
        let existing = self.current.lock().open_connection(index);
        if let Some(existing) = existing {
            return Ok(existing);
        }
        // The lock is not held here, so that the timeouts of concurrent requests do not add up. If
        // several requests connect at once, they all use the connection that opens first.
        let opened = Connection::open(&self.location.endpoints[index], &self.location).await?;
        let mut current = self.current.lock();
        if let Some(existing) = current.open_connection(index) {
            return Ok(existing);
        }
        let opened = Arc::new(opened);
        current.replace(index, Some(opened.clone()));
        Ok(opened)
    }

    /// Moves on from a failed endpoint, unless another request has already replaced the connection.
    fn leave(&self, index: usize, used: Option<&Arc<Connection>>) {
        let mut current = self.current.lock();
        let is_replaced = current
            .open_connection(index)
            .is_some_and(|open| used.is_none_or(|used| !Arc::ptr_eq(used, &open)));
        if current.index == index && !is_replaced {
            current.replace((index + 1) % self.location.endpoints.len(), None);
        }
    }
}
