//! Tests installing, upgrading, rolling back and removing the Debian package and the archive on two
//! hosts of one cluster, with the commands of the manual. Also tests the installation with Cargo.
//!
//! `cargo xtask test` builds the packages of the current and the previous release, and a fresh
//! Debian root in which to install them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    container_hosts::power::clear_kernel_state,
    debian::DebianHost,
    docs,
    lab::{Netns, WIRE, eventually},
    manual::Step,
    packaging_path,
};

use crate::plain_manual::{check_promotion, procedure, renamed_first_node};

const CURRENT_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Keeps the backup's files in `/tmp`, which the snapshots of a host skip.
const BACKUP_FILES: (&str, &str) = (" state.", " /tmp/state.");
/// The name under which the hosts have the archive, in `/tmp`.
const ARCHIVE: &str = "overlay-test-linux.tar.gz";

/// Paths that may differ after the package is removed but not purged. They hold configuration and
/// the node's persistent state.
const PRESERVED_PATHS: [&str; 6] = [
    "/etc/cni",
    "/etc/containers",
    "/etc/group",
    "/etc/gshadow",
    "/etc/overlay",
    "/var/lib/overlay",
];

/// Whether systemd would start the agent and restore the routes at boot.
fn is_enabled(debian: &DebianHost) -> bool {
    let wants_dir = debian.path("/etc/systemd/system/multi-user.target.wants");
    let units = ["overlay-agent.service", "overlay-routes.service"];
    units.iter().all(|unit| wants_dir.join(unit).is_symlink())
}

/// Checks that an upgrade leaves the network's `unreachable` route in the form that
/// systemd-networkd preserves, and that the systemd unit restores the route at boot.
fn check_route_restored_at_boot(cluster: &mut Cluster, debian: &DebianHost) -> Result<()> {
    let is_installed = |cluster: &Cluster| {
        let routes = cluster
            .lab
            .node(2)?
            .netns
            .ip("route show type unreachable")?;
        let expected = "unreachable 10.77.0.0/24 proto kernel metric 1073741824";
        ensure!(routes.trim() == expected, "{routes}");
        Ok(())
    };
    eventually(SETTLE_TIMEOUT, || is_installed(cluster))?;
    cluster.agent_mut(2)?.stop()?;
    cluster
        .lab
        .node(2)?
        .netns
        .ip("route flush type unreachable")?;
    let unit = fs::read_to_string(debian.path("/usr/lib/systemd/system/overlay-routes.service"))?;
    let start = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart=")?.split_once(' '));
    let (program, arguments) = start.context("the unit starts nothing")?;
    debian.run(program, arguments)?;
    is_installed(cluster)?;
    cluster.agent_mut(2)?.start()
}

fn path_from_env(variable: &str) -> Result<PathBuf> {
    let path = std::env::var_os(variable).map(PathBuf::from);
    path.with_context(|| format!("{variable} is not set: run `cargo xtask test plain_package`"))
}

/// A host's files and kernel state before the package is installed.
struct HostSnapshot {
    files: BTreeMap<String, String>,
    kernel: BTreeSet<String>,
}

impl HostSnapshot {
    fn capture(debian: &DebianHost, netns: &Netns) -> Result<Self> {
        Ok(Self {
            files: debian.snapshot_files()?,
            kernel: netns.snapshot_state()?,
        })
    }

    /// Returns the files that differ from the snapshot. Fails if the kernel state differs or
    /// runtime files remain.
    fn changed_files(&self, debian: &DebianHost, netns: &Netns) -> Result<Vec<String>> {
        let kernel = netns.snapshot_state()?;
        let differ: Vec<_> = kernel.symmetric_difference(&self.kernel).collect();
        ensure!(differ.is_empty(), "the kernel differs: {differ:#?}");
        for left in [
            "/sys/fs/bpf/overlay",
            "/run/docker/plugins/ovl.sock",
            "/run/overlay",
        ] {
            ensure!(!debian.path(left).exists(), "{left} is left");
        }
        let files = debian.snapshot_files()?;
        let names: BTreeSet<&String> = files.keys().chain(self.files.keys()).collect();
        let differs = |name: &&String| files.get(*name) != self.files.get(*name);
        Ok(names.into_iter().filter(differs).cloned().collect())
    }
}

/// Two Debian hosts, and the paths at which they see the packages.
struct Hosts {
    // Declared before `cluster`, so that the hosts stop before the lab is removed.
    debian: [DebianHost; 2],
    before: Vec<HostSnapshot>,
    cluster: Cluster,
    current: String,
    previous: String,
}

