//! TLS between the nodes of a cluster: 1.3 alone, Ed25519 certificates of the cluster's authority
//! on both sides, X25519, no resumption and no early data. Whom to let in is decided by
//! [`overlay_core::cluster::identity`]; here it is put in the terms of rustls.
//!
//! A node serves four [`AlpnService`]s at one address, told apart by their ALPN protocol, which comes
//! in the clear before anybody is known: each has its own [`ServerConfig`], because each asks
//! something else of its client. A client names the node that it calls ([`server_name`]), and no
//! other may answer; the name is not sent.

mod identity;
mod peer;
#[cfg(test)]
mod tests;

use std::{fmt, sync::Arc};

use overlay_core::{
    cluster::{
        id::NodeId,
        identity::{
            revocation::MemberStatus,
            trust::{RootDigest, TrustBundle},
        },
    },
    time::Timestamp,
};
use rustls::{
    ClientConfig, ServerConfig,
    client::Resumption,
    crypto::{CryptoProvider, ring},
    pki_types::{DnsName, ServerName},
    server::{ClientHello, NoServerSessionStorage},
    time_provider::TimeProvider,
    version::TLS13,
};

pub use self::{
    identity::{TlsIdentity, TlsIdentityError},
    peer::{PeerError, TlsPeer, verify_join_manager, verify_peer},
};

/// What this node knows of its cluster now. It is asked anew in every handshake.
pub trait TrustSource: fmt::Debug + Send + Sync {
    /// The roots that are trusted.
    fn trust(&self) -> Arc<TrustBundle>;
    /// What the roster says of a node.
    fn member_status(&self, node: NodeId) -> MemberStatus;
}

/// What a connection is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AlpnService {
    /// Everything between members: both sides show valid certificates.
    Member,
    /// A node that joins: it has no certificate, and a token that names the root.
    Join,
    /// A member whose certificate has expired: it may renew it and do nothing else.
    Renew,
    /// Between managers: how they agree on their log.
    Raft,
}

impl AlpnService {
    pub const ALL: [Self; 4] = [Self::Member, Self::Join, Self::Renew, Self::Raft];

    /// Name of its ALPN protocol.
    pub const fn alpn(self) -> &'static [u8] {
        match self {
            Self::Member => b"overlay-member/1",
            Self::Join => b"overlay-join/1",
            Self::Renew => b"overlay-renew/1",
            Self::Raft => b"overlay-raft/1",
        }
    }

    /// The service that a client asks for. A newer release offers it in the protocols of its own, too, which
    /// are passed over: one release back interoperates.
    pub fn from_client_hello(hello: &ClientHello<'_>) -> Result<Self, AlpnError> {
        let offers: Vec<&[u8]> = hello.alpn().into_iter().flatten().collect();
        let mut served = Self::ALL
            .into_iter()
            .filter(|service| offers.contains(&service.alpn()));
        match (served.next(), served.next()) {
            (Some(service), None) => Ok(service),
            (Some(_), Some(_)) => Err(AlpnError::MultipleProtocols),
            (None, _) => Err(AlpnError::from_offers(&offers)),
        }
    }
}

/// Why a client is given no [`AlpnService`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AlpnError {
    /// It speaks TLS, and is no agent.
    #[error("the peer did not request an overlay protocol, so it is not an overlay agent")]
    UnknownProtocol,
    /// No agent does.
    #[error(
        "the peer requested several overlay protocols in one connection, so it is not an overlay \
         agent"
    )]
    MultipleProtocols,
    /// An agent, and too far from this release.
    #[error(
        "the peer uses protocol {offered} and this node uses {own}: the nodes are more than one \
         release apart, so upgrade the older one",
        own = escape(AlpnService::Member.alpn())
    )]
    IncompatibleRelease {
        /// As it names what it speaks, shortened and escaped.
        offered: String,
    },
}

impl AlpnError {
    /// Bytes of an offer that are quoted.
    const MAX_QUOTED_BYTES: usize = 40;

    fn from_offers(offers: &[&[u8]]) -> Self {
        let prefix = b"overlay-";
        match offers.iter().find(|offer| offer.starts_with(prefix)) {
            Some(offer) => Self::IncompatibleRelease {
                offered: escape(&offer[..offer.len().min(Self::MAX_QUOTED_BYTES)]),
            },
            None => Self::UnknownProtocol,
        }
    }
}

