//! Forwards DNS queries for names outside the overlay. They go either to the host's resolvers, from
//! the agent's network namespace, or to Docker's DNS server in the container.
//!
//! To resist spoofing, each query has a random ID and its own socket, which has a random port and
//! is connected to one resolver. In-flight queries are limited in total and per DNS question. The
//! limit per question breaks forwarding loops, such as an upstream resolver that queries a
//! container, which in turn queries this resolver.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use hickory_proto::op::{Query as Question, ResponseCode};
use parking_lot::Mutex;
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout, timeout_at},
};

use super::{
    answer::Query,
    docker::DockerDnsServer,
    exchange::{QuerySocket, exchange},
    own_servers::OwnServers,
    upstream_failures::UpstreamFailures,
};

/// Concurrency limits and timeouts for forwarded DNS queries.
#[derive(Debug, Clone)]
pub struct ForwardLimits {
    /// Maximum number of queries in flight.
    pub max_in_flight: usize,
    /// Maximum number of in-flight queries with the same DNS question (name, type and class).
    pub max_per_question: usize,
    /// How long to wait for one resolver before trying the next.
    pub resolver_timeout: Duration,
    /// Time allowed for trying all resolvers. It is below the five seconds after which clients
    /// retry.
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
    /// Index of the resolver that last responded successfully. That resolver is tried first.
    preferred: AtomicUsize,
    permits: Semaphore,
    in_flight: Mutex<HashMap<Question, usize>>,
    /// The unanswered queries to the host's resolvers, and to Docker's DNS servers.
    host_failures: UpstreamFailures,
    docker_failures: UpstreamFailures,
}

fn is_answer(response: &Option<Vec<u8>>) -> bool {
    (response.as_ref()).is_some_and(|it| !Query::is_upstream_failure(it))
}

impl Forwarder {
    pub fn new(resolvers: Vec<SocketAddr>, limits: ForwardLimits) -> Self {
        Self {
            permits: Semaphore::new(limits.max_in_flight),
            limits,
            resolvers: Mutex::new(resolvers.into()),
            preferred: AtomicUsize::new(0),
            in_flight: Mutex::default(),
            host_failures: UpstreamFailures::default(),
            docker_failures: UpstreamFailures::default(),
        }
    }

    /// Describes each upstream that has stopped responding.
    pub fn failures(&self) -> Vec<String> {
        let host = self.host_failures.lasting().map(|count| {
            let resolvers = Vec::from_iter(self.resolvers.lock().iter().map(ToString::to_string));
            let resolvers = resolvers.join(", ");
            format!("the DNS servers {resolvers} have not answered the last {count} queries of containers")
        });
        let docker = self.docker_failures.lasting().map(|count| {
            format!("Docker's DNS server has not responded to the last {count} queries for names outside the overlay")
        });
        host.into_iter().chain(docker).collect()
    }

    /// Replaces the upstream resolvers. Returns whether the list changed.
    pub fn set_resolvers(&self, resolvers: Vec<SocketAddr>) -> bool {
        let mut current = self.resolvers.lock();
        let changed = **current != *resolvers;
        if changed {
            *current = resolvers.into();
            self.preferred.store(0, Ordering::Relaxed);
            self.host_failures.clear();
        }
        changed
    }

    /// Forwards `query` to the host's resolvers and returns the response, or SERVFAIL if none
    /// responds. Returns `None` if even the error response cannot be encoded.
    pub async fn forward(&self, query: &Query) -> Option<Vec<u8>> {
        let resolvers = Arc::clone(&self.resolvers.lock());
        let open = |resolver| QuerySocket::in_host_netns(query.transport(), resolver);
        let response = async {
            let response = self
                .query_in_turn(query, &resolvers, &self.preferred, open)
                .await;
            // A host without resolvers is not meant to resolve other names.
            if !resolvers.is_empty() {
                self.host_failures
                    .record(query.question(), is_answer(&response));
            }
            if !is_answer(&response) && self.host_failures.needs_second_opinion() {
                let root = query.to_root_query();
                let response = self
                    .query_in_turn(&root, &resolvers, &self.preferred, open)
                    .await;
                self.host_failures
                    .record(root.question(), is_answer(&response));
            }
            response
        };
        self.with_limits(query, response).await
    }

