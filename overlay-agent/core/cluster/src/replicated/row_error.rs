//! The errors with which managers reject a row write.
//!
//! These enums are part of the wire format: a leader sends them to the proposer, which may run
//! another release. The order of their variants and fields must not change. The features that
//! return them, [`endpoint::owned`](overlay_endpoint::owned) and
//! [`service::admission`](overlay_service::admission), are in a higher layer.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_ebpf::abi::PortRangeKey;
use overlay_primitives::{address::port::PublishedPort, diagnostic::REMEDY};
use serde::{Deserialize, Serialize};

use crate::{
    names::{NodeName, SoftwareVersion},
    rows::{
        RowKey, RowSubject,
        log::{MAX_ROWS, MAX_TOTAL_LEN, MAX_VALUE_LEN, RowStoreError},
    },
};

/// Maximum number of subnets that the endpoints of one node can own.
pub const MAX_OWNED_SUBNETS: usize = 256;
/// Maximum number of ports per service. A range counts as one.
pub const MAX_PORTS: usize = 64;
/// Maximum number of BPF map entries of all services.
pub const MAX_SERVICE_ENTRIES: usize = 1 << 18;
/// Maximum number of BPF map entries for the port ranges of all services. The limit is half the map's
/// capacity, because new entries are written before old entries are removed.
pub const MAX_SERVICE_RANGES: usize = PortRangeKey::MOST / 2;
/// Maximum number of routes in a cluster.
pub const MAX_ROUTES: usize = 256;
/// Maximum number of destinations and exceptions of a route.
pub const MAX_ROUTE_DESTINATIONS: usize = 64;
/// Maximum number of routers of a route.
pub const MAX_ROUTERS: usize = 8;

/// Why the managers reject a row write.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RowWriteError {
    #[error(
        "{0} was changed by another request at the same time{REMEDY}check its current state and \
         try again"
    )]
    Changed(Box<RowKey>),
    /// The row's subject does not exist in the cluster state, or is an endpoint, whose lifetime the
    /// managers do not track.
    #[error("{0} does not exist in the cluster state")]
    Subject(RowSubject),
    /// The write has no expected version for the row, or the row's name or value is invalid.
    #[error("the change to {0:?} is malformed{REMEDY}upgrade the node that requested the change")]
    Malformed(Box<RowKey>),
    #[error("{key} is too large: {len} bytes, and the limit is {MAX_VALUE_LEN}{REMEDY}shorten it")]
    TooLong { key: Box<RowKey>, len: usize },
    #[error(
        "the cluster state has reached its limit of {MAX_ROWS} records or {} MiB{REMEDY}remove \
         objects that you do not need, such as services",
        MAX_TOTAL_LEN >> 20
    )]
    Full,
    #[error(
        "this request needs release {major}.{minor} on all nodes, but an older release runs on \
         {names}{REMEDY}upgrade every node first, or remove a lost node with `overlay node rm`"
    )]
    UpgradeRequired {
        major: u32,
        minor: u32,
        names: String,
    },
    #[error(transparent)]
    Owned(#[from] OwnedSubnetError),
    #[error(transparent)]
    Service(#[from] ServiceError),
    #[error(transparent)]
    Floating(#[from] FloatingError),
    #[error(transparent)]
    Route(#[from] RouteError),
}

impl From<RowStoreError> for RowWriteError {
    fn from(error: RowStoreError) -> Self {
        match error {
            RowStoreError::Conflict(key) => Self::Changed(key),
            RowStoreError::UnknownSubject(subject) => Self::Subject(subject),
            RowStoreError::Malformed(key) => Self::Malformed(key),
            RowStoreError::TooLong { key, len } => Self::TooLong { key, len },
            RowStoreError::Full => Self::Full,
        }
    }
}

/// Why an endpoint cannot own a subnet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum OwnedSubnetError {
    #[error("subnet {0} has host bits set{REMEDY}did you mean {meant}?", meant = .0.trunc())]
    HostBits(IpNet),
    #[error(
        "subnet {0} contains special-purpose addresses, such as loopback or \
         multicast{REMEDY}{remedy}",
        remedy = special_subnet_remedy(.0)
    )]
    Special(IpNet),
    #[error("subnet {subnet} overlaps {other} of {owner}{REMEDY}choose another subnet")]
    Taken {
        subnet: IpNet,
        other: IpNet,
        owner: String,
    },
    #[error(
        "the endpoints of a node can own at most {MAX_OWNED_SUBNETS} subnets{REMEDY}merge them into \
         larger subnets"
    )]
    TooMany,
    #[error(
        "the managers do not allow workers to own subnet {0}{REMEDY}choose another subnet, or \
         run `overlay node allow-owns --add {0}` on a manager"
    )]
    NotAllowed(IpNet),
    #[error(
        "node {router} already routes {subnet}, and the managers cannot confirm that this host is in \
         the same LAN{REMEDY}if the host's link to the LAN is new, retry in a few seconds; otherwise, \
         to make this host a standby router, list the subnet under its `owns` in a cluster file, and \
         run `overlay apply` on a manager"
    )]
    NotInLan { subnet: IpNet, router: String },
}

