//! Runs the Ansible role from a controller against up to four hosts, over SSH.
//!
//! The controller and the hosts are Debian machines with their own root directories.
//! `cargo xtask test ansible` provides the root directory and the packages. The controller
//! reads the role and the example playbook from `overlay-agent/packaging/ansible` at run time.

mod inventory;
mod machine;
mod play;
mod tokens;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::Value;

pub use self::{
    inventory::Inventory,
    machine::Machine,
    play::Play,
    tokens::{find_stored_tokens, find_transient_tokens},
};
use crate::{
    cluster::{Cluster, node_name, spec_with_containers},
    container_hosts::power,
    ensure_invariant,
    lab::{NodeSpec, Spec, WIRE, in_test_vm},
};

/// The lab nodes of the hosts. They have the containers `a`, `b` and `c`.
pub const HOSTS: [u32; 3] = [1, 2, 3];
/// The lab node on which [`Site::replace_host`] boots the new host. It has the container `d`.
pub const SPARE: u32 = 4;
/// The lab node that runs Ansible.
pub const CONTROLLER: u32 = 5;

/// Where every machine sees the package files.
const PACKAGES_MOUNT: &str = "/mnt";
/// Where the controller sees [`source_dir`].
const SOURCE_MOUNT: &str = "/srv/ansible";
/// Where the machines see the Python installation with the newest ansible-core.
const NEWEST_MOUNT: &str = "/srv/python";
/// The environment variable with the path of that installation. Not every test has it.
const NEWEST_VARIABLE: &str = "OVERLAY_NEWEST_ANSIBLE";

const PLAY_TIMEOUT: Duration = Duration::from_secs(900);
/// Pause between two searches for tokens during a run. An Ansible module runs for longer.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);

/// The fields of listed objects that change with health and traffic.
const VOLATILE_FIELDS: [&str; 5] = [
    "status",
    "reason",
    "manager_status",
    "backends",
    "endpoints",
];

/// The firewall of a new host, which admits only SSH.
const FIREWALL: &str = "table inet filter {
    chain input {
        type filter hook input priority filter; policy drop;
        iif lo accept
        ct state established,related accept
        tcp dport 22 accept
    }
}
";

/// Settings that save CPU time. By default, Ansible polls its workers every millisecond, and
/// compresses SSH traffic. Pipelining stays off, because the role must turn it on.
const SETTINGS: &str = "[defaults]
internal_poll_interval = 0.02
interpreter_python = /usr/bin/python3
remote_tmp = /root/.ansible/tmp
[ssh_connection]
ssh_args = -o ControlMaster=auto -o ControlPersist=900s -c aes128-gcm@openssh.com -o KexAlgorithms=curve25519-sha256
";

/// Returns the directory with the role and the example playbook.
pub fn source_dir() -> PathBuf {
    crate::packaging_path("ansible")
}

fn path_from_env(variable: &str) -> Result<PathBuf> {
    let path = std::env::var_os(variable).map(PathBuf::from);
    path.with_context(|| format!("{variable} is not set: run `cargo xtask test ansible`"))
}

/// Returns the path at which the machines see the package that `variable` names.
pub fn mounted_package(variable: &str) -> Result<String> {
    let package = path_from_env(variable)?;
    let name = package.file_name().context("a package without a name")?;
    Ok(format!("{PACKAGES_MOUNT}/{}", name.display()))
}

/// Returns the path at which the machines see the package of the previous release.
pub fn previous_package() -> Result<String> {
    mounted_package("OVERLAY_PREVIOUS_PACKAGE")
}

/// A controller and its hosts.
#[derive(Debug)]
pub struct Site {
    // Declared before `cluster`, so that the machines stop before the lab is removed.
    hosts: BTreeMap<u32, Machine>,
    controller: Machine,
    /// Whether the controller runs the newest ansible-core instead of the oldest supported one.
    uses_newest_ansible: bool,
    /// Gives access to the agents that systemd runs on the hosts.
    pub cluster: Cluster,
    /// Additional environment variables of `ansible-playbook`, as shell assignments.
    pub environment: &'static str,
    /// The variables of the hosts whose address is not `192.0.2.N`.
    pub host_variables: BTreeMap<u32, Value>,
}

impl Site {
    /// Boots the controller and the [`HOSTS`], which do not have the overlay yet.
    pub fn boot() -> Result<Self> {
        Self::boot_in(spec_with_containers(&["a", "b", "c"]))
    }

    /// Like [`Self::boot`]. `hosts` describes the underlay and the three hosts.
    pub fn boot_in(hosts: Spec) -> Result<Self> {
        Self::boot_nodes(hosts, &HOSTS)
    }

    /// Like [`Self::boot`], without the third host.
    pub fn boot_two_hosts() -> Result<Self> {
        Self::boot_nodes(spec_with_containers(&["a", "b", "c"]), &HOSTS[..2])
    }

