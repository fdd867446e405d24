//! Tests of how DNS queries are resolved, rejected and forwarded, including random input.

use std::{collections::BTreeSet, str::FromStr as _, sync::LazyLock};

use overlay_node::dns_names::DnsNamesBuilder;
use proptest::prelude::*;

use super::*;

const SEED: u64 = 7;

/// The search domains of the simulated host.
static SEARCH: LazyLock<Vec<Name>> =
    LazyLock::new(|| vec![Name::from_str("corp.example.").unwrap()]);

fn forward_to_host() -> ForwardTarget<'static> {
    ForwardTarget::Host { search: &SEARCH }
}

fn vni() -> Vni {
    Vni::new(4096).unwrap()
}

/// Returns the test name table. `web` has two addresses of each family, `four` has one IPv4
/// address, and `many` has more addresses than fit in a response.
fn names() -> &'static DnsNames {
    static NAMES: LazyLock<DnsNames> = LazyLock::new(build_names);
    &NAMES
}

fn build_names() -> DnsNames {
    let mut names = DnsNamesBuilder::default();
    let subnets = ["10.0.0.0/16", "fd00::/64"];
    names.add_network(vni(), "My_Net", subnets.map(|net| net.parse().unwrap()));
    let addresses = ["10.0.0.1", "10.0.0.2", "fd00::1", "fd00::2"];
    names.add_addresses(
        vni(),
        "web",
        false,
        addresses.map(|address| address.parse().unwrap()),
    );
    names.add_addresses(vni(), "four", false, [[10, 0, 1, 1].into()]);
    names.add_addresses(vni(), "half", false, [[10, 0, 2, 1].into()]);
    names.add_addresses(vni(), "half", true, [[10, 0, 2, 2].into()]);
    names.add_addresses(vni(), "lost", true, [[10, 0, 2, 3].into()]);
    let many = (0..1000_u16).map(|n| IpAddr::from([10, 0, 100 + n.to_be_bytes()[0], n as u8]));
    names.add_addresses(vni(), "many", false, many);
    names.build()
}

fn query_message(name: &str, query_type: RecordType) -> Message {
    let mut message = Message::new(4711, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Question::query(Name::from_str(name).unwrap(), query_type));
    message
}

fn verdict(message: &Message, transport: Transport) -> QueryVerdict {
    let bytes = message.to_vec().unwrap();
    handle_query(
        &bytes,
        transport,
        names(),
        &[vni()],
        forward_to_host(),
        SEED,
    )
}

fn respond_to(message: &Message, transport: Transport) -> Message {
    match verdict(message, transport) {
        QueryVerdict::Respond(bytes) => Message::from_vec(&bytes).unwrap(),
        other => panic!("{other:?}"),
    }
}

fn resolve(name: &str, query_type: RecordType) -> Message {
    respond_to(&query_message(name, query_type), Transport::Udp)
}

fn is_forwarded(name: &str, query_type: RecordType) -> bool {
    matches!(
        verdict(&query_message(name, query_type), Transport::Udp),
        QueryVerdict::Forward(_)
    )
}

fn record_data(message: &Message) -> BTreeSet<String> {
    message
        .answers
        .iter()
        .map(|record| record.data.to_string())
        .collect()
}

fn set<const N: usize>(texts: [&str; N]) -> BTreeSet<String> {
    texts.map(str::to_owned).into()
}

#[test]
fn query_that_must_not_be_forwarded_is_refused_unless_the_overlay_owns_the_name() {
    for (name, query_type, expected) in [
        ("example.com.", RecordType::A, ResponseCode::Refused),
        ("com.", RecordType::NS, ResponseCode::Refused),
        (
            "1.113.0.203.in-addr.arpa.",
            RecordType::PTR,
            ResponseCode::Refused,
        ),
        (
            "9.9.0.10.in-addr.arpa.",
            RecordType::PTR,
            ResponseCode::NXDomain,
        ),
        ("unknown.", RecordType::A, ResponseCode::NXDomain),
    ] {
        let bytes = query_message(name, query_type).to_vec().unwrap();
        let (scope, docker) = ([vni()], ForwardTarget::Docker);
        let verdict = handle_query(&bytes, Transport::Tcp, names(), &scope, docker, SEED);
        let QueryVerdict::Forward(query) = verdict else {
            panic!("{name}: {verdict:?}");
        };
        let response = respond_without_forwarding(&query, names(), &scope, SEED).unwrap();
        let response = Message::from_vec(&response).unwrap();
        assert_eq!(response.response_code, expected, "{name}");
    }
}