fn special_subnet_remedy(subnet: &IpNet) -> &'static str {
    match subnet.prefix_len() {
        0 => "for an exit node, run `overlay route create` on a manager",
        _ => "specify a smaller subnet",
    }
}

/// Why a service cannot be created or changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ServiceError {
    #[error(
        "`{0}` is not a valid service name{REMEDY}use 1 to 63 letters, digits, `_` and `-`, with \
         no `-` at either end"
    )]
    Name(String),
    #[error(
        "service port {0} is specified twice: a service port can forward to only one backend port"
    )]
    PortTwice(String),
    #[error(
        "the service has {0} ports, but the limit is {MAX_PORTS}{REMEDY}use port ranges, or \
         specify no ports to forward every port to the same port on the backends"
    )]
    TooManyPorts(usize),
    #[error(
        "{address} is not a valid service address in network {network}{REMEDY}specify at most \
         one address from each of the network's subnets, other than the first address, the last \
         address and the gateway"
    )]
    NotUsable { address: IpAddr, network: String },
    #[error("{address} is the address of service {service}{REMEDY}choose another address")]
    Taken { address: IpAddr, service: String },
    #[error(
        "{address} is in address block {block}, which is leased to node {node} for its \
         endpoints{REMEDY}choose another address, or omit it to have one allocated"
    )]
    Leased {
        address: IpAddr,
        block: IpNet,
        node: String,
    },
    #[error(
        "no address in {0} is free for a service, because nodes have leased all of \
         them{REMEDY}detach endpoints, or add a subnet to the network"
    )]
    Exhausted(IpNet),
    #[error(
        "the cluster's services would exceed the combined limit of {MAX_SERVICE_ENTRIES} \
         addresses and ports, of which port ranges may take {MAX_SERVICE_RANGES}{REMEDY}remove \
         services or ports"
    )]
    Full,
    #[error(
        "the service has {0} published ports, but the limit is {MAX_PORTS}{REMEDY}publish port \
         ranges instead of single ports"
    )]
    TooManyPublished(usize),
    #[error("published ports {other} and {port} overlap{REMEDY}publish each host port only once")]
    PublishedTwice {
        port: PublishedPort,
        other: PublishedPort,
    },
    #[error(
        "cannot publish {port}, because {service_port} is not a port of the service{REMEDY}write \
         the host port and then the service port, as in `--port 80:8080 --publish 8000:80`"
    )]
    NotServicePort {
        port: PublishedPort,
        service_port: String,
    },
    #[error(
        "cannot publish {0}, because the network has no subnet in the IP family of that \
         address{REMEDY}omit the address, or use one of the other family"
    )]
    PublishedFamily(PublishedPort),
    #[error(
        "cannot publish {0}, because the overlay uses that port between its nodes{REMEDY}choose \
         another host port"
    )]
    PublishedClusterPort(PublishedPort),
    #[error(
        "published port {port} conflicts with {other} of service {service} in network \
         {network}{REMEDY}choose another host port or address"
    )]
    PublishedTaken {
        port: PublishedPort,
        other: PublishedPort,
        service: String,
        network: String,
    },
    #[error("{address} is the floating address {name}{REMEDY}choose another address")]
    Floating { address: IpAddr, name: String },
}

