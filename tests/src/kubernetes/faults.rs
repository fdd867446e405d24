//! The disasters that a Kubernetes cluster recovers from: lost machines, partitions and a restore of
//! etcd.

use anyhow::Result;

use super::{Kubernetes, KubernetesHost, components, prepare_node};

impl Kubernetes {
    /// Boots a new machine with the address of `host`, and registers it as the Node `name`.
    pub fn power_on_as(&mut self, host: u32, name: &str) -> Result<()> {
        let (netns, directory) = (&self.lab.node(host)?.netns, self.lab.directory());
        let mut machine = KubernetesHost::boot(netns, name, self.release, &directory.join(name))?;
        prepare_node(&mut machine, directory)?;
        self.register_node(host, machine)
    }

    /// Starts or stops dropping all packets to and from the host's own sockets.
    pub fn set_partitioned(&self, host: u32, is_partitioned: bool) -> Result<()> {
        let script = match is_partitioned {
            true => {
                "nft add table inet partition
                nft 'add chain inet partition in { type filter hook input priority -500; }'
                nft 'add chain inet partition out { type filter hook output priority -500; }'
                nft add rule inet partition in iifname != lo drop
                nft add rule inet partition out oifname != lo drop"
            }
            false => "nft delete table inet partition",
        };
        let mut shell = std::process::Command::new("sh");
        let netns = &self.lab.node(host)?.netns;
        netns.enter(|| {
            crate::lab::command::capture(shell.args(["-ec", script]), super::SETTLE_TIMEOUT)
                .map(drop)
        })?
    }

    /// Takes the backup for [`Self::restore_etcd`].
    pub fn back_up_etcd(&self) -> Result<()> {
        self.host(1)?.shell("rm -rf /run/etcd/saved")?;
        components::save_etcd(self.host(1)?)
    }

    /// Restores etcd, and restarts all Kubernetes components, as Kubernetes requires. The backup can be
    /// restored again.
    pub fn restore_etcd(&mut self) -> Result<()> {
        let mut stopped = Vec::new();
        for (host, machine) in &mut self.machines {
            for name in [
                "kube-controller-manager",
                "kube-scheduler",
                "kubelet",
                "kube-proxy",
            ] {
                if machine.is_running(name) {
                    stopped.push((*host, machine.kill(name)?));
                }
            }
        }
        let release = self.release;
        let machine = self.host_mut(1)?;
        machine.kill("kube-apiserver")?;
        machine.shell("cp -a /run/etcd/saved /run/etcd/kept")?;
        components::restore_etcd(machine)?;
        machine.shell("mv /run/etcd/kept /run/etcd/saved")?;
        components::start_api_server(machine, release)?;
        for (host, line) in stopped {
            self.host_mut(host)?.start(&line)?;
        }
        Ok(())
    }
}