#[test]
fn overlay_answers_for_its_own_domain_and_former_names_only() {
    let now = overlay_primitives::time::Timestamp::from_secs(1);
    let previous = DnsNames::from_stored([("gone.my_net".to_owned(), None)].into(), now);
    let (names, scope) = (build_names().succeeding(&previous, now), [vni()]);
    for (name, expected) in [
        ("web.my_net.OVL.internal.", Some(ResponseCode::NoError)),
        ("web.my_net.", Some(ResponseCode::NoError)),
        ("gone.my_net.", Some(ResponseCode::NXDomain)),
        ("none.my_net.ovl.internal.", Some(ResponseCode::NXDomain)),
        ("web.other.ovl.internal.", Some(ResponseCode::NXDomain)),
        ("none.my_net.", None),
        ("web.my_net.internal.", None),
        ("metadata.google.internal.", None),
        ("ip-10-0-0-1.ec2.internal.", None),
        ("host.docker.internal.", None),
    ] {
        let labels = name.trim_end_matches('.').split('.').map(str::as_bytes);
        let mut message = Message::new(1, MessageType::Query, OpCode::Query);
        let question = Question::query(Name::from_labels(labels).unwrap(), RecordType::A);
        message.add_query(question);
        let (bytes, udp) = (message.to_vec().unwrap(), Transport::Udp);
        for verdict in [
            handle_query(&bytes, udp, &names, &scope, forward_to_host(), SEED),
            handle_query(&bytes, udp, &names, &scope, ForwardTarget::Docker, SEED),
            handle_host_query(&bytes, udp, &names, &scope, SEED),
        ] {
            let code = match verdict {
                QueryVerdict::Respond(it) => Some(Message::from_vec(&it).unwrap().response_code),
                QueryVerdict::Forward(_) => None,
                QueryVerdict::Drop => panic!("{name} is dropped"),
            };
            assert_eq!(code, expected, "{name}");
        }
    }
}

#[test]
fn response_has_addresses_of_the_queried_family() {
    let v4 = resolve("web.", RecordType::A);
    assert_eq!(record_data(&v4), set(["10.0.0.1", "10.0.0.2"]));
    let v6 = resolve("web.", RecordType::AAAA);
    assert_eq!(record_data(&v6), set(["fd00::1", "fd00::2"]));
    assert_eq!(record_data(&resolve("web.", RecordType::ANY)).len(), 4);
    assert_eq!(v4.response_code, ResponseCode::NoError);
    assert_eq!(v4.id, 4711);
    assert!(v4.authoritative && v4.recursion_available && v4.recursion_desired);
    assert!(!v4.truncation);
    assert!(v4.answers.iter().all(|record| record.ttl == TTL));
}

