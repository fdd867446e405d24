//! Tests that unknown DNS names get SERVFAIL only while another node's names may be missing.

use std::time::Duration;

use anyhow::{Result, ensure};
use hickory_proto::op::ResponseCode;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, query_dns, spec_with_containers},
    lab::eventually,
};

/// Allows for a loaded machine. The simulated clusters check the exact limit of 3 s.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

fn response_code(cluster: &Cluster, from: &str, name: &str) -> Result<ResponseCode> {
    let response = query_dns(cluster.lab.netns(from)?, name)?;
    Ok(response.metadata.response_code)
}

fn wait_for_code(
    cluster: &Cluster,
    from: &str,
    name: &str,
    expected: ResponseCode,
    timeout: Duration,
) -> Result<()> {
    eventually(timeout, || {
        let code = response_code(cluster, from, name)?;
        ensure!(code == expected, "{name} from {from}: {code}");
        Ok(())
    })
}

fn wait_for_nxdomain(cluster: &Cluster, from: &str) -> Result<()> {
    wait_for_code(
        cluster,
        from,
        "unknown",
        ResponseCode::NXDomain,
        CATCH_UP_TIMEOUT,
    )
}

#[test]
fn unknown_names_get_nxdomain_as_soon_as_the_other_nodes_records_have_arrived() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.create_network("blue", &["--subnet=10.0.9.0/24"])?;
    for container in ["a", "b"] {
        cluster.attach(container, "blue", &[])?;
        wait_for_nxdomain(&cluster, container)?;
    }
    wait_for_code(&cluster, "a", "b", ResponseCode::NoError, SETTLE_TIMEOUT)?;

    // The container `b` still runs, but no agent can report its name.
    cluster.agent_mut(2)?.kill()?;
    cluster.agent_mut(1)?.stop()?;
    cluster.agent_mut(1)?.start()?;
    wait_for_code(&cluster, "a", "a", ResponseCode::NoError, SETTLE_TIMEOUT)?;
    let code = response_code(&cluster, "a", "b")?;
    ensure!(code == ResponseCode::ServFail, "{code}");

    cluster.agent_mut(2)?.start()?;
    for (from, other) in [("a", "b"), ("b", "a")] {
        wait_for_nxdomain(&cluster, from)?;
        let code = response_code(&cluster, from, other)?;
        ensure!(code == ResponseCode::NoError, "{other}: {code}");
    }
    Ok(())
}
