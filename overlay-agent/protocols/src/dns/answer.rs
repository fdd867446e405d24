//! From a query to an answer, or to forward it.
//!
//! Every byte of a query is somebody else's. What is not understood is refused with an empty answer of
//! the query's size or less, and what is no query at all gets none.

use std::net::IpAddr;

use hickory_proto::{
    op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query as Question, ResponseCode},
    rr::{DNSClass, Name, RData, Record, RecordType, rdata},
    serialize::binary::{BinDecodable as _, BinDecoder},
};
use overlay_core::dns_names::{DnsNames, NameAddresses, NameLookup};
use overlay_ebpf::abi::Vni;
use rand::{SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};

/// Seconds for which an answer may be kept: an endpoint can move, or end, at any time.
pub const TTL: u32 = 5;
/// Bytes of a query.
pub const MAX_QUERY_BYTES: usize = 1232;
/// Bytes of an answer over UDP, whatever the client takes: no fragment on any path.
pub const MAX_UDP_PAYLOAD: usize = 1232;
/// Bytes of an answer over UDP without EDNS (RFC 1035 section 4.2.1).
const MIN_UDP_PAYLOAD: usize = 512;
/// Addresses of one answer; of more, some are left out.
pub const MAX_ADDRESSES: usize = 512;
/// Bytes of a header.
const HEADER_LEN: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// What becomes of a query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueryVerdict {
    /// It is none.
    Drop,
    Respond(Vec<u8>),
    Forward(Query),
}

/// Who answers what no endpoint has.
#[derive(Debug, Clone, Copy)]
pub enum ForwardTarget<'a> {
    /// The resolvers of the host. Nobody is asked for what would be an endpoint's: names without a dot, names
    /// completed by one of these domains of an endpoint's, and addresses of the networks.
    Host { search: &'a [Name] },
    /// The Docker engine's server in the container, which has names of its own of every kind.
    Docker,
}

/// A well-formed query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    metadata: Metadata,
    question: Question,
    edns: Option<ClientEdns>,
    transport: Transport,
    /// Whether somebody may have the name who has not told yet: programs do not ask again for what does not exist.
    names_incomplete: bool,
}

/// What is taken over of a client's EDNS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ClientEdns {
    max_payload: u16,
    version: u8,
    dnssec_ok: bool,
}

impl Query {
    pub fn question(&self) -> &Question {
        &self.question
    }

    pub fn transport(&self) -> Transport {
        self.transport
    }

    /// Bytes that the answer may have.
    pub fn max_response_len(&self) -> usize {
        match (self.transport, self.edns) {
            (Transport::Tcp, _) => u16::MAX.into(),
            (Transport::Udp, Some(edns)) => {
                usize::from(edns.max_payload).clamp(MIN_UDP_PAYLOAD, MAX_UDP_PAYLOAD)
            }
            (Transport::Udp, None) => MIN_UDP_PAYLOAD,
        }
    }

