//! Tests the replacement and removal of the managed plugin, and a swarm that starts without it.

use anyhow::{Result, ensure};
use overlay_tests::{cluster::SETTLE_TIMEOUT, lab::eventually};
use serde_json::json;

use super::{Host, objects};

fn wait_for_log(host: &Host, text: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let log = host.cluster.agent(1)?.log_text();
        ensure!(log.contains(text), "{log}");
        Ok(())
    })
}

#[test]
fn outdated_plugin_is_replaced_only_after_a_candidate_has_started() -> Result<()> {
    let mut host = Host::new()?;
    host.add([("plugins", objects::plugin("/run/overlay/docker"))], false);
    host.docker.state().is_disk_full = true;
    host.cluster.agent_mut(1)?.start()?;
    wait_for_log(&host, "the disk is full")?;
    let changes = host.docker.state().changes.clone();
    ensure!(changes.is_empty(), "{changes:?}");

    host.cluster.agent_mut(1)?.stop()?;
    host.docker.state().is_disk_full = false;
    host.cluster.agent_mut(1)?.start()?;
    wait_for_log(&host, "replaced the Docker plugin")?;
    let changes = host.docker.state().changes.clone();
    let expected = [
        "CREATE plugins ovl-candidate:latest",
        "POST plugins ovl-candidate:latest",
        "DELETE plugins ovl-candidate:latest",
        "DELETE plugins ovl:latest",
        "CREATE plugins ovl:latest",
        "POST plugins ovl:latest",
    ];
    ensure!(changes == expected, "{changes:?}");
    Ok(())
}

#[test]
fn only_a_container_of_the_plugin_prevents_its_removal() -> Result<()> {
    let host = Host::new()?;
    let network = |name: &str, driver: &str| {
        let containers = json!({"k1": {"Name": "web", "EndpointID": "e1"}});
        json!({"Id": format!("{name}0"), "Name": name, "Driver": driver, "Containers": containers})
    };
    let networks = [network("plain", "ovl"), network("blue", "ovl:latest")];
    host.add([("plugins", objects::plugin("/run/docker/plugins"))], false);
    host.add(networks.map(|it| ("networks", it)), true);
    let engine = format!("--engine={}/run/docker.sock", host.root.display());
    let disable = ["docker", "disable-swarm", &engine];
    let (_, text) = host.cluster.expect_failure(1, &disable)?;
    ensure!(text.contains("in network blue"), "{text}");

    host.docker.state().objects.pop();
    host.cluster.overlay(1, &disable)?;
    let changes = host.docker.state().changes.clone();
    ensure!(changes == ["DELETE plugins ovl:latest"], "{changes:?}");
    host.check_no_harm()
}

#[test]
fn ingress_network_that_found_the_port_in_use_is_reported_until_it_exists() -> Result<()> {
    let mut host = Host::new()?;
    host.docker.state().is_outside_swarm = true;
    host.cluster.form(1, &[])?;
    let options = ["--subnet=10.0.7.0/24"];
    host.cluster
        .create_connected_network("red", &options, &["a"])?;
    host.docker.state().is_outside_swarm = false;
    host.add([("nodes", objects::node(super::OWN_NODE, "manager"))], true);
    host.cluster
        .wait_for_problem_text(1, "docker_swarm_ingress_down")?;

    let containers = json!({"ingress-sbox": {"Name": "ingress-endpoint", "EndpointID": "e1"}});
    let ingress = json!({"Id": "n1", "Name": "ingress", "Ingress": true, "Containers": containers});
    host.add([("networks", ingress)], true);
    host.cluster.wait_until_healthy()
}
