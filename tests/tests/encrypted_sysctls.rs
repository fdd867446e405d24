//! Tests encrypted networks on hosts that filter by reverse path.

use anyhow::{Result, ensure};
use overlay_tests::{ensure_invariant, hostile::faults, lab::traffic::transfer};

use crate::{
    plain_gateways::namespaces,
    plain_sysctls::{
        check_routed_paths, ensure_no_alarm, set_on_every_device, strict_cluster, wait_for_sysctl,
    },
};

const PAYLOAD: &[u8] = b"despite the filter";

#[test]
fn encrypted_traffic_passes_with_every_rp_filter_mode() -> Result<()> {
    let mut cluster = strict_cluster(&["--opt=encrypted", "--opt=egress"])?;
    check_routed_paths(&mut cluster)?;
    let capture = cluster.lab.capture()?;
    // RHEL's `sysctl.d` sets strict filtering on every device, including the agent's.
    for node in &cluster.lab.nodes {
        set_on_every_device(&node.netns, "ipv4", "rp_filter", "1")?;
        wait_for_sysctl(&node.netns, "net/ipv4/conf/ovl-in/rp_filter", "2")?;
    }
    cluster.wait_until_healthy()?;
    ensure_no_alarm(&cluster)?;

    // A change of the host-wide setting needs no agent.
    for agent in &mut cluster.agents {
        agent.kill()?;
    }
    for node in &cluster.lab.nodes {
        // The flowtable would let established flows bypass the filter.
        faults::delete_flow_table(node)?;
    }
    let [a, b, _, _] = namespaces(&cluster)?;
    for mode in ["0", "2", "1"] {
        for node in &cluster.lab.nodes {
            node.netns.set_sysctl("net/ipv4/conf/all/rp_filter", mode)?;
        }
        transfer(a, b, "10.0.9.3".parse()?, 64 << 10, PAYLOAD)?;
        transfer(b, a, "10.0.9.2".parse()?, 64 << 10, PAYLOAD)?;
    }
    let wire = capture.stop()?;
    ensure!(wire.esp_count() > 10, "{}", wire.summary());
    ensure_invariant!(
        wire.count_containing(PAYLOAD) == 0,
        "the payload is on the wire unencrypted"
    );
    Ok(())
}