    /// Like [`Self::boot_in`], for four hosts. The fourth takes the place of [`SPARE`].
    pub fn boot_four_hosts(hosts: Spec) -> Result<Self> {
        Self::boot_nodes(hosts, &[1, 2, 3, SPARE])
    }

    fn boot_nodes(mut hosts: Spec, nodes: &[u32]) -> Result<Self> {
        if !nodes.contains(&SPARE) {
            hosts = hosts.node(NodeSpec::new().container("d", &[]));
        }
        let cluster = Cluster::new(hosts.node(NodeSpec::new()))?;
        let controller = boot_machine(&cluster, CONTROLLER, "controller")?;
        // All machines have the host keys of the shared root directory.
        controller.shell(
            "mkdir -p /root/.ssh && ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519 &&
             sed 's/^/* /' /etc/ssh/ssh_host_ed25519_key.pub > /root/.ssh/known_hosts",
        )?;
        controller.write("/root/.ansible.cfg", SETTINGS)?;
        let mut site = Self {
            hosts: BTreeMap::new(),
            controller,
            uses_newest_ansible: false,
            cluster,
            environment: "",
            host_variables: BTreeMap::new(),
        };
        for &node in nodes {
            site.boot_host(node, &node_name(node))?;
        }
        Ok(site)
    }

    /// Makes the controller run the newest ansible-core instead of Debian's.
    #[must_use]
    pub fn with_newest_ansible(mut self) -> Self {
        self.uses_newest_ansible = true;
        self
    }

    fn boot_host(&mut self, node: u32, name: &str) -> Result<()> {
        let host = boot_machine(&self.cluster, node, name)?;
        let key = self.controller.shell("cat /root/.ssh/id_ed25519.pub")?;
        host.write("/etc/nftables.conf", FIREWALL)?;
        host.shell("mkdir -p /root/.ssh && nft --file /etc/nftables.conf")?;
        host.write("/root/.ssh/authorized_keys", &key)?;
        self.cluster.agent_mut(node)?.set_installed(host.pid());
        self.hosts.insert(node, host);
        Ok(())
    }

    /// Runs `command` on the host `to` over SSH, from the host `from`. Returns its output.
    pub fn ssh(&self, from: u32, to: &str, command: &str) -> Result<String> {
        let host = self.host(from)?;
        for file in ["id_ed25519", "known_hosts"] {
            let path = format!("/root/.ssh/{file}");
            host.write(&path, &self.controller.shell(&format!("cat {path}"))?)?;
        }
        host.shell(&format!(
            "chmod 600 /root/.ssh/id_ed25519 && ssh -o BatchMode=yes -o ConnectTimeout=20 {to} '{command}'"
        ))
    }

    /// Returns the running host on a lab node.
    pub fn host(&self, node: u32) -> Result<&Machine> {
        let host = self.hosts.get(&node);
        host.with_context(|| format!("node {node} has no running host"))
    }

    /// Destroys a host with its disk, and disconnects its lab node.
    pub fn lose_host(&mut self, node: u32) -> Result<()> {
        // A connection to the lost host would delay the next run until TCP gives up.
        self.controller.shell(
            "for socket in /root/.ansible/cp/*; do ssh -S $socket -O exit host; done; true",
        )?;
        let netns = &self.cluster.lab.node(node)?.netns;
        netns.ip(&format!("link set {WIRE} down"))?;
        self.hosts.remove(&node);
        Ok(())
    }

    /// Kills the agent of a host, and removes the state that a power cut loses. The caller has
    /// disconnected the host.
    pub fn cut_power(&self, node: u32) -> Result<()> {
        self.host(node)?.shell(
            "systemctl kill --signal=KILL overlay-agent
             systemctl stop overlay-docker.socket overlay-agent overlay-routes &&
             rm -rf /run/overlay /sys/fs/bpf/overlay*",
        )?;
        let netns = &self.cluster.lab.node(node)?.netns;
        power::clear_kernel_state(netns)?;
        power::clear_policy_routing(netns)
    }

    /// Boots an empty host on the lab node [`SPARE`], with the name and addresses of a lost host.
    pub fn replace_host(&mut self, lost: u32) -> Result<()> {
        let old = &self.cluster.lab.node(lost)?.netns;
        let link: Value = serde_json::from_str(&old.ip(&format!("-json link show {WIRE}"))?)?;
        let mac = link[0]["address"].as_str().context("no MAC address")?;
        let new = &self.cluster.lab.node(SPARE)?.netns;
        new.ip(&format!("link set {WIRE} address {mac}"))?;
        new.ip(&format!("-4 addr flush dev {WIRE}"))?;
        let address = self.cluster.address(lost)?;
        new.ip(&format!("addr add {address}/24 dev {WIRE}"))?;
        self.boot_host(SPARE, &node_name(lost))
    }

