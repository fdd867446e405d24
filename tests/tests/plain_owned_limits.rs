//! Tests the limits on the subnets that a worker may own.

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT},
    ensure_invariant,
    lab::{Netns, WIRE, eventually, traffic::wait_for_source},
};

use crate::plain_gateways::{attach_both, cluster, datagram_arrives, namespaces};

const LAN: &str = "10.30.0.0/24";

/// Waits until node 1 routes [`LAN`] to its owner, or reports why it does not.
fn wait_for_route(cluster: &Cluster, refusal: Option<&str>) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let routes = cluster.lab.netns("a")?.ip("route")?;
        let problems = cluster.status(1)?["problems"].to_string();
        ensure!(routes.contains(LAN) == refusal.is_none(), "{routes}");
        ensure!(refusal.is_none_or(|it| problems.contains(it)), "{problems}");
        Ok(())
    })
}

fn host(cluster: &Cluster, node: u32) -> Result<&Netns> {
    Ok(&cluster.lab.node(node)?.netns)
}

#[test]
fn worker_owns_only_allowed_subnets_that_no_other_member_reaches() -> Result<()> {
    let mut cluster = cluster(&["--opt=egress"])?;
    host(&cluster, 2)?.ip(&format!("address add 10.30.0.2/24 dev {WIRE}"))?;
    attach_both(&mut cluster, &[])?;
    cluster.overlay(1, &["node", "allow-owns", "--any"])?;
    for subnet in [
        "198.18.1.128/25",
        "198.18.0.0/16",
        "2001:db8:0:1:8000::/65",
        "198.18.2.254/32",
    ] {
        let owns = format!("--owns={subnet}");
        cluster.expect_attach_failure("d", "blue", &[&owns], "reaches directly")?;
    }

    let owns = format!("--owns={LAN}");
    cluster.expect_failure(2, &["node", "allow-owns", "--any"])?;
    for allowed in ["--none", "10.30.0.0/25"] {
        cluster.overlay(1, &["node", "allow-owns", allowed])?;
        cluster.expect_attach_failure("d", "blue", &[&owns], "do not allow workers")?;
    }
    // The restriction does not apply to a manager.
    cluster.attach("c", "blue", &["--owns=10.40.0.0/24"])?;
    cluster.overlay(1, &["node", "allow-owns", "10.30.0.0/16"])?;
    ensure!(
        cluster
            .overlay(1, &["node", "allow-owns"])?
            .contains("10.30.0.0/16")
    );
    cluster.attach("d", "blue", &[&owns])?;
    let ([a, ..], d) = (namespaces(&cluster)?, cluster.lab.netns("d")?);
    d.ip("address add 10.30.0.7/32 dev lo")?;
    wait_for_source(a, "10.30.0.7:80", d, "10.0.9.2")?;

    // Later limits apply to an existing grant without the help of its holder.
    cluster.agent_mut(2)?.kill()?;
    cluster.overlay(1, &["node", "allow-owns", "--none"])?;
    wait_for_route(&cluster, Some("do not allow workers"))?;
    cluster.overlay(1, &["node", "allow-owns", "--any"])?;
    wait_for_route(&cluster, None)?;
    host(&cluster, 1)?.ip(&format!("route add {LAN} dev {WIRE}"))?;
    wait_for_route(&cluster, Some("node-1 reaches directly"))?;
    let [a, .., outside] = namespaces(&cluster)?;
    outside.ip("address add 10.30.0.7/32 dev lo")?;
    for receiver in [outside, cluster.lab.netns("d")?] {
        ensure_invariant!(
            !datagram_arrives(a, "10.0.9.2", receiver, "10.30.0.7")?,
            "traffic for a refused subnet reached {}",
            receiver.name()
        );
    }
    cluster.overlay(1, &["node", "rm", "--force", "--yes", "node-2"])?;
    wait_for_source(a, "10.30.0.7:80", outside, "198.18.1.1")
}
