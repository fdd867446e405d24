//! Tests gateways on an encrypted network. Only traffic for destinations outside the overlay may
//! leave a host unencrypted.

use std::net::UdpSocket;

use anyhow::{Result, ensure};
use overlay_tests::{
    cluster::SETTLE_TIMEOUT,
    ensure_invariant,
    lab::{
        command, eventually,
        traffic::{observed_source, transfer, wait_for_source},
        wire::Capture,
    },
};

use crate::plain_gateways::{
    attach_both, check_nested_tunnel, cluster, gateway_device, namespaces,
};

const PAYLOAD: &[u8] = b"for the network alone";

#[test]
fn host_and_owned_subnet_traffic_is_always_encrypted() -> Result<()> {
    let mut cluster = cluster(&["--opt=encrypted", "--opt=egress"])?;
    attach_both(&mut cluster, &["--owns=10.20.0.0/24", "--publish=8080:80"])?;
    let status = cluster.overlay_allowing_problems(1, &["status"])?;
    ensure!(
        status.contains("configured with unencrypted egress: blue"),
        "{status}"
    );
    let capture = cluster.lab.capture()?;
    let [a, b, host, outside] = namespaces(&cluster)?;
    a.ip("address add 10.20.0.5 dev lo")?;
    wait_for_source(b, "10.20.0.5:80", a, "10.0.9.3")?;
    wait_for_source(a, "198.18.1.254:80", outside, "198.18.1.1")?;
    wait_for_source(outside, "[2001:db8:0:1::1]:8080", a, "2001:db8:0:1::ffff")?;
    for (from, to, address) in [
        (host, b, "10.0.9.3"),
        (host, b, "fd00:9::3"),
        (b, host, "10.0.9.254"),
        (b, host, "fd00:9::ffff:ffff:ffff:fffe"),
        (b, a, "10.20.0.5"),
    ] {
        transfer(from, to, address.parse()?, 300 << 10, PAYLOAD)?;
    }
    check_nested_tunnel(&cluster, PAYLOAD)?;
    // The agent adds a rule that accepts ESP, but the host's firewall must still filter the
    // decrypted packets.
    let firewall = "table inet own { chain input { type filter hook input priority 0; tcp dport 80 drop; }; }\n";
    command::capture_with_input(host.command("nft").args(["-f", "-"]), firewall)?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(
            host.run("nft", "list table inet own")?
                .contains("ESP from peers")
        );
        Ok(())
    })?;
    ensure_invariant!(
        observed_source(b, "10.0.9.254:80", host).is_err(),
        "a connection bypassed the host's firewall"
    );

    for agent in &mut cluster.agents {
        agent.kill()?;
    }
    let [a, b, host, _] = namespaces(&cluster)?;
    b.ip("route delete 10.20.0.0/24")?;
    a.ip("route add 10.0.9.3 via 10.0.9.1")?;
    for damage in [
        "xfrm state flush".to_owned(),
        format!("link delete {}", gateway_device(host)?),
    ] {
        host.ip(&damage)?;
        for (from, to) in [
            (host, "10.0.9.3"),
            (host, "fd00:9::3"),
            (a, "10.0.9.3"),
            (b, "10.20.0.5"),
        ] {
            let _ignored = from.enter(|| UdpSocket::bind("[::]:0")?.send_to(PAYLOAD, (to, 9)))?;
        }
    }
    assert_capture_encrypted(capture, PAYLOAD)
}

/// Stops the capture, and checks that it contains more than 1,000 ESP packets, no occurrence of
/// `text` and no repeated nonce.
pub fn assert_capture_encrypted(capture: Capture, text: &[u8]) -> Result<()> {
    let wire = capture.stop()?;
    wire.check_complete()?;
    ensure!(wire.esp_count() > 1000, "{}", wire.summary());
    ensure_invariant!(
        wire.count_containing(text) == 0,
        "the payload is on the wire unencrypted"
    );
    ensure_invariant!(wire.repeated_nonces().is_empty(), "nonces repeat");
    Ok(())
}
