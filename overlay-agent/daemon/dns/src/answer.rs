//! Parses a container's DNS query and decides whether to respond, forward it or drop it.
//!
//! Queries are untrusted input. An unsupported query gets an error response that is no larger than
//! the query. Input that is not a query gets no response.

use std::net::IpAddr;

use hickory_proto::{
    op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query as Question, ResponseCode},
    rr::{DNSClass, Name, RData, Record, RecordType, rdata},
    serialize::binary::{BinDecodable as _, BinDecoder},
};
use overlay_ebpf::abi::Vni;
use overlay_node::dns_names::{DnsNames, NameAddresses, NameLookup};
use rand::{SeedableRng as _, rngs::SmallRng, seq::SliceRandom as _};

/// TTL of this resolver's records, in seconds. It is short because an endpoint can move or be
/// removed at any time.
pub const TTL: u32 = 5;
/// Maximum size of a query. Larger queries are dropped.
pub const MAX_QUERY_BYTES: usize = 1232;
/// Maximum size of a UDP response in bytes, even if the client accepts more. It avoids IP
/// fragmentation on any path.
pub const MAX_UDP_PAYLOAD: usize = 1232;
/// Maximum size of a UDP response in bytes for a client without EDNS (RFC 1035 section 4.2.1).
const MIN_UDP_PAYLOAD: usize = 512;
/// Maximum number of addresses in one response. Further addresses are omitted.
pub const MAX_ADDRESSES: usize = 512;
/// Size of the DNS message header in bytes.
const HEADER_LEN: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// The action to take for a received DNS message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueryVerdict {
    /// Send no response, because the input is not a valid query.
    Drop,
    Respond(Vec<u8>),
    Forward(Query),
}

/// The server that resolves names which match no endpoint.
#[derive(Debug, Clone, Copy)]
pub enum ForwardTarget<'a> {
    /// The host's resolvers. Names that belong to the overlay are never forwarded: single-label
    /// names, endpoint names with one of the `search` domains appended, and reverse lookups in the
    /// networks' subnets.
    Host { search: &'a [Name] },
    /// Docker's embedded DNS server in the container. It also resolves single-label names and
    /// reverse lookups, so those queries are forwarded if they match no endpoint.
    Docker,
}

/// A parsed and validated DNS query from a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    metadata: Metadata,
    question: Question,
    edns: Option<ClientEdns>,
    transport: Transport,
    /// Whether the name table may still lack endpoints of other nodes. If so, SERVFAIL is returned
    /// instead of NXDOMAIN, because clients do not retry after NXDOMAIN.
    names_incomplete: bool,
}