/// Clients do not retry after NXDOMAIN, so it must not be returned prematurely.
#[test]
fn unknown_dns_names_get_servfail_while_name_table_is_incomplete() {
    let mut partial = build_names();
    partial.incomplete = true;
    let code = |name: &str, forward_to| {
        let query = query_message(name, RecordType::A).to_vec().unwrap();
        match handle_query(&query, Transport::Udp, &partial, &[vni()], forward_to, SEED) {
            QueryVerdict::Respond(bytes) => Message::from_vec(&bytes).unwrap().response_code,
            QueryVerdict::Forward(query) => {
                let upstream_query =
                    Message::from_vec(&query.to_upstream_query(1).unwrap()).unwrap();
                let mut answer = upstream_query.into_response();
                answer.metadata.response_code = ResponseCode::NXDomain;
                let answer = query.relay_response(1, &answer.to_vec().unwrap());
                Message::from_vec(&answer.unwrap()).unwrap().response_code
            }
            QueryVerdict::Drop => panic!("{name}"),
        }
    };
    for forward_to in [forward_to_host(), ForwardTarget::Docker] {
        assert_eq!(code("web.", forward_to), ResponseCode::NoError);
        for unknown in ["wbe.", "api.example.com.", "9.9.0.10.in-addr.arpa."] {
            assert_eq!(
                code(unknown, forward_to),
                ResponseCode::ServFail,
                "{unknown}"
            );
        }
    }
}

/// Listing unreachable addresses last would not help, because `getaddrinfo` reorders them.
#[test]
fn unreachable_addresses_are_omitted_if_others_are_reachable() {
    let half = resolve("half.", RecordType::A);
    assert_eq!(record_data(&half), set(["10.0.2.1"]));
    let lost = resolve("lost.", RecordType::A);
    assert_eq!(record_data(&lost), set(["10.0.2.3"]));
}

#[test]
fn response_preserves_query_name_case() {
    let response = resolve("WeB.mY_nEt.", RecordType::A);
    assert_eq!(record_data(&response).len(), 2);
    assert_eq!(response.queries[0].name().to_string(), "WeB.mY_nEt.");
    assert_eq!(response.answers[0].name.to_string(), "WeB.mY_nEt.");
}

#[test]
fn name_without_queried_type_gets_nodata() {
    for query_type in [
        RecordType::AAAA,
        RecordType::TXT,
        RecordType::HTTPS,
        RecordType::SOA,
    ] {
        let response = resolve("four.", query_type);
        assert_eq!(
            response.response_code,
            ResponseCode::NoError,
            "{query_type}"
        );
        assert_eq!(response.answers, [], "{query_type}");
    }
    assert_eq!(
        resolve("fuor.", RecordType::AAAA).response_code,
        ResponseCode::NXDomain
    );
}

#[test]
fn dotted_names_and_zone_queries_are_forwarded() {
    assert!(is_forwarded("example.com.", RecordType::A));
    assert!(is_forwarded("web.example.com.", RecordType::AAAA));
    assert!(is_forwarded(".", RecordType::NS));
    assert!(is_forwarded("com.", RecordType::DS));
    assert!(is_forwarded("com.", RecordType::NS));
    // Address and alias queries for single-label names are not forwarded, so an upstream resolver
    // cannot impersonate an endpoint.
    for query_type in [
        RecordType::A,
        RecordType::HTTPS,
        RecordType::ANY,
        RecordType::CNAME,
    ] {
        assert_eq!(
            resolve("com.", query_type).response_code,
            ResponseCode::NXDomain
        );
    }
}

#[test]
fn endpoint_name_with_dns_search_domain_gets_nxdomain() {
    for name in [
        "web.corp.example.",
        "WEB.Corp.Example.",
        "web.my_net.corp.example.",
    ] {
        for query_type in [RecordType::A, RecordType::AAAA, RecordType::HTTPS] {
            let response = resolve(name, query_type);
            assert_eq!(response.response_code, ResponseCode::NXDomain, "{name}");
        }
    }
    // A name that matches no endpoint is forwarded, because it may belong to a host outside the
    // overlay.
    for name in [
        "printer.corp.example.",
        "corp.example.",
        "web.eu.corp.example.",
        "web.example.",
    ] {
        assert!(is_forwarded(name, RecordType::A), "{name}");
    }
    assert!(is_forwarded("web.corp.example.", RecordType::DS));
}

