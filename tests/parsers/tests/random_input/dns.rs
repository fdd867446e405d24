//! Fuzz targets for DNS messages, the host's `resolv.conf` and the settings of systemd-resolved.

use std::{str::FromStr as _, sync::LazyLock};

use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query as Question},
    rr::{Name, RData, Record, RecordType, rdata},
};
use overlay_dns::{
    answer::{ForwardTarget, MAX_UDP_PAYLOAD, Query, QueryVerdict, Transport, handle_query},
    upstream::{self, parse_resolvers, search_domains},
};
use overlay_ebpf::abi::Vni;
use overlay_handlers::agent::dns::host_dns::properties::{GlobalSettings, LinkSettings};
use overlay_node::dns_names::{DnsNames, DnsNamesBuilder};

fn vni() -> Vni {
    Vni::new(4096).expect("a VNI")
}

/// Returns a name table in which `web` has more addresses than fit in one datagram.
fn names() -> &'static DnsNames {
    static NAMES: LazyLock<DnsNames> = LazyLock::new(build_names);
    &NAMES
}

/// The host's search domains.
static SEARCH_DOMAINS: LazyLock<Vec<Name>> =
    LazyLock::new(|| search_domains(b"search corp.example\n", "node-1"));

fn host() -> ForwardTarget<'static> {
    ForwardTarget::Host {
        search: &SEARCH_DOMAINS,
    }
}

fn build_names() -> DnsNames {
    let mut names = DnsNamesBuilder::default();
    let subnets = ["10.0.0.0/16", "fd00::/64"].map(|net| net.parse().expect("a subnet"));
    names.add_network(vni(), "blue", subnets);
    names.add_addresses(vni(), "web", false, (1..200).map(|n| [10, 0, 0, n].into()));
    names.add_addresses(
        vni(),
        "web",
        true,
        (1..200).map(|n| [0xfd00, 0, 0, 0, 0, 0, 0, n].into()),
    );
    names.build()
}

/// Handles a query from a container. A reply must be marked as a response, fit the size limit and have the query's ID.
/// A forwarded query must be well formed.
pub fn query(bytes: &[u8]) -> bool {
    let names = names();
    let cases = [
        (Transport::Udp, host()),
        (Transport::Tcp, host()),
        (Transport::Udp, ForwardTarget::Docker),
    ];
    let decide_case = |(transport, others)| {
        let verdict = handle_query(bytes, transport, names, &[vni()], others, 1);
        (transport, verdict)
    };
    let accepted = cases
        .map(decide_case)
        .map(|(transport, verdict)| match verdict {
            QueryVerdict::Drop => false,
            QueryVerdict::Respond(answer) => {
                assert!(transport == Transport::Tcp || answer.len() <= MAX_UDP_PAYLOAD);
                assert_eq!(answer[..2], bytes[..2]);
                let message = Message::from_vec(&answer).expect("well formed");
                assert_eq!(message.message_type, MessageType::Response);
                true
            }
            QueryVerdict::Forward(query) => {
                let outgoing = query.to_upstream_query(1).expect("can be written");
                let outgoing = Message::from_vec(&outgoing).expect("well formed");
                assert_eq!(outgoing.queries, [query.question().clone()]);
                let answer = outgoing.into_response().to_vec().expect("can be written");
                assert!(
                    query.relay_response(1, &answer).is_some(),
                    "the matching response was rejected"
                );
                true
            }
        });
    accepted[0]
}

/// Handles a response from an upstream resolver. An accepted response must fit the client's size limit and have the
/// client's query ID.
pub fn response(bytes: &[u8]) -> bool {
    let relayed = forwarded_query().relay_response(UPSTREAM_ID, bytes);
    if let Some(relayed) = &relayed {
        assert!(relayed.len() <= 512);
        assert_eq!(relayed[..2], 4711_u16.to_be_bytes());
    }
    relayed.is_some()
}

/// Checks that the search domains are fully qualified and that the number of resolvers is within the limit.
pub fn resolv_conf(bytes: &[u8]) -> bool {
    for domain in search_domains(bytes, "node-1") {
        assert!(domain.is_fqdn() && !domain.is_root());
    }
    let resolvers = parse_resolvers(bytes, |_| Some(2));
    assert!(resolvers.len() <= upstream::MAX_RESOLVERS);
    !resolvers.is_empty()
}

/// Checks that no server has the port 0, which systemd-resolved reports for the default port.
pub fn resolved_properties(bytes: &[u8]) -> bool {
    let global = GlobalSettings::parse(bytes).map(|it| it.fallback_servers);
    let servers = global.or_else(|_| LinkSettings::parse(bytes).map(|it| it.servers));
    assert!(servers.iter().flatten().all(|it| it.address.port() != 0));
    servers.is_ok()
}

const RESOLVED_PROPERTIES: &str = r#"{"type":"a{sv}","data":[{"DNSEx":{"data":[[7,2,[10,0,9,1],653,""]]},"FallbackDNSEx":{"data":[[0,2,[192,0,2,53],0,""]]},"Domains":{"data":[[0,"corp.example",false]]},"DNSSEC":{"data":"no"},"DNSOverTLS":{"data":"no"}}]}"#;

/// The ID of the query that is forwarded upstream.
const UPSTREAM_ID: u16 = 1;

fn query_message(name: &str, record_type: RecordType) -> Message {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    let name = Name::from_str(name).expect("a name");
    message.add_query(Question::query(name, record_type));
    message
}

fn encode(message: &Message) -> Vec<u8> {
    message.to_vec().expect("the message encodes")
}

fn forwarded_query() -> Query {
    let query = encode(&query_message("example.com.", RecordType::A));
    match handle_query(&query, Transport::Udp, names(), &[vni()], host(), 1) {
        QueryVerdict::Forward(query) => query,
        other => panic!("{other:?}"),
    }
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let mut with_edns = query_message("web.blue.", RecordType::AAAA);
    let mut edns = Edns::new();
    edns.set_max_payload(4096);
    edns.set_dnssec_ok(true);
    with_edns.edns = Some(edns);
    let outgoing = forwarded_query()
        .to_upstream_query(UPSTREAM_ID)
        .expect("can be written");
    let mut upstream_response = Message::from_vec(&outgoing)
        .expect("well formed")
        .into_response();
    let name = upstream_response.queries[0].name().clone();
    upstream_response.add_answer(Record::from_rdata(
        name,
        60,
        RData::A(rdata::A::new(203, 0, 113, 1)),
    ));
    vec![
        ("dns_query", encode(&query_message("web.", RecordType::A))),
        ("dns_query", encode(&with_edns)),
        (
            "dns_query",
            encode(&query_message("1.0.0.10.in-addr.arpa.", RecordType::PTR)),
        ),
        (
            "dns_query",
            encode(&query_message("example.com.", RecordType::HTTPS)),
        ),
        ("resolved_properties", RESOLVED_PROPERTIES.into()),
        ("dns_response", encode(&upstream_response)),
        (
            "resolv_conf",
            b"nameserver 192.0.2.53\noptions ndots:1\n".to_vec(),
        ),
    ]
}