impl Hosts {
    fn boot(root: &Path, current: &Path, previous: &Path) -> Result<Self> {
        let packages = current.parent().context("a package without a directory")?;
        let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]).default_map_sizes())?;
        let debian = [
            DebianHost::boot(&mut cluster, 1, root, packages)?,
            DebianHost::boot(&mut cluster, 2, root, packages)?,
        ];
        let snapshot = |(host, node)| HostSnapshot::capture(host, &cluster.lab.node(node)?.netns);
        let before = debian.iter().zip(1..).map(snapshot);
        Ok(Self {
            before: before.collect::<Result<_>>()?,
            current: debian[0].package_path(current)?,
            previous: debian[0].package_path(previous)?,
            debian,
            cluster,
        })
    }

    fn host(&self, node: u32) -> &DebianHost {
        &self.debian[node as usize - 1]
    }

    fn changed_files(&self, node: u32) -> Result<Vec<String>> {
        let netns = &self.cluster.lab.node(node)?.netns;
        self.before[node as usize - 1].changed_files(self.host(node), netns)
    }

    fn check_purged(&self, node: u32) -> Result<()> {
        let left = self.changed_files(node)?;
        ensure!(left.is_empty(), "node {node} keeps {left:#?}");
        Ok(())
    }

    /// Starts or restarts the agent, as the package does on a host that runs systemd.
    fn restart_agent(&mut self, node: u32) -> Result<()> {
        let agent = self.cluster.agent_mut(node)?;
        if agent.is_running() {
            agent.stop()?;
        }
        agent.start()
    }

    /// Clears the kernel state and the runtime files of a host, and waits until it works again.
    fn reboot(&mut self, node: u32) -> Result<()> {
        self.cluster.agent_mut(node)?.stop()?;
        self.host(node)
            .shell("rm -r /run/overlay /sys/fs/bpf/overlay")?;
        // The agent's record of the original value was in `/run`.
        let sysctl = format!("/proc/sys/net/ipv4/conf/{WIRE}/arp_evict_nocarrier");
        self.host(node).shell(&format!("echo 1 > {sysctl}"))?;
        clear_kernel_state(&self.cluster.lab.node(node)?.netns)?;
        self.cluster.agent_mut(node)?.start()?;
        self.cluster.wait_until_healthy()
    }

    /// Runs commands of the manual. The hosts lack systemd, so the test imitates its commands.
    fn perform(&mut self, steps: &[Step]) -> Result<()> {
        for step in steps {
            let node = step.host()?;
            match Vec::from_iter(step.line.split(' '))[..] {
                ["overlay" | "systemctl", ..] => step.perform(&mut self.cluster)?,
                ["systemd-sysusers"] => self.host(node).shell("groupadd --system overlay")?,
                ["apt", ..] => self.host(node).shell(&format!("{} --yes", step.line))?,
                _ => self.host(node).shell(&step.line)?,
            };
            if step.line.starts_with("apt install ") {
                self.restart_agent(node)?;
            }
        }
        Ok(())
    }

    fn wait_for_release(&self, node: u32, is_current: bool) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || {
            let release = self.cluster.release_of(node, 1)?;
            let is_expected = (release == CURRENT_VERSION) == is_current;
            ensure!(is_expected, "node {node} runs {release}");
            Ok(())
        })
    }

    /// Attaches both containers to the network `green`, and waits until they reach each other.
    fn connect(&mut self) -> Result<()> {
        for container in ["a", "b"] {
            eventually(SETTLE_TIMEOUT, || {
                self.cluster.attach(container, "green", &[])
            })?;
        }
        self.cluster.wait_for_ping("a", "b", "green")
    }
}

/// Creates a cluster of the previous release, backs it up, and upgrades it under traffic.
fn check_upgrade(hosts: &mut Hosts) -> Result<()> {
    for node in [1, 2] {
        hosts
            .host(node)
            .apt(&format!("install {}", hosts.previous))?;
        hosts.restart_agent(node)?;
    }
    let cluster = &mut hosts.cluster;
    cluster.init(1, &[])?;
    cluster.join(2, 1, "worker")?;
    cluster.create_connected_network("green", &[], &["a", "b"])?;
    cluster.create_network("hosts", &["--opt=gateway", "--subnet=10.77.0.0/24"])?;
    hosts.wait_for_release(2, false)?;
    let backup: [_; 1] = procedure("operation.md", "Backup and restore", &[BACKUP_FILES])?;
    hosts.perform(&backup)?;
    check_saved_firewall(hosts.host(1))?;

    let streams = [("a", "b"), ("b", "a")]
        .map(|(from, to)| hosts.cluster.start_stream(from, to, "green"))
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    for (node, prompt) in [(1, "node-1#"), (2, "node-2#")] {
        let changes = [("./overlay_*.deb", &*hosts.current), ("node-2#", prompt)];
        let upgrade: [_; 2] = procedure("upgrade.md", "Upgrading hosts", &changes)?;
        hosts.perform(&upgrade)?;
        hosts.wait_for_release(node, true)?;
        hosts.cluster.wait_until_healthy()?;
    }
    let second = &hosts.debian[1];
    ensure!(second.path("/usr/bin/overlay").is_symlink());
    second.run("/usr/bin/overlay-agent-kubernetes", "--version")?;
    check_route_restored_at_boot(&mut hosts.cluster, second)?;
    for (_echo, stream) in streams {
        stream
            .stop()?
            .expect_no_loss()
            .with_context(|| hosts.cluster.diagnostics())?;
    }
    Ok(())
}

