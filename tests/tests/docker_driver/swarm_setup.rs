//! Tests swarms that are set up in an unusual order, or with the previous release.

use anyhow::{Context as _, Result, bail, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, previous_release, spec_with_containers},
    container_hosts::{DockerHosts, DockerRelease, use_stripped_binaries, wait_for_data_planes},
    lab::eventually,
    manual::Page,
};
use serde_json::{Value, json};

use super::{
    followed_swarm::world::Load,
    one_cluster_swarm::{SERVER, docker},
    run_container, two_hosts, wait_for_ping, wait_for_published_port,
};
use crate::{plain_managers::network_names, plain_manual::procedure};

const CREATE: &str = "service create -d --no-resolve-image --stop-signal=KILL --mode=global";

#[test]
#[ignore = "repeats tests of `docker_calls` and `tests/orchestrators`: run with --long"]
fn swarm_recovers_from_a_late_plugin_and_a_missing_manager() -> Result<()> {
    let (cluster, hosts) = two_hosts()?;
    // A running agent may share its port before Docker tries to create the ingress network.
    let set_paused = |paused| {
        [1, 2]
            .into_iter()
            .try_for_each(|it| cluster.agent(it)?.set_paused(paused))
    };
    set_paused(true)?;
    hosts.form_swarm(&cluster, &[2, 1])?;
    for node in [1, 2] {
        eventually(SETTLE_TIMEOUT, || {
            let has_failed = hosts
                .log_text(node)?
                .contains("Failed creating ingress network");
            ensure!(has_failed, "{}", hosts.log_tail(node)?);
            Ok(())
        })?;
    }
    set_paused(false)?;
    // Any change of a swarm node now repairs its network, so check both nodes first.
    for node in [1, 2] {
        cluster.wait_for_problem_text(node, "docker_swarm_ingress_down")?;
    }
    for node in [1, 2] {
        hosts.enable_swarm(&cluster, node)?;
    }
    docker(&hosts, 2, "node demote node-1", &[])?;
    cluster.wait_for_problem_text(2, "docker_swarm_unmanaged")?;
    docker(&hosts, 2, "node promote node-1", &[])?;
    // Docker creates its ingress network without a restart, and before any task needs it.
    cluster.wait_until_healthy()?;
    docker(&hosts, 2, "network create -d ovl:latest blue", &[])?;
    let service = [
        "--name=web",
        "--network=blue",
        "-p=8000:80",
        "box",
        "sh",
        "-c",
        SERVER,
    ];
    docker(&hosts, 2, CREATE, &service)?;
    wait_for_published_port(&cluster)?;

    // The plugin is recreated as after an upgrade. A task prevents that, but an `ovl` network does not.
    let create_plain = "network create -d ovl --subnet=10.0.99.0/24 plain";
    docker(&hosts, 1, create_plain, &[])?;
    hosts.wait_for_task(1, "web")?;
    let refusal = hosts.disable_swarm(&cluster, 1).err();
    let refusal = format!("{:#}", refusal.context("a plugin in use was removed")?);
    ensure!(refusal.contains("in network blue"), "{refusal}");
    docker(&hosts, 2, "service rm web", &[])?;
    for node in [1, 2] {
        eventually(SETTLE_TIMEOUT, || hosts.disable_swarm(&cluster, node))?;
        hosts.enable_swarm(&cluster, node)?;
    }
    docker(&hosts, 2, CREATE, &service)?;
    wait_for_published_port(&cluster)
}

#[test]
fn swarm_of_the_previous_release_is_upgraded_host_by_host() -> Result<()> {
    let old = previous_release().context("OVERLAY_PREVIOUS_BIN is not set")?;
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b", "c"]))?;
    use_stripped_binaries(&mut cluster)?;
    let mut hosts = DockerHosts::new(&mut cluster, &[DockerRelease::Newest])?;
    for node in [1, 2] {
        cluster.agent_mut(node)?.set_release(old.clone());
        hosts.start(node, &[])?;
    }
    hosts.form_swarm(&cluster, &[1, 2])?;
    cluster.form(1, &["--vxlan-port=4790"])?;
    wait_for_data_planes(&cluster)?;
    (1..=2).try_for_each(|node| hosts.enable_swarm(&cluster, node))?;

    let deploy = |name: &str, options: &[&str]| -> Result<()> {
        docker(&hosts, 1, "network create -d ovl:latest", &[name])?;
        let service = [
            &["--name", name, "--network", name],
            options,
            &["box", "sh", "-c", SERVER],
        ];
        docker(&hosts, 1, CREATE, &service.concat()).map(drop)
    };
    let check_names = |name: &str| -> Result<()> {
        for node in [1, 2] {
            let task = hosts.wait_for_task(node, name)?;
            wait_for_ping(&hosts, node, &task, name)?;
        }
        Ok(())
    };
    deploy("blue", &["-p=8000:80"])?;
    check_names("blue")?;
    let tasks = [
        hosts.wait_for_task(1, "blue")?,
        hosts.wait_for_task(2, "blue")?,
    ];
    let load = Load::start(&hosts, ("blue", "blue"), 1, 2)?;
    let new = cluster.agent(3)?.release().to_owned();
    cluster.agent_mut(1)?.restart_with_release(new.clone())?;
    deploy("green", &[])?;
    ["blue", "green"].into_iter().try_for_each(check_names)?;
    cluster.agent_mut(2)?.restart_with_release(new)?;
    adopt(&cluster)?;
    load.finish(&hosts)?;
    wait_for_published_port(&cluster)?;
    for (node, task) in (1..).zip(&tasks) {
        eventually(SETTLE_TIMEOUT, || {
            hosts.exec(node, task, &["wget", "-qO-", "blue"])
        })?;
    }
    eventually(SETTLE_TIMEOUT, || {
        hosts.remove_swarm_objects(1, "ovl:latest")?;
        let left = network_names(&cluster, 1)?;
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })?;

    // Docker starts on a host whose agent does not, and the overlay can be removed from it.
    cluster.create_network("red", &["--subnet=10.7.0.0/24"])?;
    hosts.wait_for_network(2, "red")?;
    run_container(&hosts, 2, "plain", &["--network=red"])?;
    cluster.agent_mut(2)?.stop()?;
    hosts.overlay_docker(&cluster, 2, "clean")?;
    ensure!(docker(&hosts, 2, "plugin ls -q", &[])?.is_empty());
    ensure!(!hosts.networks(2)?.contains(&"red".to_owned()));
    docker(&hosts, 1, "network rm red", &[])?;
    hosts.power_cycle(&mut cluster, 1)?;
    hosts.start(1, &[])?;
    let plugins = docker(&hosts, 1, "plugin ls --format={{.Name}}={{.Enabled}}", &[])?;
    ensure!(plugins == "ovl:latest=true", "{plugins}");
    Ok(())
}

