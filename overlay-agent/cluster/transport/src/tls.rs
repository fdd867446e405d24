//! TLS configuration for connections between nodes.
//!
//! Connections use TLS 1.3 with X25519, and Ed25519 certificates on both
//! sides. Session resumption and early data are disabled. [`overlay_cluster::identity`]
//! decides which peers to accept, and this module adapts those rules to rustls.
//!
//! A node serves four [`AlpnService`]s on one port. The client selects one with ALPN, which is sent
//! unencrypted before authentication. Each service has its own [`ServerConfig`], because each
//! authenticates clients differently. A client specifies the expected node with [`server_name`] and
//! rejects any other node. That name is not transmitted.

mod identity;
mod peer;
#[cfg(test)]
mod tests;

use std::{fmt, sync::Arc};

use overlay_cluster::{
    id::NodeId,
    identity::{
        revocation::MemberStatus,
        trust::{RootDigest, TrustBundle},
    },
    replicated::state::ClusterState,
};
use overlay_primitives::time::Timestamp;
use rustls::{
    ClientConfig, ServerConfig,
    client::{Resumption, danger::ServerCertVerifier},
    crypto::{CryptoProvider, ring},
    pki_types::{DnsName, ServerName},
    server::{ClientHello, NoServerSessionStorage},
    time_provider::TimeProvider,
    version::TLS13,
};

pub use self::{
    identity::{TlsIdentity, TlsIdentityError},
    peer::{ConnectedPeer, PeerError, TlsPeer, verify_join_manager, verify_peer},
};

/// Supplies the current trusted roots and member statuses. Every TLS handshake queries it.
pub trait TrustSource: fmt::Debug + Send + Sync {
    /// Returns the cluster's currently trusted root CAs.
    fn trust(&self) -> Arc<TrustBundle>;
    /// Returns the status of `node` in the member list.
    fn member_status(&self, node: NodeId) -> MemberStatus;
    /// Adopts the roots and members of `log` if it is newer than this source.
    fn catch_up(&self, log: &ClusterState) {
        let _ = log;
    }
}

/// The purpose of a control connection, which the client selects with ALPN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AlpnService {
    /// General requests between members. Both sides present valid certificates.
    Member,
    /// A join request. The client has no certificate, and verifies the server against the root CA
    /// that its join token identifies.
    Join,
    /// Certificate renewal for a member whose certificate has expired. No other request is allowed.
    Renew,
    /// Raft messages between managers.
    Raft,
}

impl AlpnService {
    pub const ALL: [Self; 4] = [Self::Member, Self::Join, Self::Renew, Self::Raft];

    /// Returns the ALPN protocol identifier of this service.
    pub const fn alpn(self) -> &'static [u8] {
        match self {
            Self::Member => b"overlay-member/1",
            Self::Join => b"overlay-join/1",
            Self::Renew => b"overlay-renew/1",
            Self::Raft => b"overlay-raft/1",
        }
    }

    /// Selects the service from the client's ALPN list. Unknown protocols are ignored, because a
    /// newer release also offers its own protocol versions. This lets adjacent releases
    /// interoperate.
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

/// The reason why a client's ALPN list does not select an [`AlpnService`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AlpnError {
    /// The client offered no overlay protocol.
    #[error("the peer did not request an overlay protocol, so it is not an overlay agent")]
    UnknownProtocol,
    /// The client offered more than one service, which an agent never does.
    #[error(
        "the peer requested several overlay protocols in one connection, so it is not an overlay \
         agent"
    )]
    MultipleProtocols,
    /// The client is an agent, but offered no protocol version that this release supports.
    #[error(
        "the peer uses protocol {offered} and this node uses {own}: the nodes are more than one \
         release apart, so upgrade the older one",
        own = escape(AlpnService::Member.alpn())
    )]
    IncompatibleRelease {
        /// The protocol identifier that the client offered, truncated and escaped.
        offered: String,
    },
}

impl AlpnError {
    /// Maximum number of bytes of an offered protocol identifier to include in an error message.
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

/// The identity, trust source, clock and crypto provider that all of a node's TLS connections
/// share.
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

    pub fn identity(&self) -> &TlsIdentity {
        &self.identity
    }

    /// Returns the source of trusted roots and member statuses that handshakes use.
    pub fn members(&self) -> &Arc<dyn TrustSource> {
        &self.members
    }

    /// Returns the current wall-clock time, or `None` if the clock cannot be read.
    pub fn now(&self) -> Option<Timestamp> {
        now(&*self.clock)
    }

    /// Builds the rustls server configuration for `service`.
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

    /// Builds the rustls client configuration for any service except [`AlpnService::Join`]. The
    /// server must present a valid certificate for the member that [`server_name`] identifies.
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

/// Reads `clock` as a [`Timestamp`]. Returns `None` if the clock cannot be read.
pub fn now(clock: &dyn TimeProvider) -> Option<Timestamp> {
    clock.current_time().map(peer::timestamp)
}

/// Builds the rustls client configuration for a join. The server must be a manager whose
/// certificate was issued by `root`, the root CA that the join token identifies.
///
/// Connect with [`join_server_name`], because the manager's node ID is not known yet. After the
/// handshake, [`verify_join_manager`] returns the manager's identity.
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

/// Builds the rustls client configuration that accepts any server with the key of the node that
/// [`server_name`] identifies. The client has no certificate, so the server accepts no request.
pub fn key_proof_client_config() -> Result<ClientConfig, rustls::Error> {
    probe_client_config(Arc::new(peer::NodeKeyVerifier))
}

/// Builds a rustls client configuration that does not authenticate the server. The client may only
/// read the server's certificate, and must send no request.
pub(crate) fn unverified_client_config() -> Result<ClientConfig, rustls::Error> {
    probe_client_config(Arc::new(peer::AnyServerVerifier))
}

fn probe_client_config(
    verifier: Arc<dyn ServerCertVerifier>,
) -> Result<ClientConfig, rustls::Error> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    Ok(finish_client_config(config, AlpnService::Member))
}

fn finish_client_config(mut config: ClientConfig, service: AlpnService) -> ClientConfig {
    config.alpn_protocols = vec![service.alpn().to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    // SNI is unencrypted, so it would reveal the target node's ID to observers.
    config.enable_sni = false;
    config
}

/// Returns the *ring* provider, restricted to X25519. No other group is needed, because both peers
/// are overlay agents.
#[expect(
    deprecated,
    reason = "the post-quantum provider would add a large C library to the build"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        kx_groups: vec![ring::kx_group::X25519],
        ..ring::default_provider()
    })
}

/// The domain suffix of the nodes' TLS server names. These names are never resolved through DNS.
const NODE_DOMAIN: &str = ".node.overlay.internal";

/// Returns the TLS server name with which a client specifies that it expects to reach `node`.
pub fn server_name(node: NodeId) -> ServerName<'static> {
    dns_name(format!("{node}{NODE_DOMAIN}"))
}

/// Returns the placeholder TLS server name for a join, when the manager's node ID is not known yet.
pub fn join_server_name() -> ServerName<'static> {
    dns_name("manager.overlay.internal".to_owned())
}

fn dns_name(text: String) -> ServerName<'static> {
    ServerName::DnsName(DnsName::try_from(text).expect("letters, digits and dots"))
}

/// Extracts the node ID from a name that [`server_name`] created.
fn parse_server_name(name: &ServerName<'_>) -> Option<NodeId> {
    match name {
        ServerName::DnsName(name) => name.as_ref().strip_suffix(NODE_DOMAIN)?.parse().ok(),
        _ => None,
    }
}