/// Saves the ruleset of the previous release beside an administrator's table, and removes the
/// overlay's tables from that file as the changelog describes.
fn check_saved_firewall(host: &DebianHost) -> Result<()> {
    host.shell(
        "mv /etc/nftables.conf . && nft add table inet site &&
         nft list ruleset > /etc/nftables.conf && nft delete table inet site",
    )?;
    for step in procedure::<3>("../CHANGELOG.md", "Saved firewall", &[])? {
        step.check(&host.shell(&step.line)?)?;
    }
    let loaded = host.shell("unshare --net sh -ec 'nft -f /etc/nftables.conf; nft list tables'")?;
    ensure!(loaded.trim() == "table inet site", "{loaded}");
    host.shell("mv nftables.conf /etc && rm /etc/nftables.conf.bak")
        .map(drop)
}

/// Removes the package from node 2 without a purge, and checks that the node returns with it.
fn check_removal_keeps_the_node(hosts: &mut Hosts) -> Result<()> {
    let second = hosts.host(2);
    // Simulate an interrupted removal by running only `prerm`, and then remove the package
    // completely.
    second.run("sh", "/var/lib/dpkg/info/overlay.prerm remove")?;
    second.apt("remove overlay")?;
    let left = hosts.changed_files(2)?;
    let is_preserved = |name: &&String| {
        PRESERVED_PATHS
            .iter()
            .any(|prefix| name.starts_with(prefix))
    };
    let others: Vec<_> = left.iter().filter(|name| !is_preserved(name)).collect();
    ensure!(others.is_empty(), "a removal leaves {others:#?}");
    ensure!(
        left.iter()
            .any(|name| name.starts_with("/var/lib/overlay/"))
    );

    second.apt(&format!("install {}", hosts.current))?;
    ensure!(is_enabled(second), "not enabled again");
    let agent = hosts.cluster.agent_mut(2)?;
    agent.kill()?;
    agent.start()?;
    hosts.cluster.wait_until_healthy()
}

/// Uninstalls the current release, and rebuilds the cluster with the previous one from its backup.
fn check_rollback(hosts: &mut Hosts) -> Result<()> {
    for (node, prompt) in [(2, "node-2#"), (1, "node-1#")] {
        let uninstall: [_; 4] = procedure("operation.md", "Uninstall", &[("node-2#", prompt)])?;
        hosts.perform(&uninstall)?;
        hosts.check_purged(node)?;
    }
    let previous = hosts.previous.clone();
    let mut changes = vec![("./overlay_0.7*.deb", &*previous), BACKUP_FILES];
    let steps: [_; 6] = procedure("upgrade.md", "Rollback", &changes)?;
    hosts.perform(&steps[..3])?;
    let former_manager = renamed_first_node(&hosts.cluster, 1)?;
    changes.push(("node-1-542e4379", &former_manager));
    let steps: [_; 6] = procedure("upgrade.md", "Rollback", &changes)?;
    hosts.perform(&steps[3..])?;
    hosts.wait_for_release(2, false)?;
    hosts.connect()?;
    check_promotion(&hosts.cluster, 1, 2)
}

/// Simulates an installation that was interrupted between unpacking and configuring, and resumes it.
fn check_interrupted_installation(hosts: &Hosts) -> Result<()> {
    let first = hosts.host(1);
    first.run("dpkg", &format!("--unpack {}", hosts.current))?;
    first.apt(&format!("install {}", hosts.current))?;
    first.run("sh", "/var/lib/dpkg/info/overlay.postinst configure")?;
    first.run("getent", "group overlay")?;
    ensure!(is_enabled(first), "not enabled");
    for directory in ["cni", "netavark"] {
        first.run(&format!("/usr/lib/{directory}/ovl"), "info")?;
    }
    Ok(())
}

