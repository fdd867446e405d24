//! Runs the fuzz targets of the agent's crates outside `core` on a fixed set of inputs.
//!
//! The modules that define the targets are also compiled into the fuzzer in `tests/fuzz`.

#[path = "../../../fuzz/harness/mod.rs"]
mod harness;

mod api;
mod api_seeds;
mod btf;
mod cluster_file;
mod cni;
mod config;
mod diagnostics;
mod dns;
mod docker;
mod grpc;
mod host_rules;
mod host_state;
mod kubernetes;
mod managers;
mod metrics;
mod nftables;
mod overview;
mod policy;

use overlay_api::{cluster::JoinRequest, parse};
use proptest::prelude::*;

use self::harness::{
    Corpus, NamedInput, SplitMix64, Target, bit_flips, mutations, number_seeds, run_all,
    test_size::sized, truncations,
};

const CORPUS: Corpus = Corpus("parsers");
const MUTATIONS_PER_SEED: usize = 200;

const TARGETS: [Target; 41] = [
    ("announcement", host_state::announcement),
    ("conntrack_entry", host_state::conntrack_entry),
    ("podman_command", host_state::podman_command),
    ("proc_packets", host_state::proc_packets),
    ("proc_socket", host_state::proc_socket),
    ("api_request", api::any_request),
    ("btf_section", btf::section),
    ("cluster_file", cluster_file::file),
    ("cni_call", cni::call),
    ("cni_list", cni::list),
    ("config", config::config),
    ("dns_response", dns::response),
    ("dns_query", dns::query),
    ("docker_call", docker::call),
    ("docker_events", docker::events),
    ("docker_message", docker::message),
    ("docker_object", docker::object),
    ("grpc_stream", grpc::stream),
    ("iptables_entries", nftables::legacy_entries),
    ("iptables_listing", host_rules::iptables_listing),
    ("kubernetes_list", kubernetes::list),
    ("kubernetes_object", kubernetes::object),
    ("kubernetes_report", kubernetes::report),
    ("kubernetes_routes", kubernetes::routes),
    ("manager_message", managers::message),
    ("metrics_accept", metrics::accept),
    ("modprobe_rules", host_rules::modprobe_rules),
    ("nftables_datagram", nftables::datagram),
    ("nftables_listing", host_rules::nftables_listing),
    ("policy_file", policy::file),
    ("published_port", cni::published_port),
    ("resolv_conf", dns::resolv_conf),
    ("resolved_properties", dns::resolved_properties),
    ("service_port", cni::service_port),
    ("overview_message", overview::message),
    ("lookup_response", diagnostics::lookup_response),
    ("wire_packet", diagnostics::wire_packet),
    ("proc_counter", diagnostics::proc_counter),
    ("bundle_text", diagnostics::bundle_text),
    ("history_report", diagnostics::history_report),
    ("check_results", diagnostics::check_results),
];

fn generate_seeds() -> Vec<NamedInput> {
    let api_bodies = api_seeds::SEEDS.map(|(_, body)| ("api_request", body.into()));
    let seeds = [
        Vec::from(api_bodies),
        btf::generate_seeds(),
        cluster_file::generate_seeds(),
        cni::generate_seeds(),
        config::generate_seeds(),
        dns::generate_seeds(),
        docker::generate_seeds(),
        grpc::generate_seeds(),
        host_rules::generate_seeds(),
        host_state::generate_seeds(),
        kubernetes::generate_seeds(),
        managers::generate_seeds(),
        metrics::generate_seeds(),
        nftables::generate_seeds(),
        overview::generate_seeds(),
        policy::generate_seeds(),
        diagnostics::generate_seeds(),
    ];
    number_seeds(seeds.concat())
}

#[test]
fn encodings_match_checked_in_seeds() {
    CORPUS.assert_seeds_match(generate_seeds());
}

#[test]
#[ignore = "overwrites the seeds; run it after a deliberate format change"]
fn write_seeds() {
    CORPUS.write_seeds(generate_seeds());
}

#[test]
fn fuzz_targets_accept_their_valid_corpus_inputs() {
    CORPUS.assert_seeds_accepted(&TARGETS);
}

#[test]
fn no_target_panics_on_the_saved_inputs_of_any_target() {
    for (_, input) in CORPUS.saved_inputs() {
        run_all(&TARGETS, &input);
    }
}

