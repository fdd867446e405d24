//! Forwards the queries of the host's own processes for names outside the overlay.

use std::{net::SocketAddr, time::Duration};

use hickory_proto::op::ResponseCode;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    answer::Query,
    forward::{ForwardLimits, Forwarder},
    loop_probe::LoopProbe,
};

/// How long to wait for one server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long queries are refused after a timeout that a loop has caused.
const LOOP_PAUSE: Duration = Duration::from_secs(10);

/// The upstream servers of one of the host's resolvers.
#[derive(Debug)]
pub struct HostForwarder {
    servers: Vec<SocketAddr>,
    forwarder: Forwarder,
    /// Whether the client has no other server to try.
    is_only_server: bool,
    /// `None` if no server can send a query back.
    loop_probe: Option<LoopProbe>,
    paused_until: Mutex<Option<Instant>>,
}

impl HostForwarder {
    /// Forwards to the other `servers` of `resolv.conf`. A query that cannot be forwarded gets
    /// REFUSED, after which the C library and forwarding servers try their next server.
    pub fn for_resolv_conf(servers: Vec<SocketAddr>) -> Self {
        Self::new(servers, false)
    }

    /// Forwards to the fallback `servers` of systemd-resolved.
    pub fn for_fallback(servers: Vec<SocketAddr>) -> Self {
        Self::new(servers, true)
    }

    fn new(servers: Vec<SocketAddr>, is_only_server: bool) -> Self {
        let limits = ForwardLimits {
            resolver_timeout: SERVER_TIMEOUT,
            ..ForwardLimits::default()
        };
        Self {
            forwarder: Forwarder::new(servers.clone(), limits),
            loop_probe: LoopProbe::new(&servers).filter(|_| !is_only_server),
            servers,
            is_only_server,
            paused_until: Mutex::default(),
        }
    }

    pub fn servers(&self) -> &[SocketAddr] {
        &self.servers
    }

    pub(super) async fn forward(&self, query: &Query) -> Option<Vec<u8>> {
        if self.is_only_server {
            return self.forwarder.forward_unreported(query).await;
        }
        let response = match &self.loop_probe {
            Some(probe) => self.forward_unless_looping(query, probe).await,
            None => self.forwarder.try_in_order(query).await,
        };
        response.or_else(|| query.error_response(ResponseCode::Refused))
    }