fn escape(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

/// What all connections of a node have in common.
#[derive(Debug, Clone)]
pub struct Tls {
    identity: Arc<TlsIdentity>,
    members: Arc<dyn TrustSource>,
    clock: Arc<dyn TimeProvider>,
    provider: Arc<CryptoProvider>,
}

impl Tls {
    pub fn new(
        identity: Arc<TlsIdentity>,
        members: Arc<dyn TrustSource>,
        clock: Arc<dyn TimeProvider>,
    ) -> Self {
        Self {
            identity,
            members,
            clock,
            provider: provider(),
        }
    }

    /// Whom this node believes.
    pub fn members(&self) -> &Arc<dyn TrustSource> {
        &self.members
    }

    /// The clock of this host, if it can be read.
    pub fn now(&self) -> Option<Timestamp> {
        now(&*self.clock)
    }

    /// The server's side of a service.
    pub fn server_config(&self, service: AlpnService) -> Result<ServerConfig, rustls::Error> {
        let builder = ServerConfig::builder_with_details(self.provider.clone(), self.clock.clone())
            .with_protocol_versions(&[&TLS13])?;
        let members = self.members.clone();
        let identity = self.identity.clone();
        let mut config = match service {
            AlpnService::Member | AlpnService::Renew | AlpnService::Raft => builder
                .with_client_cert_verifier(Arc::new(peer::MemberClientVerifier {
                    service,
                    members,
                }))
                .with_cert_resolver(identity),
            AlpnService::Join => builder
                .with_no_client_auth()
                .with_cert_resolver(Arc::new(identity::JoinCertResolver { identity, members })),
        };
        config.alpn_protocols = vec![service.alpn().to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.max_early_data_size = 0;
        Ok(config)
    }

    /// The client's side of a service for members: any but [`AlpnService::Join`]. The server is a member
    /// with a valid certificate, and the one that [`server_name`] names.
    pub fn client_config(&self, service: AlpnService) -> Result<ClientConfig, rustls::Error> {
        let config = ClientConfig::builder_with_details(self.provider.clone(), self.clock.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(peer::MemberServerVerifier {
                members: self.members.clone(),
            }))
            .with_client_cert_resolver(self.identity.clone());
        Ok(finish_client_config(config, service))
    }
}

/// What a clock says, in the terms of certificates.
pub fn now(clock: &dyn TimeProvider) -> Option<Timestamp> {
    clock.current_time().map(peer::timestamp)
}

/// The client's side of a join: the server must be a manager whose certificate was issued by the
/// root that the token names. Who it was, [`verify_join_manager`] says. Its name is that of no node: use
/// [`join_server_name`].
pub fn join_client_config(
    root: RootDigest,
    clock: Arc<dyn TimeProvider>,
) -> Result<ClientConfig, rustls::Error> {
    let config = ClientConfig::builder_with_details(provider(), clock)
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(peer::PinnedRootVerifier { root }))
        .with_no_client_auth();
    Ok(finish_client_config(config, AlpnService::Join))
}

fn finish_client_config(mut config: ClientConfig, service: AlpnService) -> ClientConfig {
    config.alpn_protocols = vec![service.alpn().to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    // Who is called is nobody's business on the way.
    config.enable_sni = false;
    config
}

/// ring, with X25519 alone: both sides are this program.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        kx_groups: vec![ring::kx_group::X25519],
        ..ring::default_provider()
    })
}

/// Domain of the names under which nodes are called. No resolver is ever asked for one.
const NODE_DOMAIN: &str = ".node.overlay.internal";

/// The name under which a client calls a node.
pub fn server_name(node: NodeId) -> ServerName<'static> {
    dns_name(format!("{node}{NODE_DOMAIN}"))
}

/// The name under which a joining node calls a manager that it does not know yet.
pub fn join_server_name() -> ServerName<'static> {
    dns_name("manager.overlay.internal".to_owned())
}

fn dns_name(text: String) -> ServerName<'static> {
    ServerName::DnsName(DnsName::try_from(text).expect("letters, digits and dots"))
}

/// The node that [`server_name`] stands for.
fn parse_server_name(name: &ServerName<'_>) -> Option<NodeId> {
    match name {
        ServerName::DnsName(name) => name.as_ref().strip_suffix(NODE_DOMAIN)?.parse().ok(),
        _ => None,
    }
}