#[test]
fn parsers_do_not_panic_on_truncated_or_mutated_input() {
    let mut rng = SplitMix64::new(1);
    for (seed_name, seed) in CORPUS.seeds() {
        let (_, target) = TARGETS
            .into_iter()
            .find(|(name, _)| seed_name.starts_with(name))
            .expect("the seed has a target");
        for input in truncations(&seed) {
            target(input);
        }
        // A stride of 7 still changes every byte.
        let flips = bit_flips(&seed, sized(7, 1));
        for input in flips.chain(mutations(&seed, MUTATIONS_PER_SEED, &mut rng)) {
            target(&input);
        }
    }
}

#[test]
fn parsers_do_not_panic_on_random_bytes() {
    let mut rng = SplitMix64::new(2);
    for len in 0..400 {
        let mut input = rng.bytes(len);
        run_all(&TARGETS, &input);
        // A valid DNS header with one question makes the DNS parser read the random bytes after it.
        if let Some(header) = input.get_mut(2..12) {
            header.copy_from_slice(&[1, 0, 0, 1, 0, 0, 0, 0, 0, 1]);
        }
        run_all(&TARGETS, &input);
    }
}

#[test]
fn api_rejects_truncated_bodies_and_unknown_fields() {
    for ((name, seed), (target, parses)) in api_seeds::SEEDS.into_iter().zip(api::TARGETS) {
        assert_eq!(name, target);
        assert!(parses(seed.as_bytes()), "{name}: {seed}");
        for len in 1..seed.len() {
            assert!(!parses(&seed.as_bytes()[..len]), "{len} bytes of {name}");
        }
        // An unknown field must be rejected, not ignored.
        let with_unknown_field = seed.replacen('{', r#"{"more":1,"#, 1);
        assert!(
            !parses(with_unknown_field.as_bytes()),
            "{name}: {with_unknown_field}"
        );
    }
}

#[test]
fn truncated_docker_calls_are_rejected() {
    for seed in docker::SEEDS {
        let body_start = seed.find('\n').unwrap() + 1;
        for len in body_start..seed.len() {
            let truncated = &seed.as_bytes()[..len];
            assert!(!docker::call(truncated), "{len} bytes of {seed}");
        }
    }
}

#[test]
fn parsers_reject_deeply_nested_input() {
    for open in ["[", r#"{"a":"#, r#"{"netns":"#, "a=[", "[a.", "a={a="] {
        let bytes = open.repeat(100_000);
        assert!(!api::any_request(bytes.as_bytes()));
        assert!(!config::config(bytes.as_bytes()));
        assert!(!docker::object(bytes.as_bytes()));
        assert!(!policy::file(bytes.as_bytes()));
        let policies = format!("policies:\n- spec: {bytes}");
        assert!(!cluster_file::file(policies.as_bytes()));
        let call = format!("/NetworkDriver.CreateNetwork\n{bytes}");
        assert!(!docker::call(call.as_bytes()));
    }
}

proptest! {
    #[test]
    fn arbitrary_field_values_round_trip_and_errors_hide_secrets(
        field in prop::sample::select(&["token", "key", "name", "network", "netns", "backup"][..]),
        value in any::<String>(),
        number in any::<i64>(),
    ) {
        for body in [
            serde_json::json!({ field: value }),
            serde_json::json!({ field: number }),
            serde_json::json!({ field: [&value] }),
            serde_json::json!({ field: { "name": &value } }),
            serde_json::json!({ "network": &value, "netns": { "name": &value }, field: &value }),
        ] {
            api::any_request(body.to_string().as_bytes());
        }
        let with_secret = serde_json::json!({ "token": [format!("S3CR3T{value}")], "managers": [] });
        let result = parse::<JoinRequest>(with_secret.to_string().as_bytes());
        prop_assert!(!result.unwrap_err().to_string().contains("S3CR3T"));
    }

    #[test]
    fn any_accept_header_selects_a_metrics_format(
        parts in prop::collection::vec(prop_oneof![
            Just(b"application/openmetrics-text".to_vec()),
            Just(b"text/plain;version=0.0.4".to_vec()),
            Just(b";q=".to_vec()),
            Just(b",".to_vec()),
            "[0-9.]{1,4}".prop_map(String::into_bytes),
            prop::collection::vec(any::<u8>(), 0..8),
        ], 0..12)
    ) {
        metrics::accept(&parts.concat());
    }
}
