//! Runs every BPF program on the running kernel with `BPF_PROG_TEST_RUN`, using tables of input
//! packets and expected results.
//!
//! `BPF_PROG_TEST_RUN` cannot show where a redirected packet arrives, and sets neither a GSO type
//! nor an XFRM security path. The `plain_*` and `encrypted_*` tests cover those cases.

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
mod gateway_sources;
mod internal;
mod malformed;
mod mss;
mod nd;
mod policy;
mod receive;
mod too_big;
mod udp_paths;
mod unconfigured;
mod xdp;

use std::sync::LazyLock;

use overlay_tests::testrun::Row;

macro_rules! tables {
    ($($(#[doc = $doc:literal])+ $name:ident: $module:ident;)+) => {
        $(#[test]
        fn $name() {
            overlay_tests::testrun::run($module::rows());
        })+

        fn all_rows() -> &'static [Row] {
            static ROWS: LazyLock<Vec<Row>> =
                LazyLock::new(|| [$($module::rows()),+].into_iter().flatten().collect());
            &ROWS
        }
    };
}

tables! {
    /// Tests the ARP responder in `endpoint_tx`.
    arp_is_answered_for_other_endpoints_only: arp;
    /// Tests the neighbour discovery responder in `endpoint_tx`.
    nd_is_answered_for_other_endpoints_only: nd;
    /// Tests the source address checks in `endpoint_tx`.
    spoofed_sources_are_dropped: anti_spoofing;
    /// Tests the source address check of a gateway that forwards.
    external_sources_are_not_sent_to_peers: gateway_sources;
    /// Tests the header validation in `endpoint_tx`.
    malformed_frames_are_dropped: malformed;
    /// Tests the path MTU checks in `endpoint_tx`.
    oversized_packets_get_icmp_errors: too_big;
    /// Tests the MSS clamp in `endpoint_tx`.
    mss_is_clamped_to_the_network_and_the_path: mss;
    /// Tests how `endpoint_tx` forwards frames to a local endpoint or a peer.
    frames_are_encapsulated_for_their_peer: encapsulate;
    /// Tests broadcast and multicast in `endpoint_tx` and `underlay_rx`.
    multicast_is_replicated_when_enabled: flood;
    /// Tests the `reentry` and `sink` programs.
    internal_devices_carry_only_overlay_packets: internal;
    /// Tests the egress filter `underlay_audit`.
    audit_drops_cleartext_on_egress: audit;
    /// Tests which packets `underlay_rx_xdp` and `underlay_rx` drop, and which they pass to the
    /// host.
    invalid_underlay_packets_are_dropped: receive;
    /// Tests ESP in UDP in `underlay_rx_xdp`, `underlay_rx` and `underlay_audit`.
    esp_in_udp_from_peers_is_decapsulated: esp_in_udp;
    /// Tests how ESP is wrapped in UDP for single peers, and received from peers behind NAT.
    esp_follows_the_udp_path_of_its_peer: udp_paths;
    /// Tests which packets `underlay_rx_xdp` decapsulates, and which it leaves to TC.
    xdp_decapsulates_only_frames_that_do_not_benefit_from_gro: xdp;
    /// Tests decapsulation in `underlay_rx`.
    plain_frames_are_decapsulated: decapsulate;
    /// Tests `decrypted_rx`, the program on the xfrm interface.
    only_ipsec_delivers_on_the_xfrm_interface: decrypted;
    /// Tests how the BPF programs drop, report and replicate the frames of isolated endpoints.
    policy_denials_are_reported_on_every_path: policy;
    /// Tests the BPF programs while the `config` map has no valid entry.
    unconfigured_node_passes_only_host_traffic: unconfigured;
}
