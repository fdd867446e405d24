//! Debian's podman, containerd and Docker in one network, on two hosts.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    container_hosts::{DockerHosts, DockerRelease},
    lab::eventually,
};
use serde_json::{Value, json};

use crate::plain_gateways::cluster;

const SERVE: &str = "sh -c 'mkdir /w; echo served >/w/index.html; exec httpd -f -h /w'";
/// It has no route into a network.
const WORLD: &str = "198.18.1.254";

/// Waits until a command that ends with `wget` gets the page.
fn fetches(engines: &DockerHosts, node: u32, inside: &str, server: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT / 3, || {
        let said = engines.shell(node, &format!("{inside} wget -qO- http://{server}/"))?;
        ensure!(said == "served", "{said}");
        Ok(())
    })
}

fn hosts() -> Result<(Cluster, DockerHosts)> {
    let mut cluster = cluster(&["--opt=egress"])?;
    let engines = DockerHosts::new(
        &mut cluster,
        &[DockerRelease::Debian12, DockerRelease::Newest],
    )?;
    Ok((cluster, engines))
}

#[test]
fn containers_of_podman_have_address_name_ports_and_the_way_out() -> Result<()> {
    let (mut cluster, engines) = hosts()?;
    for node in [1, 2] {
        engines.install_plugin(&cluster, node, &["blue"])?;
        println!(
            "{}",
            engines.shell(
                node,
                "podman info -f '{{.Version.Version}} {{.Host.NetworkBackend}}'"
            )?
        );
        engines.shell(node, &format!("podman run -d --name web{node} --network blue --network-alias shop{node} --ip 10.0.9.{node}0 -p 8080:80 box {SERVE}"))?;
    }
    cluster.agent_mut(1)?.stop()?;
    cluster.agent_mut(1)?.start()?;
    for (node, other) in [(1, 2), (2, 1)] {
        let inside = format!("podman exec web{node}");
        for server in [
            format!("10.0.9.{other}0"),
            format!("web{other}"),
            format!("shop{other}"),
            format!("198.18.{other}.1:8080"),
        ] {
            fetches(&engines, node, &inside, &server)?;
        }
        fetches(&engines, node, "", "127.0.0.1:8080")?;
    }
    engines.shell(2, "podman network create -d ovl -o network=blue other")?;
    fetches(&engines, 2, "podman run --rm --network other box", "web1")?;

    let list = json!({"cniVersion": "1.0.0", "name": "chained", "plugins": [
        {"type": "ovl", "network": "blue"},
        {"type": "tuning", "sysctl": {"net.core.somaxconn": "77"}},
        {"type": "portmap", "capabilities": {"portMappings": true}},
    ]});
    fs::write(engines.path(1, "/run/chained.conflist")?, list.to_string())?;
    engines.shell(1, &format!("cp /run/chained.conflist /etc/cni/net.d; podman run -d --name chained --network chained -p 8090:80 box {SERVE}"))?;
    ensure!(engines.shell(1, "podman exec chained cat /proc/sys/net/core/somaxconn")? == "77");
    fetches(&engines, 2, "", "198.18.1.1:8090")?;
    for node in [1, 2] {
        engines.shell(node, "podman rm -af -t0")?;
        ensure!(cluster.endpoint_names(node)? == [format!("host-node-{node}")]);
    }
    Ok(())
}

#[test]
fn pods_and_containers_of_docker_share_a_host_and_its_gateway() -> Result<()> {
    let (cluster, mut engines) = hosts()?;
    engines.install_plugin(&cluster, 1, &["blue"])?;
    for node in [1, 2] {
        engines.start(node, &[])?;
        eventually(SETTLE_TIMEOUT, || {
            engines.docker(node, &["network", "inspect", "blue"])
        })?;
        engines.shell(
            node,
            &format!("docker run -d --name db{node} --network blue box"),
        )?;
        eventually(SETTLE_TIMEOUT, || {
            engines.shell(node, &format!("docker exec db{node} ping -c1 -W1 {WORLD}"))
        })?;
        let links = engines.shell(node, &format!("docker exec db{node} ip link"))?;
        ensure!(!links.contains("eth1"), "{links}");
        engines.shell(
            node,
            &format!("docker run -d --network blue -p 8090:80 box {SERVE}"),
        )?;
        fetches(&engines, 3 - node, "", &format!("198.18.{node}.1:8090"))?;
    }
    let pods = engines.start_cri_runtime(1)?;
    let pod = pods.start("shop", "web", 8080)?;
    let endpoint: Value =
        serde_json::from_str(&cluster.agent(1)?.get_ok("/v1/endpoints/blue/web")?)?;
    ensure!(
        pods.status(&pod)?
            .contains(endpoint["addresses"][0].as_str().context("no address")?)
    );
    let inside = format!("nsenter -n{} busybox", endpoint["netns"]["path"]);
    engines.shell(
        1,
        &format!("echo served >/tmp/index.html; {inside} httpd -h /tmp; {inside} ping -c1 {WORLD}"),
    )?;
    fetches(&engines, 1, "docker exec db1", "web")?;
    fetches(&engines, 2, "docker exec db2", "web")?;
    fetches(&engines, 2, "", "198.18.1.1:8080")?;
    let refused = pods
        .start("other", "web", 8080)
        .err()
        .context("a port twice")?;
    ensure!(refused.to_string().contains("of endpoint web"), "{refused}");
    pods.stop(&pod)?;
    ensure!(
        !cluster
            .endpoint_names(1)?
            .iter()
            .any(|name| name.starts_with("web"))
    );
    Ok(())
}