    /// Runs the example playbook with the current package and the additional `options`. Fails if a
    /// join token appears in a file, a command line, a journal or Ansible's output, or if the role
    /// uses a deprecated feature.
    pub fn play(&self, inventory: &Inventory, options: &str) -> Result<Play> {
        let package = mounted_package("OVERLAY_PACKAGE")?;
        self.controller.write(
            "/root/inventory.json",
            &inventory.render(&package, &self.host_variables),
        )?;
        let program = match self.uses_newest_ansible {
            true => format!("{NEWEST_MOUNT}/bin/python {NEWEST_MOUNT}/bin/ansible-playbook"),
            false => "ansible-playbook".to_owned(),
        };
        // The log and the fact cache are further places to which a token could leak.
        let script = format!(
            "{} ANSIBLE_LOG_PATH=/var/log/ansible.log ANSIBLE_CACHE_PLUGIN=jsonfile \
             ANSIBLE_CACHE_PLUGIN_CONNECTION=$(mktemp -d -p /var/cache) \
             {program} -vvv -i /root/inventory.json {SOURCE_MOUNT}/site.yml {options}",
            self.environment
        );
        // A guest has one slow CPU, which the search would take from Ansible.
        let (timeout, interval) = match in_test_vm()? {
            true => (PLAY_TIMEOUT * 2, SEARCH_INTERVAL * 50),
            false => (PLAY_TIMEOUT, SEARCH_INTERVAL),
        };
        let machines: Vec<&Machine> = self.hosts.values().chain([&self.controller]).collect();
        let controller = &self.controller;
        let mut leaks = BTreeSet::new();
        let output = thread::scope(|scope| {
            let playbook = scope.spawn(|| controller.try_shell(&script, timeout));
            while !playbook.is_finished() {
                leaks.extend(machines.iter().copied().flat_map(find_transient_tokens));
                thread::sleep(interval);
            }
            playbook.join()
        });
        let output = output.map_err(|_| anyhow!("the playbook's thread panicked"))??;
        let play = Play {
            succeeded: output.status.success(),
            output: output.stdout + output.stderr.as_str(),
        };
        for machine in machines {
            leaks.extend(find_stored_tokens(machine)?);
        }
        if tokens::contains_token(play.output.as_bytes()) {
            leaks.insert("the output of ansible-playbook".to_owned());
        }
        ensure_invariant!(leaks.is_empty(), "a join token is in {leaks:#?}");
        let deprecation = play
            .output
            .lines()
            .find(|line| line.contains("[DEPRECATION WARNING]"));
        ensure!(deprecation.is_none(), "{deprecation:?}");
        Ok(play)
    }

    /// Like [`Self::play`], but also fails if the run changes a host or an object of the cluster.
    pub fn play_without_effect(&self, inventory: &Inventory, options: &str) -> Result<Play> {
        let before = self.snapshot()?;
        let play = self.play(inventory, options)?;
        let after = self.snapshot()?;
        let changes: Vec<_> = before.symmetric_difference(&after).take(40).collect();
        ensure!(changes.is_empty(), "the run changed {changes:#?}");
        Ok(play)
    }

    fn snapshot(&self) -> Result<BTreeSet<String>> {
        let mut lines = BTreeSet::new();
        for (node, host) in &self.hosts {
            let state = host.shell(include_str!("state.sh"))?;
            lines.extend(state.lines().map(|line| format!("{}: {line}", host.name)));
            // A host without an agent, or outside a cluster, lists nothing.
            for kind in ["node", "network", "service", "policy"] {
                let listed = self.cluster.json(*node, &[kind, "ls"]).unwrap_or_default();
                for object in listed.as_array().into_iter().flatten() {
                    let mut object = object.clone();
                    for field in VOLATILE_FIELDS {
                        object[field] = Value::Null;
                    }
                    lines.insert(format!("{}: {kind} {object}", host.name));
                }
            }
        }
        Ok(lines)
    }
}

fn boot_machine(cluster: &Cluster, node: u32, name: &str) -> Result<Machine> {
    let source = source_dir();
    let containers: Vec<&str> = cluster
        .lab
        .all_containers()
        .filter(|(_, container)| container.node == node)
        .map(|(_, container)| container.netns.name())
        .collect();
    let newest = path_from_env(NEWEST_VARIABLE).ok();
    let mut shared = vec![(source.as_path(), SOURCE_MOUNT)];
    shared.extend(newest.as_deref().map(|it| (it, NEWEST_MOUNT)));
    boot_debian(cluster, node, name, &containers, &shared)
}

/// Boots a machine on a lab node. The machine sees the packages, the network namespaces in
/// `namespaces`, and each directory in `shared` at its mount point.
pub fn boot_debian(
    cluster: &Cluster,
    node: u32,
    name: &str,
    namespaces: &[&str],
    shared: &[(&Path, &str)],
) -> Result<Machine> {
    let package = path_from_env("OVERLAY_PACKAGE")?;
    let packages = package.parent().context("a package without a directory")?;
    Machine::boot(
        name,
        &cluster.lab.node(node)?.netns,
        namespaces,
        &path_from_env("OVERLAY_ANSIBLE_DEBIAN")?,
        &cluster.lab.directory().join(format!("machine{node}")),
        &[&[(packages, PACKAGES_MOUNT)], shared].concat(),
    )
}