#[test]
fn reverse_lookups_in_own_subnets_are_resolved_locally() {
    let pointer = resolve("1.1.0.10.in-addr.arpa.", RecordType::PTR);
    assert_eq!(record_data(&pointer), set(["four.my_net."]));
    let v6 = format!("2.{}d.f.ip6.arpa.", "0.".repeat(29));
    assert_eq!(
        record_data(&resolve(&v6, RecordType::PTR)),
        set(["web.my_net."])
    );
    assert_eq!(resolve(&v6, RecordType::TXT).answers, []);
    let unknown = resolve("9.9.0.10.in-addr.arpa.", RecordType::PTR);
    assert_eq!(unknown.response_code, ResponseCode::NXDomain);
    assert!(is_forwarded("1.1.1.10.in-addr.arpa.", RecordType::PTR));
    assert!(is_forwarded("0.10.in-addr.arpa.", RecordType::SOA));
}

#[test]
fn non_endpoint_names_are_forwarded_to_docker() {
    let via_docker = |name, query_type| {
        let bytes = query_message(name, query_type).to_vec().unwrap();
        let forward_to = ForwardTarget::Docker;
        handle_query(&bytes, Transport::Udp, names(), &[vni()], forward_to, SEED)
    };
    for (name, query_type) in [
        ("redis.", RecordType::A),
        ("app.localhost.", RecordType::A),
        ("web.corp.example.", RecordType::A),
        ("example.com.", RecordType::AAAA),
        ("9.9.0.10.in-addr.arpa.", RecordType::PTR),
    ] {
        let verdict = via_docker(name, query_type);
        assert!(matches!(verdict, QueryVerdict::Forward(_)), "{name}");
    }
    for (name, query_type) in [
        ("web.", RecordType::A),
        ("web.my_net.", RecordType::AAAA),
        // This endpoint has no IPv6 address, but the query is still not forwarded.
        ("four.", RecordType::AAAA),
        ("1.1.0.10.in-addr.arpa.", RecordType::PTR),
    ] {
        let verdict = via_docker(name, query_type);
        assert!(matches!(verdict, QueryVerdict::Respond(_)), "{name}");
    }
}

#[test]
fn localhost_resolves_to_loopback() {
    assert_eq!(
        record_data(&resolve("localhost.", RecordType::A)),
        set(["127.0.0.1"])
    );
    assert_eq!(
        record_data(&resolve("web.LOCALHOST.", RecordType::AAAA)),
        set(["::1"])
    );
}

#[test]
fn addresses_are_shuffled_evenly() {
    let bytes = query_message("web.", RecordType::A).to_vec().unwrap();
    let mut first = [0, 0];
    for seed in 0..200 {
        let QueryVerdict::Respond(bytes) = handle_query(
            &bytes,
            Transport::Udp,
            names(),
            &[vni()],
            forward_to_host(),
            seed,
        ) else {
            panic!("expected a response")
        };
        let response = Message::from_vec(&bytes).unwrap();
        let is_one = response.answers[0].data.to_string() == "10.0.0.1";
        first[usize::from(is_one)] += 1;
        assert_eq!(response.answers.len(), 2);
    }
    assert!(first.iter().all(|&times| times > 70), "{first:?}");
}

#[test]
fn oversized_udp_response_is_truncated_and_flagged() {
    let plain = query_message("many.", RecordType::A);
    let mut extended = plain.clone();
    extended.edns = Some(server_edns(false));
    let mut huge = plain.clone();
    let mut payload = Edns::new();
    payload.set_max_payload(u16::MAX);
    huge.edns = Some(payload);
    for (message, limit) in [
        (plain, 512),
        (extended, MAX_UDP_PAYLOAD),
        (huge, MAX_UDP_PAYLOAD),
    ] {
        let QueryVerdict::Respond(bytes) = verdict(&message, Transport::Udp) else {
            panic!("expected a response")
        };
        assert!(
            bytes.len() <= limit && bytes.len() > limit * 3 / 4,
            "{}",
            bytes.len()
        );
        let response = Message::from_vec(&bytes).unwrap();
        assert!(response.truncation);
        assert_eq!(response.edns.is_some(), message.edns.is_some());
        let full = respond_to(&message, Transport::Tcp);
        assert!(!full.truncation);
        assert_eq!(full.answers.len(), MAX_ADDRESSES);
    }
}