    async fn forward_unless_looping(&self, query: &Query, probe: &LoopProbe) -> Option<Vec<u8>> {
        let question = query.question();
        if probe.intercepts(question.name())
            || self.paused_until.lock().is_some_and(|it| Instant::now() < it)
            // A query that comes back is still in flight.
            || (self.forwarder.is_in_flight(question) && probe.finds_loop(question.name()).await)
        {
            return None;
        }
        let start = Instant::now();
        let response = self.forwarder.try_in_order(query).await;
        // If the query came from the local server, that server has merged the forwarded copy with
        // the original, and each side has waited for the other.
        if start.elapsed() >= SERVER_TIMEOUT && probe.finds_loop(question.name()).await {
            *self.paused_until.lock() = Some(Instant::now() + LOOP_PAUSE);
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::{
        op::{Message, MessageType, OpCode, Query as Question},
        rr::{Name, RecordType},
    };
    use tokio::{net::UdpSocket, time::timeout};

    use super::*;
    use crate::{
        answer::{QueryVerdict, Transport, handle_host_query},
        names::DnsNames,
    };

    fn parse(bytes: &[u8]) -> Query {
        match handle_host_query(bytes, Transport::Udp, &DnsNames::default(), &[], 0) {
            QueryVerdict::Forward(query) => query,
            other => panic!("{other:?}"),
        }
    }

    fn query() -> Query {
        let mut message = Message::new(1, MessageType::Query, OpCode::Query);
        let name = Name::from_ascii("example.org.").unwrap();
        message.add_query(Question::query(name, RecordType::A));
        parse(&message.to_vec().unwrap())
    }

    fn code(response: Option<Vec<u8>>) -> ResponseCode {
        Message::from_vec(&response.unwrap()).unwrap().response_code
    }

    async fn local_server() -> (UdpSocket, HostForwarder) {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let forwarder = HostForwarder::for_resolv_conf(vec![server.local_addr().unwrap()]);
        (server, forwarder)
    }

    async fn receive(server: &UdpSocket) -> (Vec<u8>, SocketAddr) {
        let mut buffer = [0; 512];
        let received = timeout(3 * SERVER_TIMEOUT, server.recv_from(&mut buffer)).await;
        let (len, client) = received.expect("no query arrives").unwrap();
        (buffer[..len].to_vec(), client)
    }

    async fn answer(server: &UdpSocket, (query, client): (Vec<u8>, SocketAddr)) {
        let response = Message::from_vec(&query).unwrap().into_response();
        let response = response.to_vec().unwrap();
        server.send_to(&response, client).await.unwrap();
    }

    /// Forwards the probe to the agent, which must refuse it.
    async fn send_back(server: &UdpSocket, forwarder: &HostForwarder) {
        let probe = parse(&receive(server).await.0);
        let domain = probe.question().name().base_name();
        assert_eq!(&domain, query().question().name());
        let returned = forwarder.forward(&probe).await;
        assert_eq!(code(returned), ResponseCode::Refused);
    }

    #[tokio::test]
    async fn query_that_a_local_server_sends_back_is_refused() {
        let (server, forwarder) = local_server().await;
        let serve = async {
            let received = receive(&server).await;
            let copy = parse(&received.0);
            let (returned, ()) =
                tokio::join!(forwarder.forward(&copy), send_back(&server, &forwarder));
            assert_eq!(code(returned), ResponseCode::Refused);
            assert!(server.try_recv(&mut [0; 512]).is_err(), "the query loops");
            answer(&server, received).await;
        };
        let query = query();
        let (response, ()) = tokio::join!(forwarder.forward(&query), serve);
        assert_eq!(code(response), ResponseCode::NoError);
    }

    #[tokio::test]
    async fn local_server_that_waits_for_the_agent_delays_only_one_query() {
        let (server, forwarder) = local_server().await;
        let serve = async {
            receive(&server).await;
            send_back(&server, &forwarder).await;
        };
        let query = query();
        let (response, ()) = tokio::join!(forwarder.forward(&query), serve);
        assert_eq!(code(response), ResponseCode::Refused);
        assert_eq!(code(forwarder.forward(&query).await), ResponseCode::Refused);
        assert!(server.try_recv(&mut [0; 512]).is_err());
    }

    #[tokio::test]
    async fn identical_queries_of_two_clients_are_both_answered() {
        let (server, forwarder) = local_server().await;
        let serve = async {
            // The first query stays in flight until the probe and the second query have arrived.
            let mut received = Vec::new();
            for _ in 0..3 {
                received.push(receive(&server).await);
            }
            for query in received {
                answer(&server, query).await;
            }
        };
        let query = query();
        let (first, second, ()) =
            tokio::join!(forwarder.forward(&query), forwarder.forward(&query), serve);
        assert_eq!([first, second].map(code), [ResponseCode::NoError; 2]);
    }

    #[tokio::test]
    async fn result_for_one_domain_does_not_hide_the_loop_of_another() {
        let (server, forwarder) = local_server().await;
        let probe = forwarder.loop_probe.as_ref().unwrap();
        let (direct, looping) = (Name::from_ascii("example.net.").unwrap(), query());
        let reply = async { answer(&server, receive(&server).await).await };
        assert!(!tokio::join!(probe.finds_loop(&direct), reply).0);
        let probed = probe.finds_loop(looping.question().name());
        assert!(tokio::join!(probed, send_back(&server, &forwarder)).0);
    }

    #[tokio::test]
    async fn timeout_without_a_loop_does_not_affect_the_next_query() {
        let (server, forwarder) = local_server().await;
        let query = query();
        assert_eq!(code(forwarder.forward(&query).await), ResponseCode::Refused);
        let serve = async {
            let _lost_query_and_probe = [receive(&server).await, receive(&server).await];
            answer(&server, receive(&server).await).await;
        };
        let (response, ()) = tokio::join!(forwarder.forward(&query), serve);
        assert_eq!(code(response), ResponseCode::NoError);
    }
}
