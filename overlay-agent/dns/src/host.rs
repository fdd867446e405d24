//! Forwards the queries of the host's own processes for names outside the overlay.

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use hickory_proto::op::ResponseCode;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    answer::Query,
    forward::{ForwardLimits, Forwarder},
};

/// How long to wait for one server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long queries are refused after a timeout that a loop may have caused.
const LOOP_PAUSE: Duration = Duration::from_secs(10);

/// The upstream servers of one of the host's resolvers.
#[derive(Debug)]
pub struct HostForwarder {
    servers: Vec<SocketAddr>,
    forwarder: Forwarder,
    /// Whether the client has no other server to try.
    is_only_server: bool,
    /// Whether one of the servers runs on this host. dnsmasq and systemd-resolved read `resolv.conf`
    /// too, so such a server may send the query back.
    may_loop: bool,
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
        let may_loop = !is_only_server && servers.iter().any(|it| is_own_address(it.ip()));
        let defaults = ForwardLimits::default();
        let limits = ForwardLimits {
            // A query that comes back is still in flight, so it is not forwarded again.
            max_per_question: match may_loop {
                true => 1,
                false => defaults.max_per_question,
            },
            resolver_timeout: SERVER_TIMEOUT,
            ..defaults
        };
        Self {
            forwarder: Forwarder::new(servers.clone(), limits),
            servers,
            is_only_server,
            may_loop,
            paused_until: Mutex::default(),
        }
    }

    pub fn servers(&self) -> &[SocketAddr] {
        &self.servers
    }

    pub(super) async fn forward(&self, query: &Query) -> Option<Vec<u8>> {
        if self.is_only_server {
            return self.forwarder.forward(query).await;
        }
        let start = Instant::now();
        let is_paused = self.paused_until.lock().is_some_and(|it| start < it);
        let response = match is_paused {
            true => None,
            false => self.forwarder.try_in_order(query).await,
        };
        // If the query came from the local server, that server has merged the forwarded copy with
        // the original, and each side has waited for the other.
        if self.may_loop && start.elapsed() >= SERVER_TIMEOUT {
            *self.paused_until.lock() = Some(Instant::now() + LOOP_PAUSE);
        }
        response.or_else(|| query.error_response(ResponseCode::Refused))
    }
}

fn is_own_address(address: IpAddr) -> bool {
    address.to_canonical().is_loopback() || UdpSocket::bind((address, 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use hickory_proto::{
        op::{Message, MessageType, OpCode, Query as Question},
        rr::{Name, RecordType},
    };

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

    async fn local_server() -> (tokio::net::UdpSocket, HostForwarder) {
        let server = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let forwarder = HostForwarder::for_resolv_conf(vec![server.local_addr().unwrap()]);
        (server, forwarder)
    }

    #[tokio::test]
    async fn query_that_a_local_server_sends_back_is_refused() {
        let (server, forwarder) = local_server().await;
        let serve = async {
            let mut buffer = [0; 512];
            let (len, client) = server.recv_from(&mut buffer).await.unwrap();
            let returned = forwarder.forward(&parse(&buffer[..len])).await;
            assert_eq!(code(returned), ResponseCode::Refused);
            assert!(server.try_recv(&mut [0; 512]).is_err(), "the query loops");
            let response = Message::from_vec(&buffer[..len]).unwrap().into_response();
            let response = response.to_vec().unwrap();
            server.send_to(&response, client).await.unwrap();
        };
        let query = query();
        let (response, ()) = tokio::join!(forwarder.forward(&query), serve);
        assert_eq!(code(response), ResponseCode::NoError);
    }

    #[tokio::test]
    async fn local_server_that_waits_for_the_agent_delays_only_one_query() {
        let (server, forwarder) = local_server().await;
        for _ in 0..2 {
            assert_eq!(
                code(forwarder.forward(&query()).await),
                ResponseCode::Refused
            );
        }
        server.recv(&mut [0; 512]).await.unwrap();
        assert!(server.try_recv(&mut [0; 512]).is_err());
    }
}