    /// Like [`Self::forward`], but always starts with the first resolver, as the C library does.
    /// Returns `None` if a limit is reached or no resolver responds.
    pub async fn try_in_order(&self, query: &Query) -> Option<Vec<u8>> {
        let _permit = self.permits.try_acquire().ok()?;
        let limit = self.limits.max_per_question;
        let _guard = InFlightGuard::try_acquire(&self.in_flight, query.question(), limit)?;
        let (resolvers, first) = (Arc::clone(&self.resolvers.lock()), AtomicUsize::new(0));
        let open = |resolver| QuerySocket::in_host_netns(query.transport(), resolver);
        self.query_in_turn(query, &resolvers, &first, open).await
    }

    pub fn is_in_flight(&self, question: &Question) -> bool {
        self.in_flight.lock().contains_key(question)
    }

    /// Like [`Self::forward`], but uses `servers`, which are among a container's own servers.
    pub async fn forward_to_own(
        &self,
        query: &Query,
        own: &OwnServers,
        servers: &[SocketAddr],
    ) -> Option<Vec<u8>> {
        let open = |server| own.open(query.transport(), server);
        let response = self.query_in_turn(query, servers, &own.preferred, open);
        self.with_limits(query, response).await
    }

    /// Forwards `query` to Docker's DNS server and returns the response, or SERVFAIL on failure.
    /// Returns `None` if even the error response cannot be encoded.
    pub async fn forward_to_docker(
        &self,
        query: &Query,
        server: &DockerDnsServer,
    ) -> Option<Vec<u8>> {
        let response = async {
            // Docker's server tries several upstream resolvers itself, so it gets the total
            // timeout.
            match timeout(self.limits.total_timeout, server.query(query)).await {
                Ok(Ok(response)) => {
                    self.docker_failures.clear();
                    return Some(response);
                }
                Ok(Err(error)) => tracing::debug!("query to Docker's DNS server failed: {error}"),
                Err(_) => tracing::debug!("query to Docker's DNS server timed out"),
            }
            self.docker_failures.record(query.question(), false);
            None
        };
        self.with_limits(query, response).await
    }

    /// Awaits `response` if the in-flight limits allow another query. Returns SERVFAIL if a limit
    /// is reached or `response` yields `None`.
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

    /// Tries each resolver, starting at the index `preferred`, on a socket from `open`.
    async fn query_in_turn<F: Future<Output = io::Result<QuerySocket>>>(
        &self,
        query: &Query,
        resolvers: &[SocketAddr],
        preferred: &AtomicUsize,
        open: impl Fn(SocketAddr) -> F,
    ) -> Option<Vec<u8>> {
        let end = Instant::now() + self.limits.total_timeout;
        let first = preferred.load(Ordering::Relaxed);
        let mut last_failure = None;
        for step in 0..resolvers.len() {
            let index = (first + step) % resolvers.len();
            let deadline = end.min(Instant::now() + self.limits.resolver_timeout);
            let attempt = async {
                let socket = open(resolvers[index]).await?;
                exchange(query, socket, resolvers[index]).await
            };
            match timeout_at(deadline, attempt).await {
                Ok(Ok(response)) if Query::is_upstream_failure(&response) => {
                    last_failure = Some(response)
                }
                Ok(Ok(response)) => {
                    preferred.store(index, Ordering::Relaxed);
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
        last_failure
    }
}

/// Counts one in-flight query against the per-question limit until dropped.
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
        let mut counts = questions.lock();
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
        let mut counts = self.questions.lock();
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
