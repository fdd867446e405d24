//! Checks that the agent's resolver forwards no query of a container without egress.

use std::{
    fs,
    net::UdpSocket,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use hickory_proto::op::ResponseCode;
use overlay_tests::{
    cluster::{SETTLE_TIMEOUT, query_dns, resolve},
    lab::eventually,
};

use super::{
    fixture::{DB, PolicyFixture},
    probes,
};

const NO_EGRESS: &str = "
  podSelector:
    matchLabels: {app: guest}
  policyTypes: [Egress]";

/// Runs the checks while node 2 forwards its queries to a mock DNS server.
pub fn check_forwarding(fixture: &PolicyFixture) -> Result<()> {
    let upstream = fixture
        .host(2)?
        .enter(|| UdpSocket::bind("127.0.0.1:0"))??;
    upstream.set_read_timeout(Some(Duration::from_millis(50)))?;
    let (agent, address) = (fixture.cluster.agent(2)?, upstream.local_addr()?);
    let original = fs::read_to_string(agent.config_path())?;
    let config = format!("{original}\n[dns]\nupstream = [\"{address}\"]\n");
    fs::write(agent.config_path(), config)?;
    agent.reload()?;
    let is_done = AtomicBool::new(false);
    let result = thread::scope(|scope| {
        scope.spawn(|| respond_without_records(&upstream, &is_done));
        let result = check_queries(fixture);
        is_done.store(true, Ordering::Relaxed);
        result
    });
    fs::write(agent.config_path(), original)?;
    agent.reload()?;
    result
}

fn respond_without_records(socket: &UdpSocket, is_done: &AtomicBool) {
    /// The QR flag in the third byte of the header (RFC 1035 section 4.1.1).
    const RESPONSE_FLAG: u8 = 0x80;
    let mut message = [0; 512];
    while !is_done.load(Ordering::Relaxed) {
        if let Ok((len, client)) = socket.recv_from(&mut message) {
            message[2] |= RESPONSE_FLAG;
            let _sent = socket.send_to(&message[..len], client);
        }
    }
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
