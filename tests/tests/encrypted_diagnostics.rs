//! Tests the diagnostic commands in an encrypted network.

use anyhow::{Result, ensure};
use data_encoding::HEXLOWER;
use overlay_tests::cluster::{Cluster, spec_with_containers};

use crate::{
    encrypted_cluster::connect_encrypted,
    plain_diagnostics::{
        bundle::{assert_absent, create_bundle},
        connectivity::{passes, run_test},
        trace::check_trace,
    },
};

const ALL_PASS: &str =
    "setup=2 connection=2 large_packets=2 encryption=2 names=2 service=2 egress=2 cleanup=1";

#[test]
fn diagnostics_confirm_esp_on_the_wire_and_reveal_no_ipsec_key() -> Result<()> {
    let cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    let test = run_test(&cluster, "")?;
    ensure!(test.encrypted && passes(&test) == ALL_PASS, "{test:#?}");

    let cluster = connect_encrypted(cluster, &["a", "b"])?;
    check_trace(
        &cluster,
        2,
        "a b",
        None,
        "node-1 encrypts for node-2 with ESP, key epoch",
    )?;
    // During a rotation, the kernel holds the keys of two epochs.
    cluster.overlay(1, &["keys", "rotate"])?;
    let states = cluster.lab.node(1)?.netns.ip("xfrm state")?;
    let (output, _, text) = create_bundle(&cluster, 1, "bundle.tar.gz")?;
    ensure!(
        output.status.success() && text.contains("\"spi\""),
        "{output:?}"
    );
    let keys = states
        .split_whitespace()
        .filter_map(|it| it.strip_prefix("0x"));
    let keys = Vec::from_iter(keys.filter(|it| it.len() >= 64));
    ensure!(keys.len() >= 2, "the kernel shows no keys");
    for key in keys {
        assert_absent(&text, &HEXLOWER.decode(key.as_bytes())?, "an IPsec key")?;
    }
    Ok(())
}

#[test]
#[ignore = "waits for the fallback to UDP: `cargo xtask test encrypted_diagnostics --long`"]
fn connectivity_test_passes_over_udp_if_esp_is_blocked() -> Result<()> {
    let cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.block_traffic("ip protocol esp")?;
    let test = run_test(&cluster, "")?;
    ensure!(passes(&test) == ALL_PASS, "{test:#?}");
    Ok(())
}
