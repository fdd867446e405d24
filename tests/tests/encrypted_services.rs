//! Services of an encrypted network.

use anyhow::Result;

use crate::{
    encrypted_gateways::was_encrypted,
    plain_services::{Shop, addresses_of, carries_all},
};

const TEXT: &[u8] = b"for the service alone";

#[test]
fn what_is_for_a_service_is_never_on_the_wire_in_clear() -> Result<()> {
    let shop = Shop::open(&[&["client"], &["far"]], &["--opt=encrypted"])?;
    let (cluster, service) = (&shop.cluster, shop.addresses);
    let capture = cluster.lab.capture()?;
    carries_all(
        shop.client()?,
        service,
        "far",
        addresses_of(cluster, "client")?,
        TEXT,
    )?;
    carries_all(cluster.lab.netns("far")?, service, "far", service, TEXT)?;
    was_encrypted(capture, TEXT)
}