#[test]
#[ignore = "repeats tests of `docker_calls`: run with --long"]
fn plugin_of_release_0_6_is_replaced_by_the_agent_or_removed_by_hand() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a"]))?;
    use_stripped_binaries(&mut cluster)?;
    let mut hosts = DockerHosts::new(&mut cluster, &[DockerRelease::Newest])?;
    hosts.start(1, &[])?;
    hosts.form_swarm(&cluster, &[1])?;
    cluster.form(1, &["--vxlan-port=4790"])?;
    hosts.enable_swarm(&cluster, 1)?;

    cluster.agent_mut(1)?.stop()?;
    hosts.stop(1)?;
    imitate_plugin_of_release_0_6(&hosts)?;
    hosts.start(1, &[])?;
    let [inspect] = procedure("../CHANGELOG.md", "Docker plugin after an upgrade", &[])?;
    let source = inspect.execute(&cluster, Some(&hosts))?;
    ensure!(source.trim() == "/run/overlay/docker", "{source}");
    cluster.agent_mut(1)?.start()?;
    // Docker compresses and hashes the agent's binary, which is large in a debug build.
    eventually(SETTLE_TIMEOUT * 4, || {
        let plugin = hosts.api(1, "GET", "/plugins/ovl/json", None)?;
        let source = &plugin["Settings"]["Mounts"][0]["Source"];
        ensure!(
            source == "/run/docker/plugins" && plugin["Enabled"] == true,
            "{plugin}"
        );
        Ok(())
    })?;
    inspect.check(&inspect.execute(&cluster, Some(&hosts))?)?;

    // The host reboots without an agent, so the directory that the plugin mounts is missing.
    hosts.power_cycle(&mut cluster, 1)?;
    imitate_plugin_of_release_0_6(&hosts)?;
    ensure!(hosts.start(1, &[]).is_err(), "Docker needs no repair");
    ensure!(
        hosts.log_text(1)?.contains("panic: "),
        "{}",
        hosts.log_tail(1)?
    );
    let [create, start, remove] = procedure(
        "../CHANGELOG.md",
        "Docker plugin after an uninstallation",
        &[],
    )?;
    hosts.shell(1, &create.line)?;
    ensure!(start.line == "systemctl start docker");
    hosts.start(1, &[])?;
    remove.check(&remove.execute(&cluster, Some(&hosts))?)?;

    hosts.power_cycle(&mut cluster, 1)?;
    hosts.start(1, &[])?;
    run_container(&hosts, 1, "plain", &[])
}

/// Makes the plugin of node 1 mount the agent's directory. Docker must be stopped.
fn imitate_plugin_of_release_0_6(hosts: &DockerHosts) -> Result<()> {
    let edit = r#"s|"Source":"/run/docker/plugins"|"Source":"/run/overlay/docker"|g"#;
    let line = format!("sed -i '{edit}' /var/lib/docker/plugins/*/config.json");
    hosts.shell(1, &line).map(drop)
}

/// Makes the cluster follow the swarm, from a worker of the cluster. Node 3 runs no Docker daemon.
fn adopt(cluster: &Cluster) -> Result<()> {
    let id = cluster.status(1)?["cluster"].clone();
    let mut page = Page::read("swarm.md").ignoring_numbers();
    page.replace("node-1# overlay init", "node-2# overlay init")?;
    let [init, leave] = &page.steps("A cluster that was set up by hand")?[..] else {
        bail!("the adoption has other commands");
    };
    init.check(&init.execute(cluster, None)?)?;
    ensure!(cluster.status(2)?["cluster"] == id);
    eventually(SETTLE_TIMEOUT, || {
        let result: Value = serde_json::from_str(&cluster.agent(2)?.get_ok("/v1/orchestrator")?)?;
        let is_linked = result["members"] == json!(["node-1", "node-2"]);
        ensure!(
            is_linked && result["outside"] == json!(["node-3"]),
            "{result}"
        );
        Ok(())
    })?;
    cluster.wait_for_voters(1, 2)?;
    cluster.check_healthy(3)?;
    // The rest of the test stops node 2, and needs a quorum without it.
    leave.check(&leave.execute(cluster, None)?)?;
    cluster.overlay(1, &["node", "demote", "node-2"]).map(drop)
}
