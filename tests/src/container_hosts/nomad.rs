//! Runs a Nomad agent, which is both server and client, beside a simulated host's Docker daemon.

use std::fs;

use anyhow::{Context as _, Result};
use rustix::{
    mount::mount_bind,
    process::{Pid, Signal, kill_process},
};

use super::{DockerHost, DockerHosts, host::Process};
use crate::{
    cluster::SETTLE_TIMEOUT,
    lab::{WIRE, eventually},
};

/// The image for tasks. Nomad always pulls an image with the tag `latest`.
const IMAGE: &str = "box:1";
const PROGRAM: &str = "/run/nomad";
/// Adds `df` and the user `nobody`, which Nomad needs, to the Docker daemon's root directory. Nomad
/// calls `CHECK` for restored allocations only if a plugin named `bridge` prints a recent version.
const PREPARE: &str = "ln -s /bin/busybox /opt/df
    { echo '#!/bin/busybox sh'; echo echo v1.6.0; } > /opt/cni/bin/bridge
    chmod +x /opt/cni/bin/bridge
    { cat /etc/passwd; echo nobody:x:65534:65534::/:/bin/false; } > /run/passwd
    busybox mount -o bind /run/passwd /etc/passwd";

/// The agent contacts nothing outside its host. It has no update check and no Consul, and the list of
/// fingerprinters omits Consul, Vault and the metadata services of clouds.
fn config() -> String {
    format!(
        r#"
data_dir = "/tmp/nomad"
bind_addr = "127.0.0.1"
disable_update_check = true
advertise {{
  http = "127.0.0.1"
  rpc = "127.0.0.1"
  serf = "127.0.0.1"
}}
consul {{
  auto_advertise = false
  server_auto_join = false
  client_auto_join = false
}}
server {{
  enabled = true
  bootstrap_expect = 1
}}
client {{
  enabled = true
  network_interface = "{WIRE}"
  cpu_total_compute = 4000
  cni_config_dir = "/etc/cni/net.d"
  options {{
    "fingerprint.allowlist" = "arch,cgroup,cni,cpu,host,memory,network,nomad,plugins_cni,signal,storage"
    "driver.allowlist" = "docker,raw_exec"
  }}
}}
plugin "docker" {{
  config {{
    infra_image = "{IMAGE}"
    gc {{ image = false }}
  }}
}}
plugin "raw_exec" {{
  config {{ enabled = true }}
}}
"#
    )
}

/// A running Nomad agent. Dropping it kills the agent, but not its tasks.
#[derive(Debug)]
pub struct Nomad<'a> {
    hosts: &'a DockerHosts,
    node: u32,
    agent: Process,
}

impl DockerHosts {
    /// Starts Nomad on a node whose Docker daemon is running, and waits until it accepts jobs. A later
    /// agent restores the allocations of an earlier one.
    pub fn start_nomad(&self, node: u32) -> Result<Nomad<'_>> {
        let DockerHost { daemon, host, .. } = self.host(node)?;
        if !host.path(PROGRAM).exists() {
            let program = std::env::var_os("OVERLAY_NOMAD")
                .context("OVERLAY_NOMAD is not set: run `cargo xtask test nomad --long`")?;
            host.enter(|| {
                fs::write("/run/nomad.hcl", config())?;
                fs::write(PROGRAM, "")?;
                Ok(mount_bind(&program, PROGRAM)?)
            })?;
            self.shell(node, PREPARE)?;
            self.docker(node, &["tag", "box", IMAGE])?;
        }
        let start = format!("PATH=$PATH:/opt exec {PROGRAM} agent -config=/run/nomad.hcl");
        let mut agent = daemon.spawn(host, "busybox", &["sh", "-c", &start])?;
        let is_ready = format!("sleep 1; {PROGRAM} node status | grep -w ready");
        daemon.wait_until_ready(&mut agent, || self.shell(node, &is_ready).is_ok())?;
        Ok(Nomad {
            hosts: self,
            node,
            agent,
        })
    }
}

impl Nomad<'_> {
    /// Runs `nomad` with the rest of a shell command line, and returns its trimmed output.
    pub fn run(&self, line: &str) -> Result<String> {
        self.hosts.shell(self.node, &format!("{PROGRAM} {line}"))
    }

    /// Stops the Nomad agent with SIGTERM, so that the allocations are saved. The tasks keep running.
    pub fn stop(mut self) -> Result<()> {
        kill_process(Pid::from_child(&self.agent.0), Signal::TERM)?;
        eventually(SETTLE_TIMEOUT, || {
            let status = self.agent.0.try_wait()?;
            status.map(drop).context("Nomad is still running")
        })
    }

    /// Submits a job, without waiting for its tasks.
    pub fn submit(&self, job: &str) -> Result<()> {
        fs::write(self.hosts.path(self.node, "/run/job.hcl")?, job)?;
        self.run("job run -detach /run/job.hcl").map(drop)
    }
}