#[test]
fn tiny_edns_payload_size_is_raised_to_the_minimum() {
    let mut message = query_message("web.", RecordType::A);
    let mut bytes = {
        message.edns = Some(server_edns(true));
        message.to_vec().unwrap()
    };
    // Overwrite the OPT record's class field, which holds the payload size. Only the TTL and the
    // data length follow it.
    let class = bytes.len() - 8;
    bytes[class..class + 2].copy_from_slice(&[0, 1]);
    let QueryVerdict::Respond(bytes) = handle_query(
        &bytes,
        Transport::Udp,
        names(),
        &[vni()],
        forward_to_host(),
        SEED,
    ) else {
        panic!("expected a response")
    };
    let response = Message::from_vec(&bytes).unwrap();
    assert_eq!(response.answers.len(), 2);
    assert!(response.edns.unwrap().flags().dnssec_ok);
}

#[test]
fn dns_responses_and_too_short_or_long_queries_are_dropped() {
    let mut response = query_message("web.", RecordType::A);
    response.metadata.message_type = MessageType::Response;
    assert_eq!(verdict(&response, Transport::Udp), QueryVerdict::Drop);
    let bytes = query_message("web.", RecordType::A).to_vec().unwrap();
    for len in 0..HEADER_LEN {
        let truncated = &bytes[..len];
        assert_eq!(
            handle_query(
                truncated,
                Transport::Udp,
                names(),
                &[vni()],
                forward_to_host(),
                SEED
            ),
            QueryVerdict::Drop
        );
    }
    let long = [bytes, vec![0; MAX_QUERY_BYTES]].concat();
    assert_eq!(
        handle_query(
            &long,
            Transport::Udp,
            names(),
            &[vni()],
            forward_to_host(),
            SEED
        ),
        QueryVerdict::Drop
    );
}

#[test]
fn unsupported_queries_get_the_matching_error_code() {
    let code = |message: &Message| respond_to(message, Transport::Udp).response_code;
    let mut update = query_message("web.", RecordType::A);
    update.metadata.op_code = OpCode::Update;
    assert_eq!(code(&update), ResponseCode::NotImp);
    let mut notify = query_message("web.", RecordType::SOA);
    notify.metadata.op_code = OpCode::Notify;
    assert_eq!(code(&notify), ResponseCode::NotImp);
    let mut two = query_message("web.", RecordType::A);
    two.add_query(Question::query(
        Name::from_str("web.").unwrap(),
        RecordType::A,
    ));
    assert_eq!(code(&two), ResponseCode::FormErr);
    let mut none = query_message("web.", RecordType::A);
    none.queries.clear();
    assert_eq!(code(&none), ResponseCode::FormErr);
    let mut response = query_message("web.", RecordType::A);
    response.answers = resolve("web.", RecordType::A).answers;
    assert_eq!(code(&response), ResponseCode::FormErr);
    assert_eq!(
        code(&query_message("web.", RecordType::AXFR)),
        ResponseCode::Refused
    );
    let mut chaos = query_message("version.bind.", RecordType::TXT);
    chaos.queries[0].set_query_class(DNSClass::CH);
    assert_eq!(code(&chaos), ResponseCode::Refused);
    let mut later = query_message("web.", RecordType::A);
    let mut edns = server_edns(false);
    edns.set_version(1);
    later.edns = Some(edns);
    // Compare numerically: code 16 means both BADVERS and TSIG's BADSIG (RFC 8945 section 3).
    assert_eq!(u16::from(code(&later)), u16::from(ResponseCode::BADVERS));
}

#[test]
fn client_without_networks_gets_nxdomain() {
    let bytes = query_message("web.", RecordType::A).to_vec().unwrap();
    let QueryVerdict::Respond(bytes) = handle_query(
        &bytes,
        Transport::Udp,
        names(),
        &[],
        forward_to_host(),
        SEED,
    ) else {
        panic!("expected a response")
    };
    let code = Message::from_vec(&bytes).unwrap().response_code;
    assert_eq!(code, ResponseCode::NXDomain);
}

