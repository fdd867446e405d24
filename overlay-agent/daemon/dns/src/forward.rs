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
use overlay_primitives::diagnostic::{Finding, ProblemCode, REMEDY};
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
    upstream_failures::{Outcome, UpstreamFailures},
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

fn outcome_of(response: Option<&[u8]>) -> Outcome {
    match response.is_none_or(Query::is_upstream_failure) {
        true => Outcome::Failed,
        false => Outcome::Answered,
    }
}

impl Forwarder {
    pub fn new(resolvers: Vec<SocketAddr>, limits: ForwardLimits) -> Self {
        Self {
            permits: Semaphore::new(limits.max_in_flight),
            limits,
            resolvers: Mutex::new(resolvers.into()),
            preferred: AtomicUsize::new(0),
            in_flight: Mutex::default(),
            host_failures: UpstreamFailures::start(),
            docker_failures: UpstreamFailures::start(),
        }
    }

    /// Describes each upstream that has stopped responding.
    pub fn failures(&self) -> Vec<Finding> {
        let host = self.host_failures.lasting().map(|count| {
            let resolvers = Vec::from_iter(self.resolvers.lock().iter().map(ToString::to_string));
            let resolvers = resolvers.join(", ");
            let text = format_args!(
                "the DNS servers {resolvers} have not answered the last {count} queries of containers"
            );
            Finding::new(ProblemCode::DNS_FORWARDING_FAILED, text)
        });
        let docker = self.docker_failures.lasting().map(|count| {
            let text = format_args!(
                "Docker's DNS server and its upstream servers have not answered the last {count} \
                 queries for names outside the overlay{REMEDY}check the servers in the containers' \
                 `--dns`, in `dns` of Docker's daemon.json, or in the host's /etc/resolv.conf"
            );
            Finding::new(ProblemCode::DNS_FORWARDING_FAILED, text)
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
        let response = async {
            let response = query_host(&self.limits, query, &resolvers, &self.preferred).await;
            // A host without resolvers is not meant to resolve other names.
            if !resolvers.is_empty() {
                let outcome = outcome_of(response.as_deref());
                (self.host_failures).record(query.question(), outcome, || self.probe_host(query));
            }
            response
        };
        self.with_limits(query, response).await
    }

    /// Queries the host's resolvers for the root zone, over the transport of the `failed` query.
    fn probe_host(&self, failed: &Query) -> impl Future<Output = Option<Outcome>> + use<> {
        let (limits, root) = (self.limits.clone(), failed.to_root_query());
        let resolvers = Arc::clone(&self.resolvers.lock());
        let first = AtomicUsize::new(self.preferred.load(Ordering::Relaxed));
        async move {
            let response = query_host(&limits, &root, &resolvers, &first).await;
            Some(outcome_of(response.as_deref()))
        }
    }

    /// Like [`Self::forward`], but for a client whose failures the status does not report.
    pub async fn forward_unreported(&self, query: &Query) -> Option<Vec<u8>> {
        let resolvers = Arc::clone(&self.resolvers.lock());
        let response = query_host(&self.limits, query, &resolvers, &self.preferred);
        self.with_limits(query, response).await
    }

    /// Like [`Self::forward`], but always starts with the first resolver, as the C library does.
    /// Returns `None` if a limit is reached or no resolver responds.
    pub async fn try_in_order(&self, query: &Query) -> Option<Vec<u8>> {
        let _permit = self.permits.try_acquire().ok()?;
        let limit = self.limits.max_per_question;
        let _guard = InFlightGuard::try_acquire(&self.in_flight, query.question(), limit)?;
        let (resolvers, first) = (Arc::clone(&self.resolvers.lock()), AtomicUsize::new(0));
        query_host(&self.limits, query, &resolvers, &first).await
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
        let response = query_in_turn(&self.limits, query, servers, &own.preferred, open);
        self.with_limits(query, response).await
    }

    /// Forwards `query` to Docker's DNS server and returns the response, or SERVFAIL on failure.
    /// Returns `None` if even the error response cannot be encoded.
    ///
    /// Docker's server is meant to fail for a container without egress, so only the queries of a
    /// container that `has_egress` count for [`Self::failures`].
    pub async fn forward_to_docker(
        &self,
        query: &Query,
        server: &DockerDnsServer,
        has_egress: bool,
    ) -> Option<Vec<u8>> {
        let send = |query: &Query| server.query(query.clone());
        self.forward_with_one_attempt(query, send, has_egress).await
    }

    /// Implements [`Self::forward_to_docker`], with `send` in place of [`DockerDnsServer::query`].
    async fn forward_with_one_attempt<F>(
        &self,
        query: &Query,
        send: impl Fn(&Query) -> F,
        has_egress: bool,
    ) -> Option<Vec<u8>>
    where
        F: Future<Output = Option<io::Result<Vec<u8>>>> + Send + 'static,
    {
        // Docker's server tries several upstream resolvers itself, so it gets the total timeout.
        let limit = self.limits.total_timeout;
        let attempt = |query: &Query| {
            let sent = timeout(limit, send(query));
            async { (sent.await).unwrap_or_else(|elapsed| Some(Err(elapsed.into()))) }
        };
        let probe = || {
            let root = attempt(&query.to_root_query());
            async { Some(outcome_of(root.await?.ok().as_deref())) }
        };
        let response = async {
            let response = (attempt(query).await?)
                .inspect_err(|error| {
                    tracing::debug!("query to Docker's DNS server failed: {error}")
                })
                .ok();
            // A host without resolvers is not meant to resolve other names.
            if has_egress && !self.resolvers.lock().is_empty() {
                let outcome = outcome_of(response.as_deref());
                (self.docker_failures).record(query.question(), outcome, probe);
            }
            response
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
}

/// Like [`query_in_turn`], from the agent's network namespace.
async fn query_host(
    limits: &ForwardLimits,
    query: &Query,
    resolvers: &[SocketAddr],
    preferred: &AtomicUsize,
) -> Option<Vec<u8>> {
    let open = |resolver| QuerySocket::in_host_netns(query.transport(), resolver);
    query_in_turn(limits, query, resolvers, preferred, open).await
}

/// Tries each resolver, starting at the index `preferred`, on a socket from `open`.
async fn query_in_turn<F: Future<Output = io::Result<QuerySocket>>>(
    limits: &ForwardLimits,
    query: &Query,
    resolvers: &[SocketAddr],
    preferred: &AtomicUsize,
    open: impl Fn(SocketAddr) -> F,
) -> Option<Vec<u8>> {
    let end = Instant::now() + limits.total_timeout;
    let first = preferred.load(Ordering::Relaxed);
    let mut last_failure = None;
    for step in 0..resolvers.len() {
        let index = (first + step) % resolvers.len();
        let deadline = end.min(Instant::now() + limits.resolver_timeout);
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