/// The fields of a client's EDNS OPT record that this resolver uses.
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

    /// Returns a query for the root's name servers, which every working resolver can answer.
    pub fn to_root_query(&self) -> Self {
        let mut root = Self {
            question: Question::query(Name::root(), RecordType::NS),
            names_incomplete: false,
            ..self.clone()
        };
        // Many resolvers refuse a query without this flag.
        root.metadata.recursion_desired = true;
        root
    }

    /// Returns a recursive query for another `question`.
    pub(super) fn with_question(&self, question: Question) -> Self {
        Self {
            question,
            ..self.to_root_query()
        }
    }

    /// Encodes an authoritative response with the addresses of the queried family.
    pub(super) fn address_response(&self, found: &NameAddresses, seed: u64) -> Option<Vec<u8>> {
        let records = address_records(found, self.question.query_type(), seed);
        match self.authoritative_response(ResponseCode::NoError, records) {
            QueryVerdict::Respond(response) => Some(response),
            QueryVerdict::Drop | QueryVerdict::Forward(_) => None,
        }
    }

    pub fn transport(&self) -> Transport {
        self.transport
    }

    /// Returns the maximum response size in bytes for this query's transport and EDNS payload size.
    pub fn max_response_len(&self) -> usize {
        match (self.transport, self.edns) {
            (Transport::Tcp, _) => u16::MAX.into(),
            (Transport::Udp, Some(edns)) => {
                usize::from(edns.max_payload).clamp(MIN_UDP_PAYLOAD, MAX_UDP_PAYLOAD)
            }
            (Transport::Udp, None) => MIN_UDP_PAYLOAD,
        }
    }

    /// Encodes the query for an upstream resolver with the message ID `id`. Only the fields that
    /// this resolver understands are copied from the client's query.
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

    /// Converts an upstream resolver's response to [`Self::to_upstream_query`] into the response
    /// for the client. Returns `None` if `bytes` is not a response, or has a different ID or
    /// question.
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

    /// Encodes a response with the given response code and no records.
    pub fn error_response(&self, code: ResponseCode) -> Option<Vec<u8>> {
        encode(&self.empty_response(code))
    }

    fn reject(&self, code: ResponseCode) -> QueryVerdict {
        let response = self.error_response(code);
        response.map_or(QueryVerdict::Drop, QueryVerdict::Respond)
    }

    /// Returns whether an upstream response is SERVFAIL, REFUSED or NOTIMP, in which case the next
    /// resolver should be tried.
    pub fn is_upstream_failure(response: &[u8]) -> bool {
        let mut decoder = BinDecoder::new(response);
        Header::read(&mut decoder).is_ok_and(|header| {
            matches!(
                header.response_code,
                ResponseCode::ServFail | ResponseCode::Refused | ResponseCode::NotImp
            )
        })
    }

    /// Responds with NXDOMAIN, or with SERVFAIL while the name table is incomplete.
    fn name_not_found(&self) -> QueryVerdict {
        match self.names_incomplete {
            true => self.reject(ResponseCode::ServFail),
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

    /// Builds an authoritative response with the records in `data`, truncated to the client's size
    /// limit.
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
                // Set the TC flag, so that the client fetches the full set over TCP.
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

/// Decides how to handle the DNS message `bytes` from a container that is attached to the networks
/// in `scope`. `seed` randomizes the order of the returned addresses.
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
    decide_query(query, names, scope, forward_to, seed)
}

/// Handles a DNS message from a process on the host. Only qualified names and the reverse records of
/// existing names belong to the overlay. The caller forwards or refuses every other query.
pub fn handle_host_query(
    bytes: &[u8],
    transport: Transport,
    names: &DnsNames,
    scope: &[Vni],
    seed: u64,
) -> QueryVerdict {
    let query = match parse_query(bytes, transport) {
        Ok(query) => query,
        Err(verdict) => return verdict,
    };
    let (name, query_type) = (query.question.name(), query.question.query_type());
    if let Some(address) = reverse_lookup_address(name)
        && matches!(names.reverse_lookup(scope, address), NameLookup::Found(_))
    {
        return decide_query(
            query,
            names,
            scope,
            ForwardTarget::Host { search: &[] },
            seed,
        );
    }
    if query.question.query_class() != DNSClass::IN {
        return QueryVerdict::Forward(query);
    }
    let labels = Vec::from_iter(name.iter());
    match names.lookup_qualified(scope, &labels) {
        Some(found) => query.authoritative_response(
            ResponseCode::NoError,
            address_records(&found, query_type, seed),
        ),
        None if names.is_local_name(scope, &labels) => Query {
            names_incomplete: names.incomplete,
            ..query
        }
        .name_not_found(),
        None => QueryVerdict::Forward(query),
    }
}

/// Responds to a query that [`handle_query`] would forward, for a container whose queries must not
/// be forwarded. Names outside the overlay get REFUSED.
pub fn respond_without_forwarding(
    query: &Query,
    names: &DnsNames,
    scope: &[Vni],
    seed: u64,
) -> Option<Vec<u8>> {
    // Docker's server cannot decide about an alias that several networks have, so the first wins.
    let first = scope.iter().find(|vni| {
        let found = names.lookup(&[**vni], query.question.name().iter());
        matches!(found, NameLookup::Found(_))
    });
    let scope = first.map_or(scope, std::slice::from_ref);
    let forward_to = ForwardTarget::Host { search: &[] };
    match decide_query(query.clone(), names, scope, forward_to, seed) {
        QueryVerdict::Drop => None,
        QueryVerdict::Respond(response) => Some(response),
        QueryVerdict::Forward(query) => query.error_response(ResponseCode::Refused),
    }
}

fn decide_query(
    query: Query,
    names: &DnsNames,
    scope: &[Vni],
    forward_to: ForwardTarget<'_>,
    seed: u64,
) -> QueryVerdict {
    let (forwards_to_docker, search) = match forward_to {
        ForwardTarget::Host { search } => (false, search),
        ForwardTarget::Docker => (true, [].as_slice()),
    };
    let name = query.question.name();
    let query_type = query.question.query_type();
    if query.question.query_class() != DNSClass::IN {
        return query.reject(ResponseCode::Refused);
    }
    if matches!(query_type, RecordType::AXFR | RecordType::IXFR) {
        return query.reject(ResponseCode::Refused);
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
        if forwards_to_docker && names.is_orchestrated_container(scope, address) {
            return QueryVerdict::Forward(query);
        }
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
        // Top-level domains are also single-label names. Forward zone queries for them, because a
        // recursive resolver in the container may be walking the DNS tree.
        NameLookup::NotFound if forwards_to_docker || is_zone_record_type(query_type) => {
            QueryVerdict::Forward(query)
        }
        NameLookup::NotFound => query.name_not_found(),
        NameLookup::NotAuthoritative
            if names.is_local_name(scope, &Vec::from_iter(name.iter())) =>
        {
            query.name_not_found()
        }
        // NXDOMAIN makes the client retry without the search domain, and that name resolves to the
        // endpoint.
        NameLookup::NotAuthoritative
            if !is_zone_record_type(query_type)
                && is_search_expansion(names, scope, search, name) =>
        {
            query.authoritative_response(ResponseCode::NXDomain, [])
        }
        NameLookup::NotAuthoritative => QueryVerdict::Forward(query),
    }
}

/// Returns whether `name` is an endpoint's name with one of the `search` domains appended. By
/// default, stub resolvers try such expansions before a single-label name itself.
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

pub(super) fn parse_query(bytes: &[u8], transport: Transport) -> Result<Query, QueryVerdict> {
    if !(HEADER_LEN..=MAX_QUERY_BYTES).contains(&bytes.len()) {
        return Err(QueryVerdict::Drop);
    }
    let header = Header::read(&mut BinDecoder::new(bytes)).map_err(|_| QueryVerdict::Drop)?;
    // Never respond to a response, which could create an endless loop.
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
        return Err(query.reject(ResponseCode::BADVERS));
    }
    Ok(query)
}