/// Why a floating address cannot be created.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum FloatingError {
    #[error(
        "`{0}` is not a valid name{REMEDY}use 1 to 63 letters, digits, `_` and `-`, with no `-` at \
         either end"
    )]
    Name(String),
    #[error(
        "no endpoint may take the floating address{REMEDY}specify endpoint names or a selector"
    )]
    NoEndpoints,
    #[error(
        "{address} is not a valid floating address in network {network}{REMEDY}specify at most \
         one address from each of the network's subnets, other than the first address, the last \
         address and the gateway"
    )]
    NotUsable { address: IpAddr, network: String },
    #[error(
        "no address in {0} is free for a floating address, because nodes have leased all of \
         them{REMEDY}detach endpoints, or add a subnet to the network"
    )]
    Exhausted(IpNet),
}

/// Why a route cannot be created or changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RouteError {
    #[error(
        "`{0}` is not a valid route name{REMEDY}use 1 to 63 lower-case letters, digits, `_`, `.` \
         and `-`, with no `-` at either end, other than the word `none`"
    )]
    Name(String),
    #[error("the cluster has reached the limit of {MAX_ROUTES} routes{REMEDY}remove unused routes")]
    Full,
    #[error(
        "a route needs a destination, and can have at most {MAX_ROUTE_DESTINATIONS} destinations \
         and exceptions{REMEDY}specify a destination, or merge the subnets into larger ones"
    )]
    DestinationCount,
    #[error("subnet {0} has host bits set{REMEDY}did you mean {meant}?", meant = .0.trunc())]
    HostBits(IpNet),
    #[error("a route needs 1 to {MAX_ROUTERS} routers{REMEDY}specify each router with `--via`")]
    RouterCount,
    #[error(
        "network {0} has no gateways, and a route leads through them{REMEDY}use a network that was \
         created with `--opt gateway`"
    )]
    NoGateways(String),
    #[error("network {0} is internal, so no route can lead out of it{REMEDY}use another network")]
    Internal(String),
    #[error(
        "router {0} is not a member of the cluster{REMEDY}list the nodes with `overlay node ls`"
    )]
    NotMember(String),
    #[error(
        "the constraints of network {network} exclude router {router}{REMEDY}change the node's \
         labels, or choose another router"
    )]
    Excluded { router: String, network: String },
    #[error("router {0} is listed twice{REMEDY}list each router once")]
    RouterTwice(String),
    #[error(
        "{address} is not a valid egress address of router {router}{REMEDY}specify at most one \
         unicast address for each IP family"
    )]
    Address { router: String, address: IpAddr },
    #[error(
        "route {other} already leads to {subnet} through router {router}, with another source \
         address{REMEDY}use the same address or another router, or exclude the subnet from one \
         route with `--except`"
    )]
    Conflict {
        other: String,
        router: String,
        subnet: IpNet,
    },
    #[error(
        "the removed network {network} left route {route}, which needs a network that has \
         gateways and is not internal{REMEDY}create the network with `--opt gateway`, or run \
         `overlay route rm --network {network} {route}`"
    )]
    Retained { network: String, route: String },
    #[error(
        "route {route} leads through the gateways of network {network}{REMEDY}keep the gateways, \
         or first run `overlay route rm --network {network} {route}`"
    )]
    NeedsGateways { network: String, route: String },
}

/// Checks that all `members` run at least the release with this major and minor version.
pub fn check_min_release<'a>(
    members: impl IntoIterator<Item = (&'a NodeName, &'a SoftwareVersion)>,
    (major, minor): (u32, u32),
) -> Result<(), RowWriteError> {
    let members = members.into_iter();
    let old = members.filter(|(_, software)| software.release() < Some((major, minor)));
    let names: Vec<&str> = old.map(|(name, _)| name.as_str()).collect();
    match names.is_empty() {
        true => Ok(()),
        false => Err(RowWriteError::UpgradeRequired {
            major,
            minor,
            names: names.join(", "),
        }),
    }
}
