//! Forwarding: what is of no network is asked of the resolvers of this host, from the network namespace
//! of the agent, or of the Docker engine's server in the container.
//!
//! Each query has a socket of its own, connected to one resolver, so its port is random and only that
//! resolver is heard; its number is random too. Queries under way are bounded, in all and for each
//! question: a resolver that asks a container that asks us goes round that often, and no more.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use hickory_proto::op::{Query as Question, ResponseCode};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream, UdpSocket},
    sync::Semaphore,
    time::{Instant, timeout, timeout_at},
};

use super::{
    answer::{MAX_UDP, Query, Transport},
    beside_engine::EngineServer,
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

/// Datagrams that are no answer, before a resolver is given up: somebody guesses.
const MAX_WRONG: usize = 16;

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
        let failure = || query.refusal(ResponseCode::ServFail);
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
                Ok(Ok(answer)) if Query::is_refused(&answer) => refused = Some(answer),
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

/// A socket for one query, not connected yet.
///
/// It is of the client's own transport: an answer that is too long for UDP says so, and the client comes again
/// over TCP.
#[derive(Debug)]
pub enum QuerySocket {
    Udp(UdpSocket),
    Tcp(TcpSocket),
}

impl QuerySocket {
    async fn of_host(transport: Transport, resolver: SocketAddr) -> io::Result<Self> {
        let any: IpAddr = match resolver {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        Ok(match transport {
            Transport::Udp => Self::Udp(UdpSocket::bind((any, 0)).await?),
            Transport::Tcp if any.is_ipv4() => Self::Tcp(TcpSocket::new_v4()?),
            Transport::Tcp => Self::Tcp(TcpSocket::new_v6()?),
        })
    }
}

/// The answer of a resolver, as one to the client.
pub async fn ask(query: &Query, socket: QuerySocket, resolver: SocketAddr) -> io::Result<Vec<u8>> {
    let id = rand::random();
    let bytes = query
        .outgoing(id)
        .ok_or_else(|| io::Error::other("failed to encode the DNS query"))?;
    match socket {
        QuerySocket::Udp(socket) => {
            socket.connect(resolver).await?;
            ask_udp(query, id, &bytes, &socket).await
        }
        QuerySocket::Tcp(socket) => {
            ask_tcp(query, id, &bytes, &mut socket.connect(resolver).await?).await
        }
    }
}

async fn ask_udp(query: &Query, id: u16, bytes: &[u8], socket: &UdpSocket) -> io::Result<Vec<u8>> {
    socket.send(bytes).await?;
    // One more than may come: a datagram that is cut is known.
    let mut buffer = [0; MAX_UDP + 1];
    for _ in 0..MAX_WRONG {
        let len = socket.recv(&mut buffer).await?;
        if let Some(answer) = query.incoming(id, &buffer[..len]) {
            return Ok(answer);
        }
    }
    Err(io::Error::other(format!(
        "received {MAX_WRONG} datagrams that were not a valid response to the query"
    )))
}

async fn ask_tcp(
    query: &Query,
    id: u16,
    bytes: &[u8],
    stream: &mut TcpStream,
) -> io::Result<Vec<u8>> {
    write_message(stream, bytes).await?;
    let mut len = [0; 2];
    stream.read_exact(&mut len).await?;
    let mut answer = vec![0; u16::from_be_bytes(len).into()];
    stream.read_exact(&mut answer).await?;
    query.incoming(id, &answer).ok_or_else(|| {
        io::Error::other("the received message is not a valid response to the query")
    })
}

/// A message over TCP has its length before it (RFC 1035 section 4.2.2).
pub async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let len = u16::try_from(message.len())
        .map_err(|_| io::Error::other("a DNS message cannot exceed 65,535 bytes"))?;
    // In one segment: some implementations read no further than the first.
    let mut bytes = Vec::with_capacity(2 + message.len());
    bytes.extend(len.to_be_bytes());
    bytes.extend(message);
    timeout(Duration::from_secs(5), stream.write_all(&bytes))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

#[cfg(test)]
mod tests;
