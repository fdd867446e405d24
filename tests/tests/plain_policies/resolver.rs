//! Checks that the agent's resolver forwards no query of a container without egress.

use std::fs;

use anyhow::{Result, ensure};
use hickory_proto::op::ResponseCode;
use overlay_tests::{
    cluster::{SETTLE_TIMEOUT, query_dns, resolve},
    lab::eventually,
};

use super::{
    fixture::{DB, PolicyFixture},
    mock_dns::{MockDns, forward_to_mock},
    probes,
};

const NO_EGRESS: &str = "
  podSelector:
    matchLabels: {app: guest}
  policyTypes: [Egress]";

/// Runs the checks while node 2 forwards its queries to a mock DNS server.
pub fn check_forwarding(fixture: &PolicyFixture) -> Result<()> {
    let _upstream = MockDns::start(fixture.host(2)?)?;
    let agent = fixture.cluster.agent(2)?;
    let original = forward_to_mock(agent)?;
    let result = check_queries(fixture);
    fs::write(agent.config_path(), original)?;
    agent.reload()?;
    result
}

fn check_queries(fixture: &PolicyFixture) -> Result<()> {
    let (guest, web) = (fixture.netns("guest")?, fixture.netns("web")?);
    let wait_for = |container: &str, expected: ResponseCode| {
        eventually(SETTLE_TIMEOUT, || {
            let response = query_dns(fixture.netns(container)?, "outside.test.")?;
            let code = response.metadata.response_code;
            ensure!(code == expected, "{container} got {code}");
            Ok(())
        })
    };
    fixture.apply("guests", NO_EGRESS)?;
    probes::wait_for(&[(web, DB, true), (guest, DB, false)])?;
    wait_for("guest", ResponseCode::Refused)?;
    wait_for("web", ResponseCode::NoError)?;
    ensure!(!resolve(guest, "db")?.is_empty(), "db does not resolve");
    eventually(SETTLE_TIMEOUT, || {
        let log = fixture.cluster.agent(2)?.log_text();
        ensure!(log.contains("refused a DNS query"), "no denial was logged");
        Ok(())
    })?;

    fixture.run("policy mode audit --network blue")?;
    wait_for("guest", ResponseCode::NoError)?;
    fixture.run("policy mode --unset --network blue")?;
    wait_for("guest", ResponseCode::Refused)?;

    let external = "\n  egress: [{to: [{ipBlock: {cidr: 198.18.1.254/32}}]}]";
    fixture.apply("guests", &format!("{NO_EGRESS}{external}"))?;
    wait_for("guest", ResponseCode::NoError)?;
    fixture.run("policy rm guests").map(drop)
}
