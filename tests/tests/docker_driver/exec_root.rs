//! Tests Docker daemons whose mounts of network namespaces the agent cannot see.

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    container_hosts::{DockerHosts, DockerRelease, wait_for_data_planes},
    lab::{command, eventually},
};

use super::{create_network, run_container, wait_for_ping};

/// The host shares the files in this directory with the daemon, but not the mounts.
const PRIVATE_MOUNTS: &str = "mkdir /run/snap.docker && mount -n -t tmpfs snap /run/snap.docker && \
                              mount -n --make-private /run/snap.docker";
const SNAP: [&str; 2] = ["--exec-root=/run/snap.docker", "--live-restore"];

#[test]
fn names_and_routing_rules_work_with_a_hidden_exec_root() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    let releases = [DockerRelease::Debian12, DockerRelease::Newest];
    let mut hosts = DockerHosts::new(&mut cluster, &releases)?;
    cluster.form(1, &[])?;
    // Only the daemon has this directory.
    hosts.start(1, &["--exec-root=/opt/docker"])?;
    let mut shell = hosts.command(2, "sh")?;
    command::capture(shell.args(["-c", PRIVATE_MOUNTS]), SETTLE_TIMEOUT)?;
    hosts.start(2, &SNAP)?;
    wait_for_data_planes(&cluster)?;
    create_network(&hosts, &["--subnet=10.0.9.0/24"], "blue")?;
    run_container(&hosts, 1, "web", &["--network=blue"])?;
    run_container(
        &hosts,
        2,
        "store",
        &["--network=blue", "--network-alias=db"],
    )?;
    let check = |cluster: &Cluster, hosts: &DockerHosts| -> Result<()> {
        for (node, from, to) in [(1, "web", "db"), (2, "store", "web")] {
            wait_for_ping(hosts, node, from, to)?;
            // Docker's own DNS server answers for the container's name.
            wait_for_ping(hosts, node, from, from)?;
            let rules = hosts.exec(node, from, &["ip", "rule"])?;
            ensure!(rules.contains("10.0.9.0/24"), "{rules}");
            eventually(SETTLE_TIMEOUT, || cluster.check_healthy(node))?;
        }
        Ok(())
    };
    check(&cluster, &hosts)?;

    // The agent finds the namespace again while the daemon is down.
    hosts.stop(2)?;
    cluster.agent_mut(2)?.kill()?;
    cluster.agent_mut(2)?.start()?;
    hosts.start(2, &SNAP)?;
    check(&cluster, &hosts)
}
