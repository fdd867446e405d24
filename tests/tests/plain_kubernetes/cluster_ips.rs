//! Tests that packets for unassigned ClusterIPs never leave their node.

use anyhow::{Result, ensure};
use overlay_tests::kubernetes::{Kubernetes, wait_until};

use super::checks::{PODS_MANIFEST, wait_for_pod};

/// An address of the Service CIDR that no Service has.
const UNASSIGNED: &str = "10.96.9.9";
/// An address outside every possible Service CIDR of the cluster.
const OUTSIDE: &str = "10.112.9.9";

/// Sends DNS queries through `run` until the query to [`OUTSIDE`] appears on the underlay and the
/// query to [`UNASSIGNED`] does not.
fn assert_unassigned_dropped(
    cluster: &Kubernetes,
    run: impl Fn(&str) -> Result<String>,
) -> Result<()> {
    let query =
        |name, to| format!("busybox nslookup -timeout=1 -retry=1 for-{name}.test {to} || true");
    wait_until(|| {
        let capture = cluster.lab.capture()?;
        run(&[query("unassigned", UNASSIGNED), query("outside", OUTSIDE)].join(";"))?;
        let wire = capture.stop()?;
        let seen = ["for-unassigned", "for-outside"].map(|it| wire.count_containing(it.as_bytes()));
        ensure!(seen[0] == 0 && seen[1] > 0, "on the wire: {seen:?}");
        Ok(())
    })
}

/// Checks that a Node's own packets to an unassigned ClusterIP are dropped. The cluster must report
/// its Service CIDR.
pub fn check_dropped_from_node(cluster: &Kubernetes) -> Result<()> {
    assert_unassigned_dropped(cluster, |line| cluster.host(2)?.shell(line))
}

/// Checks that a pod's packets to an unassigned ClusterIP are dropped in a cluster that has neither
/// the ServiceCIDR API nor the `service_subnets` setting.
pub fn check_dropped_from_pod(cluster: &Kubernetes) -> Result<()> {
    cluster.apply(&PODS_MANIFEST.replace("10.96.1.1", "10.96.200.1"))?;
    let client = wait_for_pod(cluster, "client", 2)?;
    assert_unassigned_dropped(cluster, |line| client.shell(cluster, line))
}
