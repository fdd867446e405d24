//! Forwarding: what is of no network is asked of the resolvers of this host, from the network namespace
//! of the agent, or of the Docker engine's server in the container.
//!
//! Each query has a socket of its own, connected to one resolver, so its port is random and only that
//! resolver is heard; its number is random too. Queries under way are bounded, in all and for each
//! question: a resolver that asks a container that asks us goes round that often, and no more.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use hickory_proto::op::{Query as Question, ResponseCode};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout, timeout_at},
};

use super::{
    answer::Query,
    docker::DockerDnsServer,
    exchange::{QuerySocket, exchange},
    lock,
};

/// Bounds of forwarding.
#[derive(Debug, Clone)]
pub struct ForwardLimits {
    /// Queries under way.
    pub max_in_flight: usize,
    /// Of these, with one question.
    pub max_per_question: usize,
    /// For one resolver's answer.
    pub resolver_timeout: Duration,
    /// For all resolvers together. A client asks again after five seconds.
    pub total_timeout: Duration,
}

impl Default for ForwardLimits {
    fn default() -> Self {
        Self {
            max_in_flight: 1024,
            max_per_question: 128,
            resolver_timeout: Duration::from_millis(1500),
            total_timeout: Duration::from_millis(4500),
        }
    }
}

#[derive(Debug)]
pub struct Forwarder {
    limits: ForwardLimits,
    resolvers: Mutex<Arc<[SocketAddr]>>,
    /// Place of the resolver that answered last.
    preferred: AtomicUsize,
    permits: Semaphore,
    in_flight: Mutex<HashMap<Question, usize>>,
}

impl Forwarder {
    pub fn new(resolvers: Vec<SocketAddr>, limits: ForwardLimits) -> Self {
        Self {
            permits: Semaphore::new(limits.max_in_flight),
            limits,
            resolvers: Mutex::new(resolvers.into()),
            preferred: AtomicUsize::new(0),
            in_flight: Mutex::default(),
        }
    }

    /// Returns whether they are others than before.
    pub fn set_resolvers(&self, resolvers: Vec<SocketAddr>) -> bool {
        let mut current = lock(&self.resolvers);
        let changed = **current != *resolvers;
        if changed {
            *current = resolvers.into();
            self.preferred.store(0, Ordering::Relaxed);
        }
        changed
    }

    /// The answer of a resolver of this host, or a failure; `None` if not even that can be written.
    pub async fn forward(&self, query: &Query) -> Option<Vec<u8>> {
        self.with_limits(query, self.query_host_resolvers(query))
            .await
    }

    /// The answer of a Docker engine's server, or a failure; `None` if not even that can be written.
    pub async fn forward_to_docker(
        &self,
        query: &Query,
        server: &DockerDnsServer,
    ) -> Option<Vec<u8>> {
        let response = async {
            // It goes through resolvers itself, so it has the time of all.
            match timeout(self.limits.total_timeout, server.query(query)).await {
                Ok(Ok(response)) => return Some(response),
                Ok(Err(error)) => tracing::debug!("query to Docker's DNS server failed: {error}"),
                Err(_) => tracing::debug!("query to Docker's DNS server timed out"),
            }
            None
        };
        self.with_limits(query, response).await
    }

    /// Awaits an answer if no more are being awaited than may be.
    async fn with_limits(
        &self,
        query: &Query,
        response: impl Future<Output = Option<Vec<u8>>>,
    ) -> Option<Vec<u8>> {
        let failure = || query.error_response(ResponseCode::ServFail);
        let Ok(_permit) = self.permits.try_acquire() else {
            tracing::warn!(
                "rejected a DNS query, because {} queries are already in progress",
                self.limits.max_in_flight
            );
            return failure();
        };
        let Some(_guard) = InFlightGuard::try_acquire(
            &self.in_flight,
            query.question(),
            self.limits.max_per_question,
        ) else {
            tracing::warn!(
                question = %query.question(),
                "rejected a DNS query, because {} identical queries are already in progress; \
                 check for a forwarding loop between resolvers",
                self.limits.max_per_question
            );
            return failure();
        };
        response.await.or_else(failure)
    }

    async fn query_host_resolvers(&self, query: &Query) -> Option<Vec<u8>> {
        let resolvers = Arc::clone(&lock(&self.resolvers));
        let end = Instant::now() + self.limits.total_timeout;
        let first = self.preferred.load(Ordering::Relaxed);
        let mut refused = None;
        for step in 0..resolvers.len() {
            let index = (first + step) % resolvers.len();
            let deadline = end.min(Instant::now() + self.limits.resolver_timeout);
            let attempt = async {
                let socket =
                    QuerySocket::in_host_netns(query.transport(), resolvers[index]).await?;
                exchange(query, socket, resolvers[index]).await
            };
            match timeout_at(deadline, attempt).await {
                Ok(Ok(response)) if Query::is_upstream_failure(&response) => {
                    refused = Some(response)
                }
                Ok(Ok(response)) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Some(response);
                }
                Ok(Err(error)) => {
                    tracing::debug!(resolver = %resolvers[index], "query to the upstream resolver failed: {error}");
                }
                Err(_) => {
                    tracing::debug!(resolver = %resolvers[index], "query to the upstream resolver timed out")
                }
            }
        }
        refused
    }
}

/// A question that is being asked.
struct InFlightGuard<'a> {
    questions: &'a Mutex<HashMap<Question, usize>>,
    question: &'a Question,
}

impl<'a> InFlightGuard<'a> {
    fn try_acquire(
        questions: &'a Mutex<HashMap<Question, usize>>,
        question: &'a Question,
        limit: usize,
    ) -> Option<Self> {
        let mut counts = lock(questions);
        match counts.get_mut(question) {
            Some(count) if *count >= limit => return None,
            Some(count) => *count += 1,
            None => {
                counts.insert(question.clone(), 1);
            }
        }
        Some(Self {
            questions,
            question,
        })
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        let mut counts = lock(self.questions);
        match counts.get_mut(self.question) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                counts.remove(self.question);
            }
        }
    }
}

#[cfg(test)]
mod tests;