/// Installs, upgrades, reboots and uninstalls node 2 with an archive of the package's files.
fn check_archive(hosts: &mut Hosts) -> Result<()> {
    let pack = format!("dpkg-deb --fsys-tarfile {} > {ARCHIVE}", hosts.current);
    hosts.host(2).shell(&pack)?;
    let install: [_; 1] = procedure("install.md", "From the archive", &[("target/dist/", "")])?;
    let start: [_; 3] = procedure("install.md", "Start the agent", &[])?;
    hosts.perform(&install)?;
    hosts.perform(&start)?;
    hosts.cluster.join(2, 1, "worker")?;
    hosts.connect()?;

    let configuration = "/etc/overlay/overlay-agent.toml";
    hosts
        .host(2)
        .shell(&format!("echo '# edited' >> {configuration}"))?;
    let upgrade: [_; 3] = procedure("upgrade.md", "Upgrading from the archive", &[])?;
    hosts.perform(&upgrade)?;
    hosts
        .host(2)
        .shell(&format!("grep '# edited' {configuration}"))?;
    hosts.cluster.wait_for_ping("a", "b", "green")?;
    hosts.reboot(2)?;
    let [uninstall @ .., _purge] = procedure::<4>("operation.md", "Uninstall", &[])?;
    check_uninstall_without_package(hosts, &uninstall)
}

/// Installs and uninstalls node 2 as after `cargo install`. A build would take too long, so the
/// binaries come from the package. `/tmp` is both the clone and the home directory.
fn check_cargo(hosts: &mut Hosts) -> Result<()> {
    let second = hosts.host(2);
    second.shell(&format!(
        "dpkg-deb --extract {} package && mkdir -p .cargo/bin docs overlay-agent/packaging/systemd &&
         mv package/usr/bin/* package/usr/lib/cni/ovl .cargo/bin",
        hosts.current
    ))?;
    let configuration = second.path("/tmp/docs/overlay-agent.toml");
    fs::write(configuration, docs::read("overlay-agent.toml"))?;
    let units = second.path("/tmp/overlay-agent/packaging/systemd");
    for entry in fs::read_dir(packaging_path("systemd"))? {
        let entry = entry?;
        fs::copy(entry.path(), units.join(entry.file_name()))?;
    }
    // The page omits the prompts, so that a reader can paste the whole block.
    let prompts = [
        ("\ninstall ", "\nnode-2# install "),
        ("\noverlay ", "\nnode-2# overlay "),
    ];
    let install: [_; 11] = procedure("install.md", "With Cargo", &prompts)?;
    for step in &install {
        second.shell(&format!("HOME=/tmp && set -o pipefail && {}", step.line))?;
    }
    let start: [_; 3] = procedure("install.md", "Start the agent", &[])?;
    hosts.perform(&start)?;
    hosts.cluster.join(2, 1, "worker")?;
    eventually(SETTLE_TIMEOUT, || hosts.cluster.attach("b", "green", &[]))?;
    hosts.cluster.wait_for_ping("a", "b", "green")?;

    // The manual replaces `overlay leave` with an eviction if the agent cannot start.
    hosts.cluster.agent_mut(2)?.kill()?;
    let [_leave, uninstall @ .., _purge] = procedure::<4>("operation.md", "Uninstall", &[])?;
    check_uninstall_without_package(hosts, &uninstall)?;
    let evict: [_; 1] = procedure("operation.md", "Evicting a node", &[("node-3", "node-2")])?;
    hosts.perform(&evict)?;
    hosts.cluster.create_network_with_retry(1, "later", &[])?;
    Ok(())
}

/// `uninstall` holds the commands that precede the removal of the files.
fn check_uninstall_without_package(hosts: &mut Hosts, uninstall: &[Step]) -> Result<()> {
    let remove: [_; 4] = procedure("operation.md", "Uninstall without the package", &[])?;
    hosts.perform(uninstall)?;
    hosts.perform(&remove)?;
    // The installation has created directories that other software shares, such as `/etc/cni`.
    let mut left = hosts.changed_files(2)?;
    left.retain(|name| name.contains("overlay") || !hosts.host(2).path(name).is_dir());
    ensure!(left.is_empty(), "the uninstallation leaves {left:#?}");
    Ok(())
}

#[test]
fn package_upgrade_is_lossless_and_purge_removes_everything() -> Result<()> {
    let hosts = &mut Hosts::boot(
        &path_from_env("OVERLAY_DEBIAN")?,
        &path_from_env("OVERLAY_PACKAGE")?,
        &path_from_env("OVERLAY_PREVIOUS_PACKAGE")?,
    )?;
    check_upgrade(hosts).context("upgrade")?;
    check_removal_keeps_the_node(hosts).context("removal")?;
    check_rollback(hosts).context("rollback")?;
    for node in [1, 2] {
        hosts.host(node).apt("purge overlay")?;
        hosts.cluster.agent_mut(node)?.kill()?;
        hosts.check_purged(node)?;
    }

    check_interrupted_installation(hosts)?;
    hosts.restart_agent(1)?;
    hosts.cluster.init(1, &[])?;
    hosts.cluster.create_network("green", &[])?;
    check_archive(hosts).context("archive")?;
    check_cargo(hosts).context("Cargo")?;
    // A purge alone must also remove a running node.
    hosts.host(1).apt("purge overlay")?;
    hosts.check_purged(1)
}
