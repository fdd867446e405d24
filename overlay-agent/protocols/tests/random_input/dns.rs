//! What is done to bytes that claim to be DNS messages, or a host's resolv.conf.
//!
//! Each target returns whether it accepted.

use std::{str::FromStr as _, sync::LazyLock};

use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query as Question},
    rr::{Name, RData, Record, RecordType, rdata},
};
use overlay_core::dns_names::{Gathered, Names};
use overlay_ebpf::abi::Vni;
use overlay_protocols::dns::{
    answer::{MAX_UDP, Others, Query, Transport, Verdict, decide},
    upstream::{self, of_resolv_conf, search_domains},
};

fn vni() -> Vni {
    Vni::new(4096).expect("a VNI")
}

/// More addresses of `web` than a datagram holds.
fn names() -> &'static Names {
    static NAMES: LazyLock<Names> = LazyLock::new(made_names);
    &NAMES
}

/// Of the host.
static SEARCH: LazyLock<Vec<Name>> =
    LazyLock::new(|| search_domains(b"search corp.example\n", "node-1"));

fn host() -> Others<'static> {
    Others::Host { search: &SEARCH }
}

fn made_names() -> Names {
    let mut names = Gathered::default();
    let subnets = ["10.0.0.0/16", "fd00::/64"].map(|net| net.parse().expect("a subnet"));
    names.network(vni(), "blue", subnets);
    names.add(vni(), "web", false, (1..200).map(|n| [10, 0, 0, n].into()));
    names.add(
        vni(),
        "web",
        true,
        (1..200).map(|n| [0xfd00, 0, 0, 0, 0, 0, 0, n].into()),
    );
    names.done()
}

/// A query from a container: what comes back is no query, no longer than the client takes, and of the
/// query's number; what is forwarded can be asked.
pub fn query(bytes: &[u8]) -> bool {
    let names = names();
    let ways = [
        (Transport::Udp, host()),
        (Transport::Tcp, host()),
        (Transport::Udp, Others::Engine),
    ];
    let decided = |(transport, others)| {
        let verdict = decide(bytes, transport, names, &[vni()], others, 1);
        (transport, verdict)
    };
    let accepted = ways.map(decided).map(|(transport, verdict)| match verdict {
        Verdict::Drop => false,
        Verdict::Answer(answer) => {
            assert!(transport == Transport::Tcp || answer.len() <= MAX_UDP);
            assert_eq!(answer[..2], bytes[..2]);
            let message = Message::from_vec(&answer).expect("well formed");
            assert_eq!(message.message_type, MessageType::Response);
            true
        }
        Verdict::Forward(query) => {
            let asked = query.outgoing(1).expect("can be written");
            let asked = Message::from_vec(&asked).expect("well formed");
            assert_eq!(asked.queries, [query.question().clone()]);
            let answer = asked.into_response().to_vec().expect("can be written");
            assert!(
                query.incoming(1, &answer).is_some(),
                "its answer is not taken"
            );
            true
        }
    });
    accepted[0]
}

/// What another resolver says: it is taken if it answers the question, and is no longer than the client takes.
pub fn answer(bytes: &[u8]) -> bool {
    let taken = forwarded().incoming(NUMBER, bytes);
    if let Some(taken) = &taken {
        assert!(taken.len() <= 512);
        assert_eq!(taken[..2], 4711_u16.to_be_bytes());
    }
    taken.is_some()
}

/// The resolvers and search domains of a host.
pub fn resolv_conf(bytes: &[u8]) -> bool {
    for domain in search_domains(bytes, "node-1") {
        assert!(domain.is_fqdn() && !domain.is_root());
    }
    let resolvers = of_resolv_conf(bytes);
    assert!(resolvers.len() <= upstream::MAX);
    !resolvers.is_empty()
}

/// Of the forwarded query.
const NUMBER: u16 = 1;

fn message(name: &str, asked: RecordType) -> Message {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    let name = Name::from_str(name).expect("a name");
    message.add_query(Question::query(name, asked));
    message
}

fn bytes(message: &Message) -> Vec<u8> {
    message.to_vec().expect("short")
}

fn forwarded() -> Query {
    let query = bytes(&message("example.com.", RecordType::A));
    match decide(&query, Transport::Udp, names(), &[vni()], host(), 1) {
        Verdict::Forward(query) => query,
        other => panic!("{other:?}"),
    }
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let mut extended = message("web.blue.", RecordType::AAAA);
    let mut edns = Edns::new();
    edns.set_max_payload(4096);
    edns.set_dnssec_ok(true);
    extended.edns = Some(edns);
    let asked = forwarded().outgoing(NUMBER).expect("can be written");
    let mut said = Message::from_vec(&asked)
        .expect("well formed")
        .into_response();
    let name = said.queries[0].name().clone();
    said.add_answer(Record::from_rdata(
        name,
        60,
        RData::A(rdata::A::new(203, 0, 113, 1)),
    ));
    vec![
        ("dns_query", bytes(&message("web.", RecordType::A))),
        ("dns_query", bytes(&extended)),
        (
            "dns_query",
            bytes(&message("1.0.0.10.in-addr.arpa.", RecordType::PTR)),
        ),
        (
            "dns_query",
            bytes(&message("example.com.", RecordType::HTTPS)),
        ),
        ("dns_answer", bytes(&said)),
        (
            "resolv_conf",
            b"nameserver 192.0.2.53\noptions ndots:1\n".to_vec(),
        ),
    ]
}
