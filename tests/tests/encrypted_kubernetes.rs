//! The pod network as the manifest makes it: encrypted.

use anyhow::Result;
use overlay_tests::kubernetes::{Kubernetes, KubernetesRelease};

use crate::{encrypted_gateways::was_encrypted, plain_kubernetes::checks::pods_have_their_network};

#[test]
#[ignore = "three minutes alone, and thirteen beside other tests: `cargo xtask test encrypted_kubernetes --long`"]
fn what_pods_say_to_each_other_is_never_on_the_wire_in_clear() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        cluster.install(&[])?;
        let capture = cluster.lab.capture()?;
        pods_have_their_network(cluster)?;
        was_encrypted(capture, b"pod of node-")
    })
}
