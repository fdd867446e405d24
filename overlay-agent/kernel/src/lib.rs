//! The agent's interfaces to the Linux kernel, with one module per subsystem or kind of object.
//!
//! [`host::Host`] combines them for the reconciler: [`observe`] reads the kernel state, and
//! [`execute`] applies changes to it.

pub mod address_query;
pub mod addresses;
pub mod announcement;
mod attachments;
pub mod audit;
pub mod carrier;
mod conntrack;
pub mod cpu_load;
mod device_routes;
pub mod direct_subnets;
pub mod dns_redirect;
pub mod drops;
mod egress;
pub mod endpoint_counters;
pub mod endpoint_link;
pub mod engine_bridge;
pub mod execute;
pub mod features;
pub mod firewall;
pub mod flow_lease;
mod flow_state;
mod gateway_table;
pub mod host;
pub mod ingress_filter;
pub mod interception;
pub mod links;
pub mod listeners;
pub mod load;
mod map_entries;
pub mod modules;
pub mod monitor;
pub mod neighbours;
pub mod netns;
pub mod netns_sandbox;
pub mod netns_worker;
pub mod nftables;
pub mod observe;
pub mod offload_probe;
pub mod option_probe;
mod owned_subnets;
pub mod packet_copies;
mod policy_routing;
pub mod polled_state;
mod probe_sa;
pub mod probe_thread;
mod queued_devices;
mod reconcilable;
pub mod redirect_peer;
mod reentry_route;
pub mod removal;
mod return_paths;
mod route_conflicts;
mod route_ownership;
pub mod routes;
mod routing_rules;
pub mod routing_watch;
pub mod rtnl;
mod rule_upgrade;
mod shaping;
pub mod shared_port;
mod stored_routes;
mod sysctl_overrides;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod transient_link;
pub mod underlay;
pub mod unreachable;
mod uplinks;
mod xdp_rejections;
pub mod xfrm;

pub use overlay_loader::{self as bpf, bpf_object};
use overlay_sockets::netlink_filter;
pub use overlay_sockets::{ethtool, modprobe, sysctl};
