//! Makes etcd's members fail.

use std::fs;

use anyhow::{Context as _, Result};
use rustix::process::Signal;
use serde_json::Value;

use super::{Etcd, client_url, group_id, peer_port};
use crate::{
    cluster::SETTLE_TIMEOUT,
    lab::{command, eventually},
};

impl Etcd {
    pub fn kill_member(&mut self, member: usize) {
        self.members[member] = None;
    }

    /// Kills the leader. All members must be running.
    pub fn kill_leader(&mut self) -> Result<()> {
        let leader = eventually(SETTLE_TIMEOUT, || {
            let all: Vec<Value> = serde_json::from_str(&self.etcdctl(&["endpoint", "status"])?)?;
            let leads = |it: &&Value| it["Status"]["leader"] == it["Status"]["header"]["member_id"];
            let leader = all.iter().find(leads).context("etcd has no leader")?;
            (0..self.members.len())
                .find(|member| leader["Endpoint"] == client_url(*member))
                .with_context(|| format!("the leader is not a member: {leader}"))
        })?;
        self.members[leader] = None;
        Ok(())
    }

    /// Pauses or resumes one member. Connections to a paused member stay open without a response.
    pub fn set_member_frozen(&self, member: usize, frozen: bool) -> Result<()> {
        let process = self.members[member]
            .as_ref()
            .context("the member is down")?;
        let signal = if frozen { Signal::STOP } else { Signal::CONT };
        command::send_signal(process.pid(), signal)
    }

    /// Pauses or resumes all members.
    pub fn set_frozen(&self, frozen: bool) -> Result<()> {
        (0..self.members.len()).try_for_each(|member| self.set_member_frozen(member, frozen))
    }

    /// Cuts a member off from the other members. It still accepts connections from clients.
    pub fn isolate_member(&self, member: usize) -> Result<()> {
        let ports = (0..self.members.len()).map(|it| peer_port(it).to_string());
        let ports = ports.collect::<Vec<_>>().join(", ");
        let rules = format!(
            "table ip isolated {{ chain output {{ type filter hook output priority 0; \
             tcp dport {} drop; meta skgid {} tcp dport {{ {ports} }} drop; }}; }}\n",
            peer_port(member),
            group_id(member)
        );
        command::capture_with_input(self.in_netns().args(["nft", "-f", "-"]), &rules).map(drop)
    }

    /// Deletes the data of all members, and starts them as an empty cluster.
    pub fn lose_data(&mut self) -> Result<()> {
        self.stop();
        for member in 0..self.members.len() {
            fs::remove_dir_all(self.data_dir(member))?;
        }
        self.start()
    }
}
