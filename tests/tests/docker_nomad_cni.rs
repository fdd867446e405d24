//! Tests real Nomad with the CNI plugin. Nomad runs on node 1, and the endpoint `b` is on node 2.

use std::{fs::File, io::Write as _, net::Ipv4Addr};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, resolve},
    container_hosts::{DockerHosts, DockerRelease, Nomad, wait_for_data_planes},
    lab::eventually,
};
use serde_json::Value;

use crate::{plain_chained_cni::start_dns_server, plain_gateways::cluster};

/// The router between the nodes, which also is their DNS server.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(198, 18, 1, 254);

/// Docker creates the network namespace of the group `web`, and Nomad creates that of `raw`.
const JOB: &str = r#"
job "shop" {
  group "web" {
    network {
      mode = "cni/blue"
      port "http" {
        static = 8080
        to = 80
      }
    }
    task "main" {
      driver = "docker"
      kill_timeout = "1s"
      config {
        image = "box:1"
        command = "sh"
        args = ["-c", "mkdir /w; echo served >/w/index.html; exec httpd -f -h /w"]
      }
    }
  }
  group "raw" {
    network {
      mode = "cni/blue"
    }
    task "main" {
      driver = "raw_exec"
      config {
        command = "/bin/busybox"
        args = ["sleep", "999"]
      }
    }
  }
}
"#;

/// This job starts after the restarts, because a client that restarts together with its server fails
/// to register its services again, and replaces their allocations.
const SERVICE_JOB: &str = r#"
job "listed" {
  group "listed" {
    network {
      mode = "cni/blue"
    }
    service {
      name = "web"
      provider = "nomad"
      port = 80
      address_mode = "alloc"
    }
    task "main" {
      driver = "raw_exec"
      config {
        command = "/bin/busybox"
        args = ["sleep", "999"]
      }
    }
  }
}
"#;

/// Runs BusyBox in the task of `group` until the output contains `expected`.
fn wait_for_output(nomad: &Nomad<'_>, group: &str, line: &str, expected: &str) -> Result<()> {
    let exec = format!("alloc exec -i=false -t=false -job -group={group} shop /bin/busybox {line}");
    eventually(SETTLE_TIMEOUT, || {
        let output = nomad.run(&exec)?;
        ensure!(output.contains(expected), "{output}");
        Ok(())
    })
    .with_context(|| format!("`{line}` in the group {group}"))
}

fn check_tasks(hosts: &DockerHosts, nomad: &Nomad<'_>) -> Result<()> {
    // Nomad writes the plugin's DNS server to `resolv.conf`, except for the driver `raw_exec`.
    for (group, server) in [("web", ""), ("raw", "127.0.0.11")] {
        let look_up = |name: &str| format!("nslookup -type=a {name} {server}");
        wait_for_output(nomad, group, &look_up("b"), "10.0.9.3")?;
        let outside = OUTSIDE.to_string();
        wait_for_output(nomad, group, &look_up("outside.example"), &outside)?;
        let through_egress = format!("nslookup -type=a outside.example {OUTSIDE}");
        wait_for_output(nomad, group, &through_egress, "Name:")?;
    }
    let published = "wget -qO- http://198.18.1.1:8080/";
    eventually(SETTLE_TIMEOUT, || hosts.shell(2, published)).map(drop)
}

/// Checks that a service has the overlay address to which its allocation's name resolves.
fn check_service(cluster: &Cluster, nomad: &Nomad<'_>) -> Result<()> {
    let services: Value = serde_json::from_str(&nomad.run("service info -json web")?)?;
    let text = |field: &str| services[0][field].as_str().context("no service");
    let (address, allocation) = (text("Address")?, text("AllocID")?);
    let b = cluster.lab.netns("b")?;
    let found = resolve(b, &format!("{allocation:.12}."))?;
    ensure!(found == [address.parse::<Ipv4Addr>()?], "{found:?}");
    b.run("ping", &format!("-c1 -W5 {address}")).map(drop)
}

#[test]
#[ignore = "runs Nomad: run with --long"]
fn tasks_get_addresses_names_ports_and_egress_across_restarts() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    wait_for_data_planes(&cluster)?;
    let config = cluster.agent(1)?.config_path();
    let mut config = File::options().append(true).open(config)?;
    writeln!(config, "[dns]\nupstream = [\"{OUTSIDE}\"]")?;
    let mut hosts = DockerHosts::new(&mut cluster, &[DockerRelease::Newest])?;
    cluster.attach("b", "blue", &["--ip=10.0.9.3"])?;
    hosts.install_plugin(&cluster, 1, &["blue"])?;
    hosts.start(1, &[])?;

    let nomad = hosts.start_nomad(1)?;
    nomad.submit(JOB)?;
    let router = &cluster.lab.underlay.netns;
    start_dns_server(router, &OUTSIDE.to_string(), OUTSIDE, 64)?;
    check_tasks(&hosts, &nomad).with_context(|| hosts.log_tail(1).unwrap_or_default())?;
    let endpoints = cluster.endpoint_names(1)?;

    nomad.stop()?;
    cluster.agent_mut(1)?.stop()?;
    cluster.agent_mut(1)?.start()?;
    let nomad = hosts.start_nomad(1)?;
    check_tasks(&hosts, &nomad).context("after the restarts")?;
    let restored = cluster.endpoint_names(1)?;
    ensure!(restored == endpoints, "{endpoints:?} became {restored:?}");
    nomad.submit(SERVICE_JOB)?;
    eventually(SETTLE_TIMEOUT, || check_service(&cluster, &nomad))?;
    cluster.wait_until_healthy()?;

    for job in ["shop", "listed"] {
        nomad.run(&format!("job stop -detach {job}"))?;
    }
    cluster.wait_for_endpoints(1, &["host-node-1"])
}
