//! Injects faults into the underlay's router, and remembers which faults are in effect.

use std::collections::BTreeSet;

use anyhow::Result;
use overlay_tests::lab::{Lab, command};

use super::world::{World, log};

/// The hooks `input` and `output` see the traffic of etcd, which runs on the router.
const CHAINS: &str = "table inet lab {
    chain faults { }
    chain power { }
    chain forward { type filter hook forward priority 0; jump power; jump faults; }
    chain input { type filter hook input priority 0; jump power; jump faults; }
    chain output { type filter hook output priority 0; jump power; jump faults; }
}";

/// The faults that are in effect. The cluster knows which agents are stopped.
#[derive(Debug, Default)]
pub struct Outages {
    pub frozen: BTreeSet<u32>,
    /// The hosts that can exchange packets with fewer than half of the members.
    pub cut_off: BTreeSet<u32>,
    pub is_etcd_down: bool,
    powered_off: BTreeSet<u32>,
}

pub fn create_chains(lab: &Lab) -> Result<()> {
    nft(lab, CHAINS)
}

fn nft(lab: &Lab, script: &str) -> Result<()> {
    let mut nft = lab.underlay.netns.command("nft");
    command::capture_with_input(nft.args(["-f", "-"]), &format!("{script}\n")).map(drop)
}

impl World {
    /// Returns the name of the router's device that leads to `host`, quoted for nftables.
    pub fn port(&self, host: u32) -> String {
        match self.variant.site_of(host) {
            Some(site) => format!("\"site{site}\""),
            None => format!("\"port{host}\""),
        }
    }

    /// Drops the packets that match an nftables expression, until [`Self::end_outages`].
    pub fn drop_packets(&self, expression: &str) -> Result<()> {
        log(format_args!("  the router drops {expression}"));
        let rule = format!("add rule inet lab faults {expression} drop");
        nft(&self.cluster.lab, &rule)
    }

    /// Silences a host without power, which does not even close its connections.
    pub fn set_powered(&mut self, host: u32, is_powered: bool) -> Result<()> {
        let has_changed = match is_powered {
            true => self.outages.powered_off.remove(&host),
            false => self.outages.powered_off.insert(host),
        };
        if !has_changed {
            return Ok(());
        }
        let mut script = "flush chain inet lab power".to_owned();
        for port in self.outages.powered_off.iter().map(|it| self.port(*it)) {
            for direction in ["iifname", "oifname"] {
                script += &format!("\nadd rule inet lab power {direction} {port} drop");
            }
        }
        nft(&self.cluster.lab, &script)
    }

    /// Repairs the underlay, and starts etcd and the agents of all members.
    pub fn end_outages(&mut self) -> Result<()> {
        nft(&self.cluster.lab, "flush chain inet lab faults")?;
        self.outages.cut_off.clear();
        if std::mem::take(&mut self.outages.is_etcd_down)
            && let Some(etcd) = &mut self.etcd
        {
            etcd.start()?;
        }
        let mut members = self.members().into_iter();
        members.try_for_each(|host| self.start_agent(host))
    }
}
