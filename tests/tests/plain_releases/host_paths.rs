//! Checks that an upgrade keeps the audit mode of the host paths, which a cluster has if it was
//! created before release 0.6.

use anyhow::{Result, ensure};
use hickory_proto::op::ResponseCode;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, query_dns},
    lab::{command::BackgroundProcess, eventually},
};

use crate::plain_policies::{
    fixture::{apply, manifest},
    mock_dns::{MockDns, forward_to_mock},
    probes,
};

/// The problem that an upgraded node reports until the host paths are enforced.
pub const AUDIT_PROBLEM: &str = "policy_host_paths_audited";
/// The node that has the containers `jailed` and `neighbour`.
const NODE: u32 = 3;
const OWN_NODE: &str = "10.0.9.1:9";
const NEIGHBOUR: &str = "10.0.9.21:9";

const NO_EGRESS: &str = "
  podSelector:
    matchLabels: {app: jailed}
  policyTypes: [Egress]";

/// Isolates the container `jailed` before the upgrade. Returns the upstream DNS server.
pub fn isolate(cluster: &mut Cluster) -> Result<MockDns> {
    let upstream = MockDns::start(&cluster.lab.node(NODE)?.netns)?;
    forward_to_mock(cluster.agent(NODE)?)?;
    cluster.overlay(1, &["policy", "mode", "audit", "--host-paths"])?;
    cluster.create_network("jail", &["--opt=gateway", "--subnet=10.0.9.0/24"])?;
    cluster.attach("neighbour", "jail", &["--ip=10.0.9.21"])?;
    cluster.attach("jailed", "jail", &["--label=app=jailed"])?;
    probes::wait_for(&[(cluster.lab.netns("jailed")?, NEIGHBOUR, true)])?;
    apply(
        cluster,
        1,
        &manifest("jail", NO_EGRESS),
        &["--network=jail"],
    )?;
    wait_for_verdict(cluster, true)?;
    Ok(upstream)
}

/// Waits until both host paths are open or closed. The policy always denies the neighbour.
pub fn wait_for_verdict(cluster: &Cluster, is_open: bool) -> Result<()> {
    let jailed = cluster.lab.netns("jailed")?;
    probes::wait_for(&[(jailed, OWN_NODE, is_open), (jailed, NEIGHBOUR, false)])?;
    let expected = match is_open {
        true => ResponseCode::NoError,
        false => ResponseCode::Refused,
    };
    eventually(SETTLE_TIMEOUT, || {
        let code = query_dns(jailed, "outside.test.")?.metadata.response_code;
        ensure!(code == expected, "an external name got {code}");
        Ok(())
    })
}

/// Checks the reports of the upgraded cluster, and then follows the advice of `overlay status`.
pub fn check_audit_and_enforce(cluster: &Cluster, upstream: &MockDns) -> Result<()> {
    wait_for_verdict(cluster, true)?;
    let jailed = cluster.lab.netns("jailed")?;
    let monitor = BackgroundProcess::spawn(&mut cluster.command(1, &["flows", "--follow"])?)?;
    eventually(SETTLE_TIMEOUT, || {
        probes::check(&[(jailed, OWN_NODE, true)])?;
        let flows = cluster.overlay(1, &["flows", "-d0s", "--filter", "denial=audit"])?;
        let verdict = "would be denied by egress policy default/jail";
        ensure!(flows.contains(verdict), "{flows}");
        let log = cluster.agent(NODE)?.log_text();
        let is_logged = log.contains("audit mode allowed a DNS query");
        ensure!(is_logged, "no audited query was logged");
        Ok(())
    })?;
    drop(monitor);

    let enforce = "policy mode enforce --host-paths";
    let problems = cluster.status(1)?["problems"].to_string();
    ensure!(
        problems.contains(AUDIT_PROBLEM) && problems.contains(enforce),
        "{problems}"
    );
    cluster.overlay(1, &Vec::from_iter(enforce.split(' ')))?;
    wait_for_verdict(cluster, false)?;
    query_dns(jailed, "secret.test.")?;
    ensure!(
        upstream.count("secret") == 0,
        "a refused query was forwarded"
    );
    cluster.wait_until_healthy()
}
