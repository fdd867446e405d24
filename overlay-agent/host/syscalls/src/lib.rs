//! The Linux interfaces that the standard library lacks: netlink, socket calls, socket tables, sysctls
//! and module rules. These modules know nothing of the data plane.

pub mod ethtool;
pub mod host_sockets;
pub mod modprobe;
pub mod netlink;
pub mod netlink_filter;
pub mod netns_cookie;
pub mod packet_socket;
pub mod proc_net;
pub mod readiness;
pub mod socket_drops;
pub mod symbols;
pub mod sysctl;
pub mod tcp_counters;
pub mod udp_sockets;
pub mod udp_source;
pub mod wire_tap;
pub mod work_timer;
