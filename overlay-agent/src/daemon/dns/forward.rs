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
    beside_engine::EngineServer,
    exchange::{QuerySocket, ask},
    lock,
};

/// Bounds of forwarding.
#[derive(Debug, Clone)]
pub struct ForwardLimits {
    /// Queries under way.
    pub queries: usize,
    /// Of these, with one question.
    pub of_question: usize,
    /// For one resolver's answer.
    pub answer: Duration,
    /// For all resolvers together. A client asks again after five seconds.
    pub total: Duration,
}

impl Default for ForwardLimits {
    fn default() -> Self {
        Self {
            queries: 1024,
            of_question: 128,
            answer: Duration::from_millis(1500),
            total: Duration::from_millis(4500),
        }
    }
}

#[derive(Debug)]
pub struct Forwarder {
    limits: ForwardLimits,
    resolvers: Mutex<Arc<[SocketAddr]>>,
    /// Place of the resolver that answered last.
    first: AtomicUsize,
    places: Semaphore,
    questions: Mutex<HashMap<Question, usize>>,
}

impl Forwarder {
    pub fn new(resolvers: Vec<SocketAddr>, limits: ForwardLimits) -> Self {
        Self {
            places: Semaphore::new(limits.queries),
            limits,
            resolvers: Mutex::new(resolvers.into()),
            first: AtomicUsize::new(0),
            questions: Mutex::default(),
        }
    }

    /// Returns whether they are others than before.
    pub fn set_resolvers(&self, resolvers: Vec<SocketAddr>) -> bool {
        let mut current = lock(&self.resolvers);
        let others = **current != *resolvers;
        if others {
            *current = resolvers.into();
            self.first.store(0, Ordering::Relaxed);
        }
        others
    }

    /// The answer of a resolver of this host, or a failure; `None` if not even that can be written.
    pub async fn forward(&self, query: &Query) -> Option<Vec<u8>> {
        self.within_bounds(query, self.ask_host(query)).await
    }

    /// The answer of a Docker engine's server, or a failure; `None` if not even that can be written.
    pub async fn forward_to_engine(&self, query: &Query, server: &EngineServer) -> Option<Vec<u8>> {
        let answer = async {
            // It goes through resolvers itself, so it has the time of all.
            match timeout(self.limits.total, server.ask(query)).await {
                Ok(Ok(answer)) => return Some(answer),
                Ok(Err(error)) => tracing::debug!("query to Docker's DNS server failed: {error}"),
                Err(_) => tracing::debug!("query to Docker's DNS server timed out"),
            }
            None
        };
        self.within_bounds(query, answer).await
    }

    /// Awaits an answer if no more are being awaited than may be.
    async fn within_bounds(
        &self,
        query: &Query,
        answer: impl Future<Output = Option<Vec<u8>>>,
    ) -> Option<Vec<u8>> {
        let failure = || query.error_response(ResponseCode::ServFail);
        let Ok(_place) = self.places.try_acquire() else {
            tracing::warn!(
                "rejected a DNS query, because {} queries are already in progress",
                self.limits.queries
            );
            return failure();
        };
        let Some(_asked) = Asked::enter(&self.questions, query.question(), self.limits.of_question)
        else {
            tracing::warn!(
                question = %query.question(),
                "rejected a DNS query, because {} identical queries are already in progress; \
                 check for a forwarding loop between resolvers",
                self.limits.of_question
            );
            return failure();
        };
        answer.await.or_else(failure)
    }

    async fn ask_host(&self, query: &Query) -> Option<Vec<u8>> {
        let resolvers = Arc::clone(&lock(&self.resolvers));
        let end = Instant::now() + self.limits.total;
        let first = self.first.load(Ordering::Relaxed);
        let mut refused = None;
        for step in 0..resolvers.len() {
            let place = (first + step) % resolvers.len();
            let by = end.min(Instant::now() + self.limits.answer);
            let asked = async {
                let socket = QuerySocket::of_host(query.transport(), resolvers[place]).await?;
                ask(query, socket, resolvers[place]).await
            };
            match timeout_at(by, asked).await {
                Ok(Ok(answer)) if Query::is_upstream_failure(&answer) => refused = Some(answer),
                Ok(Ok(answer)) => {
                    self.first.store(place, Ordering::Relaxed);
                    return Some(answer);
                }
                Ok(Err(error)) => {
                    tracing::debug!(resolver = %resolvers[place], "query to the upstream resolver failed: {error}");
                }
                Err(_) => {
                    tracing::debug!(resolver = %resolvers[place], "query to the upstream resolver timed out")
                }
            }
        }
        refused
    }
}

/// A question that is being asked.
struct Asked<'a> {
    questions: &'a Mutex<HashMap<Question, usize>>,
    question: &'a Question,
}

impl<'a> Asked<'a> {
    fn enter(
        questions: &'a Mutex<HashMap<Question, usize>>,
        question: &'a Question,
        most: usize,
    ) -> Option<Self> {
        let mut asked = lock(questions);
        match asked.get_mut(question) {
            Some(times) if *times >= most => return None,
            Some(times) => *times += 1,
            None => {
                asked.insert(question.clone(), 1);
            }
        }
        Some(Self {
            questions,
            question,
        })
    }
}

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        let mut asked = lock(self.questions);
        match asked.get_mut(self.question) {
            Some(times) if *times > 1 => *times -= 1,
            _ => {
                asked.remove(self.question);
            }
        }
    }
}

#[cfg(test)]
mod tests;
