//! Tests of the translation of requests into edits.

use overlay_api::network_change::{Egress, NetworkChangeRequest};
use overlay_cluster::{
    names::Labels,
    network::{
        connectivity::ConnectivityOptions, egress_default::EgressSetting, networks::ClusterNetwork,
        origin::SWARM_LABEL,
    },
    testing::{self, BLUE},
};
use serde_json::{Value, json};

use super::{edit::notes, to_edit};

fn network(labels: &[(&str, &str)]) -> ClusterNetwork {
    let labels = labels.iter().map(|(k, v)| (k.to_string(), v.to_string()));
    ClusterNetwork {
        labels: Labels::new(labels.collect()).unwrap(),
        ..testing::network(BLUE, false)
    }
}

fn edited(network: &ClusterNetwork, request: Value) -> Result<ClusterNetwork, String> {
    let request: NetworkChangeRequest = serde_json::from_value(request).unwrap();
    let edit = to_edit(network, &request).map_err(|it| it.message)?;
    let edited = edit.apply(network).unwrap();
    assert!(to_edit(&edited, &request).unwrap().is_empty());
    Ok(edited)
}

#[test]
fn egress_turns_gateways_on_except_in_a_swarm() {
    let options = |network: &ClusterNetwork, request| {
        let options = ConnectivityOptions::from_labels(&edited(network, request).unwrap().labels);
        (Egress::from(options.egress), options.gateway)
    };
    let (plain, swarm) = (network(&[]), network(&[(SWARM_LABEL, "true")]));
    assert_eq!(options(&plain, json!({"egress": "on"})), (Egress::On, true));
    assert_eq!(
        options(&swarm, json!({"egress": "on"})),
        (Egress::On, false)
    );
    let open = edited(&plain, json!({"egress": "on"})).unwrap();
    assert_eq!(
        options(&open, json!({"egress": "off"})),
        (Egress::Off, true)
    );
    let reset = json!({"egress": "default", "gateway": false});
    assert_eq!(edited(&open, reset).unwrap(), plain);
}

#[test]
fn impossible_changes_are_refused() {
    let encrypted = testing::network(BLUE, true);
    let internal = network(&[("overlay.internal", "true")]);
    let swarm = network(&[(SWARM_LABEL, "true")]);
    for (network, request, expected) in [
        (&encrypted, json!({"encrypted": false}), "never"),
        (&internal, json!({"egress": "on"}), "internal"),
        (&swarm, json!({"gateway": true}), "Swarm"),
        (&swarm, json!({"labels_remove": [SWARM_LABEL]}), "manages"),
        (
            &swarm,
            json!({"labels_add": {"overlay.dns": "false"}}),
            "manages",
        ),
        (&swarm, json!({"mtu": 20}), "MTU"),
    ] {
        let error = edited(network, request).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn docker_containers_keep_their_egress_when_their_network_is_encrypted() {
    let (old, setting) = (network(&[(SWARM_LABEL, "true")]), EgressSetting::default());
    let new = edited(&old, json!({"encrypted": true})).unwrap();
    assert!(new.encrypted && setting.allows(&new));
    assert!(!setting.allows(&testing::network(BLUE, true)));
    let text = notes(&old, &new, setting).concat();
    assert!(text.contains("Docker's copy") && text.contains("keep their egress"));
    let closed = edited(&new, json!({"egress": "off"})).unwrap();
    assert!(notes(&new, &closed, setting).concat().contains("restarts"));
}

#[test]
fn turning_egress_on_mentions_docker_only_for_its_own_networks() {
    let text = |old: &ClusterNetwork, egress: &str| {
        let new = edited(old, json!({"egress": egress})).unwrap();
        notes(old, &new, EgressSetting::default()).concat()
    };
    assert_eq!(text(&network(&[]), "on"), "");
    assert_eq!(text(&testing::network(BLUE, true), "on"), "");
    let compose = network(&[("com.docker.compose.project", "shop")]);
    assert!(text(&compose, "on").contains("restarts"));
    assert!(text(&network(&[]), "off").contains("restarts"));
}
