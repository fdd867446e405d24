//! Every program on the running kernel, by tables of packets in and packets out
//! (`BPF_PROG_TEST_RUN`).
//!
//! What a test run cannot show: where a redirected packet arrives, GSO (it makes no GSO types), and
//! the security path of a decrypted packet. The namespace and encrypted tests show those.

mod anti_spoofing;
mod arp;
mod audit;
mod common;
mod coverage;
mod decapsulate;
mod decrypted;
mod encapsulate;
mod esp_in_udp;
mod flood;
mod flow_cache;
mod internal;
mod malformed;
mod nd;
mod receive;
mod too_big;
mod unconfigured;
mod xdp;

macro_rules! tables {
    ($($(#[doc = $doc:literal])+ $name:ident: $module:ident;)+) => {
        $(#[test]
        fn $name() {
            overlay_tests::testrun::run($module::rows());
        })+

        /// Every row of every table.
        fn all_rows() -> Vec<overlay_tests::testrun::Row> {
            [$($module::rows()),+].concat()
        }
    };
}

tables! {
    /// `endpoint_tx`: ARP.
    arp_is_answered_for_other_endpoints_only: arp;
    /// `endpoint_tx`: neighbour discovery.
    nd_is_answered_for_other_endpoints_only: nd;
    /// `endpoint_tx`: sources.
    spoofed_sources_are_dropped: anti_spoofing;
    /// `endpoint_tx`: frames that are none.
    malformed_frames_are_dropped: malformed;
    /// `endpoint_tx`: path MTU.
    oversized_packets_get_icmp_errors: too_big;
    /// `endpoint_tx`: to a local endpoint or a peer.
    frames_are_encapsulated_for_their_peer: encapsulate;
    /// `endpoint_tx` and `underlay_rx`: broadcast and multicast.
    multicast_is_replicated_when_enabled: flood;
    /// `reentry`, `sink`.
    internal_devices_carry_only_overlay_packets: internal;
    /// `underlay_audit`.
    audit_drops_cleartext_on_egress: audit;
    /// `underlay_rx_xdp`, `underlay_rx`: what both refuse, and what is not theirs.
    invalid_underlay_packets_are_dropped: receive;
    /// `underlay_rx_xdp`, `underlay_rx`, `underlay_audit`: ESP in UDP.
    esp_in_udp_from_peers_is_decapsulated: esp_in_udp;
    /// `underlay_rx_xdp`: what it decapsulates itself.
    xdp_decapsulates_only_frames_that_do_not_benefit_from_gro: xdp;
    /// `underlay_rx`.
    plain_frames_are_decapsulated: decapsulate;
    /// `decrypted_rx`.
    only_ipsec_delivers_on_the_xfrm_interface: decrypted;
    /// Every program before the first apply.
    unconfigured_node_passes_only_host_traffic: unconfigured;
}
