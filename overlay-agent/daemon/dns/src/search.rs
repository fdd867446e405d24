//! Resolves a bare name such as `db` for the host's processes, unless the host already has that name.
//!
//! systemd-resolved gives the search domains of different links no order. The overlay therefore has
//! its own [`SEARCH_DOMAIN`], in which a name exists only if no other search domain has it.

use std::{
    iter,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use hickory_proto::{
    op::{Message, Query as Question, ResponseCode},
    rr::{DNSClass, Name, RecordType},
};
use overlay_ebpf::abi::Vni;
use overlay_node::dns_names::NameAddresses;
use tokio::time::timeout;

use super::{
    answer::{Query, Transport, parse_query},
    host::HostForwarder,
    names::{DOMAIN, DnsNames, NameLookup},
};

/// The search domain that the agent registers with systemd-resolved.
pub const SEARCH_DOMAIN: &str = "host-search.ovl.internal";
const RESOLVED_STUB: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 53), 53);
/// Maximum time to find out whether the host has a name. It is shorter than the timeout for one
/// server, so that a slow server does not count as one that lacks the name.
const CHECK_TIMEOUT: Duration = Duration::from_millis(1500);
const ADDRESS_TYPES: [RecordType; 2] = [RecordType::A, RecordType::AAAA];

/// The search of one of the host's resolvers.
#[derive(Debug)]
pub struct HostSearch {
    /// The first network that has a name wins.
    networks: Vec<Vni>,
    /// Whether clients append [`SEARCH_DOMAIN`]. Otherwise they query the bare name.
    has_domain: bool,
    /// The domains whose names have priority. The root is the empty string.
    other_domains: Vec<String>,
    /// The servers that know `other_domains`.
    forwarder: Option<Arc<HostForwarder>>,
}

impl HostSearch {
    /// For a resolver in `resolv.conf`. The C library queries a bare name after its search domains.
    pub fn for_resolv_conf(networks: Vec<Vni>, forwarder: Option<Arc<HostForwarder>>) -> Self {
        Self {
            networks,
            has_domain: false,
            other_domains: vec![String::new()],
            forwarder,
        }
    }

    /// For a resolver that systemd-resolved queries. `domains` are all search domains of the host.
    pub fn for_resolved(networks: Vec<Vni>, domains: &[String]) -> Self {
        let others = domains.iter().filter(|it| !it.ends_with(DOMAIN));
        let stub = HostForwarder::for_fallback(vec![SocketAddr::from(RESOLVED_STUB)]);
        Self {
            networks,
            has_domain: true,
            other_domains: others.cloned().collect(),
            forwarder: Some(Arc::new(stub)),
        }
    }

    /// Returns the query in `bytes` if [`Self::respond`] must handle it.
    pub(super) fn intercept(
        &self,
        bytes: &[u8],
        transport: Transport,
        names: &DnsNames,
        is_loopback: bool,
    ) -> Option<Query> {
        let query = parse_query(bytes, transport).ok()?;
        // Only the host may cause a query to be relayed.
        ((self.has_domain || is_loopback) && self.handles(&query, names)).then_some(query)
    }

    pub(super) fn handles(&self, query: &Query, names: &DnsNames) -> bool {
        let question = query.question();
        question.query_class() == DNSClass::IN
            && match self.has_domain {
                true => Name::from_ascii(SEARCH_DOMAIN).is_ok_and(|it| it.zone_of(question.name())),
                false => {
                    ADDRESS_TYPES.contains(&question.query_type())
                        && self.find(query, names).is_some()
                }
            }
    }

    /// Returns the first network that has the queried name, and the name's addresses.
    fn find(&self, query: &Query, names: &DnsNames) -> Option<(Vni, NameAddresses)> {
        let name = query.question().name();
        let suffix = usize::from(self.has_domain) * SEARCH_DOMAIN.split('.').count();
        let label = name.iter().next()?;
        let lookup = |vni: &Vni| match names.lookup(&[*vni], [label]) {
            NameLookup::Found(addresses) => Some((*vni, addresses)),
            NameLookup::NotFound | NameLookup::NotAuthoritative => None,
        };
        match name.iter().count() == suffix + 1 {
            true => self.networks.iter().find_map(lookup),
            false => None,
        }
    }

    /// Responds for a resolver that serves the networks in `scope`.
    pub(super) async fn respond(
        &self,
        query: &Query,
        names: &DnsNames,
        scope: &[Vni],
    ) -> Option<Vec<u8>> {
        // Unlike SERVFAIL, NXDOMAIN makes every client try its next search domain.
        let Some((_, addresses)) = self.find(query, names).filter(|it| scope.contains(&it.0))
        else {
            return query.error_response(ResponseCode::NXDomain);
        };
        match timeout(CHECK_TIMEOUT, self.exists_elsewhere(query)).await {
            Ok(false) => query.address_response(&addresses, rand::random()),
            Ok(true) if self.has_domain => query.error_response(ResponseCode::NXDomain),
            Ok(true) => self.forwarder.as_ref()?.forward(query).await,
            Err(_elapsed) => query.error_response(ResponseCode::ServFail),
        }
    }

    /// Whether the first label of the queried name has an address in one of the other domains.
    async fn exists_elsewhere(&self, query: &Query) -> bool {
        let label = query.question().name().iter().next();
        let (Some(forwarder), Some(label)) = (&self.forwarder, label) else {
            return false;
        };
        for domain in &self.other_domains {
            let domain = domain.split_terminator('.').map(str::as_bytes);
            let Ok(name) = Name::from_labels(iter::once(label).chain(domain)) else {
                continue;
            };
            for record_type in ADDRESS_TYPES {
                let check = query.with_question(Question::query(name.clone(), record_type));
                let response = forwarder.forward(&check).await;
                let response = response.and_then(|it| Message::from_vec(&it).ok());
                if response.is_some_and(|it| !it.answers.is_empty() || it.metadata.truncation) {
                    return true;
                }
            }
        }
        false
    }
}
