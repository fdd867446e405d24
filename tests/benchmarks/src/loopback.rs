//! Measures what the flowtable on `lo` costs the host's own loopback traffic, in a VM whose clock
//! counts instructions.

use std::{net::Ipv4Addr, time::Duration};

use anyhow::Result;
use overlay_tests::lab::checks::netfilter::nft;

use super::{Cipher, Competitor, Load, LoadPath, Rig, WIRE_MTU, load_modules};

const LOADS: [Load; 3] = [Load::Udp64, Load::TcpRoundTrip, Load::Connections];
/// Turns connection tracking and NAT on, as Docker, Podman, kube-proxy and the overlay's gateways do.
const MASQUERADE: &str = "table ip host {
    chain out { type nat hook postrouting priority 100; ip saddr 172.17.0.0/16 masquerade; }
}";

/// The instructions per unit of one load between two sockets of the host.
#[derive(Debug, serde::Serialize)]
pub struct LoopbackCost {
    pub load: &'static str,
    /// Whether other software has turned connection tracking and NAT on.
    pub has_nat: bool,
    pub without_flowtable: f64,
    pub with_flowtable: f64,
}

pub fn loopback_costs() -> Result<Vec<LoopbackCost>> {
    load_modules();
    let mut rig = Rig::build(Competitor::Ours, Cipher::AesGcm, WIRE_MTU)?;
    let mut costs = Vec::new();
    for has_nat in [false, true] {
        if has_nat {
            nft(rig.hosts()?[0], MASQUERADE)?;
        }
        let mut measure = |mode| {
            rig.set_loopback_flowtable(mode)?;
            let [host, _] = rig.hosts()?;
            let path = LoadPath {
                client: host,
                server: host,
                address: Ipv4Addr::LOCALHOST.into(),
                service: None,
            };
            let cost = |load: &Load| load.min_instruction_cost(&path, 3, Duration::from_millis(50));
            LOADS.iter().map(cost).collect::<Result<Vec<_>>>()
        };
        let (without, with) = (measure("off")?, measure("on")?);
        costs.extend((0..LOADS.len()).map(|index| LoopbackCost {
            load: LOADS[index].name(),
            has_nat,
            without_flowtable: without[index],
            with_flowtable: with[index],
        }));
    }
    Ok(costs)
}

/// Prints one JSON line for each load.
pub fn run_loopback() -> Result<()> {
    for cost in loopback_costs()? {
        println!("{}", serde_json::to_string(&cost)?);
    }
    Ok(())
}
