//! The agent's interfaces to the Linux kernel, with one module per subsystem or kind of object.
//!
//! [`host::Host`] combines them for the reconciler: [`observe`] reads the kernel state, and
//! [`execute`] applies changes to it.

pub mod addresses;
mod attachments;
pub mod bpf;
mod conntrack;
mod cpu_load;
mod device_routes;
pub mod dns_redirect;
pub mod drops;
mod egress;
pub mod endpoint_counters;
pub mod endpoint_link;
pub mod ethtool;
pub mod execute;
pub mod features;
pub mod firewall;
mod flow_lease;
mod flow_state;
mod gateway_table;
pub mod host;
pub mod host_sockets;
pub mod links;
pub mod load;
mod map_entries;
pub mod modules;
pub mod monitor;
pub mod neighbours;
pub mod netns;
pub mod netns_worker;
mod nft_message;
pub mod observe;
pub mod packet_socket;
mod policy_routing;
pub mod probe_netns;
pub mod probe_thread;
mod reconcilable;
pub mod redirect_peer;
pub mod removal;
mod return_paths;
mod route_conflicts;
mod route_ownership;
pub mod routes;
mod routing_rules;
pub mod rtnl;
pub mod shared_port;
pub mod socket_drops;
pub mod sysctl;
mod sysctl_overrides;
mod udp_sockets;
pub mod underlay;
pub mod unreachable;
mod uplinks;
mod xdp_rejections;
pub mod xfrm;
