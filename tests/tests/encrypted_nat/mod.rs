//! Tests clusters whose nodes are in several sites, behind real nftables routers.
//!
//! A node is hidden if its router passes no unsolicited inbound traffic.

mod clones;
mod cut_off_site;
mod faults;
pub mod fixture;
mod hole_punching;
mod host_changes;
mod local_addresses;
mod lost_paths;
mod mappings;
mod names;
mod narrow_line;
mod refusals;
mod relays;
mod topologies;
mod wide_area;
