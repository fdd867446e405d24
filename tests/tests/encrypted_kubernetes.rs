//! Tests that the Kubernetes manifest encrypts the pod network by default.

use anyhow::Result;
use overlay_tests::kubernetes::{Kubernetes, KubernetesRelease};

use crate::{
    encrypted_gateways::assert_capture_encrypted, plain_kubernetes::checks::check_pod_network,
};

#[test]
#[ignore = "three minutes alone, and thirteen beside other tests: `cargo xtask test encrypted_kubernetes --long`"]
fn pod_to_pod_traffic_is_always_encrypted() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 2, |cluster| {
        cluster.install(&[])?;
        let capture = cluster.lab.capture()?;
        check_pod_network(cluster)?;
        assert_capture_encrypted(capture, b"pod of node-")
    })
}