/// Builds a response that has only a header, without a question or records.
fn response_header(query: &Metadata, code: ResponseCode) -> Message {
    let mut message = Message::response(query.id, query.op_code);
    message.metadata = Metadata::response_from_request(query);
    message.metadata.recursion_available = true;
    message.metadata.response_code = code;
    message
}

/// Builds the EDNS OPT record that this resolver sends to clients and to upstream resolvers.
fn server_edns(dnssec_ok: bool) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(MAX_UDP_PAYLOAD as u16);
    edns.set_dnssec_ok(dnssec_ok);
    edns
}

fn encode(message: &Message) -> Option<Vec<u8>> {
    message.to_vec().ok()
}

/// Compares two DNS questions. Names are compared case-insensitively (RFC 4343).
fn is_same_question(one: &Question, other: &Question) -> bool {
    one.name() == other.name()
        && one.query_type() == other.query_type()
        && one.query_class() == other.query_class()
}

/// Returns the records for the queried address family, shuffled with `seed` so that each address is
/// first equally often.
///
/// Unreachable addresses are only returned if there is no reachable one. Listing them last would
/// not help, because clients reorder the addresses.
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

/// Returns the IP address that an `in-addr.arpa` or `ip6.arpa` name encodes, if it encodes a whole
/// address.
fn reverse_lookup_address(name: &Name) -> Option<IpAddr> {
    let net = name.parse_arpa_name().ok()?;
    (net.prefix_len() == net.max_prefix_len()).then(|| net.addr())
}

/// Builds the name for a PTR record, such as `web.my-network.`. Falls back to `web.` if the
/// network's name is not a valid DNS name.
fn ptr_target(label: &str, network: &str) -> Option<Name> {
    let label = label.to_ascii_lowercase();
    let label = label.split('.').map(str::as_bytes);
    let parts = label.clone().chain(network.split('.').map(str::as_bytes));
    let name = Name::from_labels(parts).or_else(|_| Name::from_labels(label));
    let mut name = name.ok()?;
    name.set_fqdn(true);
    Some(name)
}

/// Returns whether the record type describes a zone (NS, SOA or DNSSEC) rather than a host.
fn is_zone_record_type(query_type: RecordType) -> bool {
    matches!(query_type, RecordType::NS | RecordType::SOA) || query_type.is_dnssec()
}

#[cfg(test)]
mod tests;
