//! Gives the agents and their commands a private `/etc/hosts`, with one name that a test controls.

use std::{fs, net::IpAddr, path::PathBuf, process::Command};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::Cluster,
    lab::{Spec, command::BackgroundProcess, eventually},
};

use super::fixture::TIMEOUT;

pub const NAME: &str = "site.test";
const FIRST_LINES: &str = "# The names of the lab\n127.0.0.1 localhost\n";

/// The record of [`NAME`].
pub struct NameRecord {
    hosts_file: PathBuf,
}

impl NameRecord {
    pub fn point_to(&self, address: IpAddr) -> Result<()> {
        // A bind mount follows the inode, so the file must be rewritten in place.
        fs::write(&self.hosts_file, format!("{FIRST_LINES}{address} {NAME}\n"))
            .context("write the hosts file")
    }
}

/// Like [`super::fixture::run`], but all nodes resolve [`NAME`] through the record that `test` gets.
pub fn run_with_name(
    spec: Spec,
    test: impl FnOnce(&mut Cluster, &NameRecord) -> Result<()>,
) -> Result<()> {
    let mut cluster = Cluster::new(spec)?;
    let hosts_file = cluster.lab.directory().join("hosts");
    fs::write(&hosts_file, FIRST_LINES)?;
    let script = "mount --bind \"$0\" /etc/hosts && exec sleep infinity";
    let mut unshare = Command::new("unshare");
    unshare.args(["--mount", "--propagation=slave", "sh", "-c", script]);
    let host = BackgroundProcess::spawn(unshare.arg(&hosts_file))?;
    eventually(TIMEOUT, || {
        let seen = fs::read_to_string(format!("/proc/{}/root/etc/hosts", host.pid()))?;
        ensure!(seen == FIRST_LINES, "the hosts file is not mounted");
        Ok(())
    })?;
    for agent in &mut cluster.agents {
        // An agent with a host of its own would otherwise use the test machine's Docker daemon.
        let config = fs::read_to_string(agent.config_path())?;
        let config = format!("docker.enabled = false\n{config}");
        fs::write(agent.config_path(), config)?;
        agent.set_host(host.pid());
    }
    test(&mut cluster, &NameRecord { hosts_file }).with_context(|| cluster.route_diagnostics())
}
