//! Tests of DNS forwarding against mock resolvers on the loopback interface.

mod failures;

use std::{net::Ipv4Addr, str::FromStr as _};

use hickory_proto::{
    op::{Message, MessageType, OpCode},
    rr::{Name, RData, Record, RecordType, rdata},
};
use tokio::{
    io::AsyncReadExt as _,
    net::{TcpListener, UdpSocket},
};

use super::*;
use crate::{
    answer::{ForwardTarget, QueryVerdict, Transport, handle_query},
    exchange::write_message,
    names::DnsNames,
};

const HOST: ForwardTarget<'static> = ForwardTarget::Host { search: &[] };

fn query(name: &str, transport: Transport) -> Query {
    query_to(HOST, name, transport, true)
}

fn query_to(
    target: ForwardTarget<'_>,
    name: &str,
    transport: Transport,
    is_recursive: bool,
) -> Query {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = is_recursive;
    message.add_query(Question::query(
        Name::from_str(name).unwrap(),
        RecordType::A,
    ));
    let bytes = message.to_vec().unwrap();
    match handle_query(&bytes, transport, &DnsNames::default(), &[], target, 0) {
        QueryVerdict::Forward(query) => query,
        other => panic!("{other:?}"),
    }
}

fn response_to(query: &[u8], last: u8) -> Message {
    let mut response = Message::from_vec(query).unwrap().into_response();
    let name = response.queries[0].name().clone();
    response.add_answer(Record::from_rdata(
        name,
        60,
        RData::A(rdata::A::new(203, 0, 113, last)),
    ));
    response
}

/// Starts a mock UDP resolver that replies to each query with the datagrams that `respond` returns.
async fn spawn_resolver(
    mut respond: impl FnMut(&[u8]) -> Vec<Vec<u8>> + Send + 'static,
) -> SocketAddr {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 2048];
        loop {
            let (len, from) = socket.recv_from(&mut buffer).await.unwrap();
            for bytes in respond(&buffer[..len]) {
                socket.send_to(&bytes, from).await.unwrap();
            }
        }
    });
    address
}

async fn working_resolver(last: u8) -> SocketAddr {
    spawn_resolver(move |query| vec![response_to(query, last).to_vec().unwrap()]).await
}

async fn unresponsive_resolver() -> SocketAddr {
    spawn_resolver(|_| vec![]).await
}

/// Starts a resolver that never responds, and returns a channel with one item for each query.
async fn recording_resolver() -> (SocketAddr, std::sync::mpsc::Receiver<()>) {
    let (sender, queries) = std::sync::mpsc::channel();
    let record = move |_: &[u8]| {
        sender.send(()).unwrap();
        vec![]
    };
    (spawn_resolver(record).await, queries)
}

fn limits() -> ForwardLimits {
    ForwardLimits {
        resolver_timeout: Duration::from_secs(1),
        total_timeout: Duration::from_secs(3),
        ..ForwardLimits::default()
    }
}

fn parse_response(response: Option<Vec<u8>>) -> (u16, ResponseCode, Vec<String>) {
    let message = Message::from_vec(&response.unwrap()).unwrap();
    let records = message.answers.iter();
    let data = records.map(|record| record.data.to_string()).collect();
    (message.id, message.response_code, data)
}

fn expected_response(last: u8) -> (u16, ResponseCode, Vec<String>) {
    (
        4711,
        ResponseCode::NoError,
        vec![format!("203.0.113.{last}")],
    )
}

#[tokio::test]
async fn queries_go_to_the_first_resolver_while_it_works() {
    let forwarder = Forwarder::new(
        vec![working_resolver(1).await, working_resolver(2).await],
        limits(),
    );
    for _ in 0..3 {
        let response = forwarder
            .forward(&query("example.com.", Transport::Udp))
            .await;
        assert_eq!(parse_response(response), expected_response(1));
    }
}

#[tokio::test]
async fn failing_resolvers_are_skipped_and_working_one_is_preferred() {
    let refusing = spawn_resolver(|query| {
        let mut response = response_to(query, 9);
        response.answers.clear();
        response.metadata.response_code = ResponseCode::Refused;
        vec![response.to_vec().unwrap()]
    });
    let (unresponsive, queries) = recording_resolver().await;
    let resolvers = vec![unresponsive, refusing.await, working_resolver(3).await];
    let forwarder = Forwarder::new(resolvers, limits());
    let query = query("example.com.", Transport::Udp);
    assert_eq!(
        parse_response(forwarder.forward(&query).await),
        expected_response(3)
    );
    assert_ne!(queries.try_iter().count(), 0);
    assert_eq!(
        parse_response(forwarder.forward(&query).await),
        expected_response(3)
    );
    assert!(
        queries.try_recv().is_err(),
        "the unresponsive resolver was queried again"
    );
}