    /// The query to ask of another resolver under the number `id`. It has what is understood of the
    /// client's, and nothing else.
    pub fn to_upstream_query(&self, id: u16) -> Option<Vec<u8>> {
        let mut message = Message::new(id, MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = self.metadata.recursion_desired;
        message.metadata.authentic_data = self.metadata.authentic_data;
        message.metadata.checking_disabled = self.metadata.checking_disabled;
        message.add_query(self.question.clone());
        message.edns = self
            .edns
            .map(|client_edns| self::server_edns(client_edns.dnssec_ok));
        message.to_vec().ok()
    }

    /// What another resolver answered to [`Self::to_upstream_query`], as an answer to the client. `None` if it
    /// is no answer to that: another number, another question, no answer at all.
    pub fn relay_response(&self, id: u16, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut decoder = BinDecoder::new(bytes);
        let header = Header::read(&mut decoder).ok()?;
        let is_response = header.id == id
            && header.message_type == MessageType::Response
            && header.op_code == OpCode::Query
            && header.counts.queries == 1;
        let question = Question::read(&mut decoder).ok()?;
        if !is_response || !is_same_question(&question, &self.question) {
            return None;
        }
        if self.names_incomplete && header.response_code == ResponseCode::NXDomain {
            return self.error_response(ResponseCode::ServFail);
        }
        if bytes.len() > self.max_response_len() {
            let mut message = self.empty_response(header.response_code);
            message.metadata.truncation = true;
            return encode(&message);
        }
        let mut response = bytes.to_vec();
        response[..2].copy_from_slice(&self.metadata.id.to_be_bytes());
        Some(response)
    }

    /// An answer without records.
    pub fn error_response(&self, code: ResponseCode) -> Option<Vec<u8>> {
        encode(&self.empty_response(code))
    }

    /// Whether another resolver refused to answer, so that the next is asked.
    pub fn is_upstream_failure(response: &[u8]) -> bool {
        let mut decoder = BinDecoder::new(response);
        Header::read(&mut decoder).is_ok_and(|header| {
            matches!(
                header.response_code,
                ResponseCode::ServFail | ResponseCode::Refused | ResponseCode::NotImp
            )
        })
    }

    /// There is no such name, as far as that is known.
    fn name_not_found(&self) -> QueryVerdict {
        match self.names_incomplete {
            true => self
                .error_response(ResponseCode::ServFail)
                .map_or(QueryVerdict::Drop, QueryVerdict::Respond),
            false => self.authoritative_response(ResponseCode::NXDomain, []),
        }
    }

    fn empty_response(&self, code: ResponseCode) -> Message {
        let mut message = response_header(&self.metadata, code);
        message.add_query(self.question.clone());
        message.edns = self
            .edns
            .map(|client_edns| self::server_edns(client_edns.dnssec_ok));
        message
    }

    /// An answer of ours.
    fn authoritative_response(
        &self,
        code: ResponseCode,
        data: impl IntoIterator<Item = RData>,
    ) -> QueryVerdict {
        let mut message = self.empty_response(code);
        message.metadata.authoritative = true;
        let name = self.question.name();
        let record = |data| Record::from_rdata(name.clone(), TTL, data);
        message.answers = data.into_iter().map(record).collect();
        let limit = self.max_response_len();
        loop {
            match encode(&message) {
                Some(bytes) if bytes.len() <= limit => return QueryVerdict::Respond(bytes),
                // The whole set is to be asked for over TCP.
                _ if !message.answers.is_empty() => {
                    message.metadata.truncation = true;
                    let fewer = message.answers.len() * 7 / 8;
                    message.answers.truncate(fewer);
                }
                _ => return QueryVerdict::Drop,
            }
        }
    }
}

/// What becomes of the bytes of a client that is in the networks `scope`. `seed` orders the addresses of a
/// service.
pub fn handle_query(
    bytes: &[u8],
    transport: Transport,
    names: &DnsNames,
    scope: &[Vni],
    forward_to: ForwardTarget<'_>,
    seed: u64,
) -> QueryVerdict {
    let query = match parse_query(bytes, transport) {
        Ok(query) => Query {
            names_incomplete: names.incomplete,
            ..query
        },
        Err(verdict) => return verdict,
    };
    let reject = |code| {
        query
            .error_response(code)
            .map_or(QueryVerdict::Drop, QueryVerdict::Respond)
    };
    let (forwards_to_docker, search) = match forward_to {
        ForwardTarget::Host { search } => (false, search),
        ForwardTarget::Docker => (true, [].as_slice()),
    };
    let name = query.question.name();
    let query_type = query.question.query_type();
    if query.question.query_class() != DNSClass::IN {
        return reject(ResponseCode::Refused);
    }
    if matches!(query_type, RecordType::AXFR | RecordType::IXFR) {
        return reject(ResponseCode::Refused);
    }
    if name.is_localhost() && !forwards_to_docker {
        let loopback = [
            IpAddr::V4(std::net::Ipv4Addr::LOCALHOST),
            IpAddr::V6(std::net::Ipv6Addr::LOCALHOST),
        ];
        let loopback = NameAddresses {
            reachable: loopback.to_vec(),
            unreachable: Vec::new(),
        };
        return query.authoritative_response(
            ResponseCode::NoError,
            address_records(&loopback, query_type, seed),
        );
    }
    if let Some(address) = reverse_lookup_address(name) {
        return match names.reverse_lookup(scope, address) {
            NameLookup::Found((label, network)) => {
                let is_ptr_query = matches!(query_type, RecordType::PTR | RecordType::ANY);
                let target = is_ptr_query.then(|| ptr_target(label, network)).flatten();
                let data = target.map(|name| RData::PTR(rdata::PTR(name)));
                query.authoritative_response(ResponseCode::NoError, data)
            }
            NameLookup::NotFound if !forwards_to_docker => query.name_not_found(),
            NameLookup::NotFound | NameLookup::NotAuthoritative => QueryVerdict::Forward(query),
        };
    }
    match names.lookup(scope, name.iter()) {
        NameLookup::Found(found) => query.authoritative_response(
            ResponseCode::NoError,
            address_records(&found, query_type, seed),
        ),
        // Top-level domains have names without a dot: a resolver in the container may walk the tree.
        NameLookup::NotFound if forwards_to_docker || is_zone_record_type(query_type) => {
            QueryVerdict::Forward(query)
        }
        NameLookup::NotFound => query.name_not_found(),
        // The client goes on to the name as it was given.
        NameLookup::NotAuthoritative
            if !is_zone_record_type(query_type)
                && is_search_expansion(names, scope, search, name) =>
        {
            query.authoritative_response(ResponseCode::NXDomain, [])
        }
        NameLookup::NotAuthoritative => QueryVerdict::Forward(query),
    }
}

/// Whether `name` is what a resolver library makes of an endpoint's name before it asks for that: by
/// default it completes a name without a dot first.
fn is_search_expansion(names: &DnsNames, scope: &[Vni], search: &[Name], name: &Name) -> bool {
    search
        .iter()
        .filter(|domain| domain.zone_of(name))
        .any(|domain| {
            let given = name.iter().count() - domain.iter().count();
            matches!(
                names.lookup(scope, name.iter().take(given)),
                NameLookup::Found(_)
            )
        })
}

fn parse_query(bytes: &[u8], transport: Transport) -> Result<Query, QueryVerdict> {
    if !(HEADER_LEN..=MAX_QUERY_BYTES).contains(&bytes.len()) {
        return Err(QueryVerdict::Drop);
    }
    let header = Header::read(&mut BinDecoder::new(bytes)).map_err(|_| QueryVerdict::Drop)?;
    // An answer to an answer could go on for ever.
    if header.message_type != MessageType::Query {
        return Err(QueryVerdict::Drop);
    }
    let reject = |code| {
        let bytes = encode(&response_header(&header.metadata, code));
        bytes.map_or(QueryVerdict::Drop, QueryVerdict::Respond)
    };
    if header.op_code != OpCode::Query {
        return Err(reject(ResponseCode::NotImp));
    }
    let mut message = match Message::from_vec(bytes) {
        Ok(message) if message.answers.is_empty() => message,
        _ => return Err(reject(ResponseCode::FormErr)),
    };
    let (1, Some(question)) = (message.queries.len(), message.queries.pop()) else {
        return Err(reject(ResponseCode::FormErr));
    };
    let query = Query {
        metadata: message.metadata,
        question,
        edns: message.edns.map(|edns| ClientEdns {
            max_payload: edns.max_payload(),
            version: edns.version(),
            dnssec_ok: edns.flags().dnssec_ok,
        }),
        transport,
        names_incomplete: false,
    };
    if query.edns.is_some_and(|edns| edns.version != 0) {
        let response = query.error_response(ResponseCode::BADVERS);
        return Err(response.map_or(QueryVerdict::Drop, QueryVerdict::Respond));
    }
    Ok(query)
}

/// Without question and records.
fn response_header(query: &Metadata, code: ResponseCode) -> Message {
    let mut message = Message::response(query.id, query.op_code);
    message.metadata = Metadata::response_from_request(query);
    message.metadata.recursion_available = true;
    message.metadata.response_code = code;
    message
}

/// Ours, to clients and to other resolvers.
fn server_edns(dnssec_ok: bool) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(MAX_UDP_PAYLOAD as u16);
    edns.set_dnssec_ok(dnssec_ok);
    edns
}

