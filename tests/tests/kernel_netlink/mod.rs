//! Tests the agent's netlink, firewall and namespace code against a real kernel, and verifies the
//! results independently with iproute2 and `nft`. Each test runs in its own temporary network
//! namespaces. The tests need root.

mod endpoint;
mod firewall;
mod foreign_rules;
mod forwarding;
mod links;
pub mod namespace;
mod ownership;
mod packet_copies;
mod resolver;
mod resolver_with_embedded_dns;
mod routes;
mod xfrm;