fn forwarded(message: &Message, transport: Transport) -> Query {
    match verdict(message, transport) {
        QueryVerdict::Forward(query) => query,
        other => panic!("{other:?}"),
    }
}

/// Builds an upstream resolver's response to `query`, forwarded with message ID 1.
fn upstream_response(query: &Query) -> Message {
    let outgoing = Message::from_vec(&query.to_upstream_query(1).unwrap()).unwrap();
    let mut answer = outgoing.into_response();
    let name = query.question.name().clone();
    answer.add_answer(Record::from_rdata(
        name,
        60,
        RData::A(rdata::A::new(203, 0, 113, 1)),
    ));
    answer
}

#[test]
fn forwarded_query_has_new_id_and_only_known_fields() {
    let mut message = query_message("example.com.", RecordType::A);
    message.metadata.checking_disabled = true;
    message.add_additional(Record::from_rdata(
        Name::root(),
        0,
        RData::A(rdata::A::new(192, 0, 2, 1)),
    ));
    message.edns = Some(server_edns(true));
    let query = forwarded(&message, Transport::Udp);
    let outgoing = Message::from_vec(&query.to_upstream_query(99).unwrap()).unwrap();
    assert_eq!(outgoing.id, 99);
    assert!(outgoing.recursion_desired && outgoing.checking_disabled);
    assert_eq!(outgoing.queries, message.queries);
    assert_eq!(outgoing.additionals, []);
    let edns = outgoing.edns.unwrap();
    assert!(edns.flags().dnssec_ok && edns.options().as_ref().is_empty());
}

#[test]
fn upstream_response_is_relayed_with_client_id() {
    let query = forwarded(
        &query_message("Example.com.", RecordType::A),
        Transport::Udp,
    );
    let answer = upstream_response(&query);
    let bytes = query.relay_response(1, &answer.to_vec().unwrap()).unwrap();
    let relayed = Message::from_vec(&bytes).unwrap();
    assert_eq!(relayed.id, 4711);
    assert_eq!(relayed.answers, answer.answers);
}

#[test]
fn upstream_response_with_wrong_id_or_question_is_ignored() {
    let query = forwarded(
        &query_message("example.com.", RecordType::A),
        Transport::Udp,
    );
    let answer = upstream_response(&query);
    let is_relayed =
        |answer: &Message| query.relay_response(1, &answer.to_vec().unwrap()).is_some();
    assert!(is_relayed(&answer));
    let mut guessed = answer.clone();
    guessed.metadata.id = 2;
    let mut not_a_response = answer.clone();
    not_a_response.metadata.message_type = MessageType::Query;
    let mut other_name = answer.clone();
    other_name.queries[0].set_name(Name::from_str("example.org.").unwrap());
    let mut other_type = answer.clone();
    other_type.queries[0].set_query_type(RecordType::AAAA);
    let mut without = answer.clone();
    without.queries.clear();
    for wrong in [guessed, not_a_response, other_name, other_type, without] {
        assert!(!is_relayed(&wrong), "{wrong}");
    }
    let bytes = answer.to_vec().unwrap();
    for len in 0..HEADER_LEN {
        assert_eq!(query.relay_response(1, &bytes[..len]), None);
    }
}

#[test]
fn oversized_upstream_response_is_truncated_only_over_udp() {
    let message = query_message("example.com.", RecordType::A);
    let over_udp = forwarded(&message, Transport::Udp);
    let mut long = upstream_response(&over_udp);
    for n in 0..100 {
        let name = over_udp.question.name().clone();
        long.add_answer(Record::from_rdata(
            name,
            60,
            RData::A(rdata::A::new(203, 0, 113, n)),
        ));
    }
    let long = long.to_vec().unwrap();
    let bytes = over_udp.relay_response(1, &long).unwrap();
    let truncated = Message::from_vec(&bytes).unwrap();
    assert!(truncated.truncation && truncated.answers.is_empty() && bytes.len() <= 512);
    let over_tcp = forwarded(&message, Transport::Tcp);
    let full = Message::from_vec(&over_tcp.relay_response(1, &long).unwrap()).unwrap();
    assert_eq!(full.answers.len(), 101);
}

