//! Tests that traffic to services on an encrypted network is encrypted.

use anyhow::{Result, ensure};
use overlay_agent::api::{flow::FlowEncryption, overview::Overview, status::NetworkKind};
use overlay_tests::{
    cluster::SETTLE_TIMEOUT,
    lab::{eventually, traffic::PacedFlow},
};

use crate::{
    encrypted_gateways::assert_capture_encrypted,
    plain_services::{ServiceFixture, check_service_traffic, container_addresses},
};

const PAYLOAD: &[u8] = b"for the service alone";

#[test]
fn service_traffic_is_always_encrypted() -> Result<()> {
    let fixture = ServiceFixture::start(&[&["client"], &["far"]], &["--opt=encrypted"])?;
    let (cluster, service) = (&fixture.cluster, fixture.addresses);
    let capture = cluster.lab.capture()?;
    check_service_traffic(
        fixture.client()?,
        service,
        "far",
        container_addresses(cluster, "client")?,
        PAYLOAD,
    )?;
    check_service_traffic(cluster.lab.netns("far")?, service, "far", service, PAYLOAD)?;

    // While flow monitoring is on, frames take the slow path. They must still be encrypted.
    let _traffic = PacedFlow::start(fixture.client()?, fixture.service_address(80), 10_000)?;
    eventually(SETTLE_TIMEOUT, || {
        let body = cluster.agent(2)?.get("/v1/overview?traffic=true")?;
        let overview: Overview = serde_json::from_str(&body)?;
        let traffic = overview.hosts[0]
            .report
            .as_ref()
            .and_then(|it| it.traffic.as_ref());
        let is_expected = traffic.is_some_and(|traffic| {
            let has_link = traffic.links.iter().any(|link| {
                link.network == NetworkKind::Encrypted
                    && link.per_second.received_bytes > 0
                    && link.latency_microseconds.is_some()
                    && link.blocked.is_none()
            });
            let mut partners = traffic.containers.iter().flat_map(|it| &it.partners);
            has_link
                && traffic.encrypted_bytes_per_second > 0
                && traffic.plain_bytes_per_second == 0
                && partners.any(|it| {
                    (it.service.as_deref(), it.encryption)
                        == (Some("web"), FlowEncryption::Encrypted)
                })
        });
        ensure!(is_expected, "{body}");
        Ok(())
    })?;
    assert_capture_encrypted(capture, PAYLOAD)
}
