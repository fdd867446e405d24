//! Parses the D-Bus properties of systemd-resolved (org.freedesktop.resolve1(5)) from the JSON output
//! of `busctl`.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use overlay_dns::search::SEARCH_DOMAIN;
use serde::{Deserialize, de::DeserializeOwned};

const DNS_PORT: u16 = 53;

/// A DNS server, with the name in its TLS certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    pub address: SocketAddr,
    pub name: String,
}

impl From<SocketAddr> for Server {
    fn from(address: SocketAddr) -> Self {
        let name = String::new();
        Self { address, name }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Domain {
    pub name: String,
    /// Whether the domain only selects a link. Otherwise it is also a search domain.
    pub is_routing_only: bool,
}

impl Domain {
    /// Returns the overlay's own search domain.
    pub fn search() -> Self {
        Self {
            name: SEARCH_DOMAIN.to_owned(),
            is_routing_only: false,
        }
    }

    pub fn routing(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            is_routing_only: true,
        }
    }
}

/// The settings of the whole service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GlobalSettings {
    /// All servers except the fallback servers, each with its link's ifindex. A global server has 0.
    /// A server at a loopback address has 1, whichever link it belongs to.
    pub servers: Vec<(u32, SocketAddr)>,
    pub fallback_servers: Vec<Server>,
    /// The search domains, each with the ifindex of its link. The global ones have the ifindex 0.
    pub search_domains: Vec<(u32, String)>,
    pub uses_dnssec_or_tls: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkSettings {
    pub servers: Vec<Server>,
    pub domains: BTreeSet<Domain>,
    pub is_default_route: bool,
    pub uses_dnssec_or_tls: bool,
}

/// A D-Bus variant, or the arguments of a reply.
#[derive(Deserialize)]
struct Typed<T> {
    data: T,
}

/// The ifindex, address family, address, port and name of a server.
type ServerOnLink = (u32, i32, Vec<u8>, u16, String);
/// The address family, address, port and name of a server.
type LinkServer = (i32, Vec<u8>, u16, String);

#[derive(Deserialize)]
struct ManagerProperties {
    #[serde(rename = "DNSEx")]
    servers: Typed<Vec<ServerOnLink>>,
    #[serde(rename = "FallbackDNSEx")]
    fallback_servers: Typed<Vec<ServerOnLink>>,
    #[serde(rename = "Domains")]
    domains: Typed<Vec<(u32, String, bool)>>,
    #[serde(rename = "DNSSEC")]
    dnssec: Typed<String>,
    #[serde(rename = "DNSOverTLS")]
    tls: Typed<String>,
}

#[derive(Deserialize)]
struct LinkProperties {
    #[serde(rename = "DNSEx")]
    servers: Typed<Vec<LinkServer>>,
    #[serde(rename = "Domains")]
    domains: Typed<Vec<(String, bool)>>,
    #[serde(rename = "DefaultRoute")]
    is_default_route: Typed<bool>,
    #[serde(rename = "DNSSEC")]
    dnssec: Typed<String>,
    #[serde(rename = "DNSOverTLS")]
    tls: Typed<String>,
}

/// Parses a reply with one argument.
pub(super) fn parse_reply<T: DeserializeOwned>(json: &[u8]) -> Result<T, String> {
    let reply = serde_json::from_slice::<Typed<(T,)>>(json);
    let reply = reply.map_err(|error| format!("`busctl` printed an unexpected reply: {error}"))?;
    Ok(reply.data.0)
}

fn parse_server(octets: &[u8], port: u16, name: String) -> Result<Server, String> {
    let address = (<[u8; 4]>::try_from(octets).map(IpAddr::from))
        .or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from))
        .map_err(|_| format!("a DNS server has an address of {} bytes", octets.len()))?;
    let address = SocketAddr::new(address, if port == 0 { DNS_PORT } else { port });
    Ok(Server { address, name })
}

impl GlobalSettings {
    pub fn global_search_domains(&self) -> impl Iterator<Item = Domain> {
        let global = self.search_domains.iter().filter(|(link, _)| *link == 0);
        global.map(|(_, name)| Domain {
            name: name.clone(),
            is_routing_only: false,
        })
    }

    /// Parses the reply to `GetAll` for the manager object.
    pub fn parse(json: &[u8]) -> Result<Self, String> {
        let found: ManagerProperties = parse_reply(json)?;
        let mut settings = Self {
            uses_dnssec_or_tls: found.dnssec.data != "no" || found.tls.data != "no",
            ..Self::default()
        };
        for (link, _, octets, port, name) in found.servers.data {
            let server = parse_server(&octets, port, name)?;
            settings.servers.push((link, server.address));
        }
        for (_, _, octets, port, name) in found.fallback_servers.data {
            let server = parse_server(&octets, port, name)?;
            settings.fallback_servers.push(server);
        }
        let searched = found.domains.data.into_iter().filter(|it| !it.2);
        settings.search_domains = searched.map(|(link, name, _)| (link, name)).collect();
        Ok(settings)
    }
}

impl LinkSettings {
    /// Parses the reply to `GetAll` for a link object.
    pub fn parse(json: &[u8]) -> Result<Self, String> {
        let found: LinkProperties = parse_reply(json)?;
        let (servers, domains) = (
            found.servers.data.into_iter(),
            found.domains.data.into_iter(),
        );
        Ok(Self {
            servers: servers
                .map(|(_, octets, port, name)| parse_server(&octets, port, name))
                .collect::<Result<_, _>>()?,
            domains: domains
                .map(|(name, is_routing_only)| Domain {
                    name,
                    is_routing_only,
                })
                .collect(),
            is_default_route: found.is_default_route.data,
            uses_dnssec_or_tls: found.dnssec.data != "no" || found.tls.data != "no",
        })
    }
}
