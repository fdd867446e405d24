//! Runs specs of the upstream Kubernetes end-to-end suite on an encrypted pod network.

use anyhow::Result;

use crate::plain_kubernetes_suite::{policy_specs, run_specs_with};

/// The guest kernel lacks the iptables matches with which kube-proxy balances a Service, so no spec
/// may have a Service with several backends.
#[test]
#[ignore = "takes ten minutes: `cargo xtask test encrypted_kubernetes_suite --long`"]
fn connectivity_dns_and_policy_specs_pass_with_encryption() -> Result<()> {
    let connectivity = r"Granular Checks: Pods.*\[Conformance\]|should preserve source pod IP";
    let groups = [
        (connectivity.into(), 5),
        (r"\[sig-network\] DNS .*\[Conformance\]".into(), 8),
        policy_specs((
            "support allow-all|enforce multiple, stacked|support a .default-deny-ingress",
            3,
        )),
        policy_specs(("enforce policy based", 5)),
    ];
    run_specs_with(&[], &groups)
}
