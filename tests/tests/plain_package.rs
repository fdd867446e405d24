//! Tests installing, upgrading, removing and purging the Debian package on two hosts of one
//! cluster.
//!
//! `cargo xtask test` builds the packages of the current and the previous release, and a fresh
//! Debian root in which to install them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    debian::DebianHost,
    lab::{Netns, eventually},
};

const CURRENT_VERSION: &str = env!("CARGO_PKG_VERSION");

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

#[test]
fn package_upgrade_is_lossless_and_purge_removes_everything() -> Result<()> {
    let root = path_from_env("OVERLAY_DEBIAN")?;
    let (current, previous) = (
        path_from_env("OVERLAY_PACKAGE")?,
        path_from_env("OVERLAY_PREVIOUS_PACKAGE")?,
    );
    let packages = current.parent().context("a package without a directory")?;
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]).default_map_sizes())?;
    let first = DebianHost::boot(&mut cluster, 1, &root, packages)?;
    let second = DebianHost::boot(&mut cluster, 2, &root, packages)?;
    let hosts = [(1, &first), (2, &second)];
    let before = hosts
        .iter()
        .map(|(node, debian)| HostSnapshot::capture(debian, &cluster.lab.node(*node)?.netns))
        .collect::<Result<Vec<_>>>()?;

    // Simulate an installation that was interrupted between unpacking and configuring, and then
    // resume it.
    let package = first.package_path(&current)?;
    first.run("dpkg", &format!("--unpack {package}"))?;
    first.apt(&format!("install {package}"))?;
    first.run("sh", "/var/lib/dpkg/info/overlay.postinst configure")?;
    second.apt(&format!("install {}", second.package_path(&previous)?))?;
    for (node, debian) in hosts {
        debian.run("getent", "group overlay")?;
        ensure!(is_enabled(debian), "node {node}: not enabled");
        cluster.agent_mut(node)?.start()?;
    }
    for directory in ["cni", "netavark"] {
        first.run(&format!("/usr/lib/{directory}/ovl"), "info")?;
    }
    cluster.init(1, &[])?;
    cluster.join(2, 1, "worker")?;
    cluster.create_connected_network("green", &[], &["a", "b"])?;
    cluster.create_network("hosts", &["--opt=gateway", "--subnet=10.77.0.0/24"])?;
    let released = cluster.release_of(2, 1)?;
    ensure!(
        released != CURRENT_VERSION,
        "both packages have release {CURRENT_VERSION}"
    );

    let streams = [("a", "b"), ("b", "a")]
        .map(|(from, to)| cluster.start_stream(from, to, "green"))
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    second.apt(&format!("install {}", second.package_path(&current)?))?;
    ensure!(second.path("/usr/bin/overlay").is_symlink());
    second.run("/usr/bin/overlay-agent-kubernetes", "--version")?;
    // Restart the agent manually, because systemd is not running in this test.
    let agent = cluster.agent_mut(2)?;
    agent.stop()?;
    agent.start()?;
    cluster.wait_until_healthy()?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(
            cluster.release_of(2, 1)? == CURRENT_VERSION,
            "{}",
            cluster.diagnostics()
        );
        Ok(())
    })?;
    check_route_restored_at_boot(&mut cluster, &second)?;
    for (_echo, stream) in streams {
        stream
            .stop()?
            .expect_no_loss()
            .with_context(|| cluster.diagnostics())?;
    }

    let netns = &cluster.lab.node(2)?.netns;
    // Simulate an interrupted removal by running only `prerm`, and then remove the package
    // completely.
    second.run("sh", "/var/lib/dpkg/info/overlay.prerm remove")?;
    second.apt("remove overlay")?;
    let left = before[1].changed_files(&second, netns)?;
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

    // Reinstalling the package restores the node's membership.
    second.apt(&format!("install {}", second.package_path(&current)?))?;
    let agent = cluster.agent_mut(2)?;
    agent.kill()?;
    agent.start()?;
    cluster.wait_until_healthy()?;
    ensure!(is_enabled(&second), "not enabled again");

    for ((node, debian), before) in hosts.into_iter().zip(before) {
        debian.apt("purge overlay")?;
        let left = before.changed_files(debian, &cluster.lab.node(node)?.netns)?;
        ensure!(left.is_empty(), "a purge leaves {left:#?}");
    }
    Ok(())
}