#[tokio::test]
async fn responses_with_wrong_id_or_question_are_ignored() {
    let address = spawn_resolver(|query| {
        let right = response_to(query, 1);
        let mut guessed = response_to(query, 66);
        guessed.metadata.id = right.id.wrapping_add(1);
        let mut other = response_to(query, 67);
        other.queries[0].set_name(Name::from_str("example.org.").unwrap());
        let messages = [guessed, other, right];
        let mut bytes: Vec<_> = messages
            .iter()
            .map(|message| message.to_vec().unwrap())
            .collect();
        bytes.insert(0, b"garbage".to_vec());
        bytes
    });
    let forwarder = Forwarder::new(vec![address.await], limits());
    let response = forwarder
        .forward(&query("example.com.", Transport::Udp))
        .await;
    assert_eq!(parse_response(response), expected_response(1));
}

#[tokio::test]
async fn dns_forwarder_returns_servfail_in_time_if_no_resolver_responds() {
    let failure = (4711, ResponseCode::ServFail, vec![]);
    let started = Instant::now();
    let resolvers = vec![
        unresponsive_resolver().await,
        unresponsive_resolver().await,
        unresponsive_resolver().await,
        unresponsive_resolver().await,
    ];
    let bounds = ForwardLimits {
        resolver_timeout: Duration::from_secs(30),
        total_timeout: Duration::from_millis(100),
        ..limits()
    };
    let forwarder = Forwarder::new(resolvers, bounds);
    let response = forwarder
        .forward(&query("example.com.", Transport::Udp))
        .await;
    assert_eq!(parse_response(response), failure);
    let took = started.elapsed();
    assert!(took < Duration::from_secs(30), "{took:?}");
    // A host without any configured resolver also gets SERVFAIL.
    let forwarder = Forwarder::new(vec![], limits());
    let response = forwarder
        .forward(&query("example.com.", Transport::Udp))
        .await;
    assert_eq!(parse_response(response), failure);
}

#[tokio::test]
async fn dns_per_question_limit_stops_forwarding_loops_without_blocking_other_queries() {
    let bounds = ForwardLimits {
        max_per_question: 3,
        max_in_flight: 8,
        ..limits()
    };
    let resolvers = vec![unresponsive_resolver().await];
    let forwarder = Arc::new(Forwarder::new(resolvers, bounds));
    let in_flight: Vec<_> = (0..3)
        .map(|_| {
            let forwarder = Arc::clone(&forwarder);
            tokio::spawn(async move {
                forwarder
                    .forward(&query("example.com.", Transport::Udp))
                    .await
            })
        })
        .collect();
    while forwarder.permits.available_permits() > 5 {
        tokio::task::yield_now().await;
    }
    // A query that is forwarded from now on gets an answer.
    forwarder.set_resolvers(vec![working_resolver(1).await]);
    // The per-question limit compares names case-insensitively.
    let fourth = forwarder
        .forward(&query("EXAMPLE.com.", Transport::Udp))
        .await;
    assert_eq!(parse_response(fourth).1, ResponseCode::ServFail);
    let other = forwarder
        .forward(&query("example.org.", Transport::Udp))
        .await;
    assert_eq!(parse_response(other), expected_response(1));
    for task in in_flight {
        task.await.unwrap();
    }
    assert!(forwarder.in_flight.lock().is_empty());
    let again = forwarder
        .forward(&query("example.com.", Transport::Udp))
        .await;
    assert_eq!(parse_response(again), expected_response(1));
}

#[tokio::test]
async fn in_flight_queries_are_limited() {
    let bounds = ForwardLimits {
        max_in_flight: 0,
        ..limits()
    };
    let forwarder = Forwarder::new(vec![working_resolver(1).await], bounds);
    let response = forwarder
        .forward(&query("example.com.", Transport::Udp))
        .await;
    assert_eq!(parse_response(response).1, ResponseCode::ServFail);
}

#[tokio::test]
async fn tcp_query_is_forwarded_over_tcp() {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut len = [0; 2];
        stream.read_exact(&mut len).await.unwrap();
        let mut query = vec![0; u16::from_be_bytes(len).into()];
        stream.read_exact(&mut query).await.unwrap();
        let mut long = response_to(&query, 0);
        for last in 1..100 {
            long.answers.extend(response_to(&query, last).answers);
        }
        write_message(&mut stream, &long.to_vec().unwrap())
            .await
            .unwrap();
    });
    let forwarder = Forwarder::new(vec![address], limits());
    let response = forwarder
        .forward(&query("example.com.", Transport::Tcp))
        .await;
    assert_eq!(parse_response(response).2.len(), 100);
}

#[test]
fn setting_dns_resolvers_returns_whether_they_changed() {
    let one: SocketAddr = ([192, 0, 2, 1], 53).into();
    let forwarder = Forwarder::new(vec![one], limits());
    assert!(!forwarder.set_resolvers(vec![one]));
    assert!(forwarder.set_resolvers(vec![]));
}