#[test]
fn servfail_and_refused_count_as_upstream_dns_failures_but_nxdomain_does_not() {
    let query = forwarded(
        &query_message("example.com.", RecordType::A),
        Transport::Udp,
    );
    let is_refused = |code| Query::is_upstream_failure(&query.error_response(code).unwrap());
    assert!(is_refused(ResponseCode::ServFail) && is_refused(ResponseCode::Refused));
    assert!(!is_refused(ResponseCode::NXDomain) && !is_refused(ResponseCode::NoError));
}

/// Handles `bytes` as a query, and asserts that any response or forwarded query is well-formed and
/// within its size limit.
fn assert_invariants(bytes: &[u8], transport: Transport) {
    match handle_query(bytes, transport, names(), &[vni()], forward_to_host(), SEED) {
        QueryVerdict::Drop => {}
        QueryVerdict::Respond(answer) => {
            assert!(transport == Transport::Tcp || answer.len() <= MAX_UDP_PAYLOAD);
            assert_eq!(answer[..2], bytes[..2], "the message ID");
            let message = Message::from_vec(&answer).unwrap();
            assert_eq!(message.message_type, MessageType::Response);
            // A response that is fed back as input must be dropped.
            let again = handle_query(
                &answer,
                transport,
                names(),
                &[vni()],
                forward_to_host(),
                SEED,
            );
            assert_eq!(again, QueryVerdict::Drop);
        }
        QueryVerdict::Forward(query) => {
            let outgoing = query.to_upstream_query(1).unwrap();
            assert!(outgoing.len() <= 12 + 255 + 4 + 11);
            let again = Message::from_vec(&outgoing).unwrap();
            assert!(is_same_question(&again.queries[0], &query.question));
            assert!(
                query
                    .relay_response(1, &upstream_response(&query).to_vec().unwrap())
                    .is_some()
            );
        }
    }
}

proptest! {
    #[test]
    fn random_queries_are_dropped_or_answered_within_size_limit(
        bytes in proptest::collection::vec(any::<u8>(), 0..600),
    ) {
        assert_invariants(&bytes, Transport::Udp);
        assert_invariants(&bytes, Transport::Tcp);
    }

    #[test]
    fn mutated_queries_are_dropped_or_answered_within_size_limit(
        name in "[a-z]{1,3}(\\.my_net)?\\.|web\\.|many\\.|[0-9.]{2,9}in-addr\\.arpa\\.",
        query_type in any::<u16>(),
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
    ) {
        if let Ok(name) = Name::from_str(&name) {
            let mut message = query_message("web.", RecordType::A);
            message.queries[0] = Question::query(name, query_type.into());
            message.edns = Some(server_edns(false));
            let mut bytes = message.to_vec().unwrap();
            for (at, byte) in changes {
                let at = at.index(bytes.len());
                bytes[at] = byte;
            }
            assert_invariants(&bytes, Transport::Udp);
            assert_invariants(&bytes, Transport::Tcp);
        }
    }

    #[test]
    fn random_upstream_responses_are_ignored_or_fit_size_limit(
        bytes in proptest::collection::vec(any::<u8>(), 0..600),
        after in proptest::collection::vec(any::<u8>(), 0..600),
    ) {
        let query = forwarded(&query_message("example.com.", RecordType::A), Transport::Udp);
        prop_assert_eq!(query.relay_response(1, &bytes), None);
        // A valid header and question, followed by random bytes.
        let mut answer = upstream_response(&query).to_vec().unwrap();
        answer.truncate(HEADER_LEN + 13 + 4);
        answer.extend(after);
        let relayed = query.relay_response(1, &answer).unwrap();
        prop_assert!(relayed.len() <= 512);
    }
}