fn encode(message: &Message) -> Option<Vec<u8>> {
    message.to_vec().ok()
}

/// Names are equal whatever their case (RFC 4343).
fn is_same_question(one: &Question, other: &Question) -> bool {
    one.name() == other.name()
        && one.query_type() == other.query_type()
        && one.query_class() == other.query_class()
}

/// Those of the family that is asked for, in an order that differs from seed to seed, so that each
/// address is first as often as the others. Those that are away are answered only where no other is heard: programs try
/// them in an order of their own.
fn address_records(found: &NameAddresses, query_type: RecordType, seed: u64) -> Vec<RData> {
    let addresses = match found.reachable.is_empty() {
        true => &found.unreachable,
        false => &found.reachable,
    };
    let of_family = addresses
        .iter()
        .filter_map(|address| match (query_type, address) {
            (RecordType::A | RecordType::ANY, IpAddr::V4(v4)) => Some(RData::A((*v4).into())),
            (RecordType::AAAA | RecordType::ANY, IpAddr::V6(v6)) => Some(RData::AAAA((*v6).into())),
            _ => None,
        });
    let mut data: Vec<RData> = of_family.collect();
    data.shuffle(&mut SmallRng::seed_from_u64(seed));
    data.truncate(MAX_ADDRESSES);
    data
}

/// The address that a name of in-addr.arpa or ip6.arpa points to.
fn reverse_lookup_address(name: &Name) -> Option<IpAddr> {
    let net = name.parse_arpa_name().ok()?;
    (net.prefix_len() == net.max_prefix_len()).then(|| net.addr())
}

/// `web.my-network.`; `web.` where the network's name is no DNS name.
fn ptr_target(label: &str, network: &str) -> Option<Name> {
    let label = [label.as_bytes()];
    let parts = label
        .into_iter()
        .chain(network.split('.').map(str::as_bytes));
    let name = Name::from_labels(parts).or_else(|_| Name::from_labels(label));
    let mut name = name.ok()?;
    name.set_fqdn(true);
    Some(name)
}

/// Types that describe zones, not hosts.
fn is_zone_record_type(query_type: RecordType) -> bool {
    matches!(query_type, RecordType::NS | RecordType::SOA) || query_type.is_dnssec()
}

#[cfg(test)]
mod tests;
