//! Blocks the data path between cluster nodes, and checks how the `overlay` commands report it.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, node_name};
use crate::lab::{command, eventually};

/// Time within which a blocked path must be reported, with margin for a busy machine. The probes
/// themselves take less than 30 seconds.
const REPORT_DEADLINE: Duration = Duration::from_secs(60);

impl Cluster {
    /// Returns the probe results for the path from node `from` to node `to`, for one kind of
    /// network (encrypted or plain).
    pub fn probed_path(&self, from: u32, to: u32, kind: &str) -> Result<Value> {
        let peers: Value = serde_json::from_str(&self.agent(from)?.get_ok("/v1/peers")?)?;
        let mut all = peers.as_array().into_iter().flatten();
        let peer = all.find(|peer| peer["name"] == node_name(to).as_str());
        let paths = peer.and_then(|peer| peer["paths"].as_array());
        let path = paths
            .into_iter()
            .flatten()
            .find(|path| path["network"] == kind);
        path.cloned()
            .with_context(|| format!("node {from} has no {kind} path to node {to}: {peers}"))
    }

    /// Drops the underlay traffic between all nodes that matches the nftables expression `rule`,
    /// until [`Self::unblock_traffic`].
    pub fn block_traffic(&self, rule: &str) -> Result<()> {
        self.block_traffic_matching_any(&[rule])
    }

    fn block_traffic_matching_any(&self, rules: &[&str]) -> Result<()> {
        let mut nft = self.lab.underlay.netns.command("nft");
        nft.args(["-f", "-"]);
        let drops: String = rules.iter().map(|rule| format!("{rule} drop; ")).collect();
        let chain = |port: &String| {
            format!(
                "chain {port} {{ type filter hook ingress device {port} priority -500; {drops}}}\n"
            )
        };
        let chains: String = self.lab.underlay.ports().iter().map(chain).collect();
        command::capture_with_input(&mut nft, &format!("table netdev blocked {{\n{chains}}}\n"))?;
        Ok(())
    }

    pub fn unblock_traffic(&self) -> Result<()> {
        let netns = &self.lab.underlay.netns;
        netns.run("nft", "delete table netdev blocked")?;
        Ok(())
    }

    /// Blocks the path between nodes 1 and 2 with `rules`, and checks that both nodes report
    /// `protocol` as blocked. Then runs `while_blocked`, unblocks the path, and checks that both
    /// nodes recover.
    pub fn assert_blocked_path_is_reported(
        &self,
        kind: &str,
        rules: &[&str],
        protocol: &str,
        while_blocked: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let open = || {
            for (from, to) in [(1, 2), (2, 1)] {
                let path = self.probed_path(from, to, kind)?;
                ensure!(path["answers"] == true && path["mtu"].is_u64(), "{path}");
                self.check_healthy(from)?;
            }
            Ok(())
        };
        eventually(SETTLE_TIMEOUT, open).with_context(|| self.diagnostics())?;
        let pinged = self.json(1, &["ping", "--count", "2", "node-2"])?;
        ensure!(pinged["paths"][0]["answered"] == 2, "{pinged}");

        self.block_traffic_matching_any(rules)?;
        let started = Instant::now();
        let mut ping = self.command(1, &["ping", "--count", "1", "node-2"])?;
        let output = command::run(&mut ping, COMMAND_TIMEOUT)?;
        ensure!(
            output.status.code() == Some(1) && output.stdout.contains(protocol),
            "ping exited with {}: {}{}",
            output.status,
            output.stdout,
            output.stderr
        );
        for node in [1, 2] {
            eventually(SETTLE_TIMEOUT, || {
                let status = self.status(node)?;
                let problems = status["problems"].to_string();
                ensure!(problems.contains(protocol), "node {node}: {status}");
                ensure!(self.check_healthy(node).is_err(), "the exit status is 0");
                Ok(())
            })
            .with_context(|| self.diagnostics())?;
        }
        println!("{protocol} was reported after {:?}", started.elapsed());
        ensure!(
            started.elapsed() < REPORT_DEADLINE,
            "after {:?}",
            started.elapsed()
        );
        ensure!(self.probed_path(1, 2, kind)?["answers"] == false);
        while_blocked()?;

        self.unblock_traffic()?;
        eventually(SETTLE_TIMEOUT, open).with_context(|| self.diagnostics())
    }
}
