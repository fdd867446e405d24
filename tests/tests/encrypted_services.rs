//! Services of an encrypted network.

use anyhow::{Result, ensure};
use overlay_tests::promised;

use crate::plain_services::{Shop, addresses_of, carries_all};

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
    let wire = capture.stop()?;
    wire.complete()?;
    ensure!(wire.esp() > 1000, "{}", wire.summary());
    promised!(wire.frames_with(TEXT) == 0, "the text is on the wire");
    promised!(wire.repeated_nonces().is_empty(), "nonces repeat");
    Ok(())
}
