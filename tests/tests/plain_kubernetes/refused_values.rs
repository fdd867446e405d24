//! Tests that a refused setting never costs the working pod network, even while no pod uses it.

use anyhow::{Result, ensure};
use overlay_tests::kubernetes::{Kubernetes, wait_until};
use serde_json::json;

use super::problems;

/// Lines of the ConfigMap, and a part of the problem that the leader must report for them.
const REFUSED: [(&str, &str); 7] = [
    (
        "kubernetes.subnets = ['10.50.0.0/16', '10.96.0.0/13']\nkubernetes.mtu = 1300",
        "subnet 10.96.0.0/13 overlaps the Services' addresses",
    ),
    (
        "kubernetes.subnets = ['10.96.0.0/12']",
        "overlaps the Services' addresses",
    ),
    ("kubernetes.mtu = 9000", "the configured `mtu`"),
    ("kubernetes.subnets = ['192.0.0.0/16']", "192.0.0.0/16"),
    (
        "kubernetes.subnets = ['10.51.0.0/16']\nkubernetes.mtu = 9000",
        "is unchanged: mtu = 9000",
    ),
    (
        "kubernetes.subnets = ['10.51.0.0/16']\nkubernetes.vxlan_port = 8472",
        "the VXLAN port is set to 8472",
    ),
    (
        "kubernetes.subnets = ['10.51.0.0/16']\ncontrol.port = 7800",
        "the control port is set to 7800",
    ),
];

/// Needs an unencrypted pod network without pods. Restores the ConfigMap afterwards.
pub fn check_network_is_kept(cluster: &Kubernetes, leader: u32) -> Result<()> {
    const PATH: &str = "namespaces/overlay-system/configmaps/overlay";
    let original = json!({"data": cluster.api_get(&format!("/api/v1/{PATH}"))?["data"]});
    let network = cluster.overlay(leader, "network ls")?;
    for (lines, cause) in REFUSED {
        let text = format!(
            "dns.enabled = false\ndocker.enabled = false\n\
             kubernetes.enabled = true\nkubernetes.encrypted = false\n{lines}"
        );
        let data = json!({"data": {"overlay-agent.toml": text}});
        cluster.patch(PATH, &data.to_string())?;
        let (reported, current) = wait_until(|| {
            let reported = problems(cluster, leader)?;
            let current = cluster.overlay(leader, "network ls")?;
            ensure!(reported.contains(cause) || current != network, "{reported}");
            Ok((reported, current))
        })?;
        ensure!(
            current == network,
            "after {lines:?}, {network} became {current}: {reported}"
        );
    }
    cluster.patch(PATH, &original.to_string())
}
