//! Services of an encrypted network.

use anyhow::{Result, ensure};
use overlay_agent::api::{flow::FlowEncryption, overview::Overview, status::NetworkKind};
use overlay_tests::{
    cluster::SETTLE_TIMEOUT,
    lab::{eventually, traffic::PacedFlow},
};

use crate::{
    encrypted_gateways::was_encrypted,
    plain_services::{ServiceFixture, check_service_traffic, container_addresses},
};

const TEXT: &[u8] = b"for the service alone";

#[test]
fn what_is_for_a_service_is_never_on_the_wire_in_clear() -> Result<()> {
    let shop = ServiceFixture::start(&[&["client"], &["far"]], &["--opt=encrypted"])?;
    let (cluster, service) = (&shop.cluster, shop.addresses);
    let capture = cluster.lab.capture()?;
    check_service_traffic(
        shop.client()?,
        service,
        "far",
        container_addresses(cluster, "client")?,
        TEXT,
    )?;
    check_service_traffic(cluster.lab.netns("far")?, service, "far", service, TEXT)?;

    // Counted frames take the long way, and are encrypted all the same.
    let _talk = PacedFlow::start(shop.client()?, shop.service_address(80), 10_000)?;
    eventually(SETTLE_TIMEOUT, || {
        let told = cluster.agent(2)?.get("/v1/overview?traffic=true")?;
        let overview: Overview = serde_json::from_str(&told)?;
        let traffic = overview.hosts[0]
            .report
            .as_ref()
            .and_then(|it| it.traffic.as_ref());
        let is_right = traffic.is_some_and(|traffic| {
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
        ensure!(is_right, "{told}");
        Ok(())
    })?;
    was_encrypted(capture, TEXT)
}
