//! The BPF programs, with one module per hook. A frame passes through them in this order:
//!
//! [`endpoint_tx`] → [`reentry`] → (IP stack, XFRM) → [`underlay_audit`] → wire →
//! [`underlay_rx_xdp`] → [`underlay_rx`] (plain) or [`decrypted_rx`] (after IPsec).
//!
//! The other modules are steps that the programs share:
//!
//! - [`ethernet_header`] hides the differences between kinds of underlay devices.
//! - [`outer`] and [`inner`] validate received packets, and [`rx_cache`] caches the result.
//! - [`anti_spoof`] checks source addresses in both directions.
//! - [`deliver`] passes a received frame to a local endpoint.
//! - [`service`] load-balances connections, which it tracks in [`connection_table`], [`recent`]
//!   and [`device_flags`].
//! - [`udp_tx`] wraps ESP in UDP for the peers that need it, and [`udp_rx`] unwraps it.
//! - [`relay`] carries ESP through a third node, for a pair without a direct path.
//! - [`loopback`] replaces `ovl-in` with `lo`, where older kernels can have a flowtable.
//! - [`detour`] lets [`reentry`] check that the kernel has encrypted a packet.
//! - [`host_datagram`] lets the host's own fragments pass [`underlay_audit`].
//! - [`policy`] enforces network policies, and [`bridge`] extends them to Docker's bridge.
//! - [`report`] counts drops, and [`flow_stats`] counts traffic per flow.
//!
//! [`subprog`] explains the verifier's constraints on function calls.

pub mod anti_spoof;
mod atomic;
pub mod bridge;
mod connection_table;
pub mod decrypted_rx;
pub mod deliver;
mod detour;
mod device_flags;
pub mod endpoint_tx;
mod ethernet_header;
pub mod flow_stats;
pub mod frame;
mod gso_copies;
mod host_datagram;
mod icmp_error;
pub mod inner;
pub mod loopback;
mod mac;
pub mod maps;
pub mod outer;
mod peer_datagram;
mod policy;
mod recent;
pub mod reentry;
mod relay;
pub mod report;
mod report_quota;
mod router_source;
pub mod rx_cache;
mod sa_flow;
mod sequence_wrap;
pub mod service;
pub mod sink;
mod subprog;
mod udp_rx;
mod udp_tx;
pub mod underlay_audit;
pub mod underlay_rx;
pub mod underlay_rx_xdp;
mod words;

/// `TC_ACT_UNSPEC`: run the next TC program, then pass the packet to the stack. `TC_ACT_OK` would
/// skip the remaining programs and, under TCX, overwrite `tc_index`.
pub const TC_CONTINUE: i32 = -1;
/// `TC_ACT_SHOT`: drop the packet.
pub const TC_DROP: i32 = 2;

/// Origin tags that the programs store in `skb->tc_index`.
///
/// User space cannot set this field, so a tag proves where a packet came from. A mark does not,
/// because any process with `CAP_NET_RAW` can set one.
pub mod origin {
    /// Encapsulated for an encrypted network, on its way through `ovl-in` to XFRM.
    pub const ENCRYPT: u16 = 0x6f76;
    /// Like [`ENCRYPT`], but for a peer that receives ESP in UDP.
    pub const ENCRYPT_FOR_UDP: u16 = 0x6f77;
    /// ESP that has passed `underlay_audit`, on its way through `ovl-hop` to get its UDP header. The
    /// packet mark holds the ifindex of the output device, and a flag of the module `detour`.
    pub const ADD_UDP: u16 = 0x6f61;
    /// Like [`ADD_UDP`], but for native ESP, which only needs a check that it was encrypted.
    pub const CHECK_ENCRYPTED: u16 = 0x6f63;
    /// Encapsulated for a plain network, on its way to the NIC.
    pub const PLAIN: u16 = 0x6f70;
    /// ESP in UDP that has passed `underlay_audit`, so that the next device does not drop it as
    /// injected by a local process.
    pub const ESP_IN_UDP: u16 = 0x6f75;
    /// Decapsulated, on its way to the endpoint whose ifindex is in the packet mark (see
    /// `deliver`).
    pub const DELIVER: u16 = 0x6f64;
    /// Passed by `bridge_tx` on a known port, on its way to Docker's bridge.
    pub const BRIDGE_PORT: u16 = 0x6f62;
}
